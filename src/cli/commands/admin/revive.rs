//! `tandem admin revive`: reopens lost key sets without their data.

use serde_json::json;
use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_protocol::types::KeySet;
use tandem_protocol::view::SetState;
use tandem_server::Exit;

use super::KeySets;
use super::recover::refuse_during_restore;
use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::metaserver;
use crate::output::counted;

/// Reopen lost key sets empty, discarding all of their data.
///
/// This cannot be undone. If a server still has an outdated replica, use `admin recover`
/// instead.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    sets: KeySets,
    /// Confirm that the data is permanently lost (required).
    #[arg(long, required = true)]
    accept_loss: bool,
}

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        TaskProfile::ADMIN
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let sets: Vec<KeySet> = match self.sets.one() {
            Some(set) => {
                metaserver::require_key_set(context, set)?;
                vec![set]
            }
            None => {
                let status = metaserver::status(context, context.timeout)?;
                let lost = status.sets.iter().filter(|it| it.state == SetState::Lost);
                lost.map(|it| it.set).collect()
            }
        };
        let revived = if sets.is_empty() {
            Vec::new()
        } else {
            refuse_during_restore(context, None, self.sets.one())?;
            match metaserver::request(context, ClusterRequest::Revive { sets }, context.timeout)? {
                ClusterAnswer::Revived { sets } => sets,
                _ => return metaserver::unexpected_response(),
            }
        };
        let numbers: Vec<u16> = revived.iter().map(|set| set.0).collect();
        let text = match revived.len() {
            0 => "no key set is lost".to_owned(),
            count => format!(
                "{} revived with no data; to restore a backup, run `tandem admin restore DIR \
                 --key-sets {}`",
                counted(count, "key set"),
                Vec::from_iter(numbers.iter().map(u16::to_string)).join(",")
            ),
        };
        context.succeed(|| json!({ "revived": numbers }), &text)
    }
}
