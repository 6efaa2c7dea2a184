//! Finds the periods of a log in which the order of the writes is not known (rule 42).
//!
//! Such a period lasts from the first change that the latest cut lacks until the next cut.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use tandem_protocol::message::SetRevision;
use tandem_protocol::types::{KeySet, Revision};

use super::log::{ArchivedChange, ArchivedCut};

/// A restore may select a cut that is this much earlier than the requested time.
pub const EARLIER_MAX_MS: u64 = 1_000;

/// The changes of a key set within this time are tracked as one.
const RESOLUTION_MS: u64 = 10;

/// Follows the records of a log. Times are Unix times in milliseconds.
#[derive(Debug, Default)]
pub struct UnorderedPeriods {
    /// The changes that no cut has yet: the last revision and the first time of each run.
    uncovered: BTreeMap<KeySet, VecDeque<(Revision, u64)>>,
    last_cut_at: u64,
    periods: Vec<Range<u64>>,
}

impl UnorderedPeriods {
    pub fn on_change(&mut self, set: KeySet, change: &ArchivedChange) {
        let runs = self.uncovered.entry(set).or_default();
        match runs.back_mut() {
            Some((last, at)) if change.at < *at + RESOLUTION_MS => *last = change.revision,
            _ => runs.push_back((change.revision, change.at)),
        }
    }

    pub fn on_cut(&mut self, cut: &ArchivedCut) {
        self.end_period(cut.at);
        for SetRevision { set, revision } in &cut.advanced {
            let runs = self.uncovered.entry(*set).or_default();
            while runs.pop_front_if(|(last, _)| *last <= *revision).is_some() {}
        }
    }

    /// The changes up to a checkpoint are restored by timestamp, because the archiver or a server
    /// was too old to find cuts.
    pub fn on_checkpoint_without_cuts(&mut self, at: u64) {
        self.uncovered.clear();
        self.last_cut_at = at;
    }

    /// The periods that are too long for a restore, within the restorable range `times`.
    pub fn finish(mut self, times: Range<u64>) -> Vec<Range<u64>> {
        self.end_period(times.end);
        let clamp = |it: Range<u64>| it.start.max(times.start)..it.end.min(times.end);
        let periods = self.periods.into_iter().map(clamp);
        periods.filter(|it| it.start + EARLIER_MAX_MS < it.end).collect()
    }

    fn end_period(&mut self, at: u64) {
        let previous = std::mem::replace(&mut self.last_cut_at, at);
        if previous + EARLIER_MAX_MS < at {
            let first = self.uncovered.values().filter_map(|runs| Some(runs.front()?.1)).min();
            self.periods.extend(first.map(|first| first.saturating_sub(1).max(previous)..at));
        }
    }
}
