//! The points during startup at which faults are injected: from opening the logs to full
//! redundancy.

use tandem_sim::rng::Rng;

/// When the power is cut, or a process is killed before that.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub enum CrashPoint {
    /// Every server that was started has opened its log, and most likely serves nothing yet.
    Starting,
    /// One write was acknowledged.
    FirstWrite,
    /// Every key set has had an acknowledged write, and there were some more.
    Serving,
    /// As `Serving`, and a server has finished a checkpoint.
    Checkpointed,
    /// Every key set is fully replicated.
    Healthy,
}

impl CrashPoint {
    /// All crash points with their weights.
    const ALL: [(CrashPoint, u64); 5] = [
        (CrashPoint::Starting, 1),
        (CrashPoint::FirstWrite, 1),
        (CrashPoint::Serving, 3),
        (CrashPoint::Checkpointed, 3),
        (CrashPoint::Healthy, 1),
    ];

    pub fn draw(rng: &mut Rng) -> CrashPoint {
        CrashPoint::ALL[rng.weighted(&CrashPoint::ALL.map(|(_, weight)| weight))].0
    }

    /// A crash point soon after a kill, while the killed process's unsynced writes are still in the
    /// page cache.
    pub fn draw_early(rng: &mut Rng) -> CrashPoint {
        [CrashPoint::Starting, CrashPoint::FirstWrite][rng.weighted(&[2, 1])]
    }

    pub fn name(self) -> &'static str {
        match self {
            CrashPoint::Starting => "while it starts",
            CrashPoint::FirstWrite => "at the first write",
            CrashPoint::Serving => "once it serves",
            CrashPoint::Checkpointed => "after a checkpoint",
            CrashPoint::Healthy => "once it is whole",
        }
    }
}
