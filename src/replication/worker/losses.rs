//! This server's old copies of lost key sets: it reports them, and keeps one if asked to (rule 12).

use tandem_protocol::message::{OldCopy, ToMeta};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Epoch, KeySet, LossEpoch, Member, ServerId};
use tandem_protocol::view::{SetEntry, SetState};

use super::Worker;
use crate::effect::WorkerEffect;
use crate::recovered_replica::RecoveredReplica;

impl Worker {
    /// Notes when a copy was last written to. The time of the disk is right only for key sets that
    /// its last process was a member of: other copies may be older.
    pub(super) fn note_written(&mut self, server: ServerId, it: &RecoveredReplica) {
        let Some((incarnation, written)) = self.written else { return };
        let last = Member { server, incarnation };
        if it.persistent_state.configuration.as_ref().is_some_and(|it| it.contains(last)) {
            self.copies_written.insert(it.set, written);
        }
    }

    /// Tells the metaserver of which lost sets in `sets` this server has an old copy.
    pub(super) fn report_old_copies(&self, sets: &[SetEntry], effects: &mut Vec<WorkerEffect>) {
        let lost = sets.iter().filter(|it| it.state == SetState::Lost);
        let ends = lost.filter_map(|it| self.replica(it.set)?.old_copy());
        let written = |set| self.copies_written.get(&set).copied();
        let copies: Vec<OldCopy> =
            ends.map(|end| OldCopy { end, written: written(end.set) }).collect();
        if !copies.is_empty() {
            effects.push(WorkerEffect::SendMeta { message: ToMeta::OldCopies { copies } });
        }
    }

    /// The metaserver wants to reopen a lost set with this server's copy. It repeats the request
    /// until this server confirms that the copy stays. The server confirms it once it is durable.
    pub(super) fn on_take_back(
        &mut self,
        now: Time,
        set: KeySet,
        (epoch, loss_epoch): (Epoch, LossEpoch),
        effects: &mut Vec<WorkerEffect>,
    ) {
        let kept = self.with(set, now, effects, |it, ctx| it.keep_for(ctx, epoch, loss_epoch));
        if kept == Some(true) {
            let message = ToMeta::Kept { set, loss_epoch };
            effects.push(WorkerEffect::SendMeta { message });
        }
    }
}
