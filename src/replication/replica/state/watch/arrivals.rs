//! How a replica dates the entries in its watch history (rule 24).
//!
//! A follower can learn of a commit long after the client. So it dates an entry by its first
//! arrival, which is after the client's request and before the acknowledgement. No acknowledgement
//! waits for a learner or for a backfill, so those use the time at which the primary sent them.
//!
//! A primary dates its own entries by their commit, but only under a lease. Without one, its
//! successor may have acknowledged them long ago, so it uses the time at which it logged them.

use std::collections::VecDeque;

use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Epoch, LinkId, Op, ReplicationLogEntry};

/// The arrival times of the uncommitted entries.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct EntryArrivals {
    /// In the order of arrival.
    batches: VecDeque<ArrivedBatch>,
}

/// Entries that were first prepared in `epoch`, up to the op `last`. An epoch and an op identify a
/// write, so a batch dates neither a resent entry nor one that has replaced a truncated entry.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
struct ArrivedBatch {
    epoch: Epoch,
    last: Op,
    /// None if the entries may have been acknowledged at an unknown time.
    at: Option<Time>,
}

impl EntryArrivals {
    /// Records the arrival of `entry`, unless it has arrived before.
    pub fn record(&mut self, entry: &ReplicationLogEntry, at: Option<Time>) {
        let epoch = entry.first_epoch;
        let last = entry.op;
        if planted(Mutant::ResentEntryRedated) {
            self.batches.retain(|it| it.last < last);
        }
        match self.batches.iter_mut().rfind(|it| it.epoch == epoch) {
            Some(batch) if batch.last >= last => {}
            Some(batch) if batch.at == at => batch.last = last,
            _ => self.batches.push_back(ArrivedBatch { epoch, last, at }),
        }
    }

    /// Dates the entries of `epoch` up to the op `through` by their commit instead.
    pub fn forget(&mut self, epoch: Epoch, through: Op) {
        self.batches.retain(|it| it.epoch != epoch || it.last > through);
    }

    /// The date of `entry`, which commits `now`.
    pub fn on_commit(&mut self, entry: &ReplicationLogEntry, now: Time) -> Option<Time> {
        while self.batches.pop_front_if(|it| it.last < entry.op).is_some() {}
        let has_entry = |it: &&ArrivedBatch| it.epoch == entry.first_epoch && it.last >= entry.op;
        self.batches.iter().find(has_entry).map_or(Some(now), |it| it.at)
    }

    /// Whether an entry after `committed` has no date.
    pub fn has_undated(&self, committed: Op) -> bool {
        self.batches.iter().any(|it| it.at.is_none() && it.last > committed)
    }
}

/// Converts the send times of a primary's messages to this replica's clock, with a minimum filter:
/// the fastest message on a link gives the best estimate of the offset between the two clocks.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub struct SendTimeEstimator {
    latest: Option<SendTimeSample>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
struct SendTimeSample {
    link: LinkId,
    /// One instant, on the primary's clock and on this replica's.
    sent: Time,
    local: Time,
}

impl SendTimeEstimator {
    /// When a message was sent that has arrived `now`. The result is never too early, unless the
    /// rates of the clocks differ by more than 0.1%.
    pub fn estimate(&mut self, link: LinkId, sent: Time, now: Time) -> Time {
        let extrapolate = |it: SendTimeSample| it.local + sent.since(it.sent).scaled(1_001, 1_000);
        let local = self.latest.filter(|it| it.link == link).map_or(now, extrapolate).min(now);
        self.latest = Some(SendTimeSample { link, sent, local });
        local
    }
}
