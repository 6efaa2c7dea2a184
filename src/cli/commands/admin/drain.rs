//! `tandem admin drain`: moves all key sets off a server.

use serde_json::json;
use tandem_protocol::message::{ClusterRequest, MoveCommand};
use tandem_protocol::types::ServerId;
use tandem_server::Exit;

use super::moves;
use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::counted;
use crate::parser::values;

/// Move all key sets off a server.
///
/// Waits until the server is empty. Client requests do not fail during the moves, and the drain
/// continues after Ctrl-C. The default timeout is 1h.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Server ID, such as 3.
    #[arg(value_name = "SERVER", value_parser = values::server)]
    server: ServerId,
    /// Print the planned moves without making any change.
    #[arg(long)]
    dry_run: bool,
}

const EXAMPLES: &str = "\
Examples:
  tandem admin drain 3 --dry-run
  tandem admin drain 3
  tandem admin undrain 3";

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        moves::profile(!self.dry_run)
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let server = self.server;
        if self.dry_run {
            return moves::dry_run(context, MoveCommand::Drain { server, drained: true });
        }
        let moved = moves::complete(context, &ClusterRequest::Drain { server, drained: true })?;
        let server = server.0;
        let text = format!(
            "server {server} is drained: {key_sets} moved; to undo, run `tandem admin undrain \
             {server}`",
            key_sets = counted(moved, "key set")
        );
        context.print(|| json!({ "drained": server, "moved": moved }), &text)?;
        Ok(Exit::Success)
    }
}
