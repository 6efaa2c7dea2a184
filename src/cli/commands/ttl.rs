//! `tandem ttl`: prints the remaining TTL of a key.

use std::ffi::OsString;

use humantime::format_duration;
use serde_json::json;
use tandem_client::block_on;
use tandem_protocol::text;
use tandem_protocol::types::Key;
use tandem_server::{Exit, print_stderr};

use crate::command::{CliCommand, ClientTask, CommandSyntax, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::parser::globals::GlobalOptions;
use crate::parser::values;

/// Print the remaining TTL of a key.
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
        Ok(ValidatedTask::client(PrintTtlTask { key: values::key(self.key)? }))
    }
}

#[derive(Debug)]
struct PrintTtlTask {
    key: Key,
}

impl ClientTask for PrintTtlTask {
    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let measure = block_on(context.session().measure(context.key(&self.key)))?;
        if measure.length.is_none() {
            print_stderr(format_args!("tandem: key {} not found", text::in_quotes(&self.key)));
            return Ok(Exit::NotFound);
        }
        let ttl = measure.expires_in;
        let json = || json!({ "expires_in_ms": ttl.map(|it| it.as_millis() as u64) });
        let message = ttl.map_or("no TTL".to_owned(), |it| format_duration(it).to_string());
        context.succeed(json, &message)
    }
}
