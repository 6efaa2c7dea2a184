//! The attempts of blocking commands (rule 55). `shared/blocked_clients.rs` decides whose is next.

pub mod attempt;
pub mod push_back;

use std::time::Duration;

/// How long a write that may have been applied is retried, whatever the timeouts of its command and
/// of the sidecar.
const ATTEMPT_TIMEOUT: Duration = Duration::from_nanos(tandem_client::engine::REMOVAL_TIMEOUT.0);
