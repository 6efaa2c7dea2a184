//! `tandem admin undrain`: makes a drained server eligible for key sets again.

use serde_json::json;
use tandem_protocol::message::{ClusterRequest, MoveCommand};
use tandem_server::Exit;

use super::moves::{self, ServerMoveArgs};
use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;

/// Let a drained server receive key sets again.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    target: ServerMoveArgs,
}

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        TaskProfile::ADMIN
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let server = self.target.server;
        if self.target.dry_run {
            return moves::dry_run(context, MoveCommand::Drain { server, drained: false });
        }
        moves::submit(context, &ClusterRequest::Drain { server, drained: false }, context.timeout)?;
        let server = server.0;
        let text = format!(
            "server {server} is no longer drained and will receive its share of the key sets"
        );
        context.succeed(|| json!({ "undrained": server }), &text)
    }
}
