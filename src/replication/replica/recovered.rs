//! Restart with an intact log (rules 7, 10 and 11): what a replica has its engine store, and the
//! recovered replica that starts with it.
//!
//! ```text
//!   PersistentState changes -> Remember -> Remembered -> acknowledgements, grants, complete copies
//!                                 |
//!                              restart -> RecoveredReplica -> Replica::recovered -> newest role
//! ```
//!
//! A message that depends on a `PersistentState` is sent only after the persistent state is
//! durable. A recovered replica keeps its whole prepared log: a client may have the answer to any
//! write that its predecessor acknowledged. Its role comes from the configurations in the answer to
//! its registration, which it adopts before it does anything else. Where its predecessor was a
//! member, they are of a later epoch.

use tandem_protocol::message::{LogEnd, PeerMessage};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Epoch, LossEpoch};

use super::log::Log;
use super::{Context, Replica, Role};
use crate::dedup::Dedup;
use crate::effect::{Lane, StoreEffect, WorkerEffect};
use crate::expiries::Expiries;
use crate::lease::{PersistedPromise, Promises};
use crate::recovered_replica::{PersistentState, RecoveredReplica};

/// The last persistent state that the engine was asked to store, and whether it is durable.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub(super) struct Memory {
    asked: u64,
    done: u64,
    last: PersistentState,
}

impl Memory {
    fn is_durable(&self) -> bool {
        self.done == self.asked
    }

    /// For model checkers: the numbers start again if nothing is under way.
    pub(super) fn forget_numbers(&mut self) {
        if self.is_durable() {
            (self.asked, self.done) = (0, 0);
        }
    }
}

impl Replica {
    /// A recovered replica, which starts with its predecessor's log.
    #[must_use]
    pub fn recovered(recovered_replica: RecoveredReplica, now: Time) -> Replica {
        let RecoveredReplica {
            set,
            persistent_state,
            committed,
            committed_epoch,
            dedup,
            window,
            ..
        } = recovered_replica;
        let (history, expiries) = (recovered_replica.history, recovered_replica.expiries);
        let mut log = Log::inherited((committed, committed_epoch), history, window);
        if planted(Mutant::HeirCut) {
            log.cut(committed);
        }
        let persisted: &[PersistedPromise] =
            if planted(Mutant::BondsLost) { &[] } else { &persistent_state.persisted };
        Replica {
            configuration: persistent_state.configuration.clone(),
            log,
            dedup: Dedup::from_snapshot(dedup),
            expiries: Expiries::from_snapshot(&expiries),
            promises: Promises::inherited(persisted, now),
            whole_from: persistent_state.whole_from,
            inherits: true,
            memory: Memory { last: persistent_state, ..Memory::default() },
            ..Replica::new(set)
        }
    }

    /// What a recovered replica would start with, if everything that was handed to the engine were
    /// durable.
    #[must_use]
    pub fn recovered_replica(&self) -> RecoveredReplica {
        RecoveredReplica {
            set: self.set,
            persistent_state: self.memory.last.clone(),
            committed: self.log.committed(),
            committed_epoch: self.log.committed_epoch(),
            dedup: self.dedup.snapshot(),
            window: self.log.window().cloned().collect(),
            expiries: self.expiries.snapshot(),
            history: self.log.history().clone(),
        }
    }

    /// The configurations of the registration were adopted: a replica that none of them names is an
    /// outsider.
    pub fn end_inheritance(&mut self) {
        self.inherits = false;
    }

    /// Whether this replica holds a complete copy.
    pub(super) fn is_whole(&self) -> bool {
        self.whole_from.is_some_and(|from| from <= self.log.prepared())
    }

    /// The end of the log of this replica's copy, if the copy is complete. For old copies of lost
    /// sets.
    #[must_use]
    pub fn old_copy(&self) -> Option<LogEnd> {
        let (set, epoch, op) = (self.set, self.log.last_epoch(), self.log.prepared());
        self.is_whole().then_some(LogEnd { set, epoch, op })
    }

    /// Keeps the copy of a set that was lost in `epoch` for a configuration of `loss_epoch`, which
    /// would otherwise clear it. Returns true once this is durable.
    pub fn keep_for(&mut self, ctx: &mut Context<'_>, epoch: Epoch, loss_epoch: LossEpoch) -> bool {
        let is_member = matches!(self.role, Role::Primary(_) | Role::Secondary(_));
        let whole = self.is_whole() && !is_member;
        let Some(known) = self.configuration.as_mut().filter(|it| whole && it.epoch == epoch)
        else {
            return false;
        };
        if known.loss_epoch > loss_epoch {
            return false;
        }
        known.loss_epoch = loss_epoch;
        self.sealed_for = None;
        // A learner is never promoted. The run of this one has ended, and its copy is complete.
        self.role = Role::Outside;
        self.remember(ctx);
        self.is_remembered()
    }

    /// Has the engine store this replica's persistent state, if it changed.
    pub(super) fn remember(&mut self, ctx: &mut Context<'_>) {
        let mut configuration = self.configuration.clone();
        if let Some((stored, sealed_for)) = configuration.as_mut().zip(self.sealed_for) {
            stored.loss_epoch = stored.loss_epoch.max(sealed_for);
        }
        let persistent_state = PersistentState {
            configuration,
            persisted: self.promises.persisted(),
            whole_from: self.whole_from,
        };
        if persistent_state == self.memory.last {
            return;
        }
        self.memory.asked += 1;
        self.memory.last = persistent_state.clone();
        let (set, number) = (self.set, self.memory.asked);
        ctx.effect(StoreEffect::Remember { set, number, persistent_state });
    }

    /// Whether everything that an acknowledgement depends on is durable. If not, the engine is
    /// storing it.
    pub(super) fn is_remembered(&self) -> bool {
        self.memory.is_durable()
    }

    /// The engine has stored a persistent state: messages that waited for it are sent.
    pub fn on_remembered(&mut self, ctx: &mut Context<'_>, number: u64) {
        self.memory.done = self.memory.done.max(number.min(self.memory.asked));
        if !self.is_remembered() {
            return;
        }
        self.report_complete(ctx);
        self.report_seal(ctx);
        self.mark_dirty(ctx);
    }

    /// Tells the primary, once, that the copy is complete, after this has become durable.
    pub(super) fn report_complete(&mut self, ctx: &mut Context<'_>) {
        let (set, remembered) = (self.set, self.is_remembered());
        let Role::Learner(learner) = &mut self.role else { return };
        if !learner.complete || learner.reported || !remembered {
            return;
        }
        learner.reported = true;
        if let Some(link) = learner.following.link {
            let message = PeerMessage::ChunkStored { set, run: learner.run, through: None };
            ctx.effect(WorkerEffect::SendPeer { link, lane: Lane::Set(set), message });
        }
    }
}
