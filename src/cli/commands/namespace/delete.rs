//! `tandem namespace delete`: deletes a namespace with all of its keys.

use serde_json::json;
use tandem_protocol::settings::NamespaceChange;
use tandem_server::Exit;

use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::namespaces;

/// Delete a namespace with all of its keys.
///
/// Its passwords stop working at once, and the servers free its space in the background. Only a
/// backup or an archive can bring the keys back.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name of the namespace.
    name: String,
    /// Repeat the name, to confirm the deletion [default: nothing is deleted]
    #[arg(long, value_name = "NAME")]
    confirm: Option<String>,
}

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        TaskProfile::ADMIN
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let (prefix, namespace) = namespaces::find(context, &self.name)?;
        let name = &namespace.name;
        if self.confirm.as_ref() != Some(name) {
            return Err(CommandError::usage(format!(
                "this deletes the namespace and all of its keys; to do that, add --confirm {name}"
            )));
        }
        namespaces::apply(context, NamespaceChange::Delete { prefix })?;
        context.succeed(|| json!({ "name": name }), &format!("deleted the namespace {name}"))
    }
}
