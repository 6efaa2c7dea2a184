//! The entries that no client's write produces: those of two-phase commit, of expiry, and of the
//! deletion of leases and pages. The components choose the changes, and the primary appends them.

use std::collections::BTreeSet;

use tandem_protocol::message::{
    BatchCommand, BatchRole, Decision, Outcome, Refusal, Reply, ReservationUse, Resolution,
    TransactionId, TransactionNonce,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::RowChange;
use tandem_protocol::system::ResidentRow;
use tandem_protocol::types::{EntryChange, Key, Op, RequestHandle, Revision, Written};

use super::Primary;
use super::calls::CallPurpose;
use super::evaluate::Mutation;
use super::expiry::PAGE_ROWS_MIN;
use super::requests::QueuedRequest;
use super::task::KeyUpkeep;
use super::transactions::segment_of;
use crate::effect::{CallToken, WorkerEvent};
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

impl Primary {
    /// Continues the work that the system rows describe.
    pub(super) fn maintain_system_rows(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
    ) {
        self.calls.expire(ctx);
        let is_awaited = |key: &Key| self.requests.tasks.is_awaited(key);
        self.tables.transactions.query_intents(state, ctx, &mut self.calls, is_awaited);
        if let Some(pages) = self.tables.transactions.start_round(ctx.now) {
            for deletes in pages {
                if self.can_append(state, ctx) {
                    self.append_rows(state, ctx, deletes);
                }
            }
            self.tables.transactions.send_resolutions(state, ctx, &mut self.calls);
        }
        self.orphans.advance(state, ctx, &mut self.calls, &mut self.requests.reads);
        self.revocations.advance(state, ctx, &mut self.tables.leases, &mut self.calls);
        self.delete_lease_records(state, ctx);
        self.delete_garbage(state, ctx);
    }

    pub fn on_call_done(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        token: CallToken,
        reply: Reply,
    ) {
        let Some(purpose) = self.calls.finish(token, &reply) else { return };
        let Reply::Executed { position, outcome } = reply else { return };
        match (purpose, outcome) {
            (CallPurpose::Query(nonce), outcome) => {
                self.on_query_outcome(state, ctx, nonce, &outcome, position.revision());
            }
            (CallPurpose::Resolve(set), Outcome::Resolved) => {
                self.tables.transactions.on_resolutions_confirmed(set, position.revision())
            }
            (CallPurpose::DeleteLeaseKeys(set), Outcome::LeaseKeysDeleted { resume_after }) => {
                let calls = &mut self.calls;
                if self.revocations.on_keys_deleted(state, ctx, set, resume_after, calls) {
                    self.delete_lease_records(state, ctx);
                }
            }
            (CallPurpose::FindLease, Outcome::Lease(lease)) => {
                self.orphans.on_lease_found(state.set, lease.as_deref(), &mut self.revocations)
            }
            // Housekeeping repeats a call that has failed, and confirms a `ResolveNow`.
            _ => {}
        }
        self.run_tasks(state, ctx);
    }

    /// Resolves intents, and confirms that they are gone (rule 40).
    pub(super) fn on_resolve(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        handle: RequestHandle,
        resolutions: &[Resolution],
    ) {
        let end = state.revision_at(state.log.prepared());
        let mut is_behind = false;
        self.cancel_waiting(state, ctx, resolutions);
        for &Resolution { nonce, decision } in resolutions {
            let record = match decision {
                Decision::Commit { record, intent } => {
                    is_behind |= intent > end;
                    (!self.tables.transactions.lacks_parts(nonce, intent)).then_some(record)
                }
                Decision::Abort => None,
            };
            self.resolve(state, ctx, nonce, record);
            self.requests.reservations.end(nonce);
        }
        let has_parts = |it: &Resolution| self.tables.transactions.intent_id(it.nonce).is_some();
        if resolutions.iter().any(has_parts) && !planted(Mutant::PartsConfirmedEarly) {
            return state.reply_executed(ctx, handle, Outcome::Pending);
        }
        // An intent beyond this log means that this primary is deposed, or that the coordinator is
        // faulty. A deposed primary never commits another entry.
        if is_behind && !planted(Mutant::ConfirmedByAbsence) {
            self.append_rows(state, ctx, Vec::new());
        }
        let early = Mutant::ConfirmedUncommitted;
        self.reply_when_committed(state, ctx, handle, Outcome::Resolved, early);
    }

    /// Answers the prepares and segments of aborted attempts that still wait for a key or for the
    /// store. Each would otherwise lock its keys until its intent times out, and so make the next
    /// coordinator time out too.
    /// Likewise answers the reads of a released reservation, which would reserve their keys again.
    fn cancel_waiting(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        resolutions: &[Resolution],
    ) {
        let aborts = resolutions.iter().filter(|it| it.decision == Decision::Abort);
        let nonces = aborts.map(|it| it.nonce);
        if !self.requests.staging.is_empty() || !self.tables.transactions.staging.is_empty() {
            let is_aborted = |queued: &QueuedRequest| {
                segment_of(queued).is_some_and(|(own, _)| nonces.clone().any(|nonce| nonce == own))
            };
            for handle in self.requests.extract(is_aborted) {
                state.reply_executed(ctx, handle, Outcome::Aborted);
            }
        }
        let unprepared: BTreeSet<_> =
            nonces.filter(|&nonce| self.tables.transactions.intent_id(nonce).is_none()).collect();
        if unprepared.is_empty() || planted(Mutant::WaitingPrepareKept) {
            return;
        }
        let is_aborted = |queued: &QueuedRequest| {
            let Some(BatchCommand { batch, role }) = queued.batch() else { return false };
            match (role, batch.reservation()) {
                (BatchRole::Prepare { id, .. }, _) => unprepared.contains(&id.nonce),
                (_, Some((own, ReservationUse::Extend))) => unprepared.contains(&own.nonce),
                _ => false,
            }
        };
        self.requests.tasks.cancel_latched(is_aborted);
        for handle in self.requests.extract(is_aborted) {
            state.reply_executed(ctx, handle, Outcome::LockConflict);
        }
    }

    fn resolve(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        nonce: TransactionNonce,
        record: Option<Revision>,
    ) {
        let is_rejected =
            planted(Mutant::ResolveRejectedWhenFull) && self.shortage(ctx).full.is_some();
        let record = record.filter(|_| !is_rejected);
        if let Some(changes) = self.tables.transactions.resolution(ctx, nonce, record) {
            self.append_rows(state, ctx, changes);
        }
    }

    /// Resolves an intent as its record key set says. If that is not possible now, the query is
    /// repeated.
    fn on_query_outcome(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        nonce: TransactionNonce,
        outcome: &Outcome,
        answered_at: Revision,
    ) {
        let Some(id) = self.tables.transactions.intent_id(nonce) else { return };
        match *outcome {
            _ if !self.can_append(state, ctx) => return,
            // Only the `Resolve` of the record key set's next round names the last part.
            Outcome::Committed { .. } if self.tables.transactions.may_lack_parts(nonce) => return,
            Outcome::Committed { record } => {
                self.dismiss_waiting_prepares(ctx, nonce);
                self.resolve(state, ctx, nonce, Some(record));
            }
            Outcome::Aborted => {
                if id.start.loss_epoch < answered_at.loss_epoch && id.start != Revision::default() {
                    let record_set = id.record_set;
                    ctx.note(WorkerEvent::IntentOutlivedLossEpoch { set: state.set, record_set });
                }
                self.dismiss_waiting_prepares(ctx, nonce);
                self.resolve(state, ctx, nonce, None);
            }
            _ => return,
        }
        ctx.counters.transactions.recovered_intents += 1;
    }

    /// The host of a silent coordinator may have had others. Their prepares would get the locks one
    /// after the other, and each would keep them for its timeout. Live sessions send theirs again.
    fn dismiss_waiting_prepares(&mut self, ctx: &mut ReplicaContext<'_>, nonce: TransactionNonce) {
        let transactions = &self.tables.transactions;
        if !transactions.has_timed_out(ctx.now, nonce) {
            return;
        }
        let is_unprepared = |queued: &QueuedRequest| {
            matches!(queued.batch(), Some(BatchCommand { role: BatchRole::Prepare { id, .. }, .. })
                if transactions.intent_id(id.nonce).is_none())
                && !planted(Mutant::WaitingPrepareKept)
        };
        for handle in self.requests.extract(is_unprepared) {
            ctx.refuse(handle, Refusal::Busy);
        }
    }

    pub(super) fn on_query(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        handle: RequestHandle,
        id: TransactionId,
        may_abort: bool,
    ) {
        if let Some(record) = self.tables.transactions.record(id.nonce) {
            let early = Mutant::RecordUncommitted;
            let outcome = Outcome::Committed { record };
            return self.reply_when_committed(state, ctx, handle, outcome, early);
        }
        if !self.tables.transactions.is_fenced(id.start, state.loss_epoch()) {
            let is_waiting = || {
                self.requests.tasks.has_waiting_commit(id.nonce)
                    && !planted(Mutant::WatermarkCheckedEarly)
            };
            if !may_abort || is_waiting() {
                return state.reply_executed(ctx, handle, Outcome::Pending);
            }
            // A start beyond this log means that this primary is deposed, and never commits the
            // entry, or that the coordinator is faulty. That must not abort all later transactions.
            let above_start = Revision { op: Op(id.start.op.0.saturating_add(1)), ..id.start };
            let watermark = above_start.min(state.revision_at(self.ops.next_op(state, ctx)));
            if !planted(Mutant::AbortWithoutWatermark) {
                self.append_rows(state, ctx, vec![ResidentRow::AbortWatermark(watermark).put()]);
            }
            ctx.counters.transactions.timeouts += 1;
        }
        let early = Mutant::WatermarkUncommitted;
        self.reply_when_committed(state, ctx, handle, Outcome::Aborted, early);
    }

    /// Replies once the newest state has committed. Such a reply is final, and needs no lease.
    /// `early` is the planted bug that does not wait.
    fn reply_when_committed(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        handle: RequestHandle,
        outcome: Outcome,
        early: Mutant,
    ) {
        if state.log.window_ops() == 0 || planted(early) {
            state.reply_executed(ctx, handle, outcome);
        } else {
            self.requests.queue.await_commit_decided(state.log.prepared(), handle, outcome);
        }
    }

    fn delete_lease_records(&mut self, state: &mut ReplicaState, ctx: &mut ReplicaContext<'_>) {
        while self.can_append(state, ctx)
            && let deletes = self.revocations.take_finished(ctx.limits.index_page_rows_max as usize)
            && !deletes.is_empty()
        {
            self.append_rows(state, ctx, deletes);
        }
    }

    /// Deletes some detached pages, once the previous deletion has committed (rule 54).
    #[inline]
    pub(super) fn delete_garbage(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
    ) {
        if self.tables.pages.has_garbage()
            && self.tables.pages.last_deletion <= state.log.committed()
            && self.can_append(state, ctx)
            && !self.requests.reads.has_garbage_read()
        {
            let changes = self.tables.pages.delete_leaves(state, ctx, &mut self.requests.reads);
            self.append_page_deletion(state, ctx, changes);
        }
    }

    pub(super) fn append_page_deletion(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        changes: Vec<RowChange>,
    ) {
        if !changes.is_empty() && self.can_append(state, ctx) {
            self.append_rows(state, ctx, changes);
            self.tables.pages.last_deletion = state.log.prepared();
        }
    }

    pub fn schedule_expiry(&mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) {
        if self.is_open() {
            let has_work = self.eviction.needs_turn() || self.purge.needs_turn(ctx);
            let is_evicting = has_work && self.can_append(state, ctx);
            self.expiry.schedule(state, ctx, &self.tables.leases, is_evicting);
        }
    }

    /// A server needs `bytes` of the space of any cache, or `cache` exceeds its size (rule 71).
    pub fn evict(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        cache: Option<&Key>,
        bytes: u64,
    ) {
        if self.is_open() && self.reserved_keys.is_none() {
            self.eviction.on_request(ctx, state.set, cache, bytes);
            self.schedule_expiry(state, ctx);
        }
    }

    /// Handles one page of the keys and leases that are due, and one step each of eviction and of
    /// the purge.
    pub fn on_expiry_turn(&mut self, state: &mut ReplicaState, ctx: &mut ReplicaContext<'_>) {
        // Housekeeping schedules the next turn.
        if !self.expiry.start_turn(ctx.now) || !self.can_append(state, ctx) {
            return;
        }
        let rows_max = ctx.limits.index_page_rows_max as usize;
        let tasks = &mut self.requests.tasks;
        // A store that reads slowly must not accumulate tasks. The reads of clients do not count,
        // because they could suspend expiry indefinitely.
        if tasks.background_reads() < (rows_max / 4).max(PAGE_ROWS_MIN as usize) {
            let expired = self.tables.leases.expired(ctx.ttl_time());
            let scheduled = expired.filter(|key| tasks.schedule(KeyUpkeep::SettleLeases, key));
            let leases = scheduled.take(rows_max).count();
            let keys = self.expire_format_1_keys(state, ctx);
            ctx.pending.expiry.charge(ctx.now, leases + keys);
            let is_behind = leases.max(keys) == rows_max;
            self.expiry.start_sweep(&mut self.requests.tasks);
            if !self.expiry.start_hashes(ctx, &mut self.requests.tasks) {
                self.expiry.read_index(state, ctx, is_behind, &mut self.requests.reads);
            }
        }
        let (requests, locks) = (&mut self.requests, self.tables.transactions.locks());
        let is_free = |key: &Key| {
            requests.tasks.is_free(key, locks) && !requests.reservations.is_reserved(key)
        };
        if let Some(job) = self.eviction.take_turn(ctx, state.set, &mut requests.reads, is_free) {
            requests.tasks.enqueue(job);
        }
        self.purge.take_turn(ctx, state.set, &mut requests.reads);
        self.run_tasks(state, ctx);
        self.schedule_expiry(state, ctx);
    }

    /// Deletes the expired keys of the TTL table. Returns their number.
    fn expire_format_1_keys(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
    ) -> usize {
        if state.expiries.due(ctx.ttl_time()).next().is_none() {
            return 0;
        }
        let uncommitted: BTreeSet<&Key> =
            state.log.window().flat_map(|entry| entry.changes()).map(|it| it.key).collect();
        let due = state.expiries.due(ctx.ttl_time()).filter(|key| !uncommitted.contains(key));
        let expired: Vec<Key> =
            due.take(ctx.limits.index_page_rows_max as usize).cloned().collect();
        let mut deleted = 0;
        for key in expired {
            if !self.requests.tasks.is_free(&key, self.tables.transactions.locks()) {
                self.requests.tasks.schedule(KeyUpkeep::Expire, &key);
            } else if self.can_append(state, ctx) {
                let delete =
                    Mutation { key, change: EntryChange::Delete, written: Written::Deleted };
                self.append(state, ctx, delete, None);
                deleted += 1;
            }
        }
        ctx.counters.transactions.expired_keys += deleted as u64;
        deleted
    }
}
