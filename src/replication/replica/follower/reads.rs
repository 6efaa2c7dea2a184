//! Follower reads with bounded staleness, based on a read index (rule 18).
//!
//! ```text
//!   client --get, at most 100 ms stale--> secondary --AskPoint--> primary
//!          <--value----------------------           <--Point-----   only under its leases
//! ```
//!
//! A read index is the primary's commit point at some moment after the request for it was sent.
//! Once the secondary has committed that op, its state is at least as recent as that request. All
//! times are on the secondary's own clock. A read that allows no staleness waits for a request that
//! is sent after the read arrived, and is therefore linearizable.

use std::collections::VecDeque;

use tandem_protocol::message::{Command, ReadConsistency, Reply, Request};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::StoredValue;
use tandem_protocol::system::is_reserved;
use tandem_protocol::time::Time;
use tandem_protocol::types::{Key, KeySet, LinkId, Op, RequestHandle};

use crate::effect::{ReadToken, StoreRead};
use crate::replica::ReplicaContext;
use crate::replica::state::{ReplicaState, ValueIfPresent};

/// The limit on read indexes that are ahead of the commit point. Only one request is in flight at a
/// time, so few are needed.
const INDEXES_MAX: usize = 8;

/// The primary's commit point, at some moment after `requested_at`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct ReadIndex {
    pub requested_at: Time,
    pub committed: Op,
}

/// The follower reads at one secondary.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct FollowerReads {
    /// The committed state was current at this time or later.
    current_as_of: Option<Time>,
    /// The read indexes that are not committed here yet, in ascending order.
    indexes: VecDeque<ReadIndex>,
    /// When the unanswered read index request was sent.
    request_sent: Option<Time>,
    /// The primary does not reply, so reads are redirected immediately until this time.
    redirect_until: Option<Time>,
    waiting: VecDeque<WaitingFollowerRead>,
    /// Ordered by token.
    running: VecDeque<RunningFollowerRead>,
}

/// A read that waits until the committed state is recent enough.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct WaitingFollowerRead {
    handle: RequestHandle,
    key: Key,
    /// The newest op that the client's session has seen.
    seen: Op,
    /// The state must have been current at this time or later.
    current_as_of: Time,
    deadline: Time,
}

/// A read from the store.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct RunningFollowerRead {
    token: ReadToken,
    handle: RequestHandle,
    /// The commit point when the read started.
    started_at: Op,
}

impl FollowerReads {
    /// Whether every read has been answered.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.running.is_empty()
    }

    pub(super) fn on_request(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        handle: RequestHandle,
        request: Request,
    ) {
        let (Command::Get { key }, ReadConsistency::Follower { staleness_max, seen }) =
            (request.command, request.consistency)
        else {
            return state.redirect(ctx, handle);
        };
        let is_overloaded = self.waiting.len() >= ctx.limits.queue_requests_max;
        let is_cut_off = self.redirect_until.is_some_and(|until| until > ctx.now);
        let needs_primary = is_reserved(&key)
            || !state.resident.is_loaded()
            || planted(Mutant::FollowerChecksOnArrival) && state.resident.is_locked(&key);
        if is_overloaded || is_cut_off || needs_primary || seen.loss_epoch > state.loss_epoch() {
            return state.redirect(ctx, handle);
        }
        let read = WaitingFollowerRead {
            handle,
            key,
            seen: if seen.loss_epoch < state.loss_epoch() { Op(0) } else { seen.op },
            current_as_of: Time(ctx.now.0.saturating_sub(staleness_max.0)),
            deadline: ctx.now + ctx.timing.lease,
        };
        self.apply_indexes(state.log.committed());
        if !self.start_or_wait(state, ctx, read) {
            self.request_index(ctx, state.set);
        }
    }

    /// Starts the waiting reads that the committed state now satisfies, and requests a read index
    /// for the others.
    pub(super) fn start_ready(&mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) {
        if self.waiting.is_empty() {
            return;
        }
        self.apply_indexes(state.log.committed());
        for read in std::mem::take(&mut self.waiting) {
            self.start_or_wait(state, ctx, read);
        }
        self.request_index(ctx, state.set);
    }

    fn apply_indexes(&mut self, committed: Op) {
        let is_reached =
            |it: &mut ReadIndex| it.committed <= committed || planted(Mutant::ReadIndexNotReached);
        while let Some(index) = self.indexes.pop_front_if(is_reached) {
            self.current_as_of = Some(index.requested_at);
        }
    }

    /// Returns false if the read has to wait.
    fn start_or_wait(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        read: WaitingFollowerRead,
    ) -> bool {
        let committed = state.log.committed();
        let is_monotonic = read.seen <= committed || planted(Mutant::SeenForgotten);
        if self.current_as_of < Some(read.current_as_of) || !is_monotonic {
            self.waiting.push_back(read);
            return false;
        }
        // The intent's transaction may be acknowledged already (rule 37).
        if state.resident.is_locked(&read.key) && !planted(Mutant::FollowerChecksOnArrival) {
            state.redirect(ctx, read.handle);
            return true;
        }
        let token = ctx.counters.next_read();
        self.running.push_back(RunningFollowerRead {
            token,
            handle: read.handle,
            started_at: committed,
        });
        ctx.effect(StoreRead::Get { set: state.set, token, key: read.key });
        true
    }

    /// Has the worker request a read index if reads are waiting and no request is in flight.
    fn request_index(&mut self, ctx: &mut ReplicaContext<'_>, set: KeySet) {
        if !self.waiting.is_empty() && self.request_sent.is_none() {
            self.request_sent = Some(ctx.now);
            ctx.pending.read_indexes.push(set);
        }
    }

    pub(super) fn on_index_requested(&mut self, now: Time) {
        self.request_sent = Some(now);
    }

    /// Records a reply from the primary. Datagrams can be duplicated and reordered.
    pub(super) fn on_index(&mut self, index: ReadIndex) {
        self.redirect_until = None;
        self.request_sent.take_if(|sent| *sent <= index.requested_at);
        let newest = self.indexes.back().map(|it| it.requested_at).max(self.current_as_of);
        if newest < Some(index.requested_at) && self.indexes.len() < INDEXES_MAX {
            self.indexes.push_back(index);
        }
    }

    /// The key of a read is damaged here, so the primary has to serve it (rule 76).
    pub fn on_read_failed(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        token: ReadToken,
    ) {
        if let Some(read) = self.finish(token) {
            state.redirect(ctx, read.handle);
        }
    }

    fn finish(&mut self, token: ReadToken) -> Option<RunningFollowerRead> {
        let index = self.running.binary_search_by_key(&token, |read| read.token).ok()?;
        self.running.remove(index)
    }

    /// Replies to a read. A slow store may have seen writes that committed in the meantime, and the
    /// reply's position must cover them, so that the client's next read does not go back in time.
    pub fn on_read_done(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        token: ReadToken,
        found: ValueIfPresent,
    ) {
        let Some(RunningFollowerRead { handle, started_at, .. }) = self.finish(token) else {
            return;
        };
        let deadline = found.as_ref().and_then(|it| it.expiration.deadline());
        match found {
            // Only the primary can delete an expired key (rule 43).
            _ if deadline.is_some_and(|it| it <= ctx.ttl_time()) => state.redirect(ctx, handle),
            // A refusal has no position, so it cannot order the client's later reads.
            Some(StoredValue { kind, .. }) if kind.is_collection() => state.redirect(ctx, handle),
            Some(StoredValue { value, revision, .. }) => {
                let position = state.position_of_read(started_at, revision);
                ctx.reply(handle, Reply::Found { position, revision, value });
            }
            // The key may have been deleted in the meantime, at an unknown op.
            None if state.log.committed() > started_at => state.redirect(ctx, handle),
            None => ctx.reply(handle, Reply::Absent { position: state.position_at(started_at) }),
        }
    }

    /// Redirects the reads that have timed out, and retries the read index request.
    pub fn on_housekeeping(&mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) {
        if self.waiting.is_empty() {
            return;
        }
        let (expired, waiting): (VecDeque<_>, _) =
            self.waiting.drain(..).partition(|read| read.deadline <= ctx.now);
        self.waiting = waiting;
        if self.request_sent.take().is_some() && !expired.is_empty() {
            self.redirect_until = Some(ctx.now + ctx.timing.queue);
        }
        for read in expired {
            state.redirect(ctx, read.handle);
        }
        self.start_ready(state, ctx);
    }

    pub fn on_client_disconnected(&mut self, link: LinkId) {
        self.waiting.retain(|read| read.handle.link != link);
        self.running.retain(|read| read.handle.link != link);
    }

    pub(super) fn into_handles(self) -> impl Iterator<Item = RequestHandle> {
        let waiting = self.waiting.into_iter().map(|read| read.handle);
        waiting.chain(self.running.into_iter().map(|read| read.handle))
    }
}
