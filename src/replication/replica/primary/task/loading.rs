//! Reads the rows and pages of a task from the store, and resumes its evaluation, while the task
//! holds its latches.

use std::collections::btree_map::Entry;

use tandem_protocol::message::{Command, Refusal};
use tandem_protocol::system::PageKey;
use tandem_protocol::types::Key;

use super::{Job, Task, Tasks, Ticket};
use crate::effect::StoreRead;
use crate::replica::ReplicaContext;
use crate::replica::primary::Primary;
use crate::replica::primary::requests::{PendingStoreRead, QueuedRequest};
use crate::replica::state::{ReplicaState, ValueIfPresent};

/// The most store reads that one task has in flight.
const READS_IN_FLIGHT_MAX: usize = 64;

/// What a loaded page counts in addition to its size, so that tiny pages are bounded too.
const PAGE_OVERHEAD_BYTES: usize = 128;

/// The work of one store read, in the units of a `WorkSlice`.
const READ_WORK: u64 = 16;

/// A task that holds its latches.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct LoadingTask {
    pub task: Task,
    /// The rows below this index are loaded, or are being read.
    next_row: usize,
    reads_in_flight: usize,
    /// The size of the values that were read and kept.
    bytes: usize,
    /// The task continues only at its turn in the `SliceScheduler`.
    pub(super) awaits_turn: bool,
    pub(super) turns: u32,
}

impl LoadingTask {
    fn loaded_bytes(&self) -> usize {
        self.bytes + self.task.progress.as_ref().map_or(0, |it| it.loaded_bytes)
    }

    fn has_unread_keys(&self) -> bool {
        self.next_row < self.task.rows.as_slice().len()
            || self.task.progress.as_ref().is_some_and(|it| !it.wanted.is_empty())
    }

    /// Takes the next key to read.
    fn next_read(&mut self, ticket: Ticket) -> Option<(Key, PendingStoreRead)> {
        while let Some(next) = self.task.rows.as_slice().get(self.next_row) {
            let row = self.next_row;
            self.next_row += 1;
            if next.needs_read() {
                return Some((next.key.clone(), PendingStoreRead::TaskRow { ticket, row }));
            }
        }
        let page = self.task.progress.as_mut()?.wanted.pop()?;
        Some((page.encode(), PendingStoreRead::TaskPage { ticket }))
    }
}

impl Tasks {
    /// The store reads in flight of the tasks that no request waits for.
    pub fn background_reads(&self) -> usize {
        let background = self.loading.values().filter(|it| it.task.job.request().is_none());
        background.map(|it| it.reads_in_flight).sum()
    }

    /// Removes a task that holds latches, and wakes the tasks that wait for them.
    pub(super) fn unlatch(&mut self, ticket: Ticket) -> LoadingTask {
        let loading = self.loading.remove(&ticket).expect("it is loading");
        for row in loading.task.rows.as_slice() {
            self.latches.release(&row.key);
            self.waiting.wake_key(&row.key);
        }
        loading
    }
}

impl Primary {
    /// Latches the keys of a task, and reads its rows from `next_row` on and its wanted pages.
    pub(in crate::replica::primary) fn latch_and_read(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        task: Task,
        next_row: usize,
    ) {
        let Tasks { loading, latches, .. } = &mut self.requests.tasks;
        for row in task.rows.as_slice() {
            latches.acquire(&row.key, row.access.is_exclusive);
        }
        let ticket = loading.last_key_value().map_or(Ticket(0), |(last, _)| Ticket(last.0 + 1));
        let (reads_in_flight, bytes, awaits_turn, turns) = (0, 0, false, 0);
        let latched = LoadingTask { task, next_row, reads_in_flight, bytes, awaits_turn, turns };
        loading.insert(ticket, latched);
        self.continue_task(state, ctx, ticket);
    }

    /// Reads and evaluates until a task must wait for the store or for a slice, or is finished.
    pub(super) fn continue_task(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        ticket: Ticket,
    ) {
        let bytes_max = ctx.policy.sizes.batch_bytes_max() as usize;
        loop {
            let Some(loading) = self.requests.tasks.loading.get_mut(&ticket) else { return };
            // Other tasks have few keys.
            let is_batch = loading.task.job.role().is_some();
            let is_too_large = is_batch && loading.loaded_bytes() > 2 * bytes_max;
            let must_pause =
                |ctx: &ReplicaContext<'_>| is_batch && ctx.pending.slices.current.is_used_up();
            while loading.reads_in_flight < READS_IN_FLIGHT_MAX
                && !is_too_large
                && !must_pause(ctx)
                && let Some((key, read)) = loading.next_read(ticket)
            {
                loading.reads_in_flight += 1;
                ctx.pending.slices.current.spend(if is_batch { READ_WORK } else { 0 });
                let token = self.requests.reads.start(ctx, read);
                ctx.effect(StoreRead::Get { set: state.set, token, key });
            }
            if loading.reads_in_flight > 0 {
                return;
            }
            if must_pause(ctx) {
                return loading.await_turn(ctx, state.set, ticket);
            }
            if loading.has_unread_keys() || !self.resume_steps(state, ctx, ticket) {
                break;
            }
        }
        let loading = self.requests.tasks.unlatch(ticket);
        if loading.has_unread_keys() {
            let fitting_rows = loading.next_row * bytes_max / loading.loaded_bytes().max(1);
            if let Job::Request(queued) = loading.task.job {
                self.shorten_read(state, ctx, queued, fitting_rows);
            }
        } else if loading.task.progress.is_some() {
            self.evaluate(state, ctx, loading.task);
        } else {
            self.on_loaded(state, ctx, loading.task);
        }
        self.try_hand_over(state, ctx);
    }

    /// Continues the steps of a suspended batch. Returns true if it is suspended again.
    fn resume_steps(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        ticket: Ticket,
    ) -> bool {
        let Entry::Occupied(entry) = self.requests.tasks.loading.entry(ticket) else {
            return false;
        };
        if entry.get().task.progress.is_none() {
            return false;
        }
        let mut loading = entry.remove();
        let is_suspended = self.advance_batch(state, ctx, &mut loading.task);
        self.requests.tasks.loading.insert(ticket, loading);
        is_suspended
    }

    /// The store has read one row of a task.
    pub(in crate::replica::primary) fn on_row_read(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        ticket: Ticket,
        row: usize,
        found: ValueIfPresent,
    ) {
        let Some(loading) = self.requests.tasks.loading.get_mut(&ticket) else { return };
        let row = loading.task.rows.at(row);
        row.load(found, state.expiries.of(&row.key));
        loading.bytes += row.state.as_ref().map_or(0, |it| it.value.len());
        loading.reads_in_flight -= 1;
        self.continue_task(state, ctx, ticket);
    }

    /// The store has read one page of a task.
    pub(in crate::replica::primary) fn on_page_read(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        ticket: Ticket,
        key: &Key,
        found: ValueIfPresent,
    ) {
        let Some(loading) = self.requests.tasks.loading.get_mut(&ticket) else { return };
        if let (Some(progress), Some(key)) = (&mut loading.task.progress, PageKey::decode(key)) {
            let page = found.map(|it| it.value).unwrap_or_default();
            progress.loaded_bytes += PAGE_OVERHEAD_BYTES + page.len();
            progress.loaded.insert(key, page);
        }
        loading.reads_in_flight -= 1;
        self.continue_task(state, ctx, ticket);
    }

    /// The values of a batch do not fit in memory. A read starts again with about `steps` steps,
    /// and its coordinator asks for the others afterwards (rule 41).
    fn shorten_read(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        mut queued: QueuedRequest,
        steps: usize,
    ) {
        match &mut queued.request.command {
            Command::Batch(it) if !it.is_write() && it.batch.steps.len() > 1 => {
                it.batch.steps.truncate(steps.clamp(1, it.batch.steps.len() / 2));
                self.submit(state, ctx, Job::Request(queued));
            }
            _ => {
                let bytes_max = ctx.policy.sizes.batch_bytes_max();
                ctx.refuse(queued.handle, Refusal::TransactionTooLarge { bytes_max });
            }
        }
    }
}
