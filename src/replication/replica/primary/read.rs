//! Linearizable reads of one key (rule 2).
//!
//! The primary reads first and checks its leases afterwards, with a new clock reading. A lease that
//! is valid then proves that no other primary could have committed a write before the read.
//!
//! A **confirmed** read relies on no clock (rule 28). It starts once every required follower has
//! acknowledged a message that was sent after the read arrived. None of them knew a later primary
//! at that time, and any later primary would be one of them.

use tandem_protocol::message::{
    BatchRole, Command, LeaseAction, Outcome, ReadConsistency, Refusal, Reply, Request, SizeLimits,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::{
    Expiration, LeaseId, StoredValue, ValueKind, length_of, next_field_deadline,
};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Epoch, Expiry, Key, Op, Position, RequestHandle, Revision, Value};

use super::Primary;
use super::evaluate::UnchangedOutcome;
use super::eviction::note_use;
use super::leases::LeaseTable;
use super::requests::{
    PendingStoreRead, PointRead, QueuedRequest, RequestQueueKind, ScanProgress, UnansweredRequests,
};
use super::task::Job;
use crate::effect::ReadToken;
use crate::replica::ReplicaContext;
use crate::replica::state::{ReplicaState, ValueIfPresent};

/// What the read of an existing key returns.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct FoundKey {
    pub value: Value,
    revision: Revision,
    ttl_ms: Option<u64>,
    lease: Option<LeaseId>,
    kind: ValueKind,
}

impl FoundKey {
    #[inline]
    pub fn new(stored: StoredValue, leases: &LeaseTable, now: Expiry) -> FoundKey {
        let StoredValue { value, revision, expiration, kind } = stored;
        let ttl_ms = leases.remaining_ttl_ms(expiration, now);
        FoundKey { value, revision, ttl_ms, lease: expiration.lease(), kind }
    }
}

impl Primary {
    pub(super) fn start_read(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
    ) {
        let QueuedRequest { handle, deadline, .. } = queued;
        let (kind, key) = match queued.request.command {
            Command::Get { key } => (PointRead::Get, key),
            Command::GetWithTtl { key } => (PointRead::GetWithTtl, key),
            Command::GetForUpdate { ref key } => {
                let key = key.clone();
                if self.requests.reservations.admit_for_update(ctx, &key, queued) {
                    // A task sees the writes that were admitted before it, also uncommitted ones.
                    let read = PointRead::GetWithTtl.request(handle, key, deadline);
                    self.submit(state, ctx, Job::Request(read));
                }
                return;
            }
            Command::Stat { key } => (PointRead::Stat, key),
            Command::AwaitChange { .. } => {
                let UnansweredRequests { key_polls, reads, .. } = &mut self.requests;
                let Some(stat) = key_polls.start(state, ctx, queued, reads) else { return };
                return self.start_read(state, ctx, stat);
            }
            Command::Count { .. } => return self.start_count(state, ctx, queued),
            Command::Batch(_) => return self.start_read_batch(state, ctx, queued),
            Command::KeepAlive { nonce, .. } => {
                self.requests.reservations.keep_alive(ctx.now, nonce);
                self.tables.transactions.keep_alive(ctx.now, nonce);
                let is_queued = self.requests.staging.keep_alive(ctx, nonce);
                let tasks = &self.requests.tasks;
                let outcome =
                    self.tables.transactions.progress(state, ctx, tasks, nonce, is_queued);
                return state.reply_executed(ctx, handle, outcome);
            }
            _ => return self.on_lease_read(state, ctx, queued),
        };
        if let Some(found) = self.requests.primary_acks.acknowledged_value(state, &key) {
            let found = with_deadline(found, state.latest_expiry(&key));
            return ctx.reply(handle, self.point_reply(ctx, kind, state.position(), found));
        }
        // The intent's transaction may be acknowledged already (rule 37).
        let is_locked = if planted(Mutant::ReadPassesResolve) {
            self.tables.transactions.locks().excludes(&key, false)
        } else {
            state.resident.is_locked(&key) && !planted(Mutant::ReadPassesIntent)
        };
        if is_locked {
            return self.submit(state, ctx, Job::Request(kind.request(handle, key, deadline)));
        }
        let read =
            PendingStoreRead::Point { handle, kind, deadline, started_at: state.log.committed() };
        self.requests.reads.get(ctx, state.set, key, read);
    }

    fn start_read_batch(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        mut queued: QueuedRequest,
    ) {
        let command = queued.batch().expect("the request is a batch");
        if matches!(command.role, BatchRole::Upload { .. }) {
            let Some(queued) = self.admit_segment(state, ctx, queued) else { return };
            return self.tables.transactions.on_upload(state, ctx, queued);
        }
        if command.batch.reservation().is_some() {
            let Some(admitted) = self.requests.reservations.admit(ctx, queued) else { return };
            queued = admitted;
        } else {
            self.requests.reservations.follow_reads_for_update(ctx.now, &queued);
        }
        self.submit(state, ctx, Job::Request(queued));
    }

    /// The store has read one key, for a client or for a task.
    pub fn on_read_done(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        token: ReadToken,
        key: Key,
        found: ValueIfPresent,
    ) {
        match self.requests.reads.finish(token) {
            Some(PendingStoreRead::Point { handle, kind, deadline, .. })
                if !self.may_return_read(ctx) =>
            {
                self.requests.queue.push(ctx, kind.request(handle, key, deadline));
            }
            Some(PendingStoreRead::Point { handle, kind, deadline, started_at }) => {
                let found = with_deadline(found, state.expiries.of(&key));
                let expiry = found.as_ref().and_then(|found| {
                    let fields = next_field_deadline(found.kind, &found.value);
                    found.expiration.deadline().into_iter().chain(fields).min()
                });
                // A slow store may return a later state. The position must cover it, so that the
                // client's next follower read does not go back in time (rule 18).
                let has_position = found.is_some() || state.log.committed() == started_at;
                if has_position && expiry.is_none_or(|it| it > ctx.ttl_time()) {
                    if found.is_some() && kind != PointRead::Stat {
                        note_use(state, ctx, &key);
                    }
                    let revision = found.as_ref().map(|it| it.revision).unwrap_or_default();
                    let position = state.position_of_read(started_at, revision);
                    return ctx.reply(handle, self.point_reply(ctx, kind, position, found));
                }
                // A task blocks writes while it reads, and deletes an expired key first (rule 43).
                self.submit(state, ctx, Job::Request(kind.request(handle, key, deadline)));
            }
            Some(PendingStoreRead::TaskRow { ticket, row }) => {
                self.requests.tasks.on_row_read(state, ticket, row, found);
                self.continue_task(state, ctx, ticket);
            }
            Some(PendingStoreRead::TaskPage { ticket }) => {
                self.requests.tasks.on_page_read(ticket, &key, found);
                self.continue_task(state, ctx, ticket);
            }
            Some(PendingStoreRead::GarbagePage(name)) => {
                let changes = self.tables.pages.delete_interior_page(ctx, *name, found);
                self.append_page_deletion(state, ctx, changes.unwrap_or_default());
            }
            Some(PendingStoreRead::PolledKey { seen })
                if found.as_ref().map(|it| it.revision) != seen
                    && !planted(Mutant::PollMissesChange) =>
            {
                self.requests.key_polls.wake(ctx, &key, &mut self.requests.queue);
                self.admit_queued(state, ctx);
            }
            Some(_) | None => {}
        }
        self.run_tasks(state, ctx);
    }

    #[inline]
    fn point_reply(
        &self,
        ctx: &ReplicaContext<'_>,
        kind: PointRead,
        position: Position,
        found: ValueIfPresent,
    ) -> Reply {
        let Some(found) = found else { return Reply::Absent { position } };
        kind.reply(
            position,
            FoundKey::new(found, &self.tables.leases, ctx.ttl_time()),
            ctx.policy.sizes,
        )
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

    /// Answers a `Command::FindLease`, or starts a `LeaseAction::Await`.
    fn on_lease_read(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        mut queued: QueuedRequest,
    ) {
        let (nonce, timeout_ms) = match &queued.request.command {
            Command::Lease(it) => match it.action {
                LeaseAction::Await { timeout_ms } => (it.nonce, timeout_ms),
                _ => unreachable!("all other actions are writes"),
            },
            Command::FindLease { lease } => (lease.nonce, 0),
            command => unreachable!("{} does not read a lease", command.name()),
        };
        if timeout_ms == 0 || self.tables.leases.is_settled(nonce) {
            return self.reply_with_lease(state, ctx, queued.handle, nonce);
        }
        queued.deadline = queued.deadline.min(ctx.now + Span::from_millis(timeout_ms.into()));
        self.requests.lease_polls.push(ctx, nonce, queued);
    }

    /// The table is the newest state, so the reply waits for the whole window.
    pub(super) fn reply_with_lease(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        handle: RequestHandle,
        nonce: u64,
    ) {
        let leases = &self.tables.leases;
        let info = leases.get(nonce).map(|record| leases.describe(nonce, record, ctx.ttl_time()));
        let command = Command::FindLease { lease: LeaseId { set: state.set, nonce } };
        let queued = QueuedRequest::new(ctx, handle, Request::new(command));
        let outcome = UnchangedOutcome::Executed(Outcome::Lease(info));
        self.reply_unchanged(state, ctx, queued, outcome, state.log.prepared());
    }
}

/// Adds the key's deadline in the TTL table of format 1, if it has one.
#[inline]
fn with_deadline(found: ValueIfPresent, deadline: Option<Expiry>) -> ValueIfPresent {
    found.map(|it| StoredValue { expiration: deadline.map_or(it.expiration, Expiration::At), ..it })
}

impl PointRead {
    pub fn of(command: &Command) -> Option<PointRead> {
        match command {
            Command::Get { .. } => Some(PointRead::Get),
            Command::GetWithTtl { .. } => Some(PointRead::GetWithTtl),
            Command::Stat { .. } => Some(PointRead::Stat),
            _ => None,
        }
    }

    fn request(self, handle: RequestHandle, key: Key, deadline: Time) -> QueuedRequest {
        let command = match self {
            PointRead::Get => Command::Get { key },
            PointRead::GetWithTtl => Command::GetWithTtl { key },
            PointRead::Stat => Command::Stat { key },
        };
        QueuedRequest {
            handle,
            request: Request::new(command),
            deadline,
            scan: ScanProgress::New,
            yields: None,
            upload: None,
            restarts: 0,
            has_mispredicted: false,
        }
    }

    #[inline]
    pub fn reply(self, position: Position, found: FoundKey, sizes: SizeLimits) -> Reply {
        let FoundKey { value, revision, ttl_ms, lease, kind } = found;
        match self {
            PointRead::Get | PointRead::GetWithTtl if kind == ValueKind::PagedString => {
                Reply::Refused(Refusal::ValueTooLarge { bytes_max: sizes.value_bytes_max })
            }
            PointRead::Get | PointRead::GetWithTtl if kind.is_collection() => {
                Reply::Refused(Refusal::WrongKind { kind })
            }
            PointRead::Get => Reply::Found { position, revision, value },
            PointRead::GetWithTtl => {
                Reply::FoundWithTtl { position, revision, value, ttl_ms, lease }
            }
            PointRead::Stat => {
                let length = length_of(kind, &value);
                Reply::Stat { position, revision, length, ttl_ms, lease, kind: kind.visible() }
            }
        }
    }
}
