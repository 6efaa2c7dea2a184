//! `tandem export`: prints keys and values for `import`, from a cluster or from a server's disk.

#[path = "../../../backup/export/collections.rs"]
mod collections;
mod offline;
#[path = "../../../backup/export/printer.rs"]
mod printer;

use std::io::{self, IsTerminal};
use std::path::PathBuf;

use bytes::Bytes;
use indicatif::{ProgressBar, ProgressStyle};
use tandem_client::{ScanOptions, block_on};
use tandem_protocol::types::ServerId;
use tandem_server::Exit;

use self::offline::OfflineExportTask;
use self::printer::ExportPrinter;
use crate::command::{
    CliCommand, ClientTask, CommandSyntax, KeyCompletion, TaskProfile, TaskWorkload, ValidatedTask,
};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::parser::globals::{GlobalOptions, ProcessRole};
use crate::parser::options::KeyPrefixArgs;

/// The limits on the keys whose TTLs are requested together.
const BATCH_KEYS_MAX: usize = 1_024;
const BATCH_BYTES_MAX: usize = 4 << 20;

const OFFLINE: &str = "Offline export options (with --role server)";

/// Print keys and values in a format that `import` reads.
///
/// Keys and values are preserved byte for byte. Collections and TTLs need -o json.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    prefix: KeyPrefixArgs,
    /// Omit lists, hashes, sets, sorted sets and streams.
    #[arg(long)]
    strings_only: bool,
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
  If several servers have the same key, use the highest revision.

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
                strings_only: self.strings_only,
            }));
        }
        if self.state.is_some() || self.id.is_some() {
            return Err("--state and --id read the state directory of a stopped server; use \
                        `tandem --role server export`"
                .to_owned());
        }
        Ok(ValidatedTask::client(ExportTask {
            prefix: self.prefix.validate()?,
            strings_only: self.strings_only,
        }))
    }
}

#[derive(Debug)]
struct ExportTask {
    prefix: Bytes,
    strings_only: bool,
}

impl ClientTask for ExportTask {
    fn profile(&self) -> TaskProfile {
        TaskProfile { workload: TaskWorkload::Bulk, ..TaskProfile::CLIENT }
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let is_terminal = io::stdout().is_terminal();
        let progress = if is_terminal { ProgressBar::hidden() } else { ProgressBar::new_spinner() };
        if let Ok(style) =
            ProgressStyle::with_template("{spinner} {pos} keys, {per_sec}, {elapsed}")
        {
            progress.set_style(style);
        }
        let printed = self.print(context, &progress);
        progress.finish_and_clear();
        printed
    }
}

impl ExportTask {
    fn print(
        &self,
        context: &CommandContext,
        progress: &ProgressBar,
    ) -> Result<Exit, CommandError> {
        let session = context.session();
        let mut scan = session.scan(self.prefix.clone(), ScanOptions::default());
        let out = io::BufWriter::new(io::stdout().lock());
        let mut printer = ExportPrinter::new(context, self.strings_only, out);
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(record) = block_on(scan.next_key())? {
            bytes += record.key.len() + record.value.len();
            batch.push(record);
            if batch.len() >= BATCH_KEYS_MAX || bytes >= BATCH_BYTES_MAX {
                printer.print(std::mem::take(&mut batch))?;
                bytes = 0;
            }
            progress.inc(1);
        }
        printer.print(batch)?;
        printer.finish()
    }
}
