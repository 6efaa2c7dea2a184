//! `tandem get`: reads one key, several keys, or all keys with a prefix.

use std::ffi::OsString;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::time::Duration;

use clap::ValueEnum;
use tandem_client::{Answer, Measure, Operation, ReadFrom, block_on};
use tandem_os::clock;
use tandem_protocol::text;
use tandem_protocol::types::Key;
use tandem_server::{Exit, print_stderr};

use super::scan::ScanTask;
use crate::command::{
    CliCommand, ClientTask, CommandSyntax, KeyCompletion, TaskProfile, ValidatedTask,
};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::{self, OutputFormat};
use crate::parser::globals::GlobalOptions;
use crate::parser::values;

/// Print the value of one or more keys.
///
/// The value of a single key is printed as raw bytes, with a final newline only on a terminal. With
/// several keys or --prefix, each line has a key, a tab and a value. Exits with 1 if a named key
/// does not exist, and with 5 if it is a collection.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
#[command(override_usage = "tandem get [OPTIONS] <KEY>...\n       \
                            tandem get [OPTIONS] --prefix <PREFIX>")]
pub struct Args {
    /// Keys to read.
    #[arg(required_unless_present = "prefix", conflicts_with = "prefix", value_name = "KEY")]
    keys: Vec<OsString>,
    /// Read all keys that start with PREFIX, as `scan` does.
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["read", "max_age"])]
    prefix: Option<OsString>,
    /// With --prefix: print at most N keys [default: no limit]
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// With --prefix: print keys without their values.
    #[arg(long)]
    keys_only: bool,
    #[command(flatten)]
    reads: ReadModeArgs,
}

const EXAMPLES: &str = "\
Examples:
  tandem put user/1 alice
  tandem get user/1
  tandem get user/1 -o json                      # includes the revision
  tandem get user/1 --read any --max-age 100ms   # follower read
  tandem get --prefix user/";

#[derive(Debug, clap::Args)]
struct ReadModeArgs {
    /// Replica to read from. `any` allows follower reads. With `confirmed`, the primary first
    /// confirms its role with all replicas, so the read does not depend on clocks.
    #[arg(long, value_name = "MODE", value_enum, default_value = "primary")]
    read: ReadMode,
    /// With --read any: maximum staleness of the value, such as 100ms [default: 0s, which is
    /// linearizable]
    #[arg(long, value_name = "TIME", value_parser = values::duration)]
    max_age: Option<Duration>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
enum ReadMode {
    Primary,
    Any,
    Confirmed,
}

impl ReadModeArgs {
    fn validate(&self) -> Result<ReadFrom, String> {
        match (self.read, self.max_age) {
            (ReadMode::Any, age) => Ok(ReadFrom::Any { age_max: age.unwrap_or_default() }),
            (ReadMode::Primary, None) => Ok(ReadFrom::Primary),
            (ReadMode::Confirmed, None) => Ok(ReadFrom::Confirmed),
            (ReadMode::Primary | ReadMode::Confirmed, Some(_)) => {
                Err("--max-age requires --read any; reads from the primary are never stale"
                    .to_owned())
            }
        }
    }
}

impl CliCommand for Args {
    const SYNTAX: CommandSyntax = CommandSyntax {
        has_prefix_switch: true,
        key_completion: KeyCompletion::All,
        ..CommandSyntax::DEFAULT
    };

    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        let Args { keys, prefix, limit, keys_only, reads } = self;
        if let Some(prefix) = prefix {
            let prefix = values::bytes("--prefix", prefix)?;
            return Ok(ValidatedTask::client(ScanTask { prefix, limit, keys_only }));
        }
        if limit.is_some() || keys_only {
            return Err("--limit and --keys-only require --prefix".to_owned());
        }
        let from = reads.validate()?;
        Ok(match values::keys(keys)?.as_slice() {
            [key] => ValidatedTask::client(GetTask { key: key.clone(), from }),
            keys => ValidatedTask::client(GetManyTask { keys: keys.to_vec(), from }),
        })
    }
}

/// Prints the raw value of one key.
#[derive(Debug)]
pub(super) struct GetTask {
    pub(super) key: Key,
    pub(super) from: ReadFrom,
}

impl ClientTask for GetTask {
    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let GetTask { ref key, from } = *self;
        let started = clock::now();
        let read = block_on(context.session().with_reads(from).get(context.key(key)))?;
        let exit = if read.item.is_some() { Exit::Success } else { Exit::NotFound };
        match (context.format, read.item) {
            (OutputFormat::Json, item) => {
                let mut object = output::bytes_field("key", key);
                object.insert("position".to_owned(), output::position(read.position));
                object.insert("found".to_owned(), item.is_some().into());
                if item.is_some()
                    && let Ok(Measure { expires_in: Some(ttl), .. }) =
                        block_on(context.session().measure(context.key(key)))
                {
                    object.insert("expires_in_ms".to_owned(), (ttl.as_millis() as u64).into());
                }
                if let ReadFrom::Any { age_max } = from {
                    let age = age_max + Duration::from(clock::now().since(started));
                    object.insert("age_ms_max".to_owned(), (age.as_micros() as f64 / 1e3).into());
                }
                if let Some(item) = item {
                    object.extend(output::bytes_field("value", &item.value));
                    object.insert("revision".to_owned(), output::revision(item.revision).into());
                }
                output::json(&object.into())?;
            }
            (OutputFormat::Table, Some(item)) => {
                let mut out = io::stdout().lock();
                out.write_all(&item.value)?;
                // Pipes and files get the exact bytes. A terminal's prompt needs a newline.
                if out.is_terminal() && !item.value.ends_with(b"\n") {
                    out.write_all(b"\n")?;
                }
                out.flush()?;
            }
            (OutputFormat::Table, None) => {
                print_stderr(format_args!("tandem: key {} not found", text::in_quotes(key)))
            }
        }
        Ok(exit)
    }
}

/// The number of keys that are read concurrently.
const BATCH_KEYS_MAX: usize = 1_024;

/// Prints a line for each key that exists. The reads are not atomic.
#[derive(Debug)]
pub(super) struct GetManyTask {
    pub(super) keys: Vec<Key>,
    pub(super) from: ReadFrom,
}

impl ClientTask for GetManyTask {
    fn profile(&self) -> TaskProfile {
        TaskProfile::SUSTAINED
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let session = context.session().with_reads(self.from);
        let mut out = BufWriter::new(io::stdout().lock());
        let format = context.format.of_lines();
        let mut exit = Exit::Success;
        for keys in self.keys.chunks(BATCH_KEYS_MAX) {
            let reads = keys.iter().map(|key| Operation::Get { key: context.key(key) }).collect();
            for (key, answer) in keys.iter().zip(block_on(session.batch(reads))) {
                if let Answer::Found { value, revision, .. } = answer? {
                    output::record(&mut out, format, key, Some(&value), revision)?;
                } else {
                    exit = Exit::NotFound;
                    print_stderr(format_args!("tandem: key {} not found", text::in_quotes(key)));
                }
            }
        }
        out.flush()?;
        Ok(exit)
    }
}
