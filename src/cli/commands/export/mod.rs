//! `tandem export`: prints keys and values for `import`, from a cluster or from a server's disk.

mod offline;

use std::io::{self, IsTerminal};
use std::path::PathBuf;

use bytes::Bytes;
use indicatif::{ProgressBar, ProgressStyle};
use tandem_protocol::types::ServerId;
use tandem_server::Exit;

use self::offline::OfflineExportTask;
use super::scan::ScanTask;
use crate::command::{
    CliCommand, ClientTask, CommandSyntax, KeyCompletion, TaskProfile, TaskWorkload, ValidatedTask,
};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::parser::globals::{GlobalOptions, ProcessRole};
use crate::parser::options::KeyPrefixArgs;

const OFFLINE: &str = "Offline export options (with --role server)";

/// Print keys and values in a format that `import` reads.
///
/// Keys and values are preserved byte for byte. TTLs are not exported.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    prefix: KeyPrefixArgs,
    /// Read this state directory of a stopped server.
    #[arg(long, value_name = "DIR", help_heading = OFFLINE)]
    state: Option<PathBuf>,
    /// Read the state directory that cluster.toml lists for server N.
    #[arg(long, value_name = "N", help_heading = OFFLINE)]
    id: Option<u16>,
}

const EXAMPLES: &str = "\
Examples:
  tandem export > all.tsv
  tandem export user/ -o json > users.jsonl

Offline export:
  As a last resort, keys can be read from the state directory of a stopped
  server, without a cluster. If the disk is failing, copy the directory first.
  If several servers have the same key, use the highest revision. Unlike other
  exports, an offline export with -o json includes TTLs.

  tandem --role server export --state /var/lib/tandem/server-1";

impl CliCommand for Args {
    const SYNTAX: CommandSyntax = CommandSyntax {
        has_prefix_switch: true,
        roles: &[ProcessRole::Client, ProcessRole::Server],
        key_completion: KeyCompletion::First,
        ..CommandSyntax::DEFAULT
    };

    fn validate(self, globals: &GlobalOptions) -> Result<ValidatedTask, String> {
        if globals.role == ProcessRole::Server {
            return Ok(ValidatedTask::process(OfflineExportTask {
                server: self.id.or(globals.id).map(ServerId),
                state: self.state.or_else(|| globals.overrides.state.clone()),
                prefix: self.prefix.validate()?,
            }));
        }
        if self.state.is_some() || self.id.is_some() {
            return Err("--state and --id read the state directory of a stopped server; use \
                        `tandem --role server export`"
                .to_owned());
        }
        Ok(ValidatedTask::client(ExportTask { prefix: self.prefix.validate()? }))
    }
}

#[derive(Debug)]
struct ExportTask {
    prefix: Bytes,
}

impl ClientTask for ExportTask {
    fn profile(&self) -> TaskProfile {
        TaskProfile { workload: TaskWorkload::Bulk, ..TaskProfile::CLIENT }
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let scan = ScanTask { prefix: self.prefix.clone(), limit: None, keys_only: false };
        let is_terminal = io::stdout().is_terminal();
        let progress = if is_terminal { ProgressBar::hidden() } else { ProgressBar::new_spinner() };
        if let Ok(style) =
            ProgressStyle::with_template("{spinner} {pos} keys, {per_sec}, {elapsed}")
        {
            progress.set_style(style);
        }
        let printed = scan.print(context, &progress);
        progress.finish_and_clear();
        printed
    }
}
