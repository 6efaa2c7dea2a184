//! The TTLs of a key set, which its primary lists as of one revision.
//!
//! A backup advances its snapshot to exactly that revision, so every key has the TTL of the version
//! that the backup holds.

use std::sync::Once;
use std::time::Duration;

use tandem_client::{AskError, block_on};
use tandem_os::clock;
use tandem_protocol::message::{ClusterAnswer, ClusterRefusal, KeyTtls};
use tandem_protocol::time::Span;
use tandem_protocol::types::{KeySet, Revision};

use crate::{BackupContext, BackupError};

/// The delay between requests while the key set has no primary.
const RETRY_DELAY: Duration = Duration::from_millis(50);

static WARNED: Once = Once::new();

/// Lists the TTLs as of `oldest` or a later revision. Retries until the timeout while there is
/// no primary. A server that predates the request lists none, with a warning.
pub fn list(
    context: &BackupContext,
    set: KeySet,
    oldest: Revision,
) -> Result<KeyTtls, BackupError> {
    let deadline = clock::now() + Span::from(context.timeout);
    loop {
        let left = Duration::from(deadline.since(clock::now()));
        let reason = match block_on(context.client.ttls(set, left)) {
            Ok(ClusterAnswer::Lifetimes(listed)) if listed.as_of >= oldest => return Ok(listed),
            Ok(ClusterAnswer::Refused(ClusterRefusal::Older)) => {
                WARNED.call_once(|| {
                    context.frontend.warn(
                        "a server is too old to list TTLs, so its keys will not expire \
                         when this backup is restored; upgrade it, and take another backup",
                    );
                });
                return Ok(KeyTtls { as_of: oldest, keys: Vec::new() });
            }
            Ok(_) => "its primary has just changed".to_owned(),
            Err(AskError::Unanswered { reason } | AskError::Unknown { reason }) => reason,
        };
        if left <= RETRY_DELAY {
            let message = format!("cannot list the TTLs of key set {set}: {reason}");
            return Err(BackupError::unavailable(message));
        }
        std::thread::sleep(RETRY_DELAY);
    }
}
