//! `tandem admin accept-loss`: clears the warning about lost writes.

use serde_json::json;
use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_server::Exit;

use super::KeySets;
use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::metaserver;

/// Clear the warning about lost writes; changes no data.
///
/// When a key set has lost acknowledged writes, `status` reports the loss until you accept it. This
/// cannot be undone.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    sets: KeySets,
}

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        TaskProfile::ADMIN
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        // An empty list selects all key sets.
        let request = ClusterRequest::AcceptLoss { sets: self.sets.one().into_iter().collect() };
        let ClusterAnswer::LossAccepted = metaserver::request(context, request, context.timeout)?
        else {
            return metaserver::unexpected_response();
        };
        let text = "data loss accepted; `tandem status` no longer reports it";
        context.succeed(|| json!({ "accepted": true }), text)
    }
}
