//! `tandem export`: prints keys and values for `import`, from a cluster or from a server's disk.

mod collections;
mod offline;

use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use indicatif::{ProgressBar, ProgressStyle};
use tandem_client::{ScanOptions, Session, block_on};
use tandem_os::clock;
use tandem_protocol::text;
use tandem_protocol::types::{Key, ServerId};
use tandem_server::{Exit, print_stderr};

use self::collections::CollectionFilter;
use self::offline::OfflineExportTask;
use crate::command::{
    CliCommand, ClientTask, CommandSyntax, KeyCompletion, TaskProfile, TaskWorkload, ValidatedTask,
};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::{self, OutputFormat, counted};
use crate::parser::globals::{GlobalOptions, ProcessRole};
use crate::parser::options::KeyPrefixArgs;
use crate::transfer::download::{Downloaded, download, download_in_turn};

const OFFLINE: &str = "Offline export options (with --role server)";

/// Print keys and values in a format that `import` reads.
///
/// Keys and values are preserved byte for byte. TTLs are not exported. Collections need -o json.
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
        let mut filter = CollectionFilter::new(context.format, self.strings_only);
        let mut out = io::BufWriter::new(io::stdout().lock());
        let mut missing = 0_u64;
        while let Some(record) = block_on(scan.next_key())? {
            if !record.kind.is_collection() {
                output::record(
                    &mut out,
                    context.format,
                    &record.key,
                    Some(&record.value),
                    record.revision,
                )?;
            } else if filter.admits(&record.key, record.kind)?
                && !print_collection(&mut out, &session, &record.key, context.timeout)?
            {
                missing += 1;
                let key = text::in_quotes(&record.key);
                print_stderr(format_args!("tandem: omitted {key}: it changed during every read"));
            }
            progress.inc(1);
        }
        out.flush()?;
        filter.report();
        if missing > 0 {
            let message = format!(
                "the export lacks {}; stop the writers, or use `tandem admin backup`",
                counted(missing, "collection")
            );
            return Err(CommandError { exit: Exit::Unavailable, message });
        }
        Ok(Exit::Success)
    }
}

/// Prints the current value of a key that was a collection when it was scanned. Returns false if
/// the key has changed during every read within `timeout`.
fn print_collection(
    out: &mut impl Write,
    session: &Session,
    key: &Key,
    timeout: Duration,
) -> Result<bool, CommandError> {
    let mut downloaded = block_on(download(session, key))?;
    let started = clock::now();
    while matches!(downloaded, Downloaded::Changed)
        && Duration::from(clock::now().since(started)) < timeout
    {
        downloaded = block_on(download_in_turn(session, key))?;
    }
    match downloaded {
        Downloaded::Collection(collection, revision) => {
            if let Some(view) = collection.view() {
                collections::print(out, key, output::record_object(key, None, revision), &view)?;
            }
        }
        Downloaded::String(value, revision) => {
            output::record(out, OutputFormat::Json, key, Some(&value), revision)?;
        }
        Downloaded::Absent => {}
        Downloaded::Changed => return Ok(false),
    }
    Ok(true)
}
