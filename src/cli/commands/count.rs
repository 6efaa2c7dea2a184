//! `tandem count`: reads the number of all keys, or scans the keys with a prefix.

use bytes::Bytes;
use serde_json::json;
use tandem_client::{ScanOptions, Session, block_on};
use tandem_server::Exit;

use crate::command::{CliCommand, ClientTask, CommandSyntax, TaskProfile, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::parser::globals::GlobalOptions;
use crate::parser::options::KeyPrefixArgs;

/// Count all keys, or the keys with a prefix.
///
/// Counting all keys needs no scan. With a prefix, the keys are scanned.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    prefix: KeyPrefixArgs,
}

impl CliCommand for Args {
    const SYNTAX: CommandSyntax = CommandSyntax::PREFIX;

    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        Ok(ValidatedTask::client(CountTask { prefix: self.prefix.validate()? }))
    }
}

#[derive(Debug)]
struct CountTask {
    prefix: Bytes,
}

impl ClientTask for CountTask {
    fn profile(&self) -> TaskProfile {
        TaskProfile::SUSTAINED
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let keys = match self.prefix.is_empty() {
            true => context.for_backup().count_keys(None)?,
            false => block_on(count(&context.session(), &context.key(&self.prefix)))?,
        };
        context.succeed(|| json!({ "keys": keys }), &keys.to_string())
    }
}

async fn count(session: &Session, prefix: &Bytes) -> tandem_client::Result<u64> {
    let options = ScanOptions { page_items_max: 4_096, ..ScanOptions::default() };
    let mut scan = session.scan_keys(prefix.clone(), options);
    let mut keys = 0;
    while scan.next().await?.is_some() {
        keys += 1;
    }
    Ok(keys)
}
