//! The write path at the primary, up to the log entry (rule 1).
//!
//! ```text
//!   deduplicate --> task: wait for the keys, read them, evaluate --> log entry, or no change
//!         +-------> plain put of a free key -----------------------> log entry
//! ```

use std::rc::Rc;

use tandem_protocol::merged::reserved_ops;
use tandem_protocol::message::{
    AckLevel, BatchRole, Command, DeclineReason, Refusal, Reply, Request, Step, StepAction,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::{FormatVersion, RowChange};
use tandem_protocol::system::{ResidentKey, ResidentRow};
use tandem_protocol::types::{
    EntryChange, Key, Op, Origin, ReplicationLogEntry, RequestHandle, Written,
};

use super::Primary;
use super::commit::write_reply;
use super::evaluate::{Mutation, UnchangedOutcome};
use super::leases::read_revoked_keys;
use super::primary_ack::apply_key_rule;
use super::requests::QueuedRequest;
use super::space::awaits_measurement;
use super::task::Job;
use crate::dedup::DedupLookup;
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

/// The client of a write, and when it wants its reply.
#[derive(Clone, Copy, Debug)]
pub struct WriteRequester {
    handle: RequestHandle,
    origin: Option<Origin>,
    ack_level: AckLevel,
}

impl WriteRequester {
    pub fn of(queued: &QueuedRequest) -> WriteRequester {
        let Request { origin, ack_level, ref command, .. } = queued.request;
        let origin = origin.filter(|_| !command.is_internal());
        WriteRequester { handle: queued.handle, origin, ack_level }
    }
}

impl Primary {
    /// Starts an admitted request that may append an entry.
    pub(super) fn start_write(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        mut queued: QueuedRequest,
    ) {
        let handle = queued.handle;
        if state.is_below_write_floor(ctx.limits) {
            // The sidecar can still run a script that only reads.
            if queued.script().is_some_and(|call| !call.is_retry) {
                return self.decline_script(state, ctx, queued, DeclineReason::Refused);
            }
            return ctx.refuse(handle, below_write_floor(state, ctx));
        }
        match &queued.request.command {
            Command::Resolve(it) => return self.on_resolve(state, ctx, handle, &it.resolutions),
            Command::QueryTransaction { id, may_abort } => {
                return self.on_query(state, ctx, handle, **id, *may_abort);
            }
            Command::DeleteLeaseKeys { .. } => {
                return read_revoked_keys(
                    state,
                    ctx,
                    queued,
                    &self.tables.transactions,
                    &mut self.requests.reads,
                );
            }
            _ => {}
        }
        if !self.check_write(state, ctx, &mut queued) {
            return;
        }
        if awaits_measurement(ctx, &self.followers, &queued.request.command) {
            return ctx.refuse(handle, Refusal::Busy);
        }
        if let Some(&BatchRole::Stage { id, .. }) = queued.batch().map(|command| &command.role) {
            // The reply to a retry must not overtake the attempt that is being evaluated.
            if self.requests.tasks.has_stage(id.nonce) {
                return ctx.refuse(handle, Refusal::Busy);
            }
            let Some(admitted) = self.admit_segment(state, ctx, queued) else { return };
            queued = admitted;
            if !self.tables.transactions.attach_upload(state, ctx, &mut queued) {
                return;
            }
        }
        if !self.requests.reservations.is_idle() {
            let Some(unblocked) = self.requests.reservations.admit(ctx, queued) else { return };
            queued = unblocked;
        }
        if let Command::Batch(command) = &mut queued.request.command
            && planted(Mutant::WatermarkCheckedEarly)
            && let BatchRole::Commit { id, .. } = &mut command.role
            && self.tables.transactions.may_commit(id.start, state.loss_epoch())
        {
            id.start.op = Op(u64::MAX);
        }
        let requester = WriteRequester::of(&queued);
        match queued.request.command {
            Command::Put { key, value } if self.can_put_blindly(ctx, &key) => {
                let put =
                    Mutation { key, change: EntryChange::Put(value), written: Written::Stored };
                self.append(state, ctx, put, Some(requester));
            }
            _ => self.submit(state, ctx, Job::Request(queued)),
        }
    }

    #[inline]
    fn can_put_blindly(&self, ctx: &ReplicaContext<'_>, key: &Key) -> bool {
        let tasks = &self.requests.tasks;
        let is_free = tasks.is_free(key, self.tables.transactions.locks())
            || planted(Mutant::WritePassesLock) && !tasks.is_using(key);
        is_free && !self.puts_must_read(ctx)
    }

    /// A put needs the old row to see whether it adds data to a full server (rule 16), or replaces
    /// a collection that has pages (rule 54).
    #[inline]
    pub(super) fn puts_must_read(&self, ctx: &ReplicaContext<'_>) -> bool {
        self.tables.pages.has_pages && !planted(Mutant::OverwrittenNotCollected)
            || self.shortage(ctx).limits_any_key()
    }

    /// Returns true if a write may be executed. Otherwise it is a retry (rule 14) or is refused,
    /// and its reply is taken care of.
    #[inline]
    pub(super) fn check_write(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: &mut QueuedRequest,
    ) -> bool {
        let handle = queued.handle;
        let request = &mut queued.request;
        let Some(origin) = request.origin else {
            ctx.refuse(handle, Refusal::Malformed);
            return false;
        };
        if let Some(op) =
            self.requests.uncommitted.find(&origin).filter(|_| !planted(Mutant::RetryTwice))
        {
            self.requests.queue.await_commit(op, handle);
            return false;
        }
        let forgotten = || Reply::Forgotten { position: state.position() };
        let reply = match state.dedup.look_up(&origin, state.loss_epoch()) {
            DedupLookup::Done(..)
                if planted(Mutant::PopNotDeduplicated) && only_consumes(&request.command) =>
            {
                return true;
            }
            DedupLookup::New => match self.check_new_write(state, ctx, request) {
                Ok(()) => return true,
                Err(refusal) => Reply::Refused(refusal),
            },
            // An outcome outlasts the eviction of its deduplication record (rule 49).
            _ if let Some(recorded) = state.outcomes.get(&origin) => {
                Reply::Executed { position: recorded.position, outcome: recorded.outcome.clone() }
            }
            DedupLookup::Done(..) if request.command.uses_system_rows() => forgotten(),
            DedupLookup::Done(position, written) => Reply::committed(position, written),
            DedupLookup::Forgotten => forgotten(),
            DedupLookup::NoBase => {
                Reply::Refused(Refusal::BaseNeeded { base: state.position().revision() })
            }
        };
        ctx.reply(handle, reply);
        false
    }

    #[inline]
    fn check_new_write(
        &self,
        state: &ReplicaState,
        ctx: &ReplicaContext<'_>,
        request: &mut Request,
    ) -> Result<(), Refusal> {
        if request.ack_level == AckLevel::Primary {
            apply_key_rule(state, ctx, &self.followers, request)?;
        }
        match &request.command {
            Command::PutWithTtl { .. } | Command::CasWithTtl { .. } if ctx.clock.is_none() => {
                Err(Refusal::Busy)
            }
            Command::Batch(_) if let Some(origin) = &request.origin => {
                let uncommitted = state.log.outcome_bytes();
                let has_space = state.outcomes.has_space_for(origin, uncommitted, ctx.limits);
                if has_space { Ok(()) } else { Err(Refusal::Busy) }
            }
            _ => Ok(()),
        }
    }

    /// A request that changes nothing is a read (rule 2). Its reply waits until the entry that it
    /// observed has committed, and needs valid leases.
    pub(super) fn reply_unchanged(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
        outcome: UnchangedOutcome,
        observed: Op,
    ) {
        let committed = state.log.committed();
        if observed > committed && !planted(Mutant::ConditionOnUncommitted) {
            self.requests.queue.await_commit_unchanged(ctx, observed, queued, outcome);
        } else if self.serves_reads(ctx.now, ctx.timing) {
            let position = state.position_at(observed.max(committed));
            ctx.reply(queued.handle, outcome.into_reply(position, ctx.policy.sizes));
        } else {
            self.requests.queue.push(ctx, queued);
        }
    }

    /// Appends an entry to the log. From here on its request cannot be refused.
    #[inline]
    pub(super) fn append(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        mutation: Mutation,
        requester: Option<WriteRequester>,
    ) {
        let Mutation { key, mut change, written } = mutation;
        if let EntryChange::Rows(change) = &mut change
            && !std::mem::replace(&mut self.tables.has_format_row, true)
        {
            change.rows.push(ResidentRow::Format(FormatVersion::V2).put());
        }
        // The superseded versions of a merged batch take the ops of empty entries (rule 24).
        for _ in 0..reserved_ops(&change) {
            self.append_rows(state, ctx, Vec::new());
        }
        let epoch = state.epoch();
        let op = self.ops.take_op(state, ctx);
        let origin = requester.and_then(|it| it.origin);
        let entry =
            ReplicationLogEntry { epoch, first_epoch: epoch, op, origin, key, change, written };
        let entry = Rc::new(entry);
        self.requests.uncommitted.insert(&entry);
        match requester {
            Some(WriteRequester { handle, ack_level: AckLevel::Primary, .. })
                if state.log.window_ops() < ctx.limits.primary_only_ops_max =>
            {
                self.requests.primary_acks.push(op, handle);
            }
            Some(WriteRequester { handle, .. })
                if planted(Mutant::PreparedEarly) && has_intent(&entry) =>
            {
                ctx.reply(handle, write_reply(state, &entry, AckLevel::Every));
            }
            Some(WriteRequester { handle, .. }) => self.requests.queue.await_commit(op, handle),
            None => {}
        }
        // A retry that waited behind this prepare would now wait for its own transaction's locks.
        if let Some(origin) = origin.filter(|_| self.requests.tasks.waiting() > 0)
            && has_intent(&entry)
        {
            let is_same = |it: Origin| (it.session, it.number) == (origin.session, origin.number);
            for retry in self.requests.tasks.extract(|it| it.request.origin.is_some_and(is_same)) {
                self.requests.queue.await_commit(op, retry);
            }
        }
        let affects_tables =
            matches!(entry.change, EntryChange::Rows(_)) || !self.tables.leases.is_empty();
        let appended = affects_tables.then(|| entry.clone());
        if let Some(watch) = &mut state.watch {
            watch.on_entries_received(ctx.now, std::slice::from_ref(&entry));
        }
        let window_bytes = state.log.window_bytes();
        state.log.push(entry);
        if requester.is_some() {
            ctx.counters.recent_writes.add(ctx.now, state.log.window_bytes() - window_bytes);
        }
        state.mark_dirty(ctx);
        if let Some(entry) = appended {
            self.update_tables(state, ctx, &entry);
        }
    }

    /// Appends an entry that no request waits for.
    pub(super) fn append_rows(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        rows: Vec<RowChange>,
    ) {
        self.append(state, ctx, Mutation::of_rows(rows, None), None);
    }

    /// Applies an entry of the window to the tables, and starts what follows for its leases.
    pub(super) fn update_tables(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        entry: &ReplicationLogEntry,
    ) {
        let rows =
            if let EntryChange::Rows(change) = &entry.change { &change.rows[..] } else { &[] };
        let revision = state.revision_at(entry.op);
        for row in rows {
            let key = self.tables.apply(ctx.now, row, revision, &mut self.requests.tasks);
            let Some(ResidentKey::Lease(nonce)) = key else { continue };
            self.schedule_expiry(state, ctx);
            while self.tables.leases.is_settled(nonce)
                && let Some(queued) = self.requests.lease_polls.pop(&nonce)
            {
                self.reply_with_lease(state, ctx, queued.handle, nonce);
            }
        }
        self.tables.leases.settle_name_keys(entry, &mut self.requests.tasks);
    }
}

fn below_write_floor(state: &ReplicaState, ctx: &ReplicaContext<'_>) -> Refusal {
    Refusal::BelowWriteFloor {
        copies: state.member_count() as u16,
        floor: ctx.limits.min_write_copies,
    }
}

fn only_consumes(command: &Command) -> bool {
    let is_operation = |step: &Step| matches!(step.action, StepAction::Collection(_));
    !command.stores()
        && matches!(command, Command::Batch(it) if it.batch.steps.iter().any(is_operation))
}

fn has_intent(entry: &ReplicationLogEntry) -> bool {
    entry.changes().any(|it| matches!(ResidentKey::decode(it.key), Some(ResidentKey::Intent(_))))
}
