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
mod pages;
mod progress;
mod rows;
mod slices;
mod versions;

pub use job::{IndexPurpose, Job, KeyUpkeep};
pub use key_queues::{KeyLocks, Ticket};
pub use progress::{BatchProgress, BatchStart};
pub use rows::{TaskRow, TaskRows};

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::{BatchRole, Command, Outcome, Refusal, Reply, TransactionNonce};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{Key, RequestHandle};

use self::key_queues::KeyQueues;
use self::loading::LoadingTask;
use self::progress::ReservedIds;
use super::Primary;
use super::requests::QueuedRequest;
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

/// A job and its rows.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Task {
    pub job: Job,
    pub rows: TaskRows,
    /// `None` unless the evaluation of a batch has been suspended.
    pub progress: Option<Box<BatchProgress>>,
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
    pub reserved_ids: ReservedIds,
    /// The `Job::Upkeep` that have not been evaluated yet.
    upkeep: BTreeSet<(KeyUpkeep, Key)>,
}

impl Task {
    fn new(job: Job) -> Task {
        Task { rows: job.rows(), job, progress: None }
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

    /// Whether a task holds or awaits `key`.
    #[inline]
    pub fn is_using(&self, key: &Key) -> bool {
        self.latches.excludes(key, true) && !planted(Mutant::RowMapDroppedAtCommit)
            || self.waiting.has_earlier_waiter(key, true, Ticket(u64::MAX))
    }

    /// Whether the commit of this transaction waits for a key, or is being evaluated.
    pub fn has_waiting_commit(&self, nonce: TransactionNonce) -> bool {
        let suspended = self.loading.values().map(|it| &it.task).filter(|it| it.progress.is_some());
        self.waiting.tasks().map(|(_, task)| task).chain(suspended).any(|task| {
            matches!(task.job.role(), Some(BatchRole::Commit { id, .. }) if id.nonce == nonce)
        })
    }

    /// Whether a suspended batch does not record the versions of a key with this prefix.
    pub fn omit_versions(&self, prefix: &[u8]) -> bool {
        let mut rows = self.loading.values().flat_map(|it| it.task.rows.as_slice());
        rows.any(|row| row.omits_versions() && row.key.starts_with(prefix))
    }

    /// Schedules the maintenance of a key. Returns false if it is scheduled already.
    pub fn schedule(&mut self, upkeep: KeyUpkeep, key: &Key) -> bool {
        let is_new = self.upkeep.insert((upkeep, key.clone()));
        if is_new {
            self.enqueue(Job::Upkeep(upkeep, key.clone()));
        }
        is_new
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

    pub fn into_handles(self) -> impl Iterator<Item = RequestHandle> {
        let tasks = self.waiting.into_tasks().chain(self.loading.into_values().map(|it| it.task));
        tasks.filter_map(|task| Some(task.job.request()?.handle))
    }
}

impl Primary {
    /// Whether no task and no transaction uses `key`.
    #[inline]
    pub(super) fn is_key_free(&self, key: &Key) -> bool {
        !self.requests.tasks.is_using(key) && !self.transactions.locks().excludes(key, true)
    }

    /// Starts the job of an admitted request, or has it wait for its keys.
    pub(super) fn submit(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        job: Job,
    ) {
        if let Some(Command::Batch(command)) = job.request().map(|it| &it.request.command) {
            self.requests.turns.on_batch(ctx.now, &command.batch);
        }
        let task = Task::new(job);
        match self.obstacle(&task, self.requests.tasks.waiting.next_ticket()) {
            None => self.load(state, ctx, task),
            Some(obstacle) => self.wait(state, ctx, task, obstacle),
        }
    }

    fn obstacle(&self, task: &Task, ticket: Ticket) -> Option<Obstacle> {
        let Tasks { waiting, latches, .. } = &self.requests.tasks;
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
            if self.transactions.locks().excludes(key, access.is_exclusive) && !ignores_locks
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
    ) {
        let waiting = &mut self.requests.tasks.waiting;
        if let Some(&QueuedRequest { handle, .. }) = task.job.request() {
            if obstacle == Obstacle::Lock && !task.job.may_wait() {
                ctx.counters.transactions.lock_conflicts += 1;
                let outcome = Outcome::LockConflict;
                return ctx.reply(handle, Reply::Executed { position: state.position(), outcome });
            }
            if waiting.len() >= ctx.limits.queue_requests_max
                || waiting.bytes() >= ctx.limits.queue_bytes_max
            {
                return ctx.refuse(handle, Refusal::Busy);
            }
            if obstacle == Obstacle::Lock && !self.transactions.locks().is_empty() {
                ctx.counters.transactions.lock_waits += 1;
            }
        }
        waiting.push(task);
    }

    /// Starts the waiting tasks whose keys have become free. Every input that can release a key
    /// ends with this.
    #[inline]
    pub(super) fn run_tasks(&mut self, state: &mut ReplicaState, ctx: &mut ReplicaContext<'_>) {
        self.pass_turns(state, ctx);
        if !self.requests.tasks.paused.is_empty() {
            self.resume_paused_writes(state.set, ctx);
        }
        if self.requests.tasks.waiting.has_woken() {
            self.run_woken_tasks(state, ctx);
        }
    }

    fn run_woken_tasks(&mut self, state: &mut ReplicaState, ctx: &mut ReplicaContext<'_>) {
        while self.requests.tasks.waiting.has_woken() {
            let can_append = self.can_append(state, ctx);
            let Some(ticket) = self.requests.tasks.waiting.pop_woken(can_append) else { break };
            let Some(task) = self.requests.tasks.waiting.get(ticket) else { continue };
            match self.obstacle(task, ticket) {
                None => {}
                // It waited for the latch of a prepare, which has become a lock.
                Some(Obstacle::Lock) if !task.job.may_wait() => {
                    let task = self.requests.tasks.waiting.remove(ticket).expect("it is waiting");
                    self.wait(state, ctx, task, Obstacle::Lock);
                    continue;
                }
                Some(Obstacle::Lock | Obstacle::Latch) => continue,
            }
            if task.job.may_append() && !can_append {
                self.requests.tasks.waiting.defer(ticket);
            } else if let Some(task) = self.requests.tasks.waiting.remove(ticket) {
                self.load(state, ctx, task);
            }
        }
    }

    /// Evaluates a task now if the window has all keys that it needs, and otherwise reads them
    /// first.
    fn load(&mut self, state: &mut ReplicaState, ctx: &mut ReplicaContext<'_>, mut task: Task) {
        if self.puts_must_read(ctx) {
            task.rows.require_metadata();
        }
        if !(planted(Mutant::UncommittedIgnored) && task.job.role().is_some()) {
            task.rows.load_uncommitted(state);
        }
        if task.rows.as_slice().iter().all(|row| !row.needs_read()) {
            return self.on_loaded(state, ctx, task);
        }
        self.latch_and_read(state, ctx, task, 0);
    }

    /// Evaluates a task. A request that has found expired keys starts again behind their expiry, so
    /// that it never sees them.
    fn on_loaded(&mut self, state: &mut ReplicaState, ctx: &mut ReplicaContext<'_>, task: Task) {
        match &task.job {
            Job::Request(_) if !state.is_below_write_floor(ctx.limits) => {
                let mut has_expired = false;
                for row in task.rows.as_slice().iter().filter(|it| it.is_expired(ctx.ttl_time())) {
                    self.requests.tasks.schedule(KeyUpkeep::Expire, &row.key);
                    has_expired = true;
                }
                if has_expired {
                    return self.wait(state, ctx, Task::new(task.job), Obstacle::Lock);
                }
            }
            Job::Upkeep(upkeep, key) => {
                self.requests.tasks.upkeep.remove(&(*upkeep, key.clone()));
            }
            Job::Request(_) | Job::Index(..) => {}
        }
        self.evaluate(state, ctx, task);
    }
}
