//! The moments of faults after the latest start: from the opening of the logs, before any key set
//! is served, until every key set has all its copies.

use tandem_sim::rng::Rng;

/// When the power is cut, or a process is killed before that.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub enum Moment {
    /// Every server that was started has opened its log, and most likely serves nothing yet.
    Starting,
    /// One write was acknowledged.
    FirstWrite,
    /// Every key set has had an acknowledged write, and there were some more.
    Serving,
    /// As `Serving`, and a server has finished a checkpoint.
    Checkpointed,
    /// Every key set has all its copies.
    Whole,
}

impl Moment {
    /// All moments with their shares.
    const ALL: [(Moment, u64); 5] = [
        (Moment::Starting, 1),
        (Moment::FirstWrite, 1),
        (Moment::Serving, 3),
        (Moment::Checkpointed, 3),
        (Moment::Whole, 1),
    ];

    pub fn draw(rng: &mut Rng) -> Moment {
        Moment::ALL[rng.weighted(&Moment::ALL.map(|(_, share)| share))].0
    }

    /// A moment soon after a kill, while the killed process's unsynced writes are still in the
    /// cache.
    pub fn draw_early(rng: &mut Rng) -> Moment {
        [Moment::Starting, Moment::FirstWrite][rng.weighted(&[2, 1])]
    }

    pub fn name(self) -> &'static str {
        match self {
            Moment::Starting => "while it starts",
            Moment::FirstWrite => "at the first write",
            Moment::Serving => "once it serves",
            Moment::Checkpointed => "after a checkpoint",
            Moment::Whole => "once it is whole",
        }
    }
}
