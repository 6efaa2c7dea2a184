//! Checks that a restore respects the real-time order of writes, also in different key sets: if it
//! has a write, it has every write that was acknowledged before that one was invoked (rule 42).
//!
//! The value of a key shows that the restore has the first version that fits it, and lacks the
//! version after the last one that fits it.

use std::collections::BTreeMap;

use tandem_history::Text;
use tandem_protocol::time::Time;
use tandem_protocol::types::Revision;

use super::Effect;
use super::commit_log::{CommitLog, SetLog};
use super::state::{Snapshot, results_in};
use crate::apps;

/// Describes a pair of writes that `state` reverses.
pub fn check(log: &CommitLog, state: &Snapshot) -> Option<String> {
    let mut included: Vec<(Time, &Text)> = Vec::new();
    let mut lacking: Vec<(Time, &Text)> = Vec::new();
    for set in &log.sets {
        // The times of the applications' writes are not known.
        for (key, versions) in set.versions.iter().filter(|(key, _)| !apps::owns(key.as_bytes())) {
            let (has, lacks) = fitting_versions(set, key, versions, state);
            included.extend(has.and_then(|it| set.commits.get(&it)?.invoked).map(|at| (at, key)));
            let acknowledged = lacks.and_then(|it| set.commits.get(&it)?.acknowledged);
            lacking.extend(acknowledged.map(|at| (at, key)));
        }
    }
    let ((invoked, later), (acknowledged, earlier)) =
        (included.into_iter().max()?, lacking.into_iter().min()?);
    (acknowledged < invoked).then(|| {
        let us = invoked.since(acknowledged).0 / 1_000;
        format!(
            "it has a write of '{later}', but lacks a write of '{earlier}' that was acknowledged \
             {us} us before that one was invoked"
        )
    })
}

/// A revision of `key` that `state` has for certain, and one that it lacks for certain.
fn fitting_versions(
    log: &SetLog,
    key: &Text,
    versions: &BTreeMap<Revision, Effect>,
    state: &Snapshot,
) -> (Option<Revision>, Option<Revision>) {
    let found = state.get(key);
    let mut unresolved = log.unresolved.iter().flat_map(|it| &it.changes);
    if unresolved.any(|it| it.key == *key && results_in(&it.effect, found)) {
        return (None, None);
    }
    let first = versions.iter().find(|(_, effect)| results_in(effect, found));
    if first.is_none() && found.is_some() {
        // `state::check` reports a value that was never written.
        return (None, None);
    }
    let later = versions.iter().rev().take_while(|(_, effect)| !results_in(effect, found));
    (first.filter(|_| found.is_some()).map(|it| *it.0), later.last().map(|it| *it.0))
}

#[cfg(test)]
mod tests {
    //! Goal: a state with a later write, but without an earlier one, is found.
    //! Method: three consecutive writes in two key sets, and states by hand.

    use tandem_protocol::types::KeySet;

    use super::*;
    use crate::audit::Write;
    use crate::audit::fixture::put;
    use crate::audit::limits::HistoryLosses;
    use crate::audit::state::StoredValue;

    #[test]
    fn a_write_without_an_earlier_one_of_another_key_set_is_found() {
        let second = Write { set: KeySet(1), ..put("b", "1", 2) };
        let writes = vec![put("a", "1", 1), second, put("a", "2", 3)];
        let (log, _) = CommitLog::build(2, writes, &[], &HistoryLosses::default());
        let passes = |keys: &str| {
            let stored = |(key, value): (&str, &str)| {
                (Text::from(key), StoredValue { value: Text::from(value), has_ttl: None })
            };
            let state = keys.split(' ').filter_map(|it| it.split_once('=')).map(stored).collect();
            check(&log, &state).is_none()
        };
        assert_eq!(["", "a=1", "a=1 b=1", "a=2 b=1"].map(passes), [true; 4]);
        assert_eq!(["b=1", "a=2"].map(passes), [false; 2]);
    }
}
