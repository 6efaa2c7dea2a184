//! `tandem count`: counts the keys with a prefix by scanning them.

use bytes::Bytes;
use serde_json::json;
use tandem_client::{ScanOptions, block_on};
use tandem_server::Exit;

use crate::command::{
    CliCommand, ClientTask, CommandSyntax, KeyCompletion, TaskProfile, ValidatedTask,
};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::parser::globals::GlobalOptions;
use crate::parser::options::KeyPrefixArgs;

/// Count all keys, or the keys with a prefix.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    prefix: KeyPrefixArgs,
}

impl CliCommand for Args {
    const SYNTAX: CommandSyntax = CommandSyntax {
        has_prefix_switch: true,
        key_completion: KeyCompletion::First,
        ..CommandSyntax::DEFAULT
    };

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
        let options = ScanOptions { page_items_max: 4_096, ..ScanOptions::default() };
        let mut scan = context.session().scan_keys(self.prefix.clone(), options);
        let mut keys = 0_u64;
        while block_on(scan.next())?.is_some() {
            keys += 1;
        }
        context.print(|| json!({ "keys": keys }), &keys.to_string())?;
        Ok(Exit::Success)
    }
}
