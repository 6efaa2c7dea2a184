//! Primary-only acknowledgement: the reply does not wait for replication (rule 20).
//!
//! ```text
//!   client --put, ack = primary--> primary --own log--> reply
//!                                     +-----Prepare--> secondaries --Ack--> commit
//! ```
//!
//! Such a write is logged and committed like any other. It is lost if the primary fails before
//! another replica has it. Until it commits, the primary's reads of its key return it.
//!
//! Clients can therefore know revisions that the next primary does not have. Those are at most
//! `early_ops_max` ops above the commit point, and a new primary fills that many ops with no-op
//! entries before its first write. The revision of a lost write thus never names another value.

use std::rc::Rc;

use tandem_protocol::message::{AckLevel, OnPending, Refusal, Request};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{Key, Op, ReplicationLogEntry};

use crate::replica::ReplicaContext;
use crate::replica::primary::Primary;
use crate::replica::primary::commit::write_reply;
use crate::replica::state::{ReplicaState, ValueIfPresent};

impl Primary {
    /// The op that the next entry will get.
    pub(super) fn next_op(&self, state: &ReplicaState, ctx: &ReplicaContext<'_>) -> Op {
        Op(state.log.prepared().0 + self.ops_to_skip(ctx) as u64 + 1)
    }

    /// Assigns `next_op`. A new primary first skips the ops that may have been lost.
    #[inline]
    pub(super) fn take_op(&mut self, state: &mut ReplicaState, ctx: &ReplicaContext<'_>) -> Op {
        for _ in 0..self.ops_to_skip(ctx) {
            let op = state.log.prepared().next();
            state.log.push(Rc::new(ReplicationLogEntry::no_op(state.epoch(), op)));
        }
        self.must_skip_ops = false;
        state.log.prepared().next()
    }

    #[inline]
    fn ops_to_skip(&self, ctx: &ReplicaContext<'_>) -> usize {
        let skips = self.must_skip_ops && !planted(Mutant::RevisionReused);
        if skips { ctx.limits.primary_only_ops_max } else { 0 }
    }

    /// Applies the `[[keys]]` rule for a write to a key whose previous write no follower has yet.
    pub(super) fn apply_key_rule(
        &self,
        state: &ReplicaState,
        ctx: &ReplicaContext<'_>,
        request: &mut Request,
    ) -> Result<(), Refusal> {
        let Some(on_pending) = ctx.policy.key_rules.primary_only_rule(&request.command) else {
            return Ok(());
        };
        let previous = request.command.key().and_then(|key| state.log.last_change(key));
        let replicated = self.followers.required().map(|it| it.accepted).max();
        if previous.zip(replicated).is_some_and(|((op, _), replicated)| op > replicated)
            && !planted(Mutant::PendingIgnored)
        {
            match on_pending {
                OnPending::Wait => request.ack_level = AckLevel::Every,
                OnPending::Refuse => return Err(Refusal::PreviousWriteUnreplicated),
            }
        }
        Ok(())
    }

    /// Acknowledges the writes that the primary's own log has, while the followers keep up. Without
    /// its leases a primary may already be deposed, and its writes lost.
    pub(super) fn send_primary_acks(&mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) {
        if self.requests.primary_acks.is_empty() || !self.is_open() {
            return;
        }
        let is_leased =
            self.has_lease(ctx.now, ctx.timing) || planted(Mutant::PrimaryOnlyWithoutLease);
        if !is_leased
            || self.followers.required().any(|it| it.is_stalled(ctx.now, ctx.timing.complain))
        {
            return;
        }
        while let Some((op, handle)) = self.requests.primary_acks.pop(state.log.appended()) {
            let Some(entry) = state.log.uncommitted(op) else { continue };
            self.requests.primary_acks.on_acknowledged(entry);
            ctx.reply(handle, write_reply(state, entry, AckLevel::Primary));
        }
    }

    /// The value of a key whose newest acknowledged write is not committed yet.
    pub(super) fn acknowledged_value(
        &self,
        state: &ReplicaState,
        key: &Key,
    ) -> Option<ValueIfPresent> {
        let op = self.requests.primary_acks.acknowledged(key)?;
        let change = state.log.uncommitted(op)?.change_of(key)?;
        Some(state.stored_value(op, change))
    }
}
