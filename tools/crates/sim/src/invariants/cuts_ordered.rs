//! A backup and a restored moment respect the real-time order of writes in different key sets
//! (rule 42).
//!
//! The check is stricter than what clients can observe: a cut must not have an entry that was
//! logged after the commit of an entry that it lacks. An entry that a new primary commits counts
//! from that primary's opening: until then nobody can observe it, and the old primary may serve
//! reads.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use tandem_protocol::message::SetRevision;
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, Op};
use tandem_session::cut::Cut;

use super::Invariant;
use crate::Process;
use crate::oracle::commits::Commit;
use crate::oracle::{Fact, GroundTruth};

/// The times of an entry that changes a row.
#[derive(Clone, Copy, Debug)]
pub struct EntryTimes {
    pub logged: Time,
    pub committed: Time,
}

#[derive(Clone, Debug, Default)]
pub struct CutsOrdered {
    /// When each uncommitted op was first assigned.
    logged: BTreeMap<(KeySet, Op), Time>,
    pub entries: BTreeMap<SetRevision, EntryTimes>,
    /// The last primary that has opened, and the entries that wait for an opening.
    opened: BTreeMap<KeySet, Process>,
    unopened: Vec<(SetRevision, Time)>,
}

impl Invariant for CutsOrdered {
    const NAME: &'static str = "cuts-ordered";

    fn check(&mut self, at: Time, fact: &Fact<'_>, _: &GroundTruth) -> Result<(), String> {
        match *fact {
            Fact::Logged { set, id, .. } => _ = self.logged.entry((set, id.op)).or_insert(at),
            Fact::Opened { process, set, .. } => {
                self.opened.insert(set, process);
                for (entry, logged) in self.unopened.extract_if(.., |(entry, _)| entry.set == set) {
                    self.entries.insert(entry, EntryTimes { logged, committed: at });
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn check_commit(&mut self, commit: &Commit, truth: &GroundTruth) -> Result<(), String> {
        let Commit { at, process, set, revision, ref entry, .. } = *commit;
        let logged = self.logged.remove(&(set, revision.op)).unwrap_or_default();
        if entry.changes.is_empty() && entry.resident.is_empty() {
            return Ok(());
        }
        let primary =
            truth.configurations.get(&set).and_then(|it| truth.processes.get(&it.primary));
        if primary == Some(&process) && primary != self.opened.get(&set) {
            self.unopened.push((SetRevision { set, revision }, logged));
        } else {
            self.entries
                .insert(SetRevision { set, revision }, EntryTimes { logged, committed: at });
        }
        Ok(())
    }
}

impl CutsOrdered {
    /// Checks a cut that a backup or an archive would restore.
    ///
    /// # Errors
    /// Names two entries that the cut reverses.
    pub fn check_cut(&self, cut: &Cut) -> Result<(), String> {
        // The entries of another loss epoch may be lost.
        let is_next_to = |end: SetRevision, entry: &SetRevision| {
            entry.set == end.set && entry.revision.loss_epoch == end.revision.loss_epoch
        };
        let last_included = |end: SetRevision| {
            self.entries.range(..=end).next_back().filter(|it| is_next_to(end, it.0))
        };
        let first_excluded = |end: SetRevision| {
            self.entries.range((Excluded(end), Unbounded)).next().filter(|it| is_next_to(end, it.0))
        };
        for (lacking, earlier) in cut.iter().filter_map(first_excluded) {
            let mut included = cut.iter().filter_map(last_included);
            if let Some((entry, later)) = included.find(|(_, it)| earlier.committed < it.logged) {
                return Err(format!(
                    "{cut:?} has {entry:?} with {later:?}, but lacks {lacking:?} with {earlier:?}"
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a cut with a write, but without one that preceded it, is found.
    //! Method: all cuts of two consecutive entries in different key sets.

    use super::super::tests::revision;
    use super::*;

    #[test]
    fn a_reversed_pair_of_writes_is_found() {
        let mut ordered = CutsOrdered::default();
        for (set, logged) in [(0, 10), (1, 20)] {
            let times = EntryTimes { logged: Time(logged), committed: Time(logged + 5) };
            ordered.entries.insert(SetRevision { set: KeySet(set), revision: revision(1) }, times);
        }
        let passes =
            |ops: [u64; 2]| ordered.check_cut(&ops.into_iter().map(revision).collect()).is_ok();
        assert_eq!([[0, 0], [1, 0], [1, 1], [0, 1]].map(passes), [true, true, true, false]);
    }
}
