//! A restore contains each transaction entirely or not at all (rule 42).
//!
//! After every `WINDOW` commits, the check draws cuts through those commits, with an independent
//! revision for each key set. The production code moves each cut forwards, as a backup does, or
//! backwards, as a point-in-time restore does, and selects the intents to apply.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::{SetRevision, TransactionNonce};
use tandem_protocol::row::RowChange;
use tandem_protocol::system::{ResidentKey, ResidentRow};
use tandem_protocol::types::{KeySet, Op, Revision};
use tandem_session::cut::{Cut, DependencyGraph, ResidentState};

use super::Invariant;
use crate::oracle::GroundTruth;
use crate::oracle::commits::Commit;
use crate::rng::Rng;

const WINDOW: usize = 48;
const CUTS_PER_WINDOW: usize = 4;

#[derive(Clone, Debug, Default)]
pub struct CutsConsistent {
    /// The last commit of each key set, now and before the window.
    heads: BTreeMap<KeySet, Revision>,
    start: BTreeMap<KeySet, Revision>,
    /// The intents and the records before the window, and then the window's resident changes.
    changes: Vec<(SetRevision, RowChange)>,
    commits: usize,
    /// The number of cuts that were checked after they had to be moved.
    pub cuts_moved: u64,
}

impl Invariant for CutsConsistent {
    const NAME: &'static str = "cuts-consistent";

    fn check_commit(&mut self, commit: &Commit, truth: &GroundTruth) -> Result<(), String> {
        if self.commits == WINDOW {
            let mut rng = Rng::new(commit.at.0);
            (0..CUTS_PER_WINDOW).try_for_each(|_| self.check_cut(&mut rng, truth))?;
            self.start_window(truth);
        }
        let Commit { set, revision, .. } = *commit;
        for (key, row) in &commit.entry.resident {
            let change = row.as_ref().map_or_else(|| key.delete(), ResidentRow::put);
            self.changes.push((SetRevision { set, revision }, change));
        }
        self.heads.insert(set, revision);
        self.commits += 1;
        Ok(())
    }
}

impl CutsConsistent {
    fn start_window(&mut self, truth: &GroundTruth) {
        (self.start, self.commits) = (self.heads.clone(), 0);
        self.changes.clear();
        for (&set, &revision) in &self.start {
            let state = truth.state(set);
            let intents = state.intents.clone().into_iter().map(|(key, intent)| match key {
                ResidentKey::IntentPart(_, number) => ResidentRow::IntentPart(intent, number),
                _ => ResidentRow::Intent(intent),
            });
            let records = state.records.clone().into_iter();
            let rows = intents
                .chain(records.map(|(nonce, intents)| ResidentRow::Record { nonce, intents }));
            self.changes.extend(rows.map(|row| (SetRevision { set, revision }, row.put())));
        }
    }

    fn check_cut(&mut self, rng: &mut Rng, truth: &GroundTruth) -> Result<(), String> {
        let cut_at = |revisions: &BTreeMap<KeySet, Revision>| -> Cut {
            truth
                .configurations
                .keys()
                .map(|set| revisions.get(set).copied().unwrap_or_default())
                .collect()
        };
        let (start, known) = (cut_at(&self.start), cut_at(&self.heads));
        // A backup starts again when a loss epoch changes.
        if self.changes.is_empty()
            || start.iter().any(|it| it.revision.loss_epoch != truth.loss_epoch(it.set))
        {
            return Ok(());
        }
        let mut graph = DependencyGraph::default();
        for (entry, row) in &self.changes {
            graph.on_change(*entry, &row.key, row.value.as_ref());
        }
        let draw = |it: SetRevision| Revision {
            op: Op(rng.between(it.revision.op.0, known[it.set].op.0)),
            ..it.revision
        };
        let drawn: Cut = start.iter().map(draw).collect();
        let mut cut = drawn.clone();
        if rng.chance(500_000) {
            graph.retreat(&mut cut);
        } else if !graph.advance(&mut cut, &known) {
            return Err(format!("follows {known:?}, which is an instant and is not consistent"));
        }
        if !start.iter().all(|it| cut.contains(it)) {
            return Err(format!("follows {cut:?}, which has retreated past the instant {start:?}"));
        }
        self.cuts_moved += u64::from(cut != drawn);
        self.check_restore(&cut, truth)
    }

    fn check_restore(&self, cut: &Cut, truth: &GroundTruth) -> Result<(), String> {
        let mut restored = ResidentState::default();
        let mut nonces: BTreeSet<TransactionNonce> = BTreeSet::new();
        for (entry, row) in &self.changes {
            if let Some(
                ResidentKey::Intent(nonce)
                | ResidentKey::IntentPart(nonce, _)
                | ResidentKey::Record(nonce),
            ) = ResidentKey::decode(&row.key)
            {
                nonces.insert(nonce);
            }
            if cut.contains(*entry) {
                restored.on_change(entry.set, &row.key, row.value.as_ref());
            }
        }
        let applied: BTreeSet<_> = restored
            .committed_intents()
            .map(|(set, it)| (set, it.id, it.rows.first().map(|row| &row.key)))
            .collect();
        let attempts = nonces.iter().filter_map(|it| truth.commits.attempts.get(it));
        for attempt in attempts.filter(|it| it.record.is_some() && !truth.is_affected_by_loss(it)) {
            let contains = |set, revision: Option<Revision>| {
                revision.is_some_and(|revision| cut.contains(SetRevision { set, revision }))
            };
            let has_record = contains(attempt.id.record_set, attempt.record);
            let mut intents = attempt.intents.iter().filter(|(_, it)| it.first_row.is_some());
            if intents.any(|(&(set, _), it)| {
                let is_applied = applied.contains(&(set, attempt.id, it.first_row.as_ref()));
                has_record != (contains(set, it.resolved) || is_applied)
            }) {
                return Err(format!("follows {cut:?}, which restores a part of {attempt:?}"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a cut through a transaction is found.
    //! Method: transactions whose entries lack their dependencies, so that no cut is moved.

    use super::super::tests::*;
    use super::*;

    #[test]
    fn a_cut_through_a_transaction_is_found() {
        let transaction = |nonce| {
            [(0, vec![intent(nonce, "a")]), (1, vec![record(nonce)]), (0, vec![resolution(nonce)])]
        };
        let entries: Vec<_> = (0..WINDOW as u128).flat_map(transaction).collect();
        assert!(run_commits::<CutsConsistent>(&entries).is_err_and(|it| it.contains("a part of")));
    }
}
