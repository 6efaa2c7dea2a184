//! Reads the rows and pages of a task from the store, while the task holds its latches.

use tandem_protocol::message::BatchRole;
use tandem_protocol::system::PageKey;
use tandem_protocol::types::{Key, KeySet};

use super::{Job, KeyUpkeep, Task, Tasks, Ticket};
use crate::replica::ReplicaContext;
use crate::replica::primary::requests::{PendingStoreRead, PendingStoreReads};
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
    pub(super) next_row: usize,
    reads_in_flight: usize,
    /// The size of the values that were read and kept.
    bytes: usize,
    /// A row that the store could not read.
    damaged: Option<Key>,
    /// The task continues only at its turn in the `SliceScheduler`.
    pub(super) awaits_turn: bool,
    pub(super) turns: u32,
}

/// How far the reads of a task have come.
pub enum LoadState {
    /// The task waits for the store or for a slice.
    Waiting,
    Loaded,
    /// The values exceed the memory of a batch. About this many rows would fit.
    TooLarge(usize),
    /// This row is damaged on every member (rule 76).
    Damaged(Key),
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
    pub fn unlatch(&mut self, ticket: Ticket) -> Task {
        let task = self.loading.remove(&ticket).expect("it is loading").task;
        for row in task.rows.as_slice() {
            self.latches.release(&row.key);
            self.waiting.wake_key(&row.key);
        }
        task
    }

    /// Latches the keys of a task. It must read its rows from `next_row` on and its wanted pages.
    pub fn latch(&mut self, task: Task, next_row: usize) -> Ticket {
        let Tasks { loading, latches, .. } = self;
        for row in task.rows.as_slice() {
            latches.acquire(&row.key, row.access.is_exclusive);
        }
        let ticket = loading.last_key_value().map_or(Ticket(0), |(last, _)| Ticket(last.0 + 1));
        let latched = LoadingTask {
            task,
            next_row,
            reads_in_flight: 0,
            bytes: 0,
            damaged: None,
            awaits_turn: false,
            turns: 0,
        };
        loading.insert(ticket, latched);
        ticket
    }

    pub fn latched_mut(&mut self, ticket: Ticket) -> Option<&mut Task> {
        self.loading.get_mut(&ticket).map(|loading| &mut loading.task)
    }

    /// Starts the next reads of a task, as far as its limits and the current slice allow.
    pub fn read_next(
        &mut self,
        set: KeySet,
        ctx: &mut ReplicaContext<'_>,
        ticket: Ticket,
        reads: &mut PendingStoreReads,
    ) -> LoadState {
        let Some(loading) = self.loading.get_mut(&ticket) else { return LoadState::Waiting };
        let bytes_max = match loading.task.job.role() {
            Some(BatchRole::Stage { .. }) => ctx.limits.large_transactions_bytes_max as usize / 2,
            _ => ctx.policy.sizes.batch_bytes_max() as usize,
        };
        // Other tasks have few keys.
        let is_batch = loading.task.job.role().is_some();
        let may_shrink = matches!(loading.task.job, Job::Upkeep(KeyUpkeep::EXPIRE_FIELDS, _));
        let is_too_large = (is_batch || may_shrink) && loading.loaded_bytes() > 2 * bytes_max;
        let must_pause =
            |ctx: &ReplicaContext<'_>| is_batch && ctx.pending.slices.current.is_used_up();
        while loading.reads_in_flight < READS_IN_FLIGHT_MAX
            && !is_too_large
            && loading.damaged.is_none()
            && !must_pause(ctx)
            && let Some((key, read)) = loading.next_read(ticket)
        {
            loading.reads_in_flight += 1;
            ctx.pending.slices.current.spend(if is_batch { READ_WORK } else { 0 });
            reads.get(ctx, set, key, read);
        }
        if loading.reads_in_flight > 0 {
            LoadState::Waiting
        } else if let Some(key) = loading.damaged.take() {
            LoadState::Damaged(key)
        } else if must_pause(ctx) {
            loading.await_turn(ctx, set, ticket);
            LoadState::Waiting
        } else if loading.has_unread_keys() {
            LoadState::TooLarge(loading.next_row * bytes_max / loading.loaded_bytes().max(1))
        } else {
            LoadState::Loaded
        }
    }

    /// The store has read one row of a task.
    pub fn on_row_read(
        &mut self,
        state: &ReplicaState,
        ticket: Ticket,
        row: usize,
        found: ValueIfPresent,
    ) {
        let Some(loading) = self.loading.get_mut(&ticket) else { return };
        let row = loading.task.rows.at(row);
        row.load(found, state.expiries.of(&row.key));
        loading.bytes += row.state.as_ref().map_or(0, |it| it.value.len());
        loading.reads_in_flight -= 1;
    }

    /// A row or page of a task is damaged. The task ends once its other reads have completed.
    pub fn on_read_failed(&mut self, ticket: Ticket, key: Key) {
        let Some(loading) = self.loading.get_mut(&ticket) else { return };
        loading.damaged = Some(key);
        loading.reads_in_flight -= 1;
    }

    /// The store has read one page of a task.
    pub fn on_page_read(&mut self, ticket: Ticket, key: &Key, found: ValueIfPresent) {
        let Some(loading) = self.loading.get_mut(&ticket) else { return };
        if let (Some(progress), Some(key)) = (&mut loading.task.progress, PageKey::decode(key)) {
            let page = found.map(|it| it.value).unwrap_or_default();
            progress.loaded_bytes += PAGE_OVERHEAD_BYTES + page.len();
            progress.loaded.insert(key, page);
        }
        loading.reads_in_flight -= 1;
    }
}
