//! `tandem count`: counts the keys with a prefix by scanning them.

use bytes::Bytes;
use serde_json::json;
use tandem_client::{ScanOptions, block_on};
use tandem_server::Exit;

use crate::command::{CliCommand, ClientTask, KeyCompletion, Syntax, Task, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::parser::globals::Globals;
use crate::parser::options::Prefix;

/// Count all keys, or the keys with a prefix.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    prefix: Prefix,
}

impl CliCommand for Args {
    const SYNTAX: Syntax =
        Syntax { has_prefix_switch: true, key_completion: KeyCompletion::First, ..Syntax::DEFAULT };

    fn validate(self, _: &Globals) -> Result<Task, String> {
        Ok(Task::client(Count { prefix: self.prefix.validate()? }))
    }
}

#[derive(Debug)]
struct Count {
    prefix: Bytes,
}

impl ClientTask for Count {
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
