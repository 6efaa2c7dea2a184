//! The commit log of each key set, reconstructed from the clients' writes and the watch's events.
//!
//! Acknowledged writes carry their revision, so they do not depend on the watch. The watch adds the
//! revisions of expirations and of writes with an unknown outcome. Building the log checks the
//! watch:
//!
//! - Events of a key set arrive in revision order, without duplicates.
//! - Every event is an acknowledged write, an unknown write (used once), or a TTL expiration.
//!   Changes of the applications' keys are accepted as delivered: `apps` checks their values.
//! - Every change in the log was delivered, unless a restart skipped it.
//! - Every restart follows a documented loss of history.

use std::collections::{BTreeMap, BTreeSet};

use tandem_history::Text;
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, Revision};

use super::limits::HistoryLosses;
use super::watcher::{Observation, WatchRecord};
use super::{Change, Effect, Write};
use crate::apps;

/// The logs of all key sets.
pub struct CommitLog {
    pub sets: Vec<SetLog>,
}

#[derive(Default)]
pub struct SetLog {
    pub commits: BTreeMap<Revision, LogEntry>,
    /// The changes of `commits`, by key.
    pub versions: BTreeMap<Text, BTreeMap<Revision, Effect>>,
    /// Unknown writes without a revision, by invocation. After `build`, only those that a restart
    /// may have skipped: all others were never applied.
    pub unresolved: Vec<Write>,
}

pub struct LogEntry {
    /// None for an expiry, and for a write of an application.
    pub invoked: Option<Time>,
    pub acknowledged: Option<Time>,
}

/// The changes that a restart of the watch may skip.
struct WatchGap {
    /// The last delivered revision of each key set.
    after: Vec<Revision>,
    /// When the snapshot after the restart finished; none while it is in progress.
    until: Option<Time>,
}

/// The progress of the watch.
struct WatchProgress {
    last: Vec<Revision>,
    delivered: BTreeSet<(KeySet, Revision, Text)>,
    skips: Vec<WatchGap>,
}

impl CommitLog {
    /// Returns the log and the failures of the watch.
    pub fn build(
        key_sets: u16,
        mut writes: Vec<Write>,
        events: &[WatchRecord],
        losses: &HistoryLosses,
    ) -> (CommitLog, Vec<String>) {
        let mut log = CommitLog { sets: (0..key_sets).map(|_| SetLog::default()).collect() };
        let mut failures = Vec::new();
        writes.sort_by_key(|it| it.invoked);
        for write in writes {
            failures.extend(log.sets[usize::from(write.set.0)].add(write).err());
        }
        let last = vec![Revision::default(); key_sets.into()];
        let mut delivery = WatchProgress { last, delivered: BTreeSet::new(), skips: Vec::new() };
        for event in events {
            let has_restarted = !delivery.skips.is_empty();
            let result = match event {
                WatchRecord::Changed(it) => {
                    let order = delivery.on_changed(it);
                    order.and(log.sets[usize::from(it.set.0)].explain(it, has_restarted))
                }
                WatchRecord::Present(it) if has_restarted => {
                    log.sets[usize::from(it.set.0)].explain(it, true)
                }
                WatchRecord::Present(it) => {
                    Err(format!("{} was listed without a restart", describe(it)))
                }
                WatchRecord::Restarted { received } => delivery.on_restart(*received, &log, losses),
            };
            failures.extend(result.err());
        }
        for (set, of_set) in (0..).map(KeySet).zip(&mut log.sets) {
            failures.extend(delivery.missed(set, of_set));
            of_set
                .unresolved
                .retain(|write| delivery.skips.iter().any(|it| it.follows(write.invoked)));
        }
        (log, failures)
    }
}

impl SetLog {
    fn add(&mut self, write: Write) -> Result<(), String> {
        let Some(acknowledgement) = write.acknowledgement else {
            self.unresolved.push(write);
            return Ok(());
        };
        let revision = acknowledgement.revision;
        if self.commits.contains_key(&revision) {
            return Err(format!("two writes to key set {} have op {}", write.set, revision.op.0));
        }
        let commit =
            LogEntry { invoked: Some(write.invoked), acknowledged: Some(acknowledgement.received) };
        self.insert(revision, commit, write.changes);
        Ok(())
    }

    fn insert(&mut self, revision: Revision, commit: LogEntry, changes: Vec<Change>) {
        self.commits.insert(revision, commit);
        for Change { key, effect } in changes {
            self.versions.entry(key).or_default().insert(revision, effect);
        }
    }

    /// The last change of `key` up to `revision`.
    pub fn version(&self, key: &str, revision: Revision) -> Option<&Effect> {
        Some(self.versions.get(key)?.range(..=revision).next_back()?.1)
    }

    /// Finds the write that caused an event, and adds it to the log if it is missing. After a
    /// restart, the previous version of the key may be missing from the log.
    fn explain(&mut self, event: &Observation, has_restarted: bool) -> Result<(), String> {
        let Observation { key, value, revision, .. } = event;
        let unwritten = || Err(format!("{} was never written", describe(event)));
        // Further keys of an application's transaction share the revision of its first key.
        let commit = self.commits.get(revision);
        if apps::owns(key.as_bytes()) && commit.is_none_or(|it| it.invoked.is_none()) {
            let put = |value| Effect::Put { value, ttl_ms: apps::ttl_ms(key) };
            let effect = value.clone().map_or(Effect::Delete, put);
            let commit = LogEntry { invoked: None, acknowledged: None };
            self.insert(*revision, commit, vec![Change { key: key.clone(), effect }]);
            return Ok(());
        }
        // One entry deletes all keys that are due.
        if commit.is_some_and(|it| it.invoked.is_none()) && value.is_none() {
            let unknown = self.unresolved.iter().flat_map(|it| &it.changes);
            let mut skipped = unknown.filter(|it| has_restarted && it.key == *key);
            if self.version(key, *revision).is_some_and(Effect::may_expire)
                || skipped.any(|it| it.effect.may_expire())
            {
                self.versions.entry(key.clone()).or_default().insert(*revision, Effect::Delete);
                return Ok(());
            }
        }
        if commit.is_some() {
            let effect = self.versions.get(key).and_then(|it| it.get(revision));
            let matches = effect.is_some_and(|it| it.value() == value.as_ref());
            return if matches { Ok(()) } else { unwritten() };
        }
        let previous = self.version(key, *revision);
        let find = |matches: &dyn Fn(&Effect) -> bool| {
            let changes =
                |it: &Write| it.changes.iter().any(|it| it.key == *key && matches(&it.effect));
            self.unresolved.iter().position(|it| it.invoked <= event.received && changes(it))
        };
        let change = |effect| vec![Change { key: key.clone(), effect }];
        let expired = previous.is_some_and(Effect::may_expire)
            || (has_restarted && find(&Effect::may_expire).is_some());
        let (invoked, changes) = match value {
            None if expired => (None, change(Effect::Delete)),
            Some(value) if find(&|it| matches!(it, Effect::Add(_))).is_some() => {
                let number = |text: &Text| text.parse::<i64>().ok();
                let before = previous.and_then(Effect::value).and_then(number).unwrap_or(0);
                let Some(by) = number(value).map(|it| it - before) else { return unwritten() };
                let invoked = if has_restarted {
                    None
                } else {
                    let Some(index) = find(&|it| *it == Effect::Add(by)) else {
                        return unwritten();
                    };
                    Some(self.unresolved.remove(index).invoked)
                };
                (invoked, change(Effect::put(value)))
            }
            _ => {
                let matches =
                    |it: &Effect| !matches!(it, Effect::Add(_)) && it.value() == value.as_ref();
                let Some(first) = find(&matches) else { return unwritten() };
                // Deletes of one key are indistinguishable. The latest is used up, because a
                // restart may have skipped an earlier one.
                let Write { invoked, ref changes, .. } = self.unresolved[first];
                let is_same = |it: &Write| it.invoked <= event.received && it.changes == *changes;
                let latest = self.unresolved.iter().rposition(is_same).unwrap_or(first);
                (Some(invoked), self.unresolved.remove(latest).changes)
            }
        };
        self.insert(*revision, LogEntry { invoked, acknowledged: None }, changes);
        Ok(())
    }
}

impl WatchGap {
    /// Whether a write invoked at `invoked` may have been committed before the snapshot finished.
    fn follows(&self, invoked: Time) -> bool {
        self.until.is_none_or(|until| invoked <= until)
    }
}

impl WatchProgress {
    fn on_changed(&mut self, event: &Observation) -> Result<(), String> {
        for skip in self.skips.iter_mut().rev().take_while(|it| it.until.is_none()) {
            skip.until = Some(event.received);
        }
        if !self.delivered.insert((event.set, event.revision, event.key.clone())) {
            return Err(format!("{} was delivered twice", describe(event)));
        }
        let last = &mut self.last[usize::from(event.set.0)];
        if event.revision < *last {
            return Err(format!("{} was delivered after op {}", describe(event), last.op.0));
        }
        *last = event.revision;
        Ok(())
    }

    fn on_restart(
        &mut self,
        received: Time,
        log: &CommitLog,
        losses: &HistoryLosses,
    ) -> Result<(), String> {
        self.skips.push(WatchGap { after: self.last.clone(), until: None });
        // The watch needs the history since the oldest of its positions.
        let reached = |(set, last): (&SetLog, &Revision)| {
            set.commits.range(..=last).rev().find_map(|it| it.1.acknowledged).unwrap_or_default()
        };
        let since = log.sets.iter().zip(&self.last).map(reached).min().unwrap_or_default();
        if losses.during(&(since..received)) {
            return Ok(());
        }
        Err(format!(
            "it restarted at {} ms, after {} events and at most {} ms behind, although no limit \
             was exceeded",
            received.since(Time::default()).as_millis(),
            self.delivered.len(),
            received.since(since).as_millis()
        ))
    }

    /// The changes of a key set that were neither delivered nor skipped by a restart.
    fn missed(&self, set: KeySet, log: &SetLog) -> Vec<String> {
        let mut missed = Vec::new();
        for (key, versions) in &log.versions {
            for &revision in versions.keys() {
                let invoked = log.commits[&revision].invoked.unwrap_or_default();
                let skips =
                    |it: &WatchGap| revision >= it.after[usize::from(set.0)] && it.follows(invoked);
                if !self.delivered.contains(&(set, revision, key.clone()))
                    && !self.skips.iter().any(skips)
                {
                    let op = revision.op.0;
                    missed.push(format!("the change of '{key}' at op {op} was not delivered"));
                }
            }
        }
        missed
    }
}

fn describe(event: &Observation) -> String {
    let Observation { key, value, revision, .. } = event;
    match value {
        Some(value) => format!("'{key}' = {value:?} at op {}", revision.op.0),
        None => format!("the delete of '{key}' at op {}", revision.op.0),
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a correct stream of events passes, and every kind of wrong stream fails.
    //! Method: a few writes of each kind, and their events with one defect at a time.

    use super::*;
    use crate::audit::fixture::*;
    use crate::load::LONG_TTL_MS;

    fn writes() -> Vec<Write> {
        vec![
            put("a", "1", 1),
            write(&["x", "y"], &Effect::put("t"), 2),
            unknown(put("a", "2", 3)),
            unknown(write(&["n"], &Effect::Add(5), 4)),
            put_for("ttl", "1", 50, 5),
            unknown(write(&["x", "y"], &Effect::Delete, 7)),
            put_for("long", "1", LONG_TTL_MS, 8),
            unknown(put("a", "never applied", 8)),
        ]
    }

    fn events() -> Vec<WatchRecord> {
        vec![
            changed("a", "1", 1),
            changed("x", "t", 2),
            changed("y", "t", 2),
            changed("a", "2", 3),
            changed("n", "5", 4),
            changed("ttl", "1", 5),
            deleted("ttl", 6),
            deleted("x", 7),
            deleted("y", 7),
            changed("long", "1", 8),
        ]
    }

    fn failures(losses: &HistoryLosses, edit: impl FnOnce(&mut Vec<WatchRecord>)) -> Vec<String> {
        let mut events = events();
        edit(&mut events);
        CommitLog::build(1, writes(), &events, losses).1
    }

    #[track_caller]
    fn fails(expected: &str, edit: impl FnOnce(&mut Vec<WatchRecord>)) {
        let failures = failures(&HistoryLosses::default(), edit);
        assert!(failures.iter().any(|it| it.contains(expected)), "{failures:?}");
    }

    #[test]
    fn a_correct_stream_passes() {
        let (log, failures) = CommitLog::build(1, writes(), &events(), &HistoryLosses::default());
        assert_eq!(failures, [""; 0]);
        assert_eq!(log.sets[0].commits.len(), 8);
        assert!(log.sets[0].unresolved.is_empty());
    }

    #[test]
    fn keys_with_a_ttl_may_expire_in_one_entry() {
        let failures = |second| {
            let writes = vec![put_for("a", "1", 50, 1), second];
            let events =
                [changed("a", "1", 1), changed("b", "1", 2), deleted("a", 3), deleted("b", 3)];
            CommitLog::build(1, writes, &events, &HistoryLosses::default()).1
        };
        assert_eq!(failures(put_for("b", "1", 50, 2)), [""; 0]);
        assert!(failures(put("b", "1", 2))[0].contains("never written"));
    }

    #[test]
    fn a_missed_change_fails() {
        fails("'a' at op 1 was not delivered", |it| drop(it.remove(0)));
        fails("'y' at op 2 was not delivered", |it| drop(it.remove(2)));
        fails("'y' at op 7 was not delivered", |it| drop(it.remove(8)));
        fails("'long' at op 8 was not delivered", |it| drop(it.pop()));
    }

    #[test]
    fn a_duplicate_or_reordered_change_fails() {
        fails("delivered twice", |it| it.insert(1, changed("a", "1", 1)));
        fails("delivered after op 2", |it| it.swap(0, 1));
    }

    #[test]
    fn a_change_that_was_not_written_fails() {
        fails("never written", |it| it[0] = changed("a", "other", 1));
        fails("never written", |it| it[4] = changed("n", "6", 4));
        // Unknown writes are applied once at most.
        fails("never written", |it| it.push(changed("a", "2", 9)));
        fails("never written", |it| it.push(changed("n", "10", 9)));
        fails("never written", |it| it.push(deleted("a", 9)));
        fails("never written", |it| it.push(deleted("long", 9)));
        fails("without a restart", |it| {
            it.push(WatchRecord::Present(observation("a", Some("2"), 3)))
        });
    }

    #[test]
    fn an_application_s_changes_need_no_known_write_but_an_order_and_their_own_revision() {
        let transaction = [changed("~app/a", "1", 9), changed("~app/b", "1", 9)];
        let none = HistoryLosses::default();
        assert_eq!(failures(&none, |it| it.extend(transaction.clone())), [""; 0]);
        fails("delivered twice", |it| it.extend([&transaction[..], &transaction].concat()));
        fails("delivered after op 9", |it| it.insert(0, changed("~app/a", "1", 9)));
        fails("never written", |it| it.push(changed("~app/a", "1", 8)));
    }

    #[test]
    fn a_restart_needs_a_loss_of_history_and_excuses_only_earlier_changes() {
        let restart = |events: &mut Vec<WatchRecord>| {
            let listed = WatchRecord::Present(observation("a", Some("2"), 3));
            events.splice(3..5, [WatchRecord::Restarted { received: at(450) }, listed]);
        };
        fails("although no limit was exceeded", restart);
        let earlier = HistoryLosses(vec![at(0)..at(50), at(600)..at(700)]);
        assert_eq!(failures(&earlier, restart).len(), 1);
        let losses = HistoryLosses(vec![at(0)..at(50), at(400)..at(420)]);
        assert_eq!(failures(&losses, restart), [""; 0]);
        for index in [0, 9] {
            let failures = failures(&losses, |it| {
                restart(it);
                it.remove(index);
            });
            assert!(failures.iter().any(|it| it.contains("not delivered")), "{failures:?}");
        }
    }
}
