//! `tandem admin move`: moves one replica of a key set to another server.

use serde_json::json;
use tandem_protocol::message::{ClusterRequest, ReplicaMove};
use tandem_protocol::types::{KeySet, ServerId};
use tandem_server::Exit;

use super::moves;
use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::metaserver;
use crate::parser::values;

/// Move a replica of a key set to another server.
///
/// Waits until the move finishes. Client requests do not fail during the move. Automatic balancing
/// leaves the key set in place until `admin rebalance`. The default timeout is 1h.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Key set number, as shown by `status --sets`.
    #[arg(value_name = "KEYSET", value_parser = values::key_set)]
    set: u16,
    /// ID of the server that gives up its replica.
    #[arg(long, value_name = "SERVER", value_parser = values::server)]
    from: ServerId,
    /// ID of the server that receives the replica.
    #[arg(long, value_name = "SERVER", value_parser = values::server)]
    to: ServerId,
    /// Print the planned moves without making any change.
    #[arg(long)]
    dry_run: bool,
}

const EXAMPLES: &str = "\
Examples:
  tandem admin move 0 --from 1 --to 3";

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        moves::profile(!self.dry_run)
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let wanted = ReplicaMove { set: KeySet(self.set), from: self.from, to: self.to };
        let request = ClusterRequest::MoveReplica { wanted, dry_run: self.dry_run };
        metaserver::require_key_set(context, wanted.set)?;
        if self.dry_run {
            return moves::print_plan(context, request);
        }
        let moved = moves::complete(context, &request)?;
        let (set, from, to) = (self.set, self.from.0, self.to.0);
        let text = if moved == 0 {
            format!("key set {set} keeps its replica on server {to}, and has none on server {from}")
        } else {
            format!("key set {set} has moved from server {from} to server {to}")
        };
        context.succeed(|| json!({ "key_set": set, "from": from, "to": to }), &text)
    }
}
