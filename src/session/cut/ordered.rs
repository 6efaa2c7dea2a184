//! Proves that cuts respect the real-time order of writes in different key sets (rule 42).
//!
//! ```text
//!   key set 0   --- entry 7 ---|reached by            left after|--- entry 8 --->
//!   key set 1   ------- entry 3 ---|reached by    left after|--- entry 4 ------->
//!                                   ^^^^^^^^^^^^^^^^^^^^^^^^ the cut (7, 3)
//! ```
//!
//! Each revision has two bounds on the reader's clock: all entries up to it were requested before
//! it was *reached*, and no later entry was acknowledged before it was *left*. A cut is ordered if
//! no key set left its revision before another key set reached its own. Readings of commit points
//! and the ages of changes supply the bounds. A delay only widens them, and so yields fewer cuts.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use tandem_protocol::message::SetRevision;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, Revision};

use super::{CommitPointReading, Cut};

const NANOS_PER_MS: i64 = 1_000_000;

/// How far the rate of a server's clock may differ from the reader's, for an age to be valid.
const AGE_DRIFT_PPM: i64 = 200;

/// How much too small an age may be. It is rounded down, and a backfill does not count the shortest
/// latency between two servers.
const AGE_ERROR_MS: i64 = 5;

/// The limit on the revisions in memory. It is reached only while no checkpoint is written.
const REVISIONS_MAX: usize = 1 << 19;

/// At that limit, only one revision in this interval is kept, and those at which a key set paused.
const THINNED_INTERVAL_MS: i64 = 10;

/// A time on the reader's monotonic clock, in nanoseconds. A change can be older than that clock.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct SignedTime(pub i64);

impl SignedTime {
    const MIN: SignedTime = SignedTime(i64::MIN);
    const MAX: SignedTime = SignedTime(i64::MAX);
}

impl From<Time> for SignedTime {
    fn from(time: Time) -> SignedTime {
        SignedTime(i64::try_from(time.0).unwrap_or(i64::MAX))
    }
}

/// A write was not acknowledged before `earliest`, and was requested before `latest`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct TimeBounds {
    pub earliest: SignedTime,
    pub latest: SignedTime,
}

impl TimeBounds {
    pub const UNKNOWN: TimeBounds =
        TimeBounds { earliest: SignedTime::MIN, latest: SignedTime::MAX };

    /// The bounds of a change that had the age `age_ms` at some time in `served`.
    #[must_use]
    pub fn of_change(served: Range<Time>, age_ms: u32) -> TimeBounds {
        let age = i64::from(age_ms) * NANOS_PER_MS;
        let drift = i64::from(age_ms) * AGE_DRIFT_PPM;
        let [start, end] = [served.start, served.end].map(|it| SignedTime::from(it).0 - age);
        TimeBounds {
            earliest: SignedTime(start - drift - AGE_ERROR_MS * NANOS_PER_MS),
            latest: SignedTime(end.saturating_add(drift)),
        }
    }
}

/// A cut that respects real-time order. It has no write that was requested after `at`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct OrderedCut {
    pub at: SignedTime,
    /// The revisions that differ from the previous cut.
    pub advanced: Vec<SetRevision>,
}

/// Finds the ordered cuts of a stream of changes.
#[derive(Clone, Debug)]
pub struct OrderedCutFinder {
    sets: Vec<KeySetBounds>,
    /// The revisions that the search has passed since the last cut.
    advanced: BTreeMap<KeySet, Revision>,
    complete_until: SignedTime,
}

#[derive(Clone, Debug)]
struct KeySetBounds {
    /// Where the search stands, and the later revisions.
    current: (Revision, RevisionBounds),
    later: BTreeMap<Revision, RevisionBounds>,
    last_change: Revision,
}

#[derive(Clone, Copy, Debug)]
struct RevisionBounds {
    reached_by: SignedTime,
    left_after: SignedTime,
}

impl RevisionBounds {
    const UNKNOWN: RevisionBounds =
        RevisionBounds { reached_by: SignedTime::MAX, left_after: SignedTime::MIN };
}

impl OrderedCutFinder {
    /// Follows the changes after `start`, whose entries were all requested before `reached_by`.
    #[must_use]
    pub fn new(start: &Cut, reached_by: SignedTime) -> OrderedCutFinder {
        let bounds = |SetRevision { revision, .. }| KeySetBounds {
            current: (revision, RevisionBounds { reached_by, ..RevisionBounds::UNKNOWN }),
            later: BTreeMap::new(),
            last_change: revision,
        };
        OrderedCutFinder {
            sets: start.iter().map(bounds).collect(),
            advanced: start.iter().map(|it| (it.set, it.revision)).collect(),
            complete_until: SignedTime::MIN,
        }
    }

    /// Takes a change. The changes of a key set must be in order, and without a gap.
    pub fn on_change(&mut self, entry: SetRevision, bounds: TimeBounds) {
        let limit = self.revisions_max();
        let set = &mut self.sets[usize::from(entry.set.0)];
        let previous = std::mem::replace(&mut set.last_change, entry.revision);
        if previous < entry.revision {
            let unknown = RevisionBounds::UNKNOWN;
            set.narrow(previous, RevisionBounds { left_after: bounds.earliest, ..unknown });
            set.narrow(entry.revision, RevisionBounds { reached_by: bounds.latest, ..unknown });
            set.limit_to(limit);
        }
    }

    pub fn on_reading(&mut self, reading: CommitPointReading) {
        let CommitPointReading { point, sent_at, received_at } = reading;
        let bounds = RevisionBounds { reached_by: received_at.into(), left_after: sent_at.into() };
        let limit = self.revisions_max();
        let set = &mut self.sets[usize::from(point.set.0)];
        set.narrow(point.revision, bounds);
        set.limit_to(limit);
    }

    fn revisions_max(&self) -> usize {
        (REVISIONS_MAX / self.sets.len()).max(64)
    }

    /// The cuts that were taken have every write that was acknowledged before this time.
    #[must_use]
    pub fn complete_until(&self) -> SignedTime {
        self.complete_until
    }

    /// Returns the cuts up to `until`, oldest first. It finds all of them if it has been given
    /// every change that committed before that time.
    pub fn take_cuts(&mut self, until: Time) -> Vec<OrderedCut> {
        let mut steps = Vec::new();
        for (set, bounds) in (0..).map(KeySet).zip(&mut self.sets) {
            bounds.propagate();
            while let Some(next) = bounds.later.first_entry()
                && next.get().reached_by <= until.into()
            {
                steps.push((set, next.remove_entry()));
            }
        }
        // The sort is stable, so each key set stays in order.
        steps.sort_by_key(|(_, (_, bounds))| bounds.reached_by);
        let mut frontier = CutFrontier::default();
        (0..).zip(&self.sets).for_each(|(set, it)| frontier.insert(KeySet(set), it.current.1));
        let mut cuts = Vec::from_iter(self.try_cut(&frontier));
        for step in
            steps.chunk_by(|(_, (_, one)), (_, (_, next))| one.reached_by == next.reached_by)
        {
            for &(set, next) in step {
                let current = &mut self.sets[usize::from(set.0)].current;
                frontier.remove(set, std::mem::replace(current, next).1);
                frontier.insert(set, next.1);
                self.advanced.insert(set, next.0);
            }
            cuts.extend(self.try_cut(&frontier));
        }
        cuts
    }

    /// Ends a cut where the search stands, if that is ordered and new.
    fn try_cut(&mut self, frontier: &CutFrontier) -> Option<OrderedCut> {
        let Range { start: at, end: left_after } = frontier.ordered()?;
        self.complete_until = self.complete_until.max(left_after);
        let advanced = std::mem::take(&mut self.advanced).into_iter();
        let advanced: Vec<_> =
            advanced.map(|(set, revision)| SetRevision { set, revision }).collect();
        (!advanced.is_empty()).then_some(OrderedCut { at, advanced })
    }
}

impl KeySetBounds {
    fn narrow(&mut self, revision: Revision, bounds: RevisionBounds) {
        let (current, at_current) = &mut self.current;
        let known = match revision > *current {
            true => self.later.entry(revision).or_insert(RevisionBounds::UNKNOWN),
            false => at_current,
        };
        known.left_after = known.left_after.max(bounds.left_after);
        if revision >= *current {
            known.reached_by = known.reached_by.min(bounds.reached_by);
        }
    }

    /// A revision is reached before all later ones, and left after all earlier ones.
    fn propagate(&mut self) {
        let mut reached_by = SignedTime::MAX;
        for bounds in self.later.values_mut().rev().chain([&mut self.current.1]) {
            reached_by = reached_by.min(bounds.reached_by);
            bounds.reached_by = reached_by;
        }
        let mut left_after = self.current.1.left_after;
        for bounds in self.later.values_mut() {
            left_after = left_after.max(bounds.left_after);
            bounds.left_after = left_after;
        }
    }

    /// Forgets revisions if there are more than `limit`. That only removes possible cuts.
    fn limit_to(&mut self, limit: usize) {
        if self.later.len() <= limit {
            return;
        }
        self.propagate();
        let last = self.later.pop_last();
        let mut due = SignedTime::MIN;
        self.later.retain(|_, &mut RevisionBounds { reached_by, left_after }| {
            let is_kept = reached_by <= left_after || due <= reached_by;
            if is_kept {
                due = SignedTime(reached_by.0.saturating_add(THINNED_INTERVAL_MS * NANOS_PER_MS));
            }
            is_kept
        });
        if self.later.len() > limit / 2 {
            let mut index = 0..;
            self.later.retain(|_, _| index.next().is_some_and(|it| it % 2 == 0));
        }
        self.later.extend(last);
    }
}

/// The bounds of one revision of each key set, sorted.
#[derive(Default)]
struct CutFrontier {
    reached: BTreeSet<(SignedTime, KeySet)>,
    left: BTreeSet<(SignedTime, KeySet)>,
}

impl CutFrontier {
    fn insert(&mut self, set: KeySet, bounds: RevisionBounds) {
        self.reached.insert((bounds.reached_by, set));
        self.left.insert((bounds.left_after, set));
    }

    fn remove(&mut self, set: KeySet, bounds: RevisionBounds) {
        self.reached.remove(&(bounds.reached_by, set));
        self.left.remove(&(bounds.left_after, set));
    }

    /// If these revisions are an ordered cut: when the last was reached, and the first was left.
    fn ordered(&self) -> Option<Range<SignedTime>> {
        // A key set's own writes are ordered by its log, so two extremes cover all pairs.
        let is_ordered = self.reached.iter().rev().take(2).all(|(reached_by, set)| {
            let mut first_left = self.left.iter().take(2);
            first_left.all(|(left_after, other)| other == set || reached_by <= left_after)
        });
        let is_ordered = is_ordered || planted(Mutant::CutByTimestamp);
        is_ordered.then_some(self.reached.last()?.0..self.left.first()?.0)
    }
}
