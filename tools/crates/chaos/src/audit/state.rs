//! Checks that a snapshot equals the state of the cluster at a point in time.
//!
//! For each key set there must be a revision such that the snapshot is exactly the result of all
//! commits up to that revision, which implies that transactions are atomic. That prefix of the log
//! must contain every write acknowledged before the point in time, and no write invoked after it.
//!
//! A restore also applies the write intents of committed transactions (rule 42), which the watch
//! delivers later. Only applications use several key sets, so their keys may have the next version.
//! `apps::transactions` checks that those transactions are atomic.

use std::collections::BTreeMap;
use std::ops::Bound;

use tandem_history::Text;
use tandem_protocol::placement;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::Revision;

use super::Effect;
use super::commit_log::{CommitLog, LogEntry, SetLog};
use crate::apps;

/// The allowed error of a commit timestamp, in either direction.
pub const TOLERANCE: Span = Span::from_millis(50);

/// The allowed error with `--light`, where the archiver can be slow to compare the clocks.
pub const LIGHT_TOLERANCE: Span = Span::from_millis(1_000);

/// Earlier revisions that are tried to describe a failure.
const EARLIER_MAX: usize = 500;

pub type Snapshot = BTreeMap<Text, StoredValue>;

#[derive(Clone, Debug)]
pub struct StoredValue {
    pub value: Text,
    /// None if it was not read.
    pub has_ttl: Option<bool>,
}

/// The differences between `state` and the state at `time`; at most one per key set.
pub fn check(log: &CommitLog, state: &Snapshot, time: Time, tolerance: Span) -> Vec<String> {
    let key_sets = log.sets.len() as u16;
    let mut keys: Vec<Vec<&Text>> =
        log.sets.iter().map(|it| it.versions.keys().collect()).collect();
    for key in state.keys() {
        let set = usize::from(placement::key_set(key.as_bytes(), key_sets).0);
        if !log.sets[set].versions.contains_key(key) {
            keys[set].push(key);
        }
    }
    let failure = |(set, (log, keys)): (usize, (&SetLog, Vec<&Text>))| {
        let difference = Comparison { log, state, time, tolerance }.difference(&keys)?;
        Some(format!("key set {set} matches no revision at that point in time: {difference}"))
    };
    log.sets.iter().zip(keys).enumerate().filter_map(failure).collect()
}

struct Comparison<'a> {
    log: &'a SetLog,
    state: &'a Snapshot,
    time: Time,
    tolerance: Span,
}

impl Comparison<'_> {
    /// Describes a wrong key at the revision that fits best; none if a revision fits exactly.
    fn difference(&self, keys: &[&Text]) -> Option<String> {
        let revisions = self.revisions();
        let (first, last) = (revisions[0], revisions[revisions.len() - 1]);
        let varies = |key: &&Text| {
            self.log.versions.get(*key).is_some_and(|it| it.range(first..=last).next().is_some())
        };
        let (varying, constant): (Vec<&Text>, Vec<&Text>) = keys.iter().copied().partition(varies);
        let wrong = |keys: &[&Text], revision: Revision| -> Vec<Text> {
            keys.iter().filter(|key| !self.fits(key, revision)).map(|it| (*it).clone()).collect()
        };
        let best = revisions.into_iter().min_by_key(|it| wrong(&varying, *it).len())?;
        let wrong = [wrong(&varying, best), wrong(&constant, best)].concat();
        let key = wrong.first()?;
        if let Some(age) = self.age(keys, first) {
            let ms = age.as_millis();
            return Some(format!("it lacks the writes acknowledged in the last {ms} ms"));
        }
        Some(format!(
            "{} keys differ at op {}, the best of ops {} to {}; '{key}' is {:?} instead of {:?}",
            wrong.len(),
            best.op.0,
            first.op.0,
            last.op.0,
            self.state.get(key),
            self.log.version(key, best)
        ))
    }

    /// If the state is exactly that of a revision shortly before `first`: how long before `time`
    /// the first missing write was acknowledged.
    fn age(&self, keys: &[&Text], first: Revision) -> Option<Span> {
        let mut earlier = self.log.commits.range(..first).rev().take(EARLIER_MAX).map(|it| *it.0);
        let revision = earlier.find(|it| keys.iter().all(|key| self.fits(key, *it)))?;
        let missing =
            self.log.commits.range(revision..).skip(1).find_map(|it| it.1.acknowledged)?;
        Some(self.time.since(missing))
    }

    /// The revisions that the key set may have had at `time`; at least one.
    fn revisions(&self) -> Vec<Revision> {
        let is_due =
            |it: &LogEntry| it.acknowledged.is_some_and(|at| at + self.tolerance < self.time);
        let due = self.log.commits.iter().rfind(|it| is_due(it.1));
        let first = due.map(|it| *it.0).unwrap_or_default();
        let later = self.log.commits.range(first..).filter(|it| *it.0 != first);
        let possible = later.take_while(|it| it.1.invoked.is_none_or(|at| self.may_precede(at)));
        std::iter::once(first).chain(possible.map(|it| *it.0)).collect()
    }

    fn may_precede(&self, invoked: Time) -> bool {
        invoked <= self.time + self.tolerance
    }

    /// Whether the key has its version of `revision`, or that of a write whose revision is unknown.
    fn fits(&self, key: &Text, revision: Revision) -> bool {
        let found = self.state.get(key);
        let unresolved = self.log.unresolved.iter().filter(|it| self.may_precede(it.invoked));
        let mut unresolved = unresolved.flat_map(|it| &it.changes).filter(|it| it.key == *key);
        results_in(self.log.version(key, revision).unwrap_or(&Effect::Delete), found)
            || unresolved.any(|it| results_in(&it.effect, found))
            || self.intent(key, revision).is_some_and(|it| results_in(it, found))
    }

    /// The change of `key` that may have been a write intent at `revision`.
    fn intent(&self, key: &Text, revision: Revision) -> Option<&Effect> {
        let versions = self.log.versions.get(key).filter(|_| apps::owns(key.as_bytes()))?;
        Some(versions.range((Bound::Excluded(revision), Bound::Unbounded)).next()?.1)
    }
}

pub fn results_in(effect: &Effect, found: Option<&StoredValue>) -> bool {
    match (effect, found) {
        (Effect::Put { value, ttl_ms }, Some(found)) => {
            found.value == *value && found.has_ttl.is_none_or(|it| it == ttl_ms.is_some())
        }
        // A short TTL may expire between the restore and the read.
        (Effect::Put { .. }, None) => effect.may_expire(),
        (Effect::Delete, _) => found.is_none(),
        (Effect::Add(_), _) => found.is_some(),
    }
}

#[cfg(test)]
mod tests {
    //! Goal: only the exact state at the given time passes.
    //! Method: a short log, and states that are stale, too new, torn, incomplete or have a wrong
    //! TTL.

    use super::*;
    use crate::audit::Write;
    use crate::audit::fixture::*;
    use crate::audit::limits::HistoryLosses;
    use crate::audit::watcher::WatchRecord;
    use crate::load::LONG_TTL_MS;

    /// `keys` is a list like `a=1 b=2*`, where a star marks a key with a TTL.
    fn passes(writes: &[Write], events: &[WatchRecord], keys: &str, ms: u64) -> bool {
        let (log, _) = CommitLog::build(1, writes.to_vec(), events, &HistoryLosses::default());
        let stored = |(key, value): (&str, &str)| {
            let has_ttl = Some(value.ends_with('*'));
            (
                Text::from(key),
                StoredValue { value: Text::from(value.trim_end_matches('*')), has_ttl },
            )
        };
        let state = keys.split(' ').filter_map(|it| it.split_once('=')).map(stored).collect();
        check(&log, &state, at(ms), TOLERANCE).is_empty()
    }

    #[test]
    fn a_state_has_the_writes_before_its_time_and_none_after() {
        let writes = [put("a", "1", 1), put("a", "2", 5), write(&["a"], &Effect::Delete, 9)];
        let passing = |ms| ["", "a=1", "a=2"].map(|keys| passes(&writes, &[], keys, ms));
        assert_eq!(passing(0), [true, false, false]);
        assert_eq!(passing(449), [false, true, false]);
        assert_eq!(passing(505), [false, true, true]);
        assert_eq!(passing(561), [false, false, true]);
        assert_eq!(passing(2_000), [true, false, false]);
        assert!(!passes(&writes, &[], "a=1 foreign=1", 300));
        let (log, _) = CommitLog::build(1, writes.to_vec(), &[], &HistoryLosses::default());
        let old = Snapshot::from([("a".into(), StoredValue { value: "1".into(), has_ttl: None })]);
        assert!(check(&log, &old, at(710), TOLERANCE)[0].ends_with("in the last 200 ms"));
    }

    #[test]
    fn a_state_is_a_prefix_with_atomic_transactions() {
        // Both writes are in flight at the restore time.
        let later = Write { invoked: at(100), ..put("b", "1", 2) };
        let writes = [write(&["x", "y"], &Effect::put("t"), 1), later];
        for keys in ["", "x=t y=t", "x=t y=t b=1"] {
            assert!(passes(&writes, &[], keys, 105), "{keys}");
        }
        for keys in ["x=t", "b=1", "y=t b=1"] {
            assert!(!passes(&writes, &[], keys, 105), "{keys}");
        }
    }

    #[test]
    fn an_application_s_key_may_be_one_version_ahead() {
        let writes = [put("a", "1", 2), put("b", "1", 3)];
        let events = [
            changed("~app/x", "t", 1),
            changed("~app/y", "t", 1),
            changed("a", "1", 2),
            changed("~app/x", "u", 4),
            changed("~app/x", "v", 5),
        ];
        assert!(passes(&writes, &events, "~app/x=t ~app/y=t a=1 b=1", 500));
        assert!(passes(&writes, &events, "~app/x=u ~app/y=t a=1", 200));
        assert!(!passes(&writes, &events, "~app/x=v ~app/y=t a=1", 200));
        assert!(!passes(&writes, &events, "~app/x=t a=1", 200));
        assert!(!passes(&writes, &events, "a=1 b=1", 500));
    }

    #[test]
    fn a_key_keeps_its_ttl() {
        let writes = [put_for("long", "1", LONG_TTL_MS, 1), put_for("short", "1", 900, 2)];
        for keys in ["long=1* short=1*", "long=1*"] {
            assert!(passes(&writes, &[], keys, 500), "{keys}");
        }
        for keys in ["short=1*", "long=1", "long=1* short=1"] {
            assert!(!passes(&writes, &[], keys, 500), "{keys}");
        }
    }

    #[test]
    fn a_delivered_delete_does_not_use_up_one_that_the_watch_has_skipped() {
        let delete = |op| unknown(write(&["a"], &Effect::Delete, op));
        let writes = [put("a", "1", 1), delete(2), put("a", "2", 6), delete(7)];
        let restarted = WatchRecord::Restarted { received: at(400) };
        let events = [restarted, changed("a", "2", 6), deleted("a", 7)];
        assert!(passes(&writes, &events, "", 300));
        assert!(!passes(&writes, &events[1..], "", 300), "the watch has skipped nothing");
    }

    #[test]
    fn an_unknown_write_counts_only_if_the_watch_delivered_or_may_have_skipped_it() {
        let writes = [unknown(put("a", "1", 2)), put("b", "1", 3)];
        assert!(!passes(&writes, &[], "a=1 b=1", 500));
        let delivered = [changed("a", "1", 2)];
        assert!(passes(&writes, &delivered, "a=1 b=1", 500));
        assert!(!passes(&writes, &delivered, "b=1", 500));
        let restarted = [WatchRecord::Restarted { received: at(400) }];
        assert!(passes(&writes, &restarted, "a=1 b=1", 500));
        assert!(passes(&writes, &restarted, "b=1", 500));
        assert!(!passes(&writes, &restarted, "a=1", 100));
    }
}
