//! Scripts: batches whose steps come from an executor, a few commands at a time (rule 68).
//!
//! ```text
//!   latch the declared keys --> wait for the executor --> latch further keys --> run the steps
//!              ^                    |        ^                   |                    |
//!              |                    |        +----- results -----|--------------------+
//!              |                    +--> one entry, or a reply   |
//!              +------------------ a key is in use, or has expired
//! ```
//!
//! A script holds the latch of each key from its first read to its end. It therefore sees one
//! state, and cannot conflict. It never waits for a key while it holds latches, so it cannot
//! deadlock. Nothing from an executor is trusted: its steps pass the checks of a client's batch.

use std::collections::BTreeSet;
use std::mem::take;

use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::message::{
    BATCH_STEPS_MAX, Batch, Condition, DeclineReason, FromExecutor, Only, Outcome, Refusal,
    SCRIPT_KEYS_MAX, ScriptResult, ScriptStart, ScriptStep, Step, StepAction, StepResults,
    ToExecutor,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::RowChange;
use tandem_protocol::system::is_reserved;
use tandem_protocol::time::Span;
use tandem_protocol::types::{Key, Op, Value};

use super::Primary;
use super::evaluate::{Mutation, UnchangedOutcome};
use super::requests::QueuedRequest;
use super::task::{
    BatchProgress, Job, KeyAccess, ScriptProgress, Task, TaskRows, Ticket, copy_rows,
};
use super::write::WriteRequester;
use crate::effect::{ScriptRun, WorkerEffect};
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

/// The longest time for which a script holds its latches, whatever its executor does.
const SCRIPT_TIMEOUT: Span = Span::from_millis(1_000);

/// A script that has started again this often is declined.
const RESTARTS_MAX: u8 = 4;

/// How the task of a script ends.
enum ScriptEnd {
    Result(ScriptResult),
    /// The script starts again, and first waits for the keys that it has used and for these.
    Restart(BTreeSet<Key>),
    /// The client must retry.
    Busy,
}

impl From<DeclineReason> for ScriptEnd {
    fn from(reason: DeclineReason) -> ScriptEnd {
        ScriptEnd::Result(ScriptResult::Declined(reason))
    }
}

impl Primary {
    /// Passes a script whose declared keys are loaded to an executor.
    pub(super) fn start_script(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
        mut rows: TaskRows,
    ) {
        let (command, call) = queued.batch().zip(queued.script()).expect("it is a script");
        if !self.conditions_hold(state, ctx, &command.batch, &mut rows) {
            let result = ScriptResult::Declined(DeclineReason::ConditionFailed);
            let observed = rows.newest_uncommitted().unwrap_or_default();
            return self.conclude_script(state, ctx, queued, result, Vec::new(), observed);
        }
        let start = self.batch_start(state, ctx);
        if !call.is_read_only {
            self.requests.tasks.reserved_ids.reserve(&start, BATCH_STEPS_MAX);
        }
        let may_predict = !queued.has_mispredicted;
        let copies = copy_rows(rows.as_slice().iter().filter(|_| may_predict));
        let message =
            ToExecutor::Run(ScriptStart { program: call.program.clone(), may_predict, copies });
        let client = queued.handle.link;
        let keyspace = command.batch.keys().next().map(|it| Keyspace::of(it)).unwrap_or_default();
        let progress = BatchProgress { has_started: true, ..BatchProgress::new(start, &queued) };
        let loaded_rows = rows.as_slice().len();
        let ticket = self
            .requests
            .tasks
            .latch(Task::suspended(Job::Request(queued), rows, progress), loaded_rows);
        let number = ctx.counters.next_script();
        let run = ScriptRun { set: state.set, ticket: ticket.0, number, client, keyspace };
        self.script_task(ticket).2.script = Some(Box::new(ScriptProgress {
            run,
            deadline: ctx.now + SCRIPT_TIMEOUT,
            awaits_executor: true,
            bytes: 0,
            transaction: 0,
            may_have_expired: false,
            added_keys: Vec::new(),
            boundaries: Vec::new(),
            new_keys: Vec::new(),
            copies: Vec::new(),
        }));
        ctx.effect(WorkerEffect::ToExecutor { run, message });
    }

    pub fn on_executor_message(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        run: ScriptRun,
        message: FromExecutor,
    ) {
        // A script that has ended was cancelled then.
        if !self.requests.tasks.awaits_executor(run) {
            return;
        }
        let ticket = Ticket(run.ticket);
        match message {
            FromExecutor::Ended(result) => {
                self.end_script(state, ctx, ticket, ScriptEnd::Result(result));
            }
            FromExecutor::Mispredicted => {
                self.script_task(ticket).0.has_mispredicted = true;
                self.end_script(state, ctx, ticket, ScriptEnd::Restart(BTreeSet::new()));
            }
            FromExecutor::Steps(steps) => match self.add_steps(state, ctx, ticket, steps) {
                Ok(()) => self.continue_task(state, ctx, ticket),
                Err(end) => self.end_script(state, ctx, ticket, end),
            },
        }
        self.run_tasks(state, ctx);
    }

    fn script_task(
        &mut self,
        ticket: Ticket,
    ) -> (&mut QueuedRequest, &mut TaskRows, &mut BatchProgress) {
        match self.requests.tasks.latched_mut(ticket) {
            Some(Task { job: Job::Request(queued), rows, progress: Some(progress), .. }) => {
                (queued, rows, progress)
            }
            _ => unreachable!("a running script holds latches"),
        }
    }

    /// Appends steps to a script's batch, and latches their keys.
    fn add_steps(
        &mut self,
        state: &ReplicaState,
        ctx: &ReplicaContext<'_>,
        ticket: Ticket,
        steps: Vec<ScriptStep>,
    ) -> Result<(), ScriptEnd> {
        let (queued, rows, progress) = self.script_task(ticket);
        let is_write = queued.request.command.is_write();
        let (boundaries, steps): (Vec<_>, _) =
            steps.into_iter().map(|ScriptStep { boundary, step }| (boundary, step)).unzip();
        let may_predict = !queued.has_mispredicted;
        let added = Batch { conditions: Vec::new(), steps };
        check_steps(state, ctx, &added, is_write)?;
        let new_keys = BTreeSet::from_iter(added.keys().filter(|key| !rows.has(key)).cloned());
        let script = progress.script.as_mut().expect("it is a script");
        let batch = &mut queued.batch_mut().expect("a script is a batch").batch;
        script.bytes += added.bytes();
        if batch.steps.len() + added.steps.len() > BATCH_STEPS_MAX
            || rows.as_slice().len() + new_keys.len() > SCRIPT_KEYS_MAX
            || script.bytes > ctx.policy.sizes.batch_bytes_max() as usize
        {
            return Err(DeclineReason::Limit.into());
        }
        // The wait for an executor must not shorten the TTLs that the script sets.
        let is_first = batch.steps.is_empty();
        if is_first {
            progress.start.clock = ctx.clock;
        }
        script.boundaries.extend(boundaries);
        script.added_keys.extend(new_keys.iter().cloned());
        script.new_keys.extend(new_keys.iter().filter(|_| may_predict).cloned());
        batch.steps.extend(added.steps);
        (script.awaits_executor, script.may_have_expired) =
            (false, is_first || !new_keys.is_empty());
        let records_events = progress.start.records_events;
        if new_keys.is_empty() {
            return Ok(());
        }
        let locks = Some(self.tables.transactions.locks());
        let locks = locks.filter(|_| !planted(Mutant::ScriptPassesLock));
        let is_free = |key: &Key| {
            self.requests.tasks.can_latch(key, is_write, locks)
                && !(is_write && self.requests.reservations.has(key))
        };
        if !new_keys.iter().all(is_free) {
            return Err(ScriptEnd::Restart(new_keys));
        }
        let access = KeyAccess::of_script(is_write);
        let mut new_rows = TaskRows::of(new_keys.into_iter().map(|key| (key, access)));
        if !planted(Mutant::ScriptIgnoresUncommitted) {
            new_rows.load_uncommitted(state);
        }
        if records_events {
            new_rows.record_events();
        }
        self.requests.tasks.latch_more(ticket, new_rows);
        Ok(())
    }

    /// Answers the executor after `advance_batch` has stopped, or ends the script.
    pub(super) fn on_script_steps_ended(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        ticket: Ticket,
        is_unloadable: bool,
    ) {
        let progress = self.script_task(ticket).2;
        let script = progress.script.as_mut().expect("it is a script");
        let end = match progress.end.take() {
            _ if is_unloadable => DeclineReason::Limit.into(),
            // The keys of a request expire before it starts.
            None => ScriptEnd::Restart(BTreeSet::new()),
            Some(Err(Refusal::TransactionTooLarge { .. } | Refusal::ValueTooLarge { .. })) => {
                DeclineReason::Limit.into()
            }
            Some(Err(_)) => DeclineReason::Refused.into(),
            Some(Ok(())) if ctx.now >= script.deadline => DeclineReason::Limit.into(),
            Some(Ok(())) => {
                script.awaits_executor = true;
                let (results, copies) = (take(&mut progress.results), take(&mut script.copies));
                let message = ToExecutor::Results(StepResults { results, copies });
                return ctx.effect(WorkerEffect::ToExecutor { run: script.run, message });
            }
        };
        self.end_script(state, ctx, ticket, end);
    }

    /// Ends the scripts that are overdue, and those that would delay a handover.
    pub(super) fn expire_scripts(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
    ) {
        let is_handing_over = self.membership.is_handing_over();
        let waiting = self.requests.tasks.scripts().filter(|script| script.awaits_executor);
        let ended = waiting.filter(|script| is_handing_over || script.deadline <= ctx.now);
        for ticket in Vec::from_iter(ended.map(|script| Ticket(script.run.ticket))) {
            let end =
                if is_handing_over { ScriptEnd::Busy } else { DeclineReason::Unavailable.into() };
            self.end_script(state, ctx, ticket, end);
        }
    }

    fn end_script(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        ticket: Ticket,
        end: ScriptEnd,
    ) {
        let task = self.requests.tasks.unlatch(ticket);
        task.cancel_script(ctx);
        let Task { job: Job::Request(mut queued), rows, progress: Some(progress), .. } = task
        else {
            unreachable!("it is a script")
        };
        let batch = &mut queued.batch_mut().expect("a script is a batch").batch;
        // The request may be queued again, and must then start from the beginning.
        let stores = take(&mut batch.steps).iter().any(Step::stores);
        match end {
            ScriptEnd::Result(ScriptResult::Finished(replies)) => {
                if queued.request.command.is_write()
                    && progress.start.is_outdated(&self.batch_start(state, ctx), stores)
                {
                    ctx.refuse(queued.handle, Refusal::Busy);
                } else {
                    self.finish_script(state, ctx, queued, rows, *progress, replies);
                }
            }
            ScriptEnd::Result(ScriptResult::Declined(reason)) => {
                // Only `start_script` checks conditions.
                let is_forged = reason == DeclineReason::ConditionFailed;
                let reason = if is_forged { DeclineReason::Unsupported } else { reason };
                self.decline_script(state, ctx, queued, reason);
            }
            ScriptEnd::Restart(keys) => self.restart_script(state, ctx, queued, &rows, keys),
            ScriptEnd::Busy => ctx.refuse(queued.handle, Refusal::Busy),
        }
        self.try_hand_over(state, ctx);
    }

    fn restart_script(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        mut queued: QueuedRequest,
        rows: &TaskRows,
        mut keys: BTreeSet<Key>,
    ) {
        if queued.restarts == RESTARTS_MAX {
            return self.decline_script(state, ctx, queued, DeclineReason::Unavailable);
        }
        queued.restarts += 1;
        let conditions = &mut queued.batch_mut().expect("a script is a batch").batch.conditions;
        keys.extend(rows.as_slice().iter().map(|row| row.key.clone()));
        for condition in conditions.iter() {
            keys.remove(&condition.key);
        }
        conditions.extend(keys.into_iter().map(|key| Condition::new(key, Only::Always)));
        self.admit(state, ctx, queued);
    }

    fn finish_script(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
        mut rows: TaskRows,
        mut progress: BatchProgress,
        replies: Value,
    ) {
        progress.open.close_all(&mut rows, &mut ctx.pending.slices.current);
        let transaction = progress.script.as_ref().map_or(0, |script| script.transaction);
        if transaction > 0 {
            rows.end_transaction(transaction, |key| state.watch_interest(ctx.now, key));
        }
        let Ok(changes) = self.script_changes(state, ctx, &rows, replies.len()) else {
            return self.decline_script(state, ctx, queued, DeclineReason::Limit);
        };
        let observed = rows.newest_uncommitted().unwrap_or_default();
        self.conclude_script(
            state,
            ctx,
            queued,
            ScriptResult::Finished(replies),
            changes,
            observed,
        );
    }

    pub(super) fn decline_script(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
        reason: DeclineReason,
    ) {
        let result = ScriptResult::Declined(reason);
        self.conclude_script(state, ctx, queued, result, Vec::new(), Op::default());
    }

    /// Logs the result of a script that has changes, or that an earlier attempt could still
    /// contradict (rule 49). `observed` is the newest uncommitted entry that the script has read.
    fn conclude_script(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        mut queued: QueuedRequest,
        result: ScriptResult,
        changes: Vec<RowChange>,
        observed: Op,
    ) {
        // Another attempt may have been logged while this one ran.
        let is_write = queued.request.command.is_write();
        if is_write && !self.check_write(state, ctx, &mut queued) {
            return;
        }
        let is_retry = is_write && queued.script().is_some_and(|call| call.is_retry);
        let is_logged = is_retry || !changes.is_empty();
        let is_read = result.depends_on_keys();
        let outcome = Outcome::Script { result, is_logged };
        if is_logged {
            let requester = Some(WriteRequester::of(&queued));
            self.append(state, ctx, Mutation::of_rows(changes, Some(outcome)), requester);
        } else if is_read {
            self.reply_unchanged(state, ctx, queued, UnchangedOutcome::Executed(outcome), observed);
        } else {
            state.reply_executed(ctx, queued.handle, outcome);
        }
    }
}

fn check_steps(
    state: &ReplicaState,
    ctx: &ReplicaContext<'_>,
    batch: &Batch,
    may_write: bool,
) -> Result<(), DeclineReason> {
    let is_allowed = |step: &Step| match step.action {
        StepAction::Get
        | StepAction::Stat
        | StepAction::Fetch
        | StepAction::Update { .. }
        | StepAction::UpdateString { .. }
        | StepAction::Collection(_)
        | StepAction::Describe(_)
        | StepAction::MoveOut
        | StepAction::MoveIn => !is_reserved(&step.key) && (may_write || !step.is_write()),
        StepAction::PutWithLease { .. }
        | StepAction::Pages(_)
        | StepAction::Rehearse(_)
        | StepAction::Publish { .. }
        | StepAction::Merged(_)
        | StepAction::Extend(_) => false,
    };
    let partitioner = ctx.view.spread();
    if !batch.steps.iter().all(is_allowed) {
        Err(DeclineReason::Unsupported)
    } else if batch.validate(ctx.policy.sizes).is_err() {
        Err(DeclineReason::Limit)
    } else if batch.keys().any(|key| partitioner.key_set(key) != state.set) {
        Err(DeclineReason::OtherKeySet)
    } else {
        Ok(())
    }
}
