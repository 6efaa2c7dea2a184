//! What a server process reports about itself before it registers, and the differences between the
//! wall clocks that follow from these reports (rules 11 and 78).

use serde::{Deserialize, Serialize};

use crate::types::ServerId;

/// A larger difference between a wall clock and the median is reported as a problem.
pub const CLOCK_SKEW_MS_MAX: u64 = 5_000;

/// A random number of one server process. A process ID is not unique: it survives a restart in
/// place, and every container has the same one.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ProcessNonce(pub [u8; 16]);

/// The identity and the wall clock of a server process.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ProcessReport {
    pub nonce: ProcessNonce,
    /// The wall clock when the report was sent.
    pub unix_ms: u64,
}

/// The owner of a wall clock.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum ClockOwner {
    Server(ServerId),
    ActiveMetaserver,
}

/// The difference between one wall clock and the median of the cluster's wall clocks.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ClockSkew {
    pub owner: ClockOwner,
    /// Negative if the clock is behind.
    pub ahead_ms: i64,
}

impl ClockSkew {
    #[must_use]
    pub fn is_excessive(&self) -> bool {
        self.ahead_ms.unsigned_abs() > CLOCK_SKEW_MS_MAX
    }
}

impl std::fmt::Display for ClockSkew {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.owner {
            ClockOwner::Server(server) => write!(f, "server {}", server.0)?,
            ClockOwner::ActiveMetaserver => f.write_str("the active metaserver")?,
        }
        let seconds = self.ahead_ms.unsigned_abs().saturating_add(500) / 1_000;
        let direction = if self.ahead_ms < 0 { "behind" } else { "ahead of" };
        write!(f, " has a wall clock that is {seconds} s {direction} the cluster's median")
    }
}
