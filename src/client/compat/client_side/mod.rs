//! Locks and leases that the client builds from keys with a TTL.
//!
//! A custom `Transport` has no commands for the servers' leases, so it gets these. A lease that an
//! earlier version granted in this way also keeps it for life. Both kinds use the same keys, and
//! therefore exclude each other (rule 46).

mod lease;
mod lock;
mod renewals;

pub(crate) use lease::ClientSideLease;
pub(crate) use lock::{ClientSideLock, ClientSideWaiter};

use crate::api::error::{Error, ErrorKind};
use crate::compat::Unknown;

impl Error {
    /// Whether the last attempt of a lease command was refused by a custom transport, or by a
    /// server of version 0.2.0 at format 1. An earlier attempt may have got no response.
    pub(crate) fn lacks_server_leases(&self) -> bool {
        matches!(self.kind(), ErrorKind::FormatNotFinalized | ErrorKind::Unsupported)
    }

    /// Whether a retry found its condition unmet, while an earlier attempt is unanswered.
    pub(crate) fn is_retry_unmet(&self) -> bool {
        matches!(self, Error::Unknown { why: Unknown::Earlier(_), .. })
    }
}
