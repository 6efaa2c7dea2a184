//! `tandem admin undrain`: makes a drained server eligible for key sets again.

use serde_json::json;
use tandem_protocol::message::{ClusterRequest, MoveCommand};
use tandem_protocol::types::ServerId;
use tandem_server::Exit;

use super::moves;
use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::parser::values;

/// Let a drained server receive key sets again.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Server ID, such as 3.
    #[arg(value_name = "SERVER", value_parser = values::server)]
    server: ServerId,
    /// Print the planned moves without making any change.
    #[arg(long)]
    dry_run: bool,
}

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        TaskProfile::ADMIN
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let server = self.server;
        if self.dry_run {
            return moves::dry_run(context, MoveCommand::Drain { server, drained: false });
        }
        moves::submit(context, &ClusterRequest::Drain { server, drained: false }, context.timeout)?;
        let server = server.0;
        let text = format!(
            "server {server} is no longer drained and will receive its share of the key \
             sets"
        );
        context.print(|| json!({ "undrained": server }), &text)?;
        Ok(Exit::Success)
    }
}
