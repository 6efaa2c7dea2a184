//! The committed history of a key set across loss epochs.
//!
//! ```text
//!   loss epoch 0:  1 2 3 4 5 6      all members lost
//!   loss epoch 1:        \ 5' 6'    recovered from a replica that had applied op 4
//!   loss epoch 2:  1 2              revived: no ancestor
//! ```

use tandem_protocol::message::KeySetSeal;
use tandem_protocol::types::{
    Configuration, Epoch, Key, KeySet, LossEpoch, Member, Op, Revision, Value,
};

use super::state::State;
use crate::Process;
use crate::oracle::{Committed, Fact, GroundTruth};
use crate::stats::counts::Count;
use crate::world::World;

pub(super) const EVERY_OP: Op = Op(u64::MAX);

impl World {
    /// The metaserver has stored that `set` is open in `loss_epoch`.
    pub(crate) fn note_loss_epoch(&mut self, set: KeySet, loss_epoch: LossEpoch) {
        if self.loss_epochs.insert((set, loss_epoch)) && loss_epoch > LossEpoch(0) {
            let count = match self.truth.ancestors.get(&(set, loss_epoch)) {
                Some(ancestor) if ancestor.op == EVERY_OP => Count::Raises,
                Some(_) => Count::Recovers,
                None => Count::Revives,
            };
            self.counts.add(count, 1);
        }
    }

    /// A member reports `seal`. If its loss epoch is installed, it inherits every write that is
    /// ever committed in the current one, so the invariants notice any write that a raise loses.
    pub(crate) fn note_seal(&mut self, seal: KeySetSeal) {
        let KeySetSeal { set, loss_epoch, .. } = seal;
        let mut open = self.loss_epochs.range((set, LossEpoch(0))..(set, loss_epoch));
        if let Some(&(_, current)) = open.next_back() {
            let ancestor = Revision { loss_epoch: current, op: EVERY_OP };
            // An old replica that is kept for `recover` reports its loss epoch in the same way.
            self.truth.ancestors.entry((set, loss_epoch)).or_insert(ancestor);
        }
    }

    /// A rebuilt state may reuse the loss epochs in which no primary has ever opened.
    pub(crate) fn forget_unused_loss_epochs(&mut self) {
        for (&set, &epoch) in &self.opened {
            let Some(last) = self.truth.history.get(&(set, epoch)).map(|it| it.loss_epoch) else {
                continue;
            };
            let rebuilt = self.meta.disk.set(set).and_then(|it| it.configuration.as_ref());
            let last = rebuilt.map_or(last, |it| it.loss_epoch.max(last));
            self.truth.ancestors.retain(|it, _| it.0 != set || it.1 <= last);
            self.loss_epochs.retain(|it| it.0 != set || it.1 <= last);
        }
    }

    /// A process confirms that it keeps its old replica of `set` for `loss_epoch`.
    pub(crate) fn kept_for_recovery(
        &mut self,
        process: Process,
        set: KeySet,
        loss_epoch: LossEpoch,
    ) {
        let Some(current) = self.truth.configurations.get(&set).map(|it| it.loss_epoch) else {
            return;
        };
        // A rebuild may take the loss epoch of an unfinished `recover`, which has no history.
        let mut open = self.loss_epochs.range((set, LossEpoch(0))..=(set, current));
        if let Some(&(_, lost)) = open.next_back().filter(|it| it.1 < loss_epoch) {
            self.record(Fact::KeptForRecovery { process, set, lost, loss_epoch });
        }
    }
}

impl GroundTruth {
    /// A rebuilt state serves `set` in `rebuilt`. Its loss epoch may be that of an unfinished
    /// `recover`, which a disk has stored. The members must then have all writes of their own.
    pub(crate) fn note_rebuilt(&mut self, set: KeySet, rebuilt: &Configuration) {
        let is_member = |member: Member| rebuilt.members().any(|it| it.server == member.server);
        let earlier = self.history.range((set, Epoch(0))..(set, rebuilt.epoch));
        let own = earlier.map(|it| it.1).filter(|it| it.members().any(is_member));
        let loss_epochs = own.map(|it| it.loss_epoch).filter(|&it| it <= rebuilt.loss_epoch);
        if let Some(loss_epoch) = loss_epochs.max().filter(|&it| it < rebuilt.loss_epoch) {
            self.ancestors.insert((set, rebuilt.loss_epoch), Revision { loss_epoch, op: EVERY_OP });
        }
    }

    /// The last revision of each loss epoch that contributes to the state at `at`, oldest first.
    pub(super) fn lineage(&self, set: KeySet, at: Revision) -> Vec<Revision> {
        let parent = |it: &Revision| {
            let parent = *self.ancestors.get(&(set, it.loss_epoch))?;
            // Ops continue across a raise, and a stale replica may end before the raise.
            Some(if parent.op == EVERY_OP { Revision { op: it.op, ..parent } } else { parent })
        };
        let mut lineage: Vec<Revision> = std::iter::successors(Some(at), parent).collect();
        lineage.reverse();
        lineage
    }

    /// The committed writes of one loss epoch after `after`, in order.
    pub fn writes_after(
        &self,
        set: KeySet,
        after: Revision,
    ) -> impl Iterator<Item = (Revision, &Committed)> {
        self.writes_between(set, after.op.next(), Revision { op: Op(u64::MAX), ..after })
    }

    fn writes_between(
        &self,
        set: KeySet,
        first: Op,
        last: Revision,
    ) -> impl DoubleEndedIterator<Item = (Revision, &Committed)> {
        let range = (last.loss_epoch, first)..=(last.loss_epoch, last.op);
        let writes = self.committed.get(&set).map(|it| it.range(range)).into_iter().flatten();
        writes.map(|(&(loss_epoch, op), write)| (Revision { loss_epoch, op }, write))
    }

    /// The committed writes that lead to the state at `at`, in order.
    fn writes_through(
        &self,
        set: KeySet,
        at: Revision,
    ) -> impl DoubleEndedIterator<Item = (Revision, &Committed)> {
        self.lineage(set, at).into_iter().flat_map(move |it| self.writes_between(set, Op(0), it))
    }

    /// All keys of `set` at `at`.
    #[must_use]
    pub fn state_at(&self, set: KeySet, at: Revision) -> State {
        let mut state = State::default();
        for (revision, write) in self.writes_through(set, at) {
            state.apply(revision, write);
        }
        state
    }

    /// The value of `key` at `at`, with the revision that stored it.
    #[must_use]
    pub fn value_at(&self, set: KeySet, key: &Key, at: Revision) -> Option<(&Value, Revision)> {
        let mut writes = self.writes_through(set, at).rev();
        let (value, revision) =
            writes.find_map(|(revision, write)| Some((write.change_of(key)?, revision)))?;
        Some((value?, revision))
    }

    /// Whether `set` may have lost writes since `loss_epoch`. A raise loses none.
    #[must_use]
    pub fn has_lost_since(&self, set: KeySet, loss_epoch: LossEpoch) -> bool {
        !self.survives(set, Revision { loss_epoch, op: EVERY_OP }, self.loss_epoch(set))
    }

    /// Whether the write at `revision` is part of the history of `loss_epoch`.
    #[must_use]
    pub fn survives(&self, set: KeySet, revision: Revision, loss_epoch: LossEpoch) -> bool {
        let lineage = self.lineage(set, Revision { loss_epoch, op: Op(u64::MAX) });
        lineage.iter().any(|it| it.loss_epoch == revision.loss_epoch && revision.op <= it.op)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a recovered key set continues its old replica's history, and a revived one is empty.
    //! Method: two writes in loss epoch 0, and a loss epoch 1 that descends from the first.

    use tandem_protocol::types::{Incarnation, ServerId};

    use super::*;
    use crate::invariants::tests::{entry, revision};

    #[test]
    fn a_recovered_set_has_a_prefix_of_the_history() {
        let (set, key, mut truth) = (KeySet(0), Key::from("a"), GroundTruth::default());
        for entry in &[entry(1, 1, "a", "x"), entry(1, 2, "a", "y")] {
            let (process, revision) = (Process(1), revision(entry.op.0));
            truth.add(&Fact::Applied { process, set, revision, entry, copying: false });
        }
        truth.ancestors.insert((set, LossEpoch(1)), revision(1));
        let at = |loss_epoch| Revision { loss_epoch: LossEpoch(loss_epoch), op: Op(9) };
        assert_eq!(truth.value_at(set, &key, at(0)), Some((&Value::from("y"), revision(2))));
        assert_eq!(truth.value_at(set, &key, at(1)), Some((&Value::from("x"), revision(1))));
        assert_eq!(truth.state_at(set, at(2)), State::default());
        assert!(truth.survives(set, revision(1), LossEpoch(1)));
        assert!(!truth.survives(set, revision(2), LossEpoch(1)));
    }

    #[test]
    fn a_rebuild_in_the_loss_epoch_of_an_unfinished_recover_keeps_every_write() {
        let (set, mut truth) = (KeySet(0), GroundTruth::default());
        let configuration = |loss_epoch, epoch, server| Configuration {
            loss_epoch: LossEpoch(loss_epoch),
            epoch: Epoch(epoch),
            primary: Member { server: ServerId(server), incarnation: Incarnation(1) },
            secondaries: [].into_iter().collect(),
        };
        truth.history.insert((set, Epoch(1)), configuration(0, 1, 1));
        truth.history.insert((set, Epoch(2)), configuration(1, 2, 2));
        truth.ancestors.insert((set, LossEpoch(1)), revision(1));
        truth.note_rebuilt(set, &configuration(1, 9, 2));
        assert!(!truth.survives(set, revision(2), LossEpoch(1)), "server 2 has recovered it");
        truth.note_rebuilt(set, &configuration(1, 9, 1));
        assert!(truth.survives(set, revision(2), LossEpoch(1)));
    }
}
