//! `tandem admin drain`: moves all key sets off a server.

use serde_json::json;
use tandem_protocol::message::{ClusterRequest, MoveCommand};
use tandem_server::Exit;

use super::moves::{self, ServerMoveArgs};
use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::counted;

/// Move all key sets off a server.
///
/// Waits until the server is empty. Client requests do not fail during the moves, and the drain
/// continues after Ctrl-C. The default timeout is 1h.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    target: ServerMoveArgs,
}

const EXAMPLES: &str = "\
Examples:
  tandem admin drain 3 --dry-run
  tandem admin drain 3
  tandem admin undrain 3";

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        moves::profile(!self.target.dry_run)
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let server = self.target.server;
        if self.target.dry_run {
            return moves::dry_run(context, MoveCommand::Drain { server, drained: true });
        }
        let moved = moves::vacate(context, &ClusterRequest::Drain { server, drained: true })?;
        let server = server.0;
        let text = format!(
            "server {server} is drained: {key_sets} moved; to undo, run `tandem admin undrain \
             {server}`",
            key_sets = counted(moved, "key set")
        );
        context.succeed(|| json!({ "drained": server, "moved": moved }), &text)
    }
}
