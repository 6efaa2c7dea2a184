//! Reads the rows and pages of a task from the store, while the task holds its latches.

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

/// A task that holds its latches.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct LoadingTask {
    pub task: Task,
    /// The rows below this index are loaded, or are being read.
    next_row: usize,
    reads_in_flight: usize,
    /// The size of the values that were read and kept.
    bytes: usize,
}

impl LoadingTask {
    fn loaded_bytes(&self) -> usize {
        self.bytes + self.task.pages.as_ref().map_or(0, |it| it.loaded_bytes)
    }

    fn has_wanted_pages(&self) -> bool {
        self.task.pages.as_ref().is_some_and(|it| !it.wanted.is_empty())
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
        let page = self.task.pages.as_mut()?.wanted.pop()?;
        Some((page.encode(), PendingStoreRead::TaskPage { ticket }))
    }
}

impl Tasks {
    /// The store reads in flight of the tasks that no request waits for.
    pub fn background_reads(&self) -> usize {
        let background = self.loading.values().filter(|it| it.task.job.request().is_none());
        background.map(|it| it.reads_in_flight).sum()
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
        loading.insert(ticket, LoadingTask { task, next_row, reads_in_flight: 0, bytes: 0 });
        self.continue_reading(state, ctx, ticket);
    }

    /// Starts the next reads of a task, or finishes it.
    fn continue_reading(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        ticket: Ticket,
    ) {
        let Some(loading) = self.requests.tasks.loading.get_mut(&ticket) else { return };
        let bytes_max = ctx.policy.sizes.batch_bytes_max() as usize;
        let is_too_large =
            loading.task.job.role().is_some() && loading.loaded_bytes() > 2 * bytes_max;
        while loading.reads_in_flight < READS_IN_FLIGHT_MAX
            && !is_too_large
            && let Some((key, read)) = loading.next_read(ticket)
        {
            loading.reads_in_flight += 1;
            let token = self.requests.reads.start(ctx, read);
            ctx.effect(StoreRead::Get { set: state.set, token, key });
        }
        if loading.reads_in_flight > 0 {
            return;
        }
        let mut loading = self.requests.tasks.loading.remove(&ticket).expect("it is loading");
        if !is_too_large && self.rehearse(state, ctx, &mut loading.task) {
            self.requests.tasks.loading.insert(ticket, loading);
            return self.continue_reading(state, ctx, ticket);
        }
        let Tasks { latches, waiting, .. } = &mut self.requests.tasks;
        for row in loading.task.rows.as_slice() {
            latches.release(&row.key);
            waiting.wake_key(&row.key);
        }
        let fitting_rows = loading.next_row * bytes_max / loading.loaded_bytes().max(1);
        if loading.next_row == loading.task.rows.as_slice().len() && !loading.has_wanted_pages() {
            self.on_loaded(state, ctx, loading.task);
        } else if let Job::Request(queued) = loading.task.job {
            self.shorten_read(state, ctx, queued, fitting_rows);
        }
        self.try_hand_over(state, ctx);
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
        self.continue_reading(state, ctx, ticket);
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
        if let (Some(pages), Some(key)) = (&mut loading.task.pages, PageKey::decode(key)) {
            let page = found.map(|it| it.value).unwrap_or_default();
            pages.loaded_bytes += PAGE_OVERHEAD_BYTES + page.len();
            pages.loaded.insert(key, page);
        }
        loading.reads_in_flight -= 1;
        self.continue_reading(state, ctx, ticket);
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
