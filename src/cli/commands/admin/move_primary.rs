//! `tandem admin move-primary`: transfers the primary role of one key set.

use serde_json::json;
use tandem_protocol::message::{ClusterRequest, MoveCommand};
use tandem_protocol::types::{KeySet, ServerId};
use tandem_server::Exit;

use super::moves;
use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::metaserver;
use crate::parser::values;

/// Transfer the primary role of a key set to another replica.
///
/// Waits until the transfer finishes. Client requests do not fail during the transfer. After a
/// metaserver restart, the primary may move again if primaries are unevenly distributed.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Key set number, as shown by `status --sets`.
    #[arg(value_name = "KEYSET", value_parser = values::key_set)]
    set: u16,
    /// ID of the new primary, which must hold a replica of the key set.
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
        let set = KeySet(self.set);
        let server = self.server;
        metaserver::require_key_set(context, set)?;
        if self.dry_run {
            return moves::dry_run(context, MoveCommand::ChoosePrimary { set, server });
        }
        moves::complete(context, &ClusterRequest::ChoosePrimary { set, server })?;
        let set = set.0;
        let server = server.0;
        let text = format!("server {server} is now the primary of key set {set}");
        context.succeed(|| json!({ "key_set": set, "primary": server }), &text)
    }
}
