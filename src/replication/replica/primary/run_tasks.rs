//! Moves tasks from their keys to the store and on to their evaluation: see `task`.

use tandem_protocol::message::{BatchRole, Command, DeclineReason, Outcome, Refusal};
use tandem_protocol::mutants::{Mutant, planted};

use super::Primary;
use super::eviction::note_uses;
use super::requests::{QueuedRequest, UnansweredRequests};
use super::task::{Job, LoadState, SliceDecision, Task, Ticket};
use crate::replica::state::ReplicaState;
use crate::replica::{ReplicaContext, SliceTurn, SuspendedWrite};

impl Primary {
    /// Starts the job of an admitted request, or has it wait for its keys.
    pub(super) fn submit(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        job: Job,
    ) {
        let locks = self.tables.transactions.locks();
        if let Some(task) = self.requests.tasks.submit(state, ctx, job, locks) {
            self.load(state, ctx, task);
        }
    }

    /// Starts the waiting tasks whose keys have become free. Every input that can release a key
    /// ends with this.
    #[inline]
    pub fn run_tasks(&mut self, state: &mut ReplicaState, ctx: &mut ReplicaContext<'_>) {
        if self.requests.tasks.is_staging()
            || self.tables.transactions.is_resolving()
            || ctx.pending.resolutions.awaits_commit(state.set)
        {
            self.continue_large_transaction(state, ctx);
        }
        if !self.requests.reservations.is_idle() {
            self.pass_reservations_on(state, ctx);
        }
        if self.requests.tasks.has_paused() {
            self.requests.tasks.resume_paused(ctx, state.set, self.membership.is_handing_over());
        }
        while self.requests.tasks.has_woken()
            && let can_append = self.can_append(state, ctx)
            && let locks = self.tables.transactions.locks()
            && let Some(mut task) = self.requests.tasks.pop_runnable(state, ctx, can_append, locks)
        {
            if let Job::Request(queued) = &mut task.job {
                self.requests.reservations.check_after_wait(ctx.now, queued);
            }
            self.load(state, ctx, task);
        }
        // A task that has just been evaluated may have ended a reservation or a segment.
        let has_admitted =
            !self.requests.staging.is_empty() && self.admit_staging_queue(state, ctx);
        if has_admitted || self.requests.reservations.has_woken() {
            self.run_tasks(state, ctx);
        }
    }

    /// Starts the queued large transactions whose turn has come. Returns whether there were any.
    fn admit_staging_queue(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
    ) -> bool {
        let mut has_admitted = false;
        while let UnansweredRequests { staging, tasks, .. } = &mut self.requests
            && let Some(queued) = staging.pop(ctx.now, &mut self.tables.transactions.staging, tasks)
        {
            self.admit(state, ctx, queued);
            has_admitted = true;
        }
        has_admitted
    }

    /// Admits the requests whose reservations have ended.
    fn pass_reservations_on(&mut self, state: &mut ReplicaState, ctx: &mut ReplicaContext<'_>) {
        for queued in self.requests.reservations.take_woken() {
            self.admit(state, ctx, queued);
        }
        if self.requests.reservations.sweep() {
            self.expiry.rewind();
        }
    }

    /// Appends the next entry of a large transaction, once the previous one has committed. A
    /// handover ends the staging, and its coordinator starts again (rule 61).
    fn continue_large_transaction(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
    ) {
        let is_committed = self.tables.transactions.last_part_op <= state.log.committed();
        if is_committed {
            ctx.pending.resolutions.on_part_committed(state.set);
        }
        let mut is_ready = is_committed && self.can_append(state, ctx);
        if is_ready && self.tables.transactions.is_resolving() {
            let rows_max = ctx.limits.intent_part_rows_max;
            is_ready = ctx.pending.resolutions.take_turn(state.set, ctx.now, rows_max);
        }
        if is_ready
            && let Some(changes) =
                self.tables.transactions.resolve_next_part(self.ops.next_op(state, ctx))
        {
            ctx.pending.resolutions.on_part_appended(state.set, ctx.now, changes.len());
            self.append_rows(state, ctx, changes);
            self.tables.transactions.last_part_op = state.log.prepared();
        } else if self.membership.is_handing_over() || state.is_below_write_floor(ctx.limits) {
            while let Some(Task { job: Job::Request(queued), .. }) =
                self.requests.tasks.take_staging()
            {
                ctx.refuse(queued.handle, Refusal::Busy);
                self.try_hand_over(state, ctx);
            }
        } else if is_ready && let Some(task) = self.requests.tasks.take_staging() {
            self.evaluate(state, ctx, task);
        }
    }

    /// Evaluates a task now if the window has all keys that it needs, and otherwise reads them
    /// first.
    pub(super) fn load(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        mut task: Task,
    ) {
        if self.puts_must_read(ctx) {
            task.rows.require_metadata();
        }
        if !(planted(Mutant::UncommittedIgnored) && task.job.role().is_some()) {
            task.rows.load_uncommitted(state);
        }
        if task.rows.as_slice().iter().all(|row| !row.needs_read()) {
            return self.on_loaded(state, ctx, task);
        }
        let ticket = self.requests.tasks.latch(task, 0);
        self.continue_task(state, ctx, ticket);
    }

    fn on_loaded(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        mut task: Task,
    ) {
        // A prepare and its retry can read shared keys at the same time. The slower one must not
        // wait for the expiry of a key that the other has locked (rule 37).
        if matches!(task.job.role(), Some(BatchRole::Prepare { .. }))
            && !planted(Mutant::RetryWaitsForOwnLock)
            && let Job::Request(queued) = &mut task.job
            && !self.check_write(state, ctx, queued)
        {
            return;
        }
        if let Some(queued) = task.job.request().filter(|_| !ctx.policy.caches.is_empty()) {
            note_uses(state, ctx, &queued.request.command, &task.rows);
        }
        let locks = self.tables.transactions.locks();
        let UnansweredRequests { tasks, reservations, .. } = &mut self.requests;
        if let Some(task) = tasks.on_loaded(state, ctx, task, locks, reservations) {
            self.evaluate(state, ctx, task);
        }
    }

    /// Reads and evaluates until a task must wait for the store or for a slice, or is finished.
    pub(super) fn continue_task(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        ticket: Ticket,
    ) {
        let loaded = loop {
            match self.requests.tasks.read_next(state.set, ctx, ticket, &mut self.requests.reads) {
                LoadState::Waiting => return,
                LoadState::Loaded if self.advance_batch(state, ctx, ticket) => {}
                loaded => break loaded,
            }
        };
        if self.requests.tasks.latched_mut(ticket).is_some_and(|task| task.script().is_some()) {
            // The sidecar runs a declined script itself, and then gets the error of each read.
            let is_unloadable = !matches!(loaded, LoadState::Loaded);
            return self.on_script_steps_ended(state, ctx, ticket, is_unloadable);
        }
        let task = self.requests.tasks.unlatch(ticket);
        if let Some(queued) = task.job.request().filter(|_| task.is_canceled) {
            state.reply_executed(ctx, queued.handle, Outcome::LockConflict);
        } else if let LoadState::TooLarge(fitting_rows) = loaded {
            match task.job {
                Job::Request(queued) => self.shorten_read(state, ctx, queued, fitting_rows),
                Job::Upkeep(_, key) => self.retry_field_expiry(state, ctx, key),
                Job::Index(..) | Job::Evict(_) | Job::Purge(_) => {}
            }
        } else if let LoadState::Damaged(key) = loaded {
            self.fail_task(ctx, task, &key);
        } else if task.progress.is_some() {
            self.evaluate(state, ctx, task);
        } else {
            self.on_loaded(state, ctx, task);
        }
        self.try_hand_over(state, ctx);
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
            Command::Batch(it) if it.script().is_some() => {
                self.decline_script(state, ctx, queued, DeclineReason::Limit);
            }
            Command::Batch(it) if !it.is_write() && it.batch.steps.len() > 1 => {
                it.batch.steps.truncate(steps.clamp(1, it.batch.steps.len() / 2));
                self.submit(state, ctx, Job::Request(queued));
            }
            _ => {
                let bytes_max = match queued.upload {
                    Some(_) => ctx.limits.large_transactions_bytes_max,
                    None => ctx.policy.sizes.batch_bytes_max(),
                };
                ctx.refuse(queued.handle, Refusal::TransactionTooLarge { bytes_max });
            }
        }
    }

    pub fn on_slice_turn(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        turn: SliceTurn,
    ) {
        let ticket = Ticket(turn.ticket);
        match self.requests.tasks.on_slice_turn(ctx, ticket, self.membership.is_handing_over()) {
            None => return,
            Some(SliceDecision::Continue) => self.continue_task(state, ctx, ticket),
            Some(SliceDecision::Refused) => self.try_hand_over(state, ctx),
            Some(SliceDecision::Paused) => {}
        }
        self.run_tasks(state, ctx);
    }

    pub fn suspended_writes(&self) -> impl Iterator<Item = SuspendedWrite> {
        self.requests.tasks.suspended_writes()
    }
}
