//! The bounded queues of requests that wait for admission, or for an entry to commit.
//!
//! A queued request has had no effect, so it can be refused with `Busy` when the queue is full or
//! its deadline passes. A write that has a log entry is never refused.

use std::collections::VecDeque;
use std::rc::Rc;

use tandem_protocol::limits::LARGE_BYTES;
use tandem_protocol::message::{
    BatchCommand, BatchRole, Command, KeyFootprint, Outcome, ReadConsistency, Refusal, Request,
    ScriptCall,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, LinkId, Op, RequestHandle};

use crate::replica::ReplicaContext;
use crate::replica::primary::evaluate::UnchangedOutcome;
use crate::replica::primary::transactions::Upload;

/// A request that has had no effect yet.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct QueuedRequest {
    pub handle: RequestHandle,
    pub request: Request,
    /// The request is refused if it is still queued at this time.
    pub deadline: Time,
    pub scan: ScanProgress,
    /// Set at the admission of a batch that must fail because of a reservation (rule 62).
    pub yields: Option<ReservationConflict>,
    /// Set at the admission of a `Stage`: the steps that precede those of its batch (rule 61).
    pub upload: Option<Rc<Upload>>,
    /// How often a script has started again (rule 68).
    pub restarts: u8,
    /// A run of a script has ended because of a wrong prediction (rule 68).
    pub has_mispredicted: bool,
}

/// How a batch fails that would write a key of another transaction's reservation.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub enum ReservationConflict {
    /// The condition with this index does not hold.
    Condition(u32),
    /// The attempt of two-phase commit aborts.
    Lock,
}

/// How far the page of a scan has come.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub enum ScanProgress {
    New,
    /// It has waited for write intents, and does not wait for later ones.
    Unblocked,
    /// This many reads have found no record. The first one saw the state at `read_at`.
    Continued {
        read_at: Op,
        reads: u8,
    },
}

/// The queues, by the condition that their requests wait for.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RequestQueueKind {
    /// Point reads and counts wait for leases.
    Reads,
    /// Confirmed reads wait for a round trip to the followers.
    UnconfirmedReads,
    /// Range reads wait for leases and for the `ScanScheduler`.
    Scans,
    /// Writes wait for space in the window.
    Writes,
}

/// A request that is answered when an entry commits.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum CommitWaiter {
    /// The write of that entry, or a retry of it.
    Write(RequestHandle),
    /// A write that changes nothing, given the value that the entry wrote. Its reply is a read of
    /// that value (rule 2). It has had no effect, so it counts as queued.
    Unchanged(Box<QueuedRequest>, UnchangedOutcome),
    /// A query or a resolution, whose outcome is final once the entry has committed.
    Decided(RequestHandle, Box<Outcome>),
}

/// The waiting requests of one primary.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct RequestQueue {
    /// Indexed by `RequestQueueKind`.
    queues: [VecDeque<QueuedRequest>; 4],
    /// Ordered by op.
    commit_waiters: VecDeque<(Op, CommitWaiter)>,
    /// The number of `CommitWaiter::Unchanged`.
    unchanged: usize,
    bytes: usize,
    /// The key set is listed in the worker's `ScanScheduler`.
    is_scan_scheduled: bool,
}

impl QueuedRequest {
    pub fn new(ctx: &ReplicaContext<'_>, handle: RequestHandle, request: Request) -> QueuedRequest {
        QueuedRequest {
            handle,
            request,
            deadline: ctx.now + ctx.timing.queue,
            scan: ScanProgress::New,
            yields: None,
            upload: None,
            restarts: 0,
            has_mispredicted: false,
        }
    }

    #[inline]
    pub fn batch(&self) -> Option<&BatchCommand> {
        if let Command::Batch(command) = &self.request.command { Some(command) } else { None }
    }

    pub fn batch_mut(&mut self) -> Option<&mut BatchCommand> {
        if let Command::Batch(command) = &mut self.request.command { Some(command) } else { None }
    }

    #[inline]
    pub fn script(&self) -> Option<&ScriptCall> {
        self.batch()?.script()
    }

    /// Whether the request may wait for a lock or a turn without the risk of a deadlock.
    pub fn may_wait(&self) -> bool {
        !matches!(&self.request.command, Command::Batch(it)
            if matches!(it.role, BatchRole::Prepare { may_wait: false, .. }))
            || planted(Mutant::PublisherWaitsOutOfOrder)
                && self.batch().is_some_and(|it| {
                    it.batch.conditions.is_empty()
                        && it.batch.steps.iter().all(|step| step.message_row().is_some())
                })
    }

    /// An estimate of the memory that the request takes.
    pub fn bytes(&self) -> usize {
        let command = &self.request.command;
        let elements = match command {
            Command::Batch(it) => {
                size_of_val(&it.batch.steps[..]) + size_of_val(&it.batch.conditions[..])
            }
            Command::Resolve(it) => size_of_val(&it.resolutions[..]),
            _ => size_of_val(command.updates()),
        };
        64 + command.bytes() + elements
    }

    #[inline]
    pub fn queue(&self) -> RequestQueueKind {
        let command = &self.request.command;
        match command.footprint() {
            KeyFootprint::Range { .. } if matches!(command, Command::Count { .. }) => {
                RequestQueueKind::Reads
            }
            KeyFootprint::Range { .. } => RequestQueueKind::Scans,
            KeyFootprint::Write { .. } | KeyFootprint::Updates(_) => RequestQueueKind::Writes,
            KeyFootprint::Read(_) if self.request.consistency == ReadConsistency::Confirmed => {
                RequestQueueKind::UnconfirmedReads
            }
            KeyFootprint::Batch(_) if command.is_write() => RequestQueueKind::Writes,
            KeyFootprint::Read(_) | KeyFootprint::Batch(_) => RequestQueueKind::Reads,
            KeyFootprint::ById { .. } => match command {
                Command::FindLease { .. } | Command::KeepAlive { .. } => RequestQueueKind::Reads,
                Command::LeaseKeys { .. } => RequestQueueKind::Scans,
                _ => RequestQueueKind::Writes,
            },
        }
    }
}

impl RequestQueue {
    /// The number of requests that have had no effect yet.
    pub fn len(&self) -> usize {
        self.queues.iter().map(VecDeque::len).sum::<usize>() + self.unchanged
    }

    /// Whether no request waits for admission or for a commit.
    pub fn is_empty(&self) -> bool {
        self.len() == 0 && self.commit_waiters.is_empty()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the limits and its deadline allow `queued` to wait. A large request needs space only
    /// in the worker's budget, because it may never fit into the budget of one key set.
    fn can_hold(&self, ctx: &ReplicaContext<'_>, queued: &QueuedRequest) -> bool {
        let bytes = queued.bytes();
        let has_space = self.bytes + bytes <= ctx.limits.queue_bytes_max
            || bytes > LARGE_BYTES
                && ctx.memory.queued + bytes <= ctx.limits.worker_queue_bytes_max;
        has_space && self.len() < ctx.limits.queue_requests_max && ctx.now < queued.deadline
    }

    /// Queues a request, or refuses it with `Busy`.
    pub fn push(&mut self, ctx: &mut ReplicaContext<'_>, queued: QueuedRequest) {
        if !self.can_hold(ctx, &queued) {
            return ctx.refuse(queued.handle, Refusal::Busy);
        }
        self.bytes += queued.bytes();
        let is_scan = queued.queue() == RequestQueueKind::Scans;
        let scanned = is_scan.then(|| queued.request.command.set_in(ctx.view.spread()));
        self.queues[queued.queue() as usize].push_back(queued);
        if let Some(set) = scanned {
            self.schedule_scans(ctx, set);
        }
    }

    /// Removes the first request of `queue` if `is_ready` accepts it.
    #[inline]
    pub fn pop_if(
        &mut self,
        queue: RequestQueueKind,
        is_ready: impl FnOnce(&QueuedRequest) -> bool,
    ) -> Option<QueuedRequest> {
        let queued = self.queues[queue as usize].pop_front_if(|first| is_ready(first))?;
        self.bytes -= queued.bytes();
        Some(queued)
    }

    /// Asks the worker's `ScanScheduler` for a turn if scans are queued.
    pub fn schedule_scans(&mut self, ctx: &mut ReplicaContext<'_>, set: KeySet) {
        if !self.is_scan_scheduled && !self.queues[RequestQueueKind::Scans as usize].is_empty() {
            self.is_scan_scheduled = true;
            ctx.pending.scans.enqueue(set);
        }
    }

    /// The `ScanScheduler` has given this key set its turn.
    pub fn on_scan_turn(&mut self) {
        self.is_scan_scheduled = false;
    }

    /// Removes and returns the requests without effect that match `predicate`.
    pub fn extract(&mut self, predicate: impl Fn(&QueuedRequest) -> bool) -> Vec<QueuedRequest> {
        let mut extracted = Vec::new();
        for queue in self.queues.iter_mut().filter(|queue| queue.iter().any(&predicate)) {
            let (matching, others): (Vec<_>, Vec<_>) = queue.drain(..).partition(&predicate);
            extracted.extend(matching);
            queue.extend(others);
        }
        let matches =
            |it: &CommitWaiter| matches!(it, CommitWaiter::Unchanged(it, _) if predicate(it));
        if self.commit_waiters.iter().any(|(_, waiter)| matches(waiter)) {
            for (op, waiter) in std::mem::take(&mut self.commit_waiters) {
                match waiter {
                    CommitWaiter::Unchanged(queued, outcome) if predicate(&queued) => {
                        self.bytes -= outcome.bytes();
                        self.unchanged -= 1;
                        extracted.push(*queued);
                    }
                    waiter => self.commit_waiters.push_back((op, waiter)),
                }
            }
        }
        self.bytes -= extracted.iter().map(QueuedRequest::bytes).sum::<usize>();
        extracted
    }

    /// Makes the write `handle` wait for the commit of `op`.
    pub fn await_commit(&mut self, op: Op, handle: RequestHandle) {
        self.insert_commit_waiter(op, CommitWaiter::Write(handle));
    }

    /// Delays the outcome of a query or a resolution until `op` has committed.
    pub fn await_commit_decided(&mut self, op: Op, handle: RequestHandle, outcome: Outcome) {
        self.insert_commit_waiter(op, CommitWaiter::Decided(handle, Box::new(outcome)));
    }

    /// Delays an outcome that depends on the uncommitted entry `op`, or refuses the request.
    pub fn await_commit_unchanged(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        op: Op,
        queued: QueuedRequest,
        outcome: UnchangedOutcome,
    ) {
        if !self.can_hold(ctx, &queued) {
            return ctx.refuse(queued.handle, Refusal::Busy);
        }
        self.bytes += queued.bytes() + outcome.bytes();
        self.unchanged += 1;
        self.insert_commit_waiter(op, CommitWaiter::Unchanged(Box::new(queued), outcome));
    }

    fn insert_commit_waiter(&mut self, op: Op, waiter: CommitWaiter) {
        if self.commit_waiters.back().is_none_or(|&(last, _)| last <= op) {
            return self.commit_waiters.push_back((op, waiter));
        }
        let index = self.commit_waiters.partition_point(|&(other, _)| other <= op);
        self.commit_waiters.insert(index, (op, waiter));
    }

    /// Removes the next request that waited for an op up to `committed`.
    pub fn pop_commit_waiter(&mut self, committed: Op) -> Option<CommitWaiter> {
        let (_, waiter) = self.commit_waiters.pop_front_if(|(op, _)| *op <= committed)?;
        if let CommitWaiter::Unchanged(queued, outcome) = &waiter {
            self.unchanged -= 1;
            self.bytes -= queued.bytes() + outcome.bytes();
        }
        Some(waiter)
    }

    pub(super) fn on_client_disconnected(&mut self, link: LinkId) {
        self.commit_waiters.retain(|(_, waiter)| match waiter {
            CommitWaiter::Write(handle) | CommitWaiter::Decided(handle, _) => handle.link != link,
            CommitWaiter::Unchanged(..) => true,
        });
    }

    /// The requests that wait for admission, and those that wait for a commit.
    pub(super) fn into_parts(
        self,
    ) -> (impl Iterator<Item = QueuedRequest>, impl Iterator<Item = CommitWaiter>) {
        (self.queues.into_iter().flatten(), self.commit_waiters.into_iter().map(|(_, it)| it))
    }
}
