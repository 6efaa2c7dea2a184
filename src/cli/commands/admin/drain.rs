//! `tandem admin drain`: moves all key sets off a server.

use serde_json::json;
use tandem_protocol::message::{ClusterRequest, MoveCommand};
use tandem_protocol::types::ServerId;
use tandem_server::Exit;

use super::moves;
use crate::command::{ClientTask, Command, Profile, Task};
use crate::context::Context;
use crate::failure::Failure;
use crate::output::{self, Format, counted};
use crate::parser::globals::Globals;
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

impl Command for Args {
    fn validate(self, _: &Globals) -> Result<Task, String> {
        Ok(Task::client(self))
    }
}

impl ClientTask for Args {
    fn profile(&self) -> Profile {
        moves::profile(!self.dry_run)
    }

    fn run(&self, context: &Context) -> Result<Exit, Failure> {
        let server = self.server;
        if self.dry_run {
            return moves::dry_run(context, MoveCommand::Drain { server, drained: true });
        }
        let moved = moves::complete(context, &ClusterRequest::Drain { server, drained: true })?;
        let server = server.0;
        match context.format {
            Format::Json => output::json(&json!({ "drained": server, "moved": moved }))?,
            Format::Table => output::line(format_args!(
                "server {server} is drained: {key_sets} moved; to undo, run `tandem admin undrain \
                 {server}`",
                key_sets = counted(moved, "key set")
            ))?,
        }
        Ok(Exit::Done)
    }
}
