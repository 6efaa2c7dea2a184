//! `tandem import`: streams records from a file, a directory or a Redis server into the cluster.
//!
//! The parsers are in `crate::import`.

#[path = "../../../backup/import/loader.rs"]
mod loader;
#[path = "../../../backup/import/rdb_passes.rs"]
mod rdb;
#[path = "../../../backup/import/window.rs"]
mod window;

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use encoding_rs::Encoding;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use tandem_protocol::database::Database;
use tandem_server::Exit;

use self::loader::{ImportCounts, ImportWriter, TtlStart, warn};
use crate::command::{CliCommand, ClientTask, TaskProfile, TaskWorkload, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::import::decoding::PeekedInput;
use crate::import::detect::{self, ImportReadOptions};
use crate::import::item::{ImportItem, ImportItems, ImportRecord};
use crate::import::live::url::RedisUrl;
use crate::import::live::{self, LiveCopyMethod, SourceServer};
use crate::import::rdb::RdbFile;
use crate::import::{ImportTextFormat, LINE_OVERHEAD_BYTES, LeasedKeyPolicy, files, signature};
use crate::output::{self, OutputFormat};
use crate::parser::globals::GlobalOptions;
use crate::parser::values::{self, MaybeEmpty};

/// The most characters that one byte can take in a text: `\u0000` in JSON.
const CHARACTERS_PER_BYTE_MAX: usize = 6;

/// A line of a collection has many elements, so it may exceed a low limit on values.
const LINE_BYTES_MIN: usize = 1 << 20;

const BAR: &str = "{bar:30} {bytes}/{total_bytes}, {msg} keys stored, {eta} left";

/// The interval at which the progress bar is redrawn.
const TICK: Duration = Duration::from_millis(200);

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
    /// node of a Redis Cluster stands for all of its shards.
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
    /// PEM file with the CAs to trust for a `rediss://` URL [default: the system's CAs]
    #[arg(long, value_name = "FILE")]
    source_cacert: Option<PathBuf>,
}

const EXAMPLES: &str = "\
Examples:
  tandem export user/ > users.tsv
  tandem import users.tsv --prefix copy/
  echo 'color,blue' | tandem import - --csv

Other sources:
  tandem import dump.rdb
  tandem import redis://localhost:6380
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
        let Args {
            path,
            prefix,
            outstanding,
            csv,
            encoding,
            verbatim,
            leased,
            skip_unsupported,
            scan,
            source_cacert,
        } = self;
        let method = if scan { LiveCopyMethod::Scan } else { LiveCopyMethod::Replication };
        let url = RedisUrl::parse(&path.to_string_lossy())?;
        if let Some(file) = &source_cacert {
            tandem_config::CredentialFiles::check_path("--source-cacert", file)?;
        }
        if source_cacert.is_some() && !url.as_ref().is_some_and(|it| it.uses_tls) {
            return Err("--source-cacert needs a rediss:// URL".to_owned());
        }
        let server = url.map(|url| SourceServer { url, method, ca_file: source_cacert });
        if scan && server.is_none() {
            return Err("--scan needs the URL of a Redis server".to_owned());
        }
        let layout = match csv {
            _ if verbatim => ImportTextFormat::Verbatim,
            Some(separator) => ImportTextFormat::Csv(separator.0),
            None => ImportTextFormat::Detect,
        };
        let (prefix, outstanding) = (values::bytes("--prefix", prefix)?, usize::from(outstanding));
        let leased = leased.unwrap_or_default();
        Ok(ValidatedTask::client(ImportTask {
            path,
            prefix,
            outstanding,
            layout,
            encoding,
            leased,
            server,
            skips_unsupported: skip_unsupported,
        }))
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

#[derive(Debug)]
pub(super) struct ImportTask {
    pub(super) path: PathBuf,
    pub(super) prefix: Bytes,
    pub(super) outstanding: usize,
    pub(super) layout: ImportTextFormat,
    pub(super) encoding: Option<&'static Encoding>,
    pub(super) leased: LeasedKeyPolicy,
    /// The server that `path` names, if it is a URL.
    pub(super) server: Option<SourceServer>,
    pub(super) skips_unsupported: bool,
}

/// An input that has been opened.
enum ImportInput<'a> {
    Items(ImportItems<'a>),
    Rdb(Vec<RdbFile>),
}

impl ImportTask {
    fn failure(&self, cause: &str) -> CommandError {
        CommandError::usage(format!("cannot import {}: {cause}", name(self)))
    }
}

impl ClientTask for ImportTask {
    fn profile(&self) -> TaskProfile {
        TaskProfile { workload: TaskWorkload::Bulk, ..TaskProfile::CLIENT }
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let progress = ProgressBar::no_length();
        let input = open(self, context, &progress).map_err(|message| self.failure(&message))?;
        progress.enable_steady_tick(TICK);
        let (items, prefix, ttl_start) = match input {
            ImportInput::Items(items) => (items, &self.prefix[..], TtlStart::WhenStored),
            ImportInput::Rdb(files) => {
                (rdb::checked_items(self, context, files, &progress)?, &[][..], TtlStart::WhenRead)
            }
        };
        let session = context.session();
        let mut loader =
            ImportWriter::new(session, self.outstanding, context.timeout, ttl_start, &progress);
        let mut stopped = None;
        for item in items {
            match item {
                Ok(ImportItem::Record(record)) => {
                    let key = prefixed(prefix, &record.key);
                    loader.put(ImportRecord { key, ..record });
                }
                Ok(ImportItem::Collection(mut collection)) => {
                    collection.key = prefixed(prefix, &collection.key);
                    if let Err(failure) = loader.put_collection(*collection) {
                        stopped = Some((failure.exit, failure.message));
                        break;
                    }
                }
                Ok(ImportItem::Skipped) => loader.tally.skipped += 1,
                Ok(ImportItem::Note(message)) => warn(&progress, &message),
                Ok(ImportItem::Missing(message)) => loader.tally.miss(&progress, &message),
                Err(message) => {
                    stopped = Some((Exit::Usage, format!("{message} ({})", name(self))));
                    break;
                }
            }
            if loader.is_stalled() {
                let message = "the cluster is not accepting writes".to_owned();
                stopped = Some((Exit::Unavailable, message));
                break;
            }
        }
        let tally = loader.finish();
        progress.finish_and_clear();
        print_summary(context, &tally, stopped.as_ref().map(|(_, message)| &message[..]))?;
        let exit = tally.exit.unwrap_or(Exit::Success);
        match stopped {
            Some((reason, message)) => Err(CommandError {
                exit: if exit == Exit::Unknown { exit } else { reason },
                message: format!("the import stopped early: {message}"),
            }),
            None => Ok(exit),
        }
    }
}

/// A key stays in its database.
fn prefixed(prefix: &[u8], key: &[u8]) -> Bytes {
    let (database, name) = Database::split(key);
    [database.prefix(), prefix, name].concat().into()
}

fn print_summary(
    context: &CommandContext,
    tally: &ImportCounts,
    stopped: Option<&str>,
) -> io::Result<()> {
    let ImportCounts { done, not_done, unknown, skipped, .. } = tally;
    let keys = if *done == 1 { "key" } else { "keys" };
    let omitted = if *skipped > 0 { format!(", {skipped} skipped") } else { String::new() };
    let stored = format!("{done} {keys} stored{omitted}");
    match (context.format, stopped) {
        (OutputFormat::Json, _) => {
            let mut result = json!({
                "done": done, "not_done": not_done, "unknown": unknown, "skipped": skipped,
            });
            if let Some(stopped) = stopped {
                result["stopped"] = stopped.into();
            }
            output::json(&result)
        }
        (OutputFormat::Table, None) if not_done + unknown == 0 => {
            output::line(format_args!("{stored}"))
        }
        (OutputFormat::Table, Some(_)) if not_done + unknown == 0 => {
            output::line(format_args!("{stored}; the import is incomplete"))
        }
        (OutputFormat::Table, _) => output::line(format_args!(
            "{stored}, {not_done} failed, {unknown} unknown; it is safe to repeat the import"
        )),
    }
}

fn name(import: &ImportTask) -> String {
    if let Some(server) = &import.server {
        return server.url.to_string();
    }
    if is_stdin(&import.path) {
        return "standard input".to_owned();
    }
    import.path.display().to_string()
}

fn is_stdin(path: &Path) -> bool {
    path.as_os_str() == "-"
}

/// Opens the input. Reading the items advances `progress`.
fn open<'a>(
    import: &'a ImportTask,
    context: &CommandContext,
    progress: &ProgressBar,
) -> Result<ImportInput<'a>, String> {
    if let Some(server) = &import.server {
        style(progress, "{spinner} {bytes} received, {elapsed}");
        let copy = live::copy(server, context.timeout, progress).map_err(|it| it.to_string())?;
        if let Some(warning) = copy.warning {
            warn(progress, warning);
        }
        return Ok(ImportInput::Rdb(copy.files));
    }
    let limits = &context.limits;
    let value_max = limits.value_bytes_max as usize;
    let length_max =
        CHARACTERS_PER_BYTE_MAX * (limits.key_bytes_max as usize + value_max) + LINE_OVERHEAD_BYTES;
    let length_max = length_max.max(LINE_BYTES_MIN);
    let path = &import.path;
    let mut layout = import.layout;
    let (from, length): (Box<dyn Read>, Option<u64>) = if is_stdin(path) {
        (Box::new(io::stdin()), None)
    } else {
        let metadata = path.metadata().map_err(|error| error.to_string())?;
        if metadata.is_dir() {
            files::refuse_redis(path)?;
            style(progress, "{spinner} {msg} keys stored, {elapsed}");
            return Ok(ImportInput::Items(files::with_redis_warning(files::items(
                path, value_max,
            ))));
        }
        let is_csv = path.extension().is_some_and(|it| it.eq_ignore_ascii_case("csv"));
        if is_csv && layout == ImportTextFormat::Detect {
            layout = ImportTextFormat::Csv(None);
        }
        let file = File::open(path).map_err(|error| error.to_string())?;
        (Box::new(file), metadata.is_file().then_some(metadata.len()))
    };
    match length {
        Some(length) => {
            progress.set_length(length);
            style(progress, BAR);
        }
        None => style(progress, "{spinner} {msg} keys stored, {bytes}, {elapsed}"),
    }
    let text = PeekedInput::raw(progress.wrap_read(from));
    if signature::is_rdb(&text.head)
        && layout == ImportTextFormat::Detect
        && import.encoding.is_none()
    {
        let file =
            if length.is_some() { File::open(path) } else { rdb::to_temporary_file(text.all) };
        let file = file.map_err(|error| error.to_string())?;
        return Ok(ImportInput::Rdb(vec![RdbFile { file, slots: None }]));
    }
    signature::refuse_database(&text.head)?;
    let ImportTask { encoding, leased, .. } = *import;
    let options =
        ImportReadOptions { layout, encoding, leased, length_max, element_bytes_max: value_max };
    detect::items(text, options).map(ImportInput::Items)
}

fn style(progress: &ProgressBar, template: &str) {
    // If the template is invalid, the default style is good enough.
    if let Ok(style) = ProgressStyle::with_template(template) {
        progress.set_style(style);
    }
}

#[cfg(test)]
mod tests {
    //! Goal: `--prefix` applies within the database of a key.
    //! Method: the stored keys of two databases.

    use super::*;

    #[test]
    fn a_prefixed_key_stays_in_its_database() {
        assert_eq!(prefixed(b"copy/", b"a"), "copy/a");
        assert_eq!(prefixed(b"copy/", b"\0tandem{db1}/a"), "\0tandem{db1}/copy/a");
    }
}
