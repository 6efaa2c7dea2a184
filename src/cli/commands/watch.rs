//! `tandem watch`: prints changes to a key or a prefix until it is interrupted.

use std::ffi::OsString;
use std::io::{self, Write};
use std::time::Duration;

use bytes::Bytes;
use serde_json::{Map, Value, json};
use tandem_client::{Error, ErrorKind, RestartReason, Watch, WatchEvent, WatchFrom, WatchPosition};
use tandem_protocol::keyspace::unqualify;
use tandem_protocol::text;
use tandem_protocol::types::Key;
use tandem_server::{Exit, print_stderr};

use crate::command::{CliCommand, ClientTask, CommandSyntax, TaskProfile, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::{self, OutputFormat};
use crate::parser::globals::GlobalOptions;
use crate::parser::values;
use crate::signals;

const LOST_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Stream changes to a key or a prefix.
///
/// Runs until Ctrl-C, then prints a position from which --from can resume. Once started, a
/// watch continues across failovers and outages, regardless of --timeout. Changes in different
/// key sets are not ordered.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
#[command(override_usage = "tandem watch [OPTIONS] <KEY>\n       \
                            tandem watch [OPTIONS] --prefix <PREFIX>")]
pub struct Args {
    /// Key to watch.
    #[arg(required_unless_present = "prefix", conflicts_with = "prefix")]
    key: Option<OsString>,
    /// Watch all keys that start with PREFIX.
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,
    /// Resume from the POSITION that an earlier watch printed on exit [default: now]
    #[arg(long, value_name = "POSITION", conflicts_with = "state")]
    from: Option<WatchPosition>,
    /// Print the existing keys first.
    #[arg(long)]
    state: bool,
    /// Exit after N events. A transaction is always printed completely [default: no limit]
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
}

const EXAMPLES: &str = "\
Examples:
  tandem watch greeting                     # runs until Ctrl-C
  tandem watch --prefix config/ --state     # runs until Ctrl-C
  tandem watch --prefix '' -o json          # all keys, until Ctrl-C

Output:
  Each line has an event type (put, delete or present), the key and the value,
  separated by tabs. With -o json, each line is a JSON object.
  For a collection, the value is empty and the type follows.
  A restart event means that changes were missed; the reason is printed on
  standard error. Discard the earlier events: all existing keys follow.";

impl CliCommand for Args {
    const SYNTAX: CommandSyntax = CommandSyntax::PREFIX;

    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        let from = match self.from {
            Some(position) => WatchFrom::Position(position),
            None if self.state => WatchFrom::State,
            None => WatchFrom::Now,
        };
        let prefix = self.prefix.unwrap_or_default();
        let scope = match self.key {
            Some(key) => WatchedKeyOrPrefix::Key(values::key(key)?),
            None => WatchedKeyOrPrefix::Prefix(values::bytes("--prefix", prefix)?),
        };
        Ok(ValidatedTask::client(WatchTask { scope, from, limit: self.limit }))
    }
}

#[derive(Debug)]
enum WatchedKeyOrPrefix {
    Key(Key),
    Prefix(Bytes),
}

#[derive(Debug)]
struct WatchTask {
    scope: WatchedKeyOrPrefix,
    from: WatchFrom,
    limit: Option<u64>,
}

impl ClientTask for WatchTask {
    fn profile(&self) -> TaskProfile {
        TaskProfile::SUSTAINED
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let session = context.session();
        let from = self.from.clone();
        let mut watch = match &self.scope {
            WatchedKeyOrPrefix::Key(key) => session.watch_key(context.key(key), from),
            WatchedKeyOrPrefix::Prefix(prefix) => {
                session.watch(context.keyspace.qualify_prefix(prefix), from)
            }
        };
        let limit = self.limit.unwrap_or(u64::MAX);
        let mut unprinted = None;
        let runtime = signals::runtime()?;
        let printing = print(context, &mut watch, limit, &mut unprinted);
        let result = runtime.block_on(signals::until_interrupted(printing));
        let position = unprinted.as_ref().unwrap_or(watch.position());
        match context.format {
            OutputFormat::Json if unprinted.is_none() => {
                output::json(&json!({ "position": position.to_string() }))?
            }
            // A watch that never started has no position to resume from.
            OutputFormat::Json | OutputFormat::Table if position.key_sets().is_empty() => {}
            OutputFormat::Json | OutputFormat::Table => {
                print_stderr(format_args!("to resume: --from {position}"))
            }
        }
        result.map(|()| Exit::Success)
    }
}

/// Waits for the next event. A lost key set does not end the watch: it restarts once an
/// administrator has reopened the key set.
async fn next(watch: &mut Watch) -> Result<WatchEvent, Error> {
    let mut is_reported = false;
    loop {
        match watch.next().await {
            Err(error) if error.kind() == ErrorKind::DataLost => {
                if !std::mem::replace(&mut is_reported, true) {
                    print_stderr(format_args!("tandem: {error}; retrying"));
                }
                tokio::time::sleep(LOST_RETRY_DELAY).await;
            }
            other => return other,
        }
    }
}

fn explain(reason: RestartReason) -> &'static str {
    match reason {
        RestartReason::HistoryLost => {
            "the change history is no longer available, or a key set was revived or restored"
        }
        RestartReason::OtherCluster => "its position is from another cluster",
        RestartReason::OtherScope => "its position is from a watch of other keys",
        _ => "it cannot resume from its position",
    }
}

/// Prints `limit` events, and the rest of the last one's transaction. If an event cannot be
/// printed, `unprinted` is set to the position before it.
async fn print(
    context: &CommandContext,
    watch: &mut Watch,
    mut limit: u64,
    unprinted: &mut Option<WatchPosition>,
) -> Result<(), CommandError> {
    if limit == 0 {
        watch.ready().await?;
    }
    while limit > 0 || watch.is_in_transaction() {
        limit = limit.saturating_sub(1);
        let before = watch.position().clone();
        let event = next(watch).await?;
        if let Some(reason) = watch.restart_reason().filter(|_| event == WatchEvent::Restarted) {
            print_stderr(format_args!("tandem: restarting the watch: {}", explain(reason)));
        }
        write(context.format, &event).inspect_err(|_| *unprinted = Some(before))?;
    }
    Ok(())
}

fn write(format: OutputFormat, event: &WatchEvent) -> io::Result<()> {
    let mut out = io::stdout().lock();
    let (kind, key, value, revision) = match event {
        WatchEvent::Changed { key, value: Some(value), revision, .. } => {
            ("put", Some(key), Some(value), Some(*revision))
        }
        WatchEvent::Changed { key, value: None, revision, .. } => {
            ("delete", Some(key), None, Some(*revision))
        }
        WatchEvent::Present { key, value, revision } => {
            ("present", Some(key), Some(value), Some(*revision))
        }
        WatchEvent::CollectionChanged { key, revision, .. } => {
            ("put", Some(key), None, Some(*revision))
        }
        WatchEvent::CollectionPresent { key, revision, .. } => {
            ("present", Some(key), None, Some(*revision))
        }
        WatchEvent::Restarted => ("restart", None, None, None),
        _ => return Ok(()),
    };
    let key = key.map(unqualify);
    let key = key.as_ref();
    let collection = match event {
        WatchEvent::CollectionChanged { kind, .. } | WatchEvent::CollectionPresent { kind, .. } => {
            Some(kind.name())
        }
        _ => None,
    };
    match format {
        OutputFormat::Json => {
            let mut object = Map::from_iter([("change".to_owned(), kind.into())]);
            object.extend(key.into_iter().flat_map(|key| output::bytes_field("key", key)));
            object.extend(value.into_iter().flat_map(|value| output::bytes_field("value", value)));
            object.extend(revision.map(|it| ("revision".to_owned(), output::revision(it).into())));
            object.extend(collection.map(|name| ("type".to_owned(), name.into())));
            writeln!(out, "{}", Value::Object(object))?;
        }
        OutputFormat::Table => {
            let parts = [key, value].into_iter().flatten();
            let parts = parts.map(|it| format!("\t{}", text::escaped(it)));
            let parts = parts.chain(collection.map(|name| match name {
                "string" => "\t\t(string, value omitted)".to_owned(),
                name => format!("\t\t({name})"),
            }));
            writeln!(out, "{kind}{}", parts.collect::<String>())?;
        }
    }
    out.flush()
}
