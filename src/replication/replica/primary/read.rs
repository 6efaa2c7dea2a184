//! Linearizable reads of one key (rule 2).
//!
//! The primary reads first and checks its leases afterwards, with a new clock reading. A lease that
//! is valid then proves that no other primary could have committed a write before the read.
//!
//! A **confirmed** read relies on no clock (rule 28). It starts once every required follower has
//! acknowledged a message that was sent after the read arrived. None of them knew a later primary
//! at that time, and any later primary would be one of them.

use tandem_protocol::message::{Command, ReadConsistency, Reply, Request};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::StoredValue;
use tandem_protocol::types::{Epoch, Expiry, Key, Op, Position};

use super::Primary;
use super::requests::{PendingStoreRead, PointRead, QueuedRequest, RequestQueueKind};
use crate::effect::{ReadToken, StoreRead};
use crate::replica::ReplicaContext;
use crate::replica::state::{ReplicaState, ValueIfPresent, remaining_ttl_ms};

impl Primary {
    pub(super) fn start_read(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
    ) {
        let QueuedRequest { handle, deadline, .. } = queued;
        let (kind, key) = match queued.request.command {
            Command::Get { key } => (PointRead::Get, key),
            Command::GetWithTtl { key } => (PointRead::GetWithTtl, key),
            Command::Stat { key } => (PointRead::Stat, key),
            command => unreachable!("{} does not read one key", command.name()),
        };
        if let Some(found) = self.acknowledged_value(state, &key) {
            let reply = kind.reply(ctx, state.position(), found, || state.latest_expiry(&key));
            return ctx.reply(handle, reply);
        }
        let read =
            PendingStoreRead::Point { handle, kind, deadline, started_at: state.log.committed() };
        let token = self.requests.reads.start(ctx, read);
        ctx.effect(StoreRead::Get { set: state.set, token, key });
    }

    /// The store has read one key, for a client or for the evaluation of a write.
    pub fn on_read_done(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        token: ReadToken,
        key: Key,
        found: ValueIfPresent,
    ) {
        match self.requests.reads.finish(token) {
            Some(PendingStoreRead::Point { handle, kind, started_at, .. })
                if self.may_return_read(ctx) =>
            {
                let position = state.position_at(started_at);
                ctx.reply(handle, kind.reply(ctx, position, found, || state.expiries.of(&key)));
            }
            Some(PendingStoreRead::Point { handle, kind, deadline, .. }) => {
                let request = Request::new(kind.command(key));
                self.requests
                    .queue
                    .push(ctx, QueuedRequest { handle, request, deadline, scan_started_at: None });
            }
            Some(PendingStoreRead::Evaluation { queued, started_at }) => {
                self.finish_evaluation(state, ctx, *queued, found, started_at);
            }
            Some(PendingStoreRead::TransactionKey) => {
                self.on_transaction_read(state, ctx, token, found)
            }
            Some(
                PendingStoreRead::Scan { .. }
                | PendingStoreRead::RangeChunk { .. }
                | PendingStoreRead::DeltaChunk { .. },
            )
            | None => {}
        }
    }

    /// The lease check after a read from the store.
    pub(super) fn may_return_read(&self, ctx: &ReplicaContext<'_>) -> bool {
        self.serves_reads(ctx.now, ctx.timing) || planted(Mutant::LeaseCheckedFirst)
    }

    /// The commit point for a follower read. Only a primary that could serve a read itself knows
    /// that there is no later one (rule 18).
    pub fn read_index(
        &self,
        state: &ReplicaState,
        ctx: &ReplicaContext<'_>,
        epoch: Epoch,
    ) -> Option<Op> {
        let serves =
            self.serves_reads(ctx.now, ctx.timing) || planted(Mutant::ReadIndexWithoutLease);
        (serves && epoch == state.epoch()).then(|| state.log.committed())
    }

    /// Queues a confirmed read, and has the worker send a beacon at the end of this batch.
    pub(super) fn on_confirmed_read(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
    ) {
        self.requests.queue.push(ctx, queued);
        ctx.pending.leadership_checks.insert(state.set);
        self.start_confirmed_reads(state, ctx);
    }

    /// Admits the reads that all required followers have confirmed, as ordinary reads.
    pub(super) fn start_confirmed_reads(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
    ) {
        while let Some(mut queued) =
            self.requests.queue.pop_if(RequestQueueKind::UnconfirmedReads, |read| {
                let arrival = read.deadline - ctx.timing.queue;
                self.followers.required().all(|it| it.lease_start() > Some(arrival))
                    || planted(Mutant::ConfirmedByLease)
            })
        {
            queued.request.consistency = ReadConsistency::Linearizable;
            self.admit(state, ctx, queued);
        }
    }
}

impl PointRead {
    fn command(self, key: Key) -> Command {
        match self {
            PointRead::Get => Command::Get { key },
            PointRead::GetWithTtl => Command::GetWithTtl { key },
            PointRead::Stat => Command::Stat { key },
        }
    }

    #[inline]
    fn reply(
        self,
        ctx: &ReplicaContext<'_>,
        position: Position,
        found: ValueIfPresent,
        expiry: impl FnOnce() -> Option<Expiry>,
    ) -> Reply {
        let Some(StoredValue { value, revision, .. }) = found else {
            return Reply::Absent { position };
        };
        let ttl_ms = || expiry().map(|expiry| remaining_ttl_ms(expiry, ctx.ttl_time()));
        match self {
            PointRead::Get => Reply::Found { position, revision, value },
            PointRead::GetWithTtl => {
                Reply::FoundWithTtl { position, revision, value, ttl_ms: ttl_ms(), lease: None }
            }
            PointRead::Stat => Reply::Stat {
                position,
                revision,
                length: value.len() as u64,
                ttl_ms: ttl_ms(),
                lease: None,
            },
        }
    }
}
