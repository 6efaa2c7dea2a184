//! `tandem stat`: prints the type, length, revision and TTL of a key.

use std::ffi::OsString;

use humantime::format_duration;
use serde_json::json;
use tandem_client::{ValueKind, block_on};
use tandem_protocol::text;
use tandem_protocol::types::Key;
use tandem_server::{Exit, print_stderr};

use crate::command::{CliCommand, ClientTask, CommandSyntax, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output;
use crate::parser::globals::GlobalOptions;
use crate::parser::values;

/// Print the type, length, revision and TTL of a key.
///
/// Exits with 1 if the key does not exist.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Key to inspect.
    key: OsString,
}

impl CliCommand for Args {
    const SYNTAX: CommandSyntax = CommandSyntax::KEY;

    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        Ok(ValidatedTask::client(StatTask { key: values::key(self.key)? }))
    }
}

#[derive(Debug)]
struct StatTask {
    key: Key,
}

impl ClientTask for StatTask {
    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let Some(found) = block_on(context.session().describe(context.key(&self.key)))? else {
            print_stderr(format_args!("tandem: key {} not found", text::in_quotes(&self.key)));
            return Ok(Exit::NotFound);
        };
        let revision = output::revision(found.revision);
        let json = || {
            json!({
                "type": found.kind.name(),
                "length": found.length,
                "revision": revision,
                "expires_in_ms": found.expires_in.map(|it| it.as_millis() as u64),
            })
        };
        let unit = if found.kind == ValueKind::String { "byte" } else { "element" };
        let length = output::counted(found.length, unit);
        let ttl = found.expires_in.map(|it| format!("TTL {}", format_duration(it)));
        let ttl = ttl.as_deref().unwrap_or("no TTL");
        context.succeed(json, &format!("{}, {length}, revision {revision}, {ttl}", found.kind))
    }
}
