//! `tandem namespace list` and `show`.

use serde_json::json;
use tandem_client::block_on;
use tandem_server::Exit;
use tandem_server::status::namespaces::json;
use tandem_server::status::{STATE_LOST, STATE_LOST_REMEDY, is_state_lost};

use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::{namespaces, status};

/// List the namespaces with their sizes and rates.
#[derive(Debug, clap::Args)]
pub struct Args {}

/// Show the options, the size and the rates of one namespace.
#[derive(Debug, clap::Args)]
pub struct ShowArgs {
    /// Name of the namespace.
    name: String,
}

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        TaskProfile::ADMIN
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let overview = block_on(status::fetch(context, context.timeout))?;
        if is_state_lost(&overview) {
            let message = format!("{STATE_LOST}. {STATE_LOST_REMEDY}");
            return Err(CommandError { exit: Exit::Unavailable, message });
        }
        let all = &overview.namespaces;
        let text = match all.is_empty() {
            true => "no namespaces; see `tandem namespace create`".to_owned(),
            false => status::namespaces::table(&overview, all.iter()),
        };
        context.succeed(
            || json!({ "namespaces": Vec::from_iter(all.iter().map(json)) }),
            text.trim_end(),
        )
    }
}

impl ClientTask for ShowArgs {
    fn profile(&self) -> TaskProfile {
        TaskProfile::ADMIN
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let passwords = namespaces::find(context, &self.name)?.1.passwords.len();
        let overview = block_on(status::fetch(context, context.timeout))?;
        let found = overview.namespaces.iter().find(|it| it.name == self.name);
        let found = found.ok_or_else(|| namespaces::unknown(&self.name))?;
        let mut text = status::namespaces::table(&overview, [found].into_iter());
        let flush = if found.options.may_flush { "on" } else { "off" };
        text += &format!("databases: {}\nFLUSHDB and FLUSHALL: {flush}", found.options.databases);
        if !found.options.cache_databases.is_empty() {
            text += &format!("\ncache policy: {}", found.options.cache_policy.name());
        }
        if passwords > 1 {
            text += "\nThe previous password is still valid; see `rotate-password --retire`.";
        }
        let mut document = json(found);
        document["passwords"] = passwords.into();
        context.succeed(|| document, &text)
    }
}
