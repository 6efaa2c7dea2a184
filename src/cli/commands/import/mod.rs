//! `tandem import`: streams records from a file, a directory or a Redis server into the cluster.

mod dry_run;
mod follow;

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;

use encoding_rs::Encoding;
use serde_json::json;
use tandem_backup::import::{
    self, ImportCounts, ImportOptions, ImportTextFormat, LeasedKeyPolicy, LiveCopyMethod,
    LiveSource,
};
use tandem_server::Exit;

use self::dry_run::DryRunTask;
use self::follow::FollowImportTask;
use crate::command::{CliCommand, ClientTask, TaskProfile, TaskWorkload, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::{CommandError, exit_of_backup};
use crate::output::{self, OutputFormat, counted};
use crate::parser::globals::GlobalOptions;
use crate::parser::redis::SourceTlsArgs;
use crate::parser::values::{self, MaybeEmpty};

/// Load keys from a file, a directory, standard input or Redis.
///
/// Reads TSV, CSV, JSON, Redis RDB files, and etcd or Consul exports. For a directory, each file
/// is stored with its relative path as the key. An import that fails reports how many keys it
/// stored. An incomplete import is safe to repeat.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// File or directory to import, - for standard input, or the URL of a Redis or Valkey
    /// server: `redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE]`, or `rediss://` for TLS. Any
    /// node of a Redis Cluster stands for all of its shards. For Sentinel, use
    /// `redis+sentinel://HOST[:PORT],.../SERVICE`.
    path: PathBuf,
    /// Prepend PREFIX to every key.
    #[arg(long, default_value = "")]
    prefix: OsString,
    /// Maximum number of writes in flight, from 1 to 1024. At most 8 MiB are in flight, or one
    /// larger value.
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u16).range(1..=1024))]
    #[arg(value_name = "N")]
    outstanding: u16,
    /// Parse the input as CSV, which is implied for files named *.csv [default: the separator
    /// is detected]
    #[arg(long, value_name = "SEPARATOR", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "", value_parser = values::or_empty(separator))]
    csv: Option<MaybeEmpty<u8>>,
    /// Character encoding of the input [default: UTF-8, or UTF-16 with a byte order mark]
    #[arg(long, value_name = "NAME", value_parser = parse_encoding)]
    encoding: Option<&'static Encoding>,
    /// Disable format detection and unquoting: split each line at its first tab into a key and
    /// a value.
    #[arg(long, conflicts_with_all = ["csv", "encoding"])]
    verbatim: bool,
    /// How to import keys that have an etcd lease or a Consul session: skip them, keep them
    /// without a TTL, or set a TTL such as 60s [default: report them as not stored]
    #[arg(long, value_name = "skip|keep|TIME", value_parser = parse_leased)]
    leased: Option<LeasedKeyPolicy>,
    /// Omit the Redis data that cannot be imported, such as module types [default: name it, and
    /// write nothing]
    #[arg(long)]
    skip_unsupported: bool,
    /// Copy from a Redis server with SCAN and DUMP instead of replication. The copy is not a
    /// snapshot.
    #[arg(long)]
    scan: bool,
    /// After the snapshot, apply the Redis server's writes until `tandem cutover`. Continues an
    /// interrupted import.
    #[arg(long, conflicts_with_all = ["scan", "prefix", "csv", "encoding", "verbatim", "leased"])]
    follow: bool,
    /// With --follow: delete all keys in the databases to copy, and start from a new snapshot.
    #[arg(long, requires = "follow")]
    replace: bool,
    /// Write nothing. Report the data that cannot be imported, and the commands that a Redis server
    /// has served and Tandem lacks.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    tls: SourceTlsArgs,
}

const EXAMPLES: &str = "\
Examples:
  tandem export user/ > users.tsv
  tandem import users.tsv --prefix copy/
  echo 'color,blue' | tandem import - --csv

Other sources:
  tandem import dump.rdb
  tandem import redis://localhost:6380
  tandem import redis://localhost:6380 --dry-run
  tandem import redis://localhost:6380 --follow
  tandem import ./site --prefix site/
  tandem import old.tsv --encoding windows-1252
  tandem export user/ | tandem --config other.toml import -
  consul kv export | tandem import -
  etcdctl get '' --prefix -w json | tandem import - --leased skip

Input formats:
  A TSV line has a key, a tab and a value. Binary data is quoted: $'caf\\xe9'.
  A header row can name the columns key, value and ttl in any order.
  A JSON object has the fields key and value (or key_hex and value_hex for
  binary data), and an optional ttl in seconds.";

impl CliCommand for Args {
    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        let method = if self.scan { LiveCopyMethod::Scan } else { LiveCopyMethod::Replication };
        let server = self.tls.server(&self.path.to_string_lossy())?;
        if (self.scan || self.follow) && server.is_none() {
            let option = if self.scan { "--scan" } else { "--follow" };
            return Err(format!("{option} needs the URL of a Redis server"));
        }
        let layout = match self.csv {
            _ if self.verbatim => ImportTextFormat::Verbatim,
            Some(separator) => ImportTextFormat::Csv(separator.0),
            None => ImportTextFormat::Detect,
        };
        let import = ImportOptions {
            path: self.path,
            prefix: values::bytes("--prefix", self.prefix)?,
            outstanding: self.outstanding.into(),
            layout,
            encoding: self.encoding,
            leased: self.leased.unwrap_or_default(),
            server: server.clone().map(|server| LiveSource { server, method }),
            skips_unsupported: self.skip_unsupported,
        };
        Ok(match server.filter(|_| self.follow) {
            _ if self.dry_run => ValidatedTask::client(DryRunTask(import)),
            Some(server) => {
                ValidatedTask::client(FollowImportTask { import, server, replaces: self.replace })
            }
            None => ValidatedTask::client(import),
        })
    }
}

/// Parses the column separator of `--csv`.
fn separator(text: &str) -> Result<u8, String> {
    match text.as_bytes() {
        [byte] => Ok(*byte),
        b"\\t" | b"tab" => Ok(b'\t'),
        _ => Err("expected a single character such as ; or the word tab".to_owned()),
    }
}

/// Parses a WHATWG encoding label.
fn parse_encoding(text: &str) -> Result<&'static Encoding, String> {
    Encoding::for_label(text.as_bytes()).ok_or_else(|| {
        "unknown encoding; expected a WHATWG label such as utf-8, utf-16le, windows-1252, \
         iso-8859-2, shift_jis or gbk"
            .to_owned()
    })
}

/// Parses the policy of `--leased`.
fn parse_leased(text: &str) -> Result<LeasedKeyPolicy, String> {
    match text {
        "skip" => Ok(LeasedKeyPolicy::Skip),
        "keep" => Ok(LeasedKeyPolicy::Keep),
        ttl => values::ttl(ttl)
            .map(LeasedKeyPolicy::Expire)
            .map_err(|_| "expected skip, keep, or a TTL of at least 1ms, such as 60s".to_owned()),
    }
}

impl ClientTask for ImportOptions {
    fn profile(&self) -> TaskProfile {
        TaskProfile { workload: TaskWorkload::Bulk, ..TaskProfile::CLIENT }
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        self.server.as_ref().map(|it| context.require_database_of(&it.server)).transpose()?;
        report(context, import::run(&context.for_backup(), self)?)
    }
}

/// Prints the counts, and returns the exit code.
pub(super) fn report(context: &CommandContext, counts: ImportCounts) -> Result<Exit, CommandError> {
    print_summary(context.format, &counts)?;
    let exit = counts.worst_failure.map_or(Exit::Success, exit_of_backup);
    let Some(cause) = counts.stopped else { return Ok(exit) };
    Err(CommandError {
        exit: if exit == Exit::Unknown { exit } else { exit_of_backup(cause.kind) },
        message: format!("the import stopped early: {cause}"),
    })
}

fn print_summary(format: OutputFormat, counts: &ImportCounts) -> io::Result<()> {
    let ImportCounts { done, not_done, unknown, skipped, stopped, .. } = counts;
    let omitted = if *skipped > 0 { format!(", {skipped} skipped") } else { String::new() };
    let stored = format!("{} stored{omitted}", counted(done, "key"));
    match (format, stopped) {
        (OutputFormat::Json, _) => {
            let mut result = json!({
                "done": done, "not_done": not_done, "unknown": unknown, "skipped": skipped,
            });
            if let Some(stopped) = stopped {
                result["stopped"] = stopped.to_string().into();
            }
            output::json(&result)
        }
        (OutputFormat::Table, None) if not_done + unknown == 0 => output::line(stored),
        (OutputFormat::Table, Some(_)) if not_done + unknown == 0 => {
            output::line(format_args!("{stored}; the import is incomplete"))
        }
        (OutputFormat::Table, _) => output::line(format_args!(
            "{stored}, {not_done} failed, {unknown} unknown; it is safe to repeat the import"
        )),
    }
}
