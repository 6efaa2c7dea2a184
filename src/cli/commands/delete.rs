//! `tandem delete`: deletes one key, several keys, or all keys with a prefix.

use std::ffi::OsString;

use bytes::Bytes;
use serde_json::json;
use tandem_client::{Answer, Operation, ScanOptions, WriteTo, block_on};
use tandem_protocol::keyspace::unqualify;
use tandem_protocol::text;
use tandem_protocol::types::Key;
use tandem_server::Exit;

use crate::command::{
    CliCommand, ClientTask, CommandSyntax, KeyCompletion, TaskProfile, ValidatedTask,
};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::{self, OutputFormat, counted};
use crate::parser::globals::GlobalOptions;
use crate::parser::options::AckModeArgs;
use crate::parser::values;

/// Delete keys by name or by prefix.
///
/// Exits with 1 if a named key does not exist. Deleting several keys is not atomic.
#[derive(Debug, clap::Args)]
#[command(visible_alias = "del", after_help = EXAMPLES)]
#[command(override_usage = "tandem delete [OPTIONS] <KEY>...\n       \
                            tandem delete [OPTIONS] --prefix <PREFIX> [--dry-run]")]
pub struct Args {
    /// Keys to delete.
    #[arg(required_unless_present = "prefix", conflicts_with = "prefix", value_name = "KEY")]
    keys: Vec<OsString>,
    /// Delete all keys that start with PREFIX. An empty prefix deletes every key.
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,
    /// Print the keys that would be deleted, without deleting them.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    acks: AckModeArgs,
}

const EXAMPLES: &str = "\
Examples:
  tandem put draft hello
  tandem delete draft
  tandem delete --prefix session/ --dry-run";

/// An unset shell variable must not delete every key.
const EMPTY_PREFIX: &str = "the prefix is empty; to delete every key, write `delete --prefix ''`";

impl CliCommand for Args {
    const SYNTAX: CommandSyntax = CommandSyntax {
        has_prefix_switch: true,
        empty_prefix_error: Some(EMPTY_PREFIX),
        key_completion: KeyCompletion::All,
        ..CommandSyntax::DEFAULT
    };

    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        let dry_run = self.dry_run;
        let to = self.acks.write_to();
        let prefix = self.prefix.map(|it| values::bytes("--prefix", it)).transpose()?;
        Ok(match (values::keys(self.keys)?.as_slice(), prefix) {
            ([key], None) if !dry_run => ValidatedTask::client(DeleteTask { key: key.clone(), to }),
            (keys, prefix) => {
                ValidatedTask::client(DeleteManyTask { keys: keys.to_vec(), prefix, dry_run, to })
            }
        })
    }
}

#[derive(Debug)]
pub(super) struct DeleteTask {
    pub(super) key: Key,
    pub(super) to: WriteTo,
}

impl ClientTask for DeleteTask {
    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let session = context.session().with_writes(self.to);
        let deleted = block_on(session.delete(context.key(&self.key)))?;
        let position = output::position(deleted.position);
        let json = || json!({ "position": position, "existed": deleted.existed });
        context.print(json, if deleted.existed { "deleted" } else { "key not found" })?;
        Ok(if deleted.existed { Exit::Success } else { Exit::NotFound })
    }
}

/// The number of keys that are deleted concurrently.
const BATCH_KEYS_MAX: usize = 1_024;

/// Deletes `keys` and all keys with `prefix`. The deletes are not atomic.
#[derive(Debug)]
pub(super) struct DeleteManyTask {
    pub(super) keys: Vec<Key>,
    pub(super) prefix: Option<Bytes>,
    pub(super) dry_run: bool,
    pub(super) to: WriteTo,
}

impl ClientTask for DeleteManyTask {
    fn profile(&self) -> TaskProfile {
        TaskProfile::SUSTAINED
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let mut keys = Vec::from_iter(self.keys.iter().map(|key| context.key(key)));
        let prefix = self.prefix.as_ref().map(|prefix| context.keyspace.qualify_prefix(prefix));
        let session = context.session().with_writes(self.to);
        let mut scan = prefix.map(|prefix| session.scan_keys(prefix, ScanOptions::default()));
        let mut deleted = 0_u64;
        let mut exit = Exit::Success;
        loop {
            while let Some(more) = &mut scan
                && keys.len() < BATCH_KEYS_MAX
            {
                match block_on(more.next())? {
                    Some(record) => keys.push(record.key),
                    None => scan = None,
                }
            }
            let batch: Vec<Key> = keys.drain(..keys.len().min(BATCH_KEYS_MAX)).collect();
            if batch.is_empty() {
                break;
            }
            if self.dry_run {
                for key in &Vec::from_iter(batch.iter().map(unqualify)) {
                    match context.format {
                        OutputFormat::Json => {
                            output::json(&output::bytes_field("key", key).into())?
                        }
                        OutputFormat::Table => output::line(text::escaped(key))?,
                    }
                }
                continue;
            }
            let deletes = batch.iter().map(|key| Operation::Delete { key: key.clone() }).collect();
            for answer in block_on(session.batch(deletes)) {
                match answer? {
                    Answer::Written { .. } => deleted += 1,
                    _ => exit = Exit::NotFound,
                }
            }
        }
        if !self.dry_run {
            let text = format!("{} deleted", counted(deleted, "key"));
            context.print(|| json!({ "deleted": deleted }), &text)?;
        }
        Ok(exit)
    }
}
