//! Sealing: a member prepares to keep its data in a higher loss epoch (rule 31).
//!
//! A sealed replica has no role until it learns the next configuration. Its persistent state names
//! the new loss epoch, so it also keeps its data after a restart. All members are sealed at the
//! same commit point, so every write has the same revision on all of them.

use tandem_protocol::message::{Seal, ToMeta};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{Configuration, Op};

use super::primary::Phase;
use super::{Context, Replica, Role};
use crate::effect::WorkerEffect;

impl Replica {
    /// Whether the key set depends on this replica: it is primary, secondary or sealed.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.is_primary() || self.is_secondary() || self.sealed_for.is_some()
    }

    /// The metaserver asks for a seal, and repeats that until it is answered. A secondary is given
    /// its sealed primary's commit point.
    pub fn on_seal(&mut self, ctx: &mut Context<'_>, seal: Seal, committed: Option<Op>) {
        if seal.epoch != self.epoch() || seal.loss_epoch <= self.position().loss_epoch {
            return;
        }
        let has_stopped = self.sealed_for.is_some()
            || match committed {
                None => self.stop_primary(ctx),
                Some(committed) => self.stop_secondary(ctx, committed),
            };
        if has_stopped {
            self.sealed_for = self.sealed_for.max(Some(seal.loss_epoch));
            self.remember(ctx);
            self.report_seal(ctx);
        }
    }

    /// Ends the primary's role if no write and no change of members is in progress.
    fn stop_primary(&mut self, ctx: &mut Context<'_>) -> bool {
        let Role::Primary(primary) = &mut self.role else { return false };
        let is_copying = primary.followers.values().any(|it| it.run.is_some());
        let is_changing = primary.pending.is_some() || primary.drain.is_some() || is_copying;
        if primary.phase != Phase::Open || is_changing {
            return false;
        }
        if self.log.window_ops() > 0 {
            // New writes wait, so that the repeated request finds an empty window.
            primary.barrier = Some(ctx.now + ctx.timing.retry);
            return false;
        }
        if let Role::Primary(mut primary) = std::mem::replace(&mut self.role, Role::Outside) {
            self.refuse_everything(ctx, &mut primary);
        }
        true
    }

    /// Commits everything that the primary has committed, and ends the secondary's role.
    fn stop_secondary(&mut self, ctx: &mut Context<'_>, committed: Op) -> bool {
        if !self.is_secondary() {
            return false;
        }
        self.follow_commit_point(ctx, committed);
        if self.log.committed() != committed {
            return false;
        }
        if let Role::Secondary(mut secondary) = std::mem::replace(&mut self.role, Role::Outside) {
            self.refuse_near_reads(ctx, &mut secondary.near);
        }
        true
    }

    /// Answers the metaserver if this replica is sealed, and the seal is durable.
    pub(super) fn report_seal(&self, ctx: &mut Context<'_>) {
        if let Some(message) = self.seal_report() {
            ctx.effect(WorkerEffect::SendMeta { message });
        }
    }

    /// The message that reports this replica's seal; none if it has no durable seal.
    #[must_use]
    pub fn seal_report(&self) -> Option<ToMeta> {
        let seal = Seal { set: self.set, epoch: self.epoch(), loss_epoch: self.sealed_for? };
        let is_durable = self.is_remembered() || planted(Mutant::SealNotDurable);
        is_durable.then(|| ToMeta::Sealed { seal, committed: self.log.committed() })
    }

    /// The report for an old replica that `keep_for` has moved beyond the loss epoch of its
    /// lost key set.
    #[must_use]
    pub fn kept_report(&self, lost: &Configuration) -> Option<ToMeta> {
        let loss_epoch = self.position().loss_epoch;
        let seal = Seal { set: self.set, epoch: self.epoch(), loss_epoch };
        let is_kept = seal.epoch == lost.epoch && loss_epoch > lost.loss_epoch;
        is_kept.then_some(ToMeta::OldCopyKept(seal))
    }
}
