//! `tandem incr`: atomically adds to an integer value.

use std::ffi::OsString;

use serde_json::json;
use tandem_client::{WriteTo, block_on};
use tandem_protocol::types::Key;
use tandem_server::Exit;

use crate::command::{CliCommand, ClientTask, CommandSyntax, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output;
use crate::parser::globals::GlobalOptions;
use crate::parser::options::AckModeArgs;
use crate::parser::values;

/// Atomically increment an integer and print the result.
///
/// The value is a signed 64-bit decimal integer. A missing key counts as 0, and an existing TTL
/// is preserved.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Key that holds the integer.
    key: OsString,
    /// Amount to add; may be negative.
    #[arg(default_value = "1")]
    by: OsString,
    #[command(flatten)]
    acks: AckModeArgs,
}

const EXAMPLES: &str = "\
Examples:
  tandem incr visits
  tandem incr visits -5";

impl CliCommand for Args {
    const SYNTAX: CommandSyntax = CommandSyntax { takes_values: true, ..CommandSyntax::KEY };

    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        let key = values::key(self.key)?;
        let by = self.by.to_str().and_then(|it| it.trim().parse().ok());
        let by =
            by.ok_or_else(|| format!("BY must be an integer from {} to {}", i64::MIN, i64::MAX))?;
        Ok(ValidatedTask::client(IncrTask { key, by, to: self.acks.write_to() }))
    }
}

#[derive(Debug)]
pub(super) struct IncrTask {
    pub(super) key: Key,
    pub(super) by: i64,
    pub(super) to: WriteTo,
}

impl ClientTask for IncrTask {
    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let session = context.session().with_writes(self.to);
        let count = block_on(session.incr(context.key(&self.key), self.by))?;
        let json = || json!({ "position": output::position(count.position), "value": count.value });
        context.succeed(json, &count.value.to_string())
    }
}
