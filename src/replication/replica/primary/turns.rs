//! `GetForUpdate`: contending optimistic transactions take turns to read a key (rule 37).
//!
//! Of the transactions that read the same revision of a key, only one can commit, and the client
//! that has just committed has a head start. Serving one read per write makes retries succeed in
//! FIFO order, and first attempts yield to them with `Requirement::Uncontended`. This is only
//! scheduling: a turn locks nothing, and a failover forgets it.

use tandem_protocol::message::Command;
use tandem_protocol::time::Span;
use tandem_protocol::types::{Key, ReplicationLogEntry};

use super::Primary;
use super::requests::QueuedRequest;
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

/// A turn ends after this time if the key is not written.
const TURN_TIMEOUT: Span = Span::from_millis(100);

impl Primary {
    pub(super) fn on_get_for_update(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        mut queued: QueuedRequest,
    ) {
        let Command::GetForUpdate { key } = &queued.request.command else { return };
        // The key may be a slice of a large network buffer.
        let key = Key::copy_from_slice(key);
        let turns = &mut self.requests.turns;
        if turns.contains_key(&key) {
            return self.requests.turn_waiters.push(ctx, key, queued);
        }
        if turns.len() < ctx.limits.queue_requests_max {
            turns.insert(key.clone(), ctx.now + TURN_TIMEOUT);
        }
        queued.request.command = Command::GetWithTtl { key };
        self.admit(state, ctx, queued);
    }

    /// Ends the turns on the keys that a committed entry has changed.
    #[inline]
    pub(super) fn end_turns(&mut self, ctx: &mut ReplicaContext<'_>, entry: &ReplicationLogEntry) {
        if !self.requests.turns.is_empty() {
            entry.changes().for_each(|change| self.end_turn(ctx, change.key));
        }
    }

    pub(super) fn expire_turns(&mut self, ctx: &mut ReplicaContext<'_>) {
        let expired = self.requests.turns.iter().filter(|(_, until)| **until <= ctx.now);
        for key in Vec::from_iter(expired.map(|(key, _)| key.clone())) {
            self.end_turn(ctx, &key);
        }
    }

    /// Passes the turn to the next read, which joins the queue of ordinary reads.
    fn end_turn(&mut self, ctx: &mut ReplicaContext<'_>, key: &Key) {
        let Some(until) = self.requests.turns.get_mut(key) else { return };
        let Some(mut queued) = self.requests.turn_waiters.pop(key) else {
            self.requests.turns.remove(key);
            return;
        };
        *until = ctx.now + TURN_TIMEOUT;
        queued.request.command = Command::GetWithTtl { key: key.clone() };
        self.requests.queue.push(ctx, queued);
    }
}
