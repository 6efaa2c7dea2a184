//! `tandem put`: writes a key, with an optional TTL or lease.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::json;
use tandem_client::{AttachAnswer, Only, WriteTo, block_on};
use tandem_protocol::text;
use tandem_protocol::types::Key;
use tandem_server::Exit;

use super::lease;
use crate::command::{CliCommand, ClientTask, CommandSyntax, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::input::ValueSource;
use crate::output;
use crate::parser::globals::GlobalOptions;
use crate::parser::options::{AckModeArgs, TtlArgs};
use crate::parser::values;

/// Set the value of a key.
#[derive(Debug, clap::Args)]
#[command(visible_alias = "set", after_help = EXAMPLES)]
#[command(override_usage = "tandem put [OPTIONS] <KEY> <VALUE>\n       \
                            tandem put [OPTIONS] <KEY> --file <FILE>")]
pub struct Args {
    /// Key to write.
    key: OsString,
    #[command(flatten)]
    source: ValueSourceArgs,
    #[command(flatten)]
    ttl: TtlArgs,
    /// Attach the key to this lease, so that the key expires with the lease [default: no lease]
    #[arg(long, value_name = "NAME", conflicts_with_all = ["ttl", "ack"])]
    lease: Option<OsString>,
    /// With --lease: write the key only if it does not exist, and exit with 1 otherwise.
    #[arg(long, requires = "lease", conflicts_with_all = ["ttl", "ack"])]
    if_absent: bool,
    #[command(flatten)]
    acks: AckModeArgs,
}

const EXAMPLES: &str = "\
Examples:
  tandem put greeting hello
  tandem put session/42 alice --ttl 30m
  tandem put config/cluster --file cluster.toml
  date | tandem put last-run -";

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct ValueSourceArgs {
    /// Value to store, or - to read the value from standard input.
    value: Option<OsString>,
    /// Read the value from FILE.
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
}

impl CliCommand for Args {
    const SYNTAX: CommandSyntax = CommandSyntax {
        takes_values: true,
        extra_argument_hint: "; for a TTL, use --ttl",
        ..CommandSyntax::KEY
    };

    fn validate(self, globals: &GlobalOptions) -> Result<ValidatedTask, String> {
        let key = values::key(self.key)?;
        let value = match self.source {
            ValueSourceArgs { file: Some(path), .. } => ValueSource::File(path),
            ValueSourceArgs { value, .. } => ValueSource::parse(value.unwrap_or_default())?,
        };
        let Some(lease) = self.lease else {
            let to = self.acks.write_to();
            return Ok(ValidatedTask::client(PutTask { key, value, ttl: self.ttl.ttl, to }));
        };
        if globals.namespace.is_some() {
            return Err("a namespace has no leases; use --ttl".to_owned());
        }
        let lease = values::bytes("--lease", lease)?;
        Ok(ValidatedTask::client(PutWithLeaseTask { key, value, lease, if_absent: self.if_absent }))
    }
}

#[derive(Debug)]
pub(super) struct PutTask {
    pub(super) key: Key,
    pub(super) value: ValueSource,
    pub(super) ttl: Option<Duration>,
    pub(super) to: WriteTo,
}

impl ClientTask for PutTask {
    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let key = context.key(&self.key);
        let value = self.value.read()?;
        let session = context.session().with_writes(self.to);
        let written = match self.ttl {
            Some(ttl) => block_on(session.put_for(key, value, ttl))?,
            None => block_on(session.put(key, value))?,
        };
        let revision = output::revision(written.revision());
        let json =
            || json!({ "position": output::position(written.position), "revision": revision });
        context.succeed(json, &format!("stored, revision {revision}"))
    }
}

/// Writes a key that expires with a lease.
#[derive(Debug)]
pub(super) struct PutWithLeaseTask {
    pub(super) key: Key,
    pub(super) value: ValueSource,
    pub(super) lease: Key,
    pub(super) if_absent: bool,
}

impl ClientTask for PutWithLeaseTask {
    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let key = context.key(&self.key);
        let value = self.value.read()?;
        let name = &self.lease;
        let Some(mut lease) = lease::find(context, name)? else { return Ok(Exit::NotFound) };
        let only = if self.if_absent { Only::Absent } else { Only::Always };
        let message = match block_on(lease.put_if(key, only, value))? {
            AttachAnswer::Attached => {
                context.print(|| json!({ "stored": true }), "stored")?;
                return Ok(Exit::Success);
            }
            AttachAnswer::Unmet => format!("key {} already exists", text::in_quotes(&self.key)),
            AttachAnswer::LeaseEnded => {
                format!("lease {} has expired or was revoked", text::in_quotes(name))
            }
        };
        Err(CommandError { exit: Exit::NotFound, message })
    }
}
