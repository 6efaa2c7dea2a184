//! `tandem namespace set`: changes the options of a namespace.

use serde_json::json;
use tandem_server::Exit;

use super::options::OptionArgs;
use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::namespaces;

/// Change the size or other options of a namespace.
///
/// The change reaches all sidecars within seconds. In a database that becomes a cache, existing
/// keys can be evicted too.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name of the namespace.
    name: String,
    #[command(flatten)]
    options: OptionArgs,
}

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        TaskProfile::ADMIN
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        if self.options.is_empty() {
            let message =
                "nothing to change; add --size, --databases, --cache-databases or --flush";
            return Err(CommandError::usage(message.to_owned()));
        }
        namespaces::update(context, &self.name, |namespace| {
            namespace.options = self.options.applied_to(namespace.options.clone());
            Ok(())
        })?;
        context.succeed(|| json!({ "name": self.name }), "changed")
    }
}
