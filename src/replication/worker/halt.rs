//! A worker in a planned stop of the whole cluster: it admits nothing more, finishes what is under
//! way, and ends without a change of any configuration.

use tandem_protocol::message::ToMeta;
use tandem_protocol::time::Time;

use super::Worker;
use crate::effect::{StoreEffect, WorkerEffect};

/// What the metaserver told this worker to do.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub enum Halt {
    /// Admit nothing, and report once that nothing is under way.
    Quiescing { said: bool },
    /// End once all is durable.
    Ending,
    /// All is durable; the disk gets its last age.
    Aging,
    /// The worker has reported its end, and ignores every input.
    Ended,
}

impl Worker {
    pub(super) fn on_quiesce(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        if matches!(self.halt, Some(Halt::Ending | Halt::Aging | Halt::Ended)) {
            return;
        }
        self.halt = Some(Halt::Quiescing { said: false });
        self.with_all(now, effects, |replica, ctx| replica.turn_queue_away(ctx));
        self.tend_halt(effects);
    }

    /// Reports to the metaserver, once, that nothing is under way any more.
    pub(super) fn tend_halt(&mut self, effects: &mut Vec<WorkerEffect>) {
        let waits = self.halt == Some(Halt::Quiescing { said: false });
        if waits && self.meta_up && self.replicas.iter().all(|it| it.owes_nothing()) {
            self.halt = Some(Halt::Quiescing { said: true });
            effects.push(WorkerEffect::SendMeta { message: ToMeta::Quiet });
        }
    }

    pub(super) fn on_halt(&mut self, effects: &mut Vec<WorkerEffect>) {
        if !matches!(self.halt, Some(Halt::Ending | Halt::Aging)) {
            self.halt = Some(Halt::Ending);
            effects.push(StoreEffect::Settle.into());
        }
    }

    /// Everything that the engine had is on the disk, acknowledged or not.
    pub(super) fn on_settled(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        if self.halt != Some(Halt::Ending) {
            return;
        }
        self.halt = Some(Halt::Aging);
        if !self.take_last_age(now, effects) {
            self.end_halt(effects);
        }
    }

    /// This worker has nothing left to do.
    pub(super) fn end_halt(&mut self, effects: &mut Vec<WorkerEffect>) {
        self.halt = Some(Halt::Ended);
        if self.meta_up {
            effects.push(WorkerEffect::SendMeta { message: ToMeta::Halted });
            if self.leave.is_some() {
                // If only this server stops, `Left` tells the metaserver that its process ends.
                effects.push(WorkerEffect::SendMeta { message: ToMeta::Left });
            }
        }
        effects.push(WorkerEffect::MayExit);
    }
}
