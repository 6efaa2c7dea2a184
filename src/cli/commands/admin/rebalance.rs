//! `tandem admin rebalance`: balances data, primaries and load, or cancels a rebalance.

use serde_json::json;
use tandem_protocol::message::{ClusterRequest, ElasticRequest, MoveCommand};
use tandem_server::Exit;

use super::moves;
use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::metaserver;
use crate::output::counted;

/// Balance data, replicas, primaries and load across servers.
///
/// Waits until the moves finish. Client requests do not fail during the moves. The cluster
/// rebalances automatically unless cluster.toml sets `balance = "manual"`. The default timeout
/// is 1h.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Print the planned moves without making any change.
    #[arg(long)]
    dry_run: bool,
    /// Cancel a rebalance that an earlier command left running. Moves in progress still finish.
    #[arg(long, conflicts_with = "dry_run")]
    cancel: bool,
}

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        moves::profile(!self.dry_run && !self.cancel)
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        if self.dry_run {
            return moves::dry_run(context, MoveCommand::Rebalance);
        }
        if self.cancel {
            return cancel(context);
        }
        let moved = moves::complete(context, &ClusterRequest::Elastic(ElasticRequest::Rebalance))?;
        let text = format!("the cluster is balanced: {} moved", counted(moved, "key set"));
        context.succeed(|| json!({ "moved": moved }), &text)
    }
}

fn cancel(context: &CommandContext) -> Result<Exit, CommandError> {
    metaserver::request(context, ClusterRequest::Elastic(ElasticRequest::Cancel), context.timeout)?;
    let text = "rebalance cancelled; moves already in progress will finish";
    context.succeed(|| json!({ "cancelled": true }), text)
}
