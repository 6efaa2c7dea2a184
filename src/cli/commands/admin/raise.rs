//! Shared by `restore` and `set min-token`: raises the revisions of all key sets (rule 31).

use std::thread;
use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::message::ClusterRequest;
use tandem_protocol::time::Span;
use tandem_protocol::types::LossEpoch;

use super::moves;
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::counted;

/// The interval between requests. Each request starts the next key sets.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until every key set has reached `floor`. The timeout applies to the time without progress.
pub(super) fn to_floor(context: &CommandContext, floor: LossEpoch) -> Result<(), CommandError> {
    let mut fewest_left = u16::MAX;
    let mut progressed_at = clock::now();
    loop {
        let request = ClusterRequest::RaiseRevisions { floor };
        let left = moves::submit(context, &request, context.timeout)?;
        if left == 0 {
            return Ok(());
        }
        if left < fewest_left {
            fewest_left = left;
            progressed_at = clock::now();
        } else if clock::now().since(progressed_at) > Span::from(context.timeout) {
            let key_sets = counted(left, "key set");
            let message = format!("{key_sets} unavailable or being copied (see `tandem status`)");
            return Err(CommandError::unavailable(message));
        }
        thread::sleep(POLL_INTERVAL);
    }
}
