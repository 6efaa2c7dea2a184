//! Shared by `restore` and `set min-token`: raises the revisions of all key sets (rule 31).

use std::thread;
use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_protocol::time::Span;
use tandem_protocol::types::LossEpoch;

use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::metaserver;
use crate::output::counted;

/// The interval between requests. Each request starts the next key sets.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until every key set has reached `floor`. The timeout applies to the time without progress.
pub(super) fn to_floor(context: &CommandContext, floor: LossEpoch) -> Result<(), CommandError> {
    let (mut fewest_left, mut progressed_at) = (u16::MAX, clock::now());
    loop {
        let request = ClusterRequest::RaiseRevisions { floor };
        let ClusterAnswer::Moving { left } =
            metaserver::request(context, request, context.timeout)?
        else {
            return metaserver::unexpected_response();
        };
        if left == 0 {
            return Ok(());
        }
        if left < fewest_left {
            (fewest_left, progressed_at) = (left, clock::now());
        } else if clock::now().since(progressed_at) > Span::from(context.timeout) {
            let message = format!(
                "{key_sets} unavailable or being copied (see `tandem status`)",
                key_sets = counted(left, "key set")
            );
            return Err(CommandError::unavailable(message));
        }
        thread::sleep(POLL_INTERVAL);
    }
}
