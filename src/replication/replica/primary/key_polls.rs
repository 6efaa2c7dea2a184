//! `AwaitChange`: long polls for the next change of a key (rule 55).
//!
//! ```text
//!   park the poll, then read the key --+-- it has another revision --+--> an ordinary `Stat`
//!                                      +-- an entry changes it ------+
//!                                      +-- the poll times out -------+
//! ```
//!
//! The poll is parked before the read starts, so the read or a later commit notices every change.
//! The reply is always that of a new linearizable read. An unnecessary wake-up is harmless.

use tandem_protocol::message::{Command, Request};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Key, ReplicationLogEntry, RequestHandle};

use super::Primary;
use super::requests::{PendingStoreRead, QueuedRequest};
use crate::effect::StoreRead;
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

impl Primary {
    /// Starts a poll. If too many are waiting, it is answered immediately.
    pub(super) fn on_await_change(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
    ) {
        let Command::AwaitChange { key, seen, timeout_ms } = queued.request.command else { return };
        // The key may be a slice of a large network buffer.
        let key = Key::copy_from_slice(&key);
        if self.requests.key_polls.bytes() >= ctx.limits.queue_bytes_max {
            let read = QueuedRequest::new(ctx, queued.handle, Request::new(Command::Stat { key }));
            return self.start_read(state, ctx, read);
        }
        let deadline = queued.deadline.min(ctx.now + Span::from_millis(timeout_ms.into()));
        self.requests.key_polls.push(key.clone(), queued.handle, deadline);
        let token = self.requests.reads.start(ctx, PendingStoreRead::PolledKey { seen });
        ctx.effect(StoreRead::Get { set: state.set, token, key });
    }

    /// Ends the polls for the keys that a committed entry has changed.
    #[inline]
    pub(super) fn wake_key_polls(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        entry: &ReplicationLogEntry,
    ) {
        if !self.requests.key_polls.is_empty() && !planted(Mutant::WakeUpLost) {
            entry.changes().for_each(|change| self.end_key_polls(ctx, change.key));
        }
    }

    pub(super) fn end_key_polls(&mut self, ctx: &mut ReplicaContext<'_>, key: &Key) {
        while let Some(handle) = self.requests.key_polls.pop(key) {
            self.queue_stat(ctx, key.clone(), handle);
        }
    }

    pub(super) fn expire_key_polls(&mut self, ctx: &mut ReplicaContext<'_>) {
        while let Some((key, handle)) = self.requests.key_polls.pop_expired(ctx.now) {
            self.queue_stat(ctx, key, handle);
        }
    }

    fn queue_stat(&mut self, ctx: &mut ReplicaContext<'_>, key: Key, handle: RequestHandle) {
        let read = QueuedRequest::new(ctx, handle, Request::new(Command::Stat { key }));
        self.requests.queue.push(ctx, read);
    }
}
