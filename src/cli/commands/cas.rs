//! `tandem cas`: compare-and-swap on one key.

use std::ffi::OsString;
use std::time::Duration;

use serde_json::json;
use tandem_client::{CasAnswer, WriteTo, block_on};
use tandem_protocol::message::Expect;
use tandem_protocol::types::{Key, LossEpoch, Op, Revision};
use tandem_server::Exit;

use crate::command::{CliCommand, ClientTask, CommandSyntax, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::input::ValueSource;
use crate::output;
use crate::parser::globals::GlobalOptions;
use crate::parser::options::{AckModeArgs, TtlArgs};
use crate::parser::values;

/// Compare and swap: write or delete a key if a condition holds.
///
/// The comparison and the write are atomic. Exits with 1 if the condition fails.
#[derive(Debug, clap::Args)]
#[command(override_usage = "tandem cas [OPTIONS] <KEY> \
                            <--expect <VALUE>|--revision <REVISION>|--absent> \
                            <VALUE|--delete>")]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Key to compare and write.
    key: OsString,
    #[command(flatten)]
    expect: CasConditionArgs,
    #[command(flatten)]
    new: CasNewValueArgs,
    #[command(flatten)]
    ttl: TtlArgs,
    #[command(flatten)]
    acks: AckModeArgs,
}

const EXAMPLES: &str = "\
Examples:
  tandem cas owner --absent alice --ttl 30s
  tandem cas owner --expect alice bob
  tandem cas owner --expect bob --delete";

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct CasConditionArgs {
    /// Require that KEY has this value.
    #[arg(long, value_name = "VALUE")]
    expect: Option<OsString>,
    /// Require that KEY has this revision, such as 0.17, as printed by `get -o json`.
    #[arg(long, value_name = "REVISION", value_parser = revision)]
    revision: Option<Revision>,
    /// Require that KEY does not exist.
    #[arg(long)]
    absent: bool,
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct CasNewValueArgs {
    /// New value, or - to read the value from standard input.
    value: Option<OsString>,
    /// Delete KEY instead of writing a value.
    #[arg(long)]
    delete: bool,
}

impl CliCommand for Args {
    const SYNTAX: CommandSyntax = CommandSyntax { takes_values: true, ..CommandSyntax::KEY };

    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        let ttl = self.ttl.ttl;
        let to = self.acks.write_to();
        if self.new.delete && ttl.is_some() {
            return Err("--ttl cannot be used with --delete".to_owned());
        }
        let expect = match self.expect {
            CasConditionArgs { expect: Some(value), .. } => {
                Expect::Value(values::bytes("--expect", value)?)
            }
            CasConditionArgs { revision: Some(revision), .. } => Expect::Revision(revision),
            CasConditionArgs { .. } => Expect::Absent,
        };
        let key = values::key(self.key)?;
        let value = self.new.value.map(ValueSource::parse).transpose()?;
        Ok(ValidatedTask::client(CasTask { key, expect, value, ttl, to }))
    }
}

/// Parses a revision as it is printed: the loss epoch, a dot and the op number.
fn revision(text: &str) -> Result<Revision, String> {
    let parts = text.split_once('.').and_then(|(loss, op)| {
        Some(Revision { loss_epoch: LossEpoch(loss.parse().ok()?), op: Op(op.parse().ok()?) })
    });
    parts.ok_or_else(|| "expected a revision such as 0.17".to_owned())
}

/// Without a `value`, the key is deleted.
#[derive(Debug)]
pub(super) struct CasTask {
    pub(super) key: Key,
    pub(super) expect: Expect,
    pub(super) value: Option<ValueSource>,
    pub(super) ttl: Option<Duration>,
    pub(super) to: WriteTo,
}

impl ClientTask for CasTask {
    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let key = context.key(&self.key);
        let expect = self.expect.clone();
        let value = self.value.as_ref().map(ValueSource::read).transpose()?;
        let session = context.session().with_writes(self.to);
        let answer = match (value, self.ttl) {
            (Some(value), Some(ttl)) => block_on(session.cas_for(key, expect, value, ttl))?,
            (value, _) => block_on(session.cas(key, expect, value))?,
        };
        match answer {
            CasAnswer::Swapped { position } => {
                let revision = output::revision(position.revision());
                let position = output::position(position);
                let json =
                    || json!({ "swapped": true, "position": position, "revision": revision });
                context.succeed(json, &format!("swapped, revision {revision}"))
            }
            CasAnswer::Mismatch { position, found } => {
                let found = found.map(output::revision);
                let position = output::position(position);
                let json = || json!({ "swapped": false, "position": position, "found": found });
                let message = match &found {
                    Some(revision) => format!("compare failed: the current revision is {revision}"),
                    None => "compare failed: key not found".to_owned(),
                };
                context.print(json, &message)?;
                Ok(Exit::NotFound)
            }
        }
    }
}
