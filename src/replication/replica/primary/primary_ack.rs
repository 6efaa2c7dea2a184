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

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use tandem_protocol::message::{AckLevel, OnPending, Refusal, Request};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{Key, KeyChange, LinkId, Op, ReplicationLogEntry, RequestHandle};

use super::commit::write_reply;
use super::progress::Followers;
use crate::replica::ReplicaContext;
use crate::replica::state::{ReplicaState, ValueIfPresent};

/// The uncommitted writes with `AckLevel::Primary`.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct PendingPrimaryOnlyWrites {
    /// The writes that wait for the primary's own log, ordered by op.
    waiting: VecDeque<(Op, RequestHandle)>,
    /// The newest acknowledged but uncommitted write of each key.
    acknowledged: BTreeMap<Key, Op>,
}

impl PendingPrimaryOnlyWrites {
    /// Whether no write is waiting for its acknowledgement.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub fn push(&mut self, op: Op, handle: RequestHandle) {
        self.waiting.push_back((op, handle));
    }

    /// Acknowledges the writes that an open primary's own log has, while the followers keep up.
    /// Without its leases a primary may already be deposed, and its writes lost.
    pub fn acknowledge(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        followers: &Followers,
    ) {
        let is_leased = followers.are_leased(ctx.now, ctx.timing.lease)
            || planted(Mutant::PrimaryOnlyWithoutLease);
        if !is_leased || followers.required().any(|it| it.is_stalled(ctx.now, ctx.timing.complain))
        {
            return;
        }
        while let Some((op, handle)) = self.pop(state.log.appended()) {
            let Some(entry) = state.log.uncommitted(op) else { continue };
            self.acknowledged.extend(entry.changes().map(|change| (change.key.clone(), op)));
            ctx.reply(handle, write_reply(state, entry, AckLevel::Primary));
        }
    }

    /// Removes the next waiting write with an op up to `through`.
    fn pop(&mut self, through: Op) -> Option<(Op, RequestHandle)> {
        self.waiting.pop_front_if(|(op, _)| *op <= through)
    }

    /// The value of a key whose newest acknowledged write is not committed yet.
    pub fn acknowledged_value(&self, state: &ReplicaState, key: &Key) -> Option<ValueIfPresent> {
        let op = *self.acknowledged.get(key)?;
        let change = state.log.uncommitted(op)?.change_of(key)?;
        Some(state.stored_value(op, change))
    }

    /// Forgets a committed entry. Returns its request handle if it has not been acknowledged.
    pub fn on_commit(&mut self, entry: &ReplicationLogEntry) -> Option<RequestHandle> {
        if self.acknowledged.is_empty() && self.waiting.is_empty() {
            return None;
        }
        for KeyChange { key, .. } in entry.changes() {
            if self.acknowledged.get(key) == Some(&entry.op) {
                self.acknowledged.remove(key);
            }
        }
        self.pop(entry.op).map(|(_, handle)| handle)
    }

    pub fn on_client_disconnected(&mut self, link: LinkId) {
        self.waiting.retain(|(_, handle)| handle.link != link);
    }

    pub fn into_handles(self) -> impl Iterator<Item = RequestHandle> {
        self.waiting.into_iter().map(|(_, handle)| handle)
    }
}

/// Assigns the ops of new entries.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct OpAllocator {
    /// An earlier primary may have acknowledged the next ops and lost them.
    must_skip_ops: bool,
}

impl OpAllocator {
    pub fn new(must_skip_ops: bool) -> OpAllocator {
        OpAllocator { must_skip_ops }
    }

    /// The op that the next entry will get.
    pub fn next_op(&self, state: &ReplicaState, ctx: &ReplicaContext<'_>) -> Op {
        Op(state.log.prepared().0 + self.ops_to_skip(ctx) as u64 + 1)
    }

    /// Assigns `next_op`. A new primary first skips the ops that may have been lost.
    #[inline]
    pub fn take_op(&mut self, state: &mut ReplicaState, ctx: &ReplicaContext<'_>) -> Op {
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
}

/// Applies the `[[keys]]` rule for a write to a key whose previous write no follower has yet.
pub fn apply_key_rule(
    state: &ReplicaState,
    ctx: &ReplicaContext<'_>,
    followers: &Followers,
    request: &mut Request,
) -> Result<(), Refusal> {
    let Some(on_pending) = ctx.policy.key_rules.primary_only_rule(&request.command) else {
        return Ok(());
    };
    let previous = request.command.key().and_then(|key| state.log.last_change(key));
    let replicated = followers.required().map(|it| it.accepted).max();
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
