//! Tasks: all work that depends on the newest state of keys (rules 37 and 48).
//!
//! ```text
//!   submit --> wait for the keys --> latch them, and read them --> evaluate --> entry or reply
//!                    ^                          |       ^               | pages are missing, or
//!                    +--- a key has expired ----+       +---------------+ the slice is used up
//! ```
//!
//! Invariant: no key changes between a task's read and its evaluation, because the task's latches
//! exclude all writers. The evaluation therefore sees the newest state of all its keys at one
//! instant, at which none of them has a conflicting lock.

mod job;
mod key_queues;
mod loading;
mod open_collections;
mod pages;
mod parts;
mod progress;
mod rows;
mod script;
mod slices;
mod versions;

pub use job::step_access;
pub use job::{IndexPurpose, Job, KeyUpkeep};
pub use key_queues::{KeyLocks, Ticket};
pub use loading::LoadState;
pub use parts::StagedProgress;
pub use progress::{BatchProgress, BatchStart};
pub use rows::{KeyAccess, MovedCollection, TaskRow, TaskRows};
pub use script::{ScriptProgress, copy_rows};
pub use slices::SliceDecision;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tandem_protocol::keyspace::has_prefix;
use tandem_protocol::message::{BatchRole, Outcome, Refusal, TransactionNonce};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{Expiry, Key, RequestHandle};

use self::key_queues::KeyQueues;
use self::loading::LoadingTask;
use self::progress::ReservedIds;
use super::requests::QueuedRequest;
use super::reservations::{Reservations, continues_export};
use super::transactions::TransactionTable;
use crate::replica::state::ReplicaState;
use crate::replica::{ReplicaContext, Wait, WaitParty};

/// A job and its rows.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Task {
    pub job: Job,
    pub rows: TaskRows,
    /// `None` unless the evaluation of a batch has been suspended.
    pub progress: Option<Box<BatchProgress>>,
    /// The task starts again, behind the expiry of the keys that were due at this time.
    awaits_expiry: Option<Expiry>,
    /// Its transaction has aborted while it held its latches, so it must not be evaluated.
    pub is_canceled: bool,
}

/// Why a task cannot start. The order is that of severity.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
enum Obstacle {
    /// Another task is reading or evaluating a key, which ends by itself.
    Latch,
    /// A write intent has locked a key, or an earlier task waits for it.
    Lock,
}

/// The unfinished tasks of one primary.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct Tasks {
    waiting: KeyQueues,
    loading: BTreeMap<Ticket, LoadingTask>,
    latches: KeyLocks,
    /// The long writes that get no turns while the log is over its budget.
    paused: BTreeSet<Ticket>,
    /// The tasks that wait for their turn to log a further part (rule 61).
    staging: VecDeque<Ticket>,
    pub reserved_ids: ReservedIds,
    /// The `Job::Upkeep` that have not been evaluated yet.
    upkeep: BTreeSet<(KeyUpkeep, Key)>,
}

impl Task {
    pub fn new(job: Job) -> Task {
        Task { rows: job.rows(), job, progress: None, awaits_expiry: None, is_canceled: false }
    }

    pub fn suspended(job: Job, rows: TaskRows, progress: BatchProgress) -> Task {
        Task {
            job,
            rows,
            progress: Some(Box::new(progress)),
            awaits_expiry: None,
            is_canceled: false,
        }
    }

    fn stage_nonce(&self) -> Option<TransactionNonce> {
        if let Some(BatchRole::Stage { id, .. }) = self.job.role() { Some(id.nonce) } else { None }
    }

    /// Whether this is a `Stage` whose transaction already holds locks in this key set.
    fn is_later_segment(&self) -> bool {
        matches!(self.job.role(), Some(BatchRole::Stage { first_part: 1.., .. }))
    }

    fn bytes(&self) -> usize {
        self.job.request().map_or(0, QueuedRequest::bytes)
    }
}

impl Tasks {
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.loading.is_empty()
    }

    /// Whether no task has a request, and none can append an entry without being admitted again.
    pub fn is_drained(&self) -> bool {
        self.loading.is_empty() && self.waiting.bytes() == 0
    }

    /// Whether a task holds latches, and may append an entry at any time.
    pub fn is_loading_write(&self) -> bool {
        self.loading.values().any(|it| it.task.job.may_append())
    }

    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// The locks and the earlier tasks that each waiting task waits for.
    pub fn waits(&self, transactions: &TransactionTable) -> Vec<Wait> {
        let party = |ticket: Ticket| {
            let request = self.waiting.get(ticket).and_then(|task| task.job.request());
            request.map_or(WaitParty::Task(ticket.0), |queued| WaitParty::Request(queued.handle))
        };
        let mut waits = Vec::new();
        for (ticket, task) in self.waiting.tasks() {
            for TaskRow { key, access, .. } in task.rows.as_slice() {
                let holders = transactions.lock_holders(key, access.is_exclusive);
                let earlier = self.waiting.earlier_waiters(key, access.is_exclusive, ticket);
                let blockers = holders.map(WaitParty::Attempt).chain(earlier.map(party));
                waits.extend(blockers.map(|blocker| Wait { waiter: party(ticket), blocker }));
            }
        }
        waits
    }

    /// Whether a task holds or awaits `key`.
    #[inline]
    pub fn is_using(&self, key: &Key) -> bool {
        self.latches.excludes(key, true) && !planted(Mutant::RowMapDroppedAtCommit)
            || self.is_awaited(key)
    }

    #[inline]
    pub fn is_awaited(&self, key: &Key) -> bool {
        self.waiting.has_earlier_waiter(key, true, Ticket(u64::MAX))
    }

    /// Whether the commit of this transaction waits for a key, or is being evaluated.
    pub fn has_waiting_commit(&self, nonce: TransactionNonce) -> bool {
        let suspended = self.loading.values().map(|it| &it.task).filter(|it| it.progress.is_some());
        self.waiting.tasks().map(|(_, task)| task).chain(suspended).any(|task| {
            matches!(task.job.role(), Some(BatchRole::Commit { id, .. }) if id.nonce == nonce)
        })
    }

    /// Whether a transaction's `Stage` waits for its keys, or is running.
    pub fn has_stage(&self, nonce: TransactionNonce) -> bool {
        let waiting = self.waiting.tasks().filter_map(|(_, task)| task.stage_nonce());
        waiting.chain(self.running_stages()).any(|other| other == nonce)
    }

    /// The transactions whose `Stage` is being read, evaluated or logged.
    pub fn running_stages(&self) -> impl Iterator<Item = TransactionNonce> {
        self.loading.values().filter_map(|it| it.task.stage_nonce())
    }

    /// Latches the keys of a `Stage` until `take_staging`.
    pub fn await_next_part(&mut self, task: Task) {
        let loaded_rows = task.rows.as_slice().len();
        let ticket = self.latch(task, loaded_rows);
        self.staging.push_back(ticket);
    }

    #[inline]
    pub fn is_staging(&self) -> bool {
        !self.staging.is_empty()
    }

    pub fn take_staging(&mut self) -> Option<Task> {
        self.staging.pop_front().map(|ticket| self.unlatch(ticket))
    }

    /// Whether a suspended batch does not record the versions of a key with this prefix.
    pub fn omit_versions(&self, prefix: &[u8]) -> bool {
        let mut rows = self.loading.values().flat_map(|it| it.task.rows.as_slice());
        rows.any(|row| row.omits_versions() && has_prefix(&row.key, prefix))
    }

    /// Schedules the maintenance of a key. Returns false if it is scheduled already.
    pub fn schedule(&mut self, upkeep: KeyUpkeep, key: &Key) -> bool {
        let is_new = self.upkeep.insert((upkeep, key.clone()));
        if is_new {
            self.enqueue(Job::Upkeep(upkeep, key.clone()));
        }
        is_new
    }

    /// Forgets the maintenance of a key, which has failed.
    pub fn unschedule(&mut self, upkeep: KeyUpkeep, key: Key) {
        self.upkeep.remove(&(upkeep, key));
    }

    /// Queues a job that no request waits for.
    pub fn enqueue(&mut self, job: Job) {
        let ticket = self.waiting.push(Task::new(job));
        self.waiting.wake(ticket);
    }

    /// A lock on `key` was released.
    pub fn on_unlocked(&mut self, key: &Key) {
        self.waiting.wake_key(key);
    }

    /// Removes the waiting tasks whose requests match `predicate`, and returns their handles.
    pub fn extract(&mut self, predicate: impl Fn(&QueuedRequest) -> bool) -> Vec<RequestHandle> {
        let tasks = self.waiting.extract(|task| task.job.request().is_some_and(&predicate));
        tasks.iter().filter_map(|task| Some(task.job.request()?.handle)).collect()
    }

    /// Cancels the latched tasks whose requests match `predicate`. Their store reads are in flight,
    /// so they end only when those complete.
    pub fn cancel_latched(&mut self, predicate: impl Fn(&QueuedRequest) -> bool) {
        for LoadingTask { task, .. } in self.loading.values_mut() {
            task.is_canceled |= task.job.request().is_some_and(&predicate);
        }
    }

    pub fn into_handles(self) -> impl Iterator<Item = RequestHandle> {
        let tasks = self.waiting.into_tasks().chain(self.loading.into_values().map(|it| it.task));
        tasks.filter_map(|task| Some(task.job.request()?.handle))
    }

    /// Whether no task and no transaction uses `key`.
    #[inline]
    pub fn is_free(&self, key: &Key, locks: &KeyLocks) -> bool {
        !self.is_using(key) && !locks.excludes(key, true)
    }

    /// Returns the task of a job if its keys are free. Otherwise the task waits, or is refused.
    pub fn submit(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        job: Job,
        locks: &KeyLocks,
    ) -> Option<Task> {
        let task = Task::new(job);
        let Some(obstacle) = self.obstacle(&task, self.waiting.next_ticket(&task), locks) else {
            return Some(task);
        };
        self.wait(state, ctx, task, obstacle, locks);
        None
    }

    fn obstacle(&self, task: &Task, ticket: Ticket, locks: &KeyLocks) -> Option<Obstacle> {
        let Tasks { waiting, latches, .. } = self;
        let ignores_locks = match task.job {
            Job::Upkeep(KeyUpkeep::Expire, _) | Job::Index(_, IndexPurpose::Expire) => {
                planted(Mutant::ExpiryPassesLock)
            }
            _ => {
                planted(Mutant::BatchIgnoresLaterIntent)
                    && !task.job.may_append()
                    && waiting.get(ticket).is_some()
            }
        };
        let of_row = |TaskRow { key, access, .. }: &TaskRow| {
            if locks.excludes(key, access.is_exclusive) && !ignores_locks
                || waiting.has_earlier_waiter(key, access.is_exclusive, ticket)
            {
                Some(Obstacle::Lock)
            } else {
                latches.excludes(key, access.is_exclusive).then_some(Obstacle::Latch)
            }
        };
        task.rows.as_slice().iter().filter_map(of_row).max()
    }

    /// Queues a task, unless waiting could deadlock or the queues are full.
    fn wait(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        task: Task,
        obstacle: Obstacle,
        locks: &KeyLocks,
    ) {
        let waiting = &mut self.waiting;
        if let Some(&QueuedRequest { handle, .. }) = task.job.request() {
            if obstacle == Obstacle::Lock && !task.job.may_wait() {
                ctx.counters.transactions.lock_conflicts += 1;
                return state.reply_executed(ctx, handle, Outcome::LockConflict);
            }
            // Each of the two transactions may hold a key that the other one needs (rule 61).
            if task.is_later_segment() && waiting.tasks().any(|(_, other)| other.is_later_segment())
            {
                return state.reply_executed(ctx, handle, Outcome::Aborted);
            }
            if waiting.len() >= ctx.limits.queue_requests_max
                || waiting.bytes() >= ctx.limits.queue_bytes_max
            {
                return ctx.refuse(handle, Refusal::Busy);
            }
            if obstacle == Obstacle::Lock && !locks.is_empty() {
                ctx.counters.transactions.lock_waits += 1;
            }
        }
        waiting.push(task);
    }

    #[inline]
    pub fn has_woken(&self) -> bool {
        self.waiting.has_woken()
    }

    /// Removes the next waiting task whose keys have become free.
    pub fn pop_runnable(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        can_append: bool,
        locks: &KeyLocks,
    ) -> Option<Task> {
        loop {
            let ticket = self.waiting.pop_woken(can_append)?;
            let Some(task) = self.waiting.get(ticket) else { continue };
            match self.obstacle(task, ticket, locks) {
                None if task.job.may_append() && !can_append => self.waiting.defer(ticket),
                None => return self.waiting.remove(ticket),
                // It waited for the latch of a prepare, which has become a lock.
                Some(Obstacle::Lock) if !task.job.may_wait() => {
                    let task = self.waiting.remove(ticket).expect("it is waiting");
                    self.wait(state, ctx, task, Obstacle::Lock, locks);
                }
                Some(Obstacle::Lock | Obstacle::Latch) => {}
            }
        }
    }

    /// Whether a job that can have several keys waits for one of the keys of `task`.
    fn has_waiter_with_other_keys(&self, task: &Task) -> bool {
        let rows = task.rows.as_slice().iter();
        rows.flat_map(|row| self.waiting.earlier_waiters(&row.key, true, Ticket(u64::MAX)))
            .filter_map(|ticket| self.waiting.get(ticket))
            .any(|waiter| !matches!(waiter.job, Job::Upkeep(..)))
    }

    /// Returns a loaded task if it can be evaluated. A request that has found expired keys starts
    /// again behind their expiry, so that it never sees them. From then on its time stands
    /// still, because further keys or fields may expire all the time.
    pub fn on_loaded(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        task: Task,
        locks: &KeyLocks,
        reservations: &mut Reservations,
    ) -> Option<Task> {
        match &task.job {
            Job::Request(queued) if !state.is_below_write_floor(ctx.limits) => {
                let own = queued.batch().and_then(|command| Some(command.batch.reservation()?.0));
                let now = task.awaits_expiry.map_or(ctx.ttl_time(), |it| it.min(ctx.ttl_time()));
                let mut has_expired = false;
                for row in task.rows.as_slice() {
                    let (upkeep, deadline) = if row.is_expired(now) {
                        (KeyUpkeep::Expire, row.expiration().deadline())
                    } else if row.has_expired_fields(now) && !planted(Mutant::ExpiredFieldRead) {
                        (KeyUpkeep::EXPIRE_FIELDS, row.next_field_deadline())
                    } else {
                        continue;
                    };
                    match reservations.defer_expiry(&row.key, deadline) {
                        Some((_, reservation)) if Some(reservation) == own => {}
                        Some((_, reservation))
                            if upkeep != KeyUpkeep::Expire
                                && continues_export(queued, reservation) => {}
                        Some(_) if !queued.may_wait() => {
                            state.reply_executed(ctx, queued.handle, Outcome::LockConflict);
                            return None;
                        }
                        Some((holder, _)) => {
                            reservations.waiters.push(ctx, holder, queued.clone());
                            return None;
                        }
                        // The fields of a corrupt hash are never deleted.
                        None if upkeep != KeyUpkeep::Expire && task.awaits_expiry.is_some() => {}
                        None => {
                            self.schedule(upkeep, &row.key);
                            has_expired = true;
                        }
                    }
                }
                if has_expired {
                    // Behind the expiry, it would also be behind the waiters of its keys, which may
                    // be waiting for the locks of its earlier segments (rule 61).
                    if task.is_later_segment() && self.has_waiter_with_other_keys(&task) {
                        state.reply_executed(ctx, queued.handle, Outcome::Aborted);
                        return None;
                    }
                    let task = Task { awaits_expiry: Some(now), ..Task::new(task.job) };
                    self.wait(state, ctx, task, Obstacle::Lock, locks);
                    return None;
                }
            }
            Job::Upkeep(upkeep, key) => {
                self.upkeep.remove(&(*upkeep, key.clone()));
            }
            Job::Request(_) | Job::Index(..) | Job::Evict(_) | Job::Purge(_) => {}
        }
        Some(task)
    }
}
