//! The section of the overview about disks whose syncs are slow or hang (rule 16).

use serde::{Deserialize, Serialize};

use crate::time::Span;
use crate::types::ServerId;

/// The slowest log of a server.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct SlowDisk {
    pub server: ServerId,
    /// The typical latency of its slow syncs, or the duration of a sync that has not returned.
    pub latency: Span,
}

impl SlowDisk {
    /// A worker repeats `ToMeta::SlowDisk` at this interval.
    pub const REPORT_INTERVAL: Span = Span::from_millis(2_000);

    /// The default timeout of a request.
    pub const HUNG_AFTER: Span = Span::from_millis(5_000);

    #[must_use]
    pub fn is_hung(&self) -> bool {
        self.latency >= Self::HUNG_AFTER
    }
}
