//! Expires keys and leases on time, and deletes stale index rows (rules 43 and 45).
//!
//! An expiry is an ordinary log entry without an origin, so no follower expires anything on its
//! own. The worker's `ExpiryScheduler` gives this key set a turn when something is due.

use std::collections::BTreeSet;

use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::{Expiration, Row};
use tandem_protocol::system::{IndexEntry, SYSTEM_PREFIX, TTL_INDEX_PREFIX, is_index};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{EntryChange, Expiry, Key, Op, ReplicationLogEntry, Value, Written};

use super::Primary;
use super::evaluate::Mutation;
use super::requests::PendingStoreRead;
use super::task::{IndexPurpose, Job, KeyUpkeep};
use crate::effect::{PageLimits, StoreRead};
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

/// The shortest time between turns, so that keys with close deadlines share an entry. A key set
/// that is behind continues immediately.
const TURN_INTERVAL: Span = Span::from_millis(4);

/// The size of a page while few keys are due.
const PAGE_ROWS_MIN: u32 = 4;

/// A page with this many due rows holds back the next turn until it has committed.
const LARGE_PAGE_ROWS: usize = 32;

/// One page of the indexes is checked for every this many pages that are added, and for every page
/// of which more than this fraction was stale.
const GARBAGE_RATIO: usize = 4;

/// The primary's position in the TTL index, and in its search for stale index rows.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct ExpiryProgress {
    /// All index rows up to this key have a task, or are deleted, except those from `added` on.
    cursor: Key,
    /// No index row after the cursor has an earlier deadline.
    next: Option<Expiry>,
    /// The earliest deadline that has committed since the last read of the index began.
    added: Option<Expiry>,
    /// The number of rows that were due in the last page.
    due_rows: u32,
    is_behind: bool,
    is_reading: bool,
    /// The entry that deletes the keys of the last large page, until it commits.
    large_page: Option<Op>,
    garbage_cursor: Option<Key>,
    /// The net number of index rows that were added and are not paid for by a check yet.
    unchecked_rows: usize,
    /// The turn that is requested from the scheduler.
    scheduled: Option<Time>,
    last_turn: Time,
}

impl ExpiryProgress {
    /// Makes the next turn read the index from its start. A read in flight overwrites the cursor
    /// and `next`, but not `added`.
    pub fn rewind(&mut self) {
        self.added = Some(Expiry(0));
    }

    fn next_deadline(&self) -> Option<Expiry> {
        self.next.into_iter().chain(self.added).min()
    }

    fn has_garbage(&self, ctx: &ReplicaContext<'_>) -> bool {
        self.unchecked_rows >= GARBAGE_RATIO * ctx.limits.index_page_rows_max as usize
    }

    /// The entry `op` will delete the keys of `rows` index rows.
    pub fn on_page_evaluated(&mut self, rows: usize, op: Op) {
        if rows >= LARGE_PAGE_ROWS {
            self.large_page = Some(op);
        }
    }

    pub fn on_garbage_collected(&mut self, ctx: &ReplicaContext<'_>, stale: usize, checked: usize) {
        if stale * GARBAGE_RATIO > checked {
            self.unchecked_rows += stale + GARBAGE_RATIO * ctx.limits.index_page_rows_max as usize;
        }
    }
}

impl Primary {
    /// The earliest deadline of any key or lease, or a lower bound of it.
    pub(super) fn next_expiry(&self, state: &ReplicaState) -> Option<Expiry> {
        let deadlines =
            [self.expiry.next_deadline(), self.leases.next_deadline(), state.expiries.next()];
        deadlines.into_iter().flatten().min()
    }

    /// Notes the deadlines in an entry that has committed.
    #[inline]
    pub(super) fn note_deadlines(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        entry: &ReplicationLogEntry,
    ) {
        if matches!(entry.change, EntryChange::Put(_) | EntryChange::Delete) {
            return;
        }
        let progress = &mut self.expiry;
        if progress.large_page.take_if(|op| *op <= entry.op).is_some() {
            ctx.pending.expiry.on_page_committed(state.set);
        }
        for change in entry.changes() {
            if let Some(deadline) = change.expiration.deadline() {
                progress.added = Some(progress.added.map_or(deadline, |it| it.min(deadline)));
            } else if is_index(change.key) {
                let step = if change.value.is_some() { 1 } else { -1 };
                progress.unchecked_rows = progress.unchecked_rows.saturating_add_signed(step);
            }
        }
        self.schedule_expiry(state, ctx);
    }

    /// Requests a turn if something is due before housekeeping has run twice more.
    pub(super) fn schedule_expiry(&mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) {
        let Some(clock) = ctx.clock.filter(|_| self.is_open() && !self.expiry.is_reading) else {
            return;
        };
        let remaining_ms = match self.next_expiry(state) {
            _ if self.expiry.has_garbage(ctx) => 0,
            Some(deadline) => deadline.0.saturating_sub(clock.time.0),
            None => return,
        };
        if remaining_ms > ctx.timing.lease.as_millis() / 3 {
            return;
        }
        let progress = &mut self.expiry;
        let pause = if progress.is_behind { Span::ZERO } else { TURN_INTERVAL };
        let at = (ctx.now + Span::from_millis(remaining_ms)).max(progress.last_turn + pause);
        if progress.scheduled.is_none_or(|scheduled| at < scheduled) {
            ctx.pending.expiry.schedule(state.set, progress.scheduled.replace(at), at);
        }
    }

    /// Handles one page of what is due.
    pub fn on_expiry_turn(&mut self, state: &mut ReplicaState, ctx: &mut ReplicaContext<'_>) {
        let rows_max = ctx.limits.index_page_rows_max;
        (self.expiry.scheduled, self.expiry.last_turn, self.expiry.is_behind) =
            (None, ctx.now, false);
        // Housekeeping schedules the next turn.
        if !self.can_append(state, ctx) || self.expiry.is_reading {
            return;
        }
        // A store that reads slowly must not accumulate tasks. The reads of clients do not count,
        // because they could suspend expiry indefinitely.
        if self.requests.tasks.background_reads() < PAGE_ROWS_MIN.max(rows_max / 4) as usize {
            let now = ctx.ttl_time();
            let mut scheduled = self
                .leases
                .expired(now)
                .filter(|key| self.requests.tasks.schedule(KeyUpkeep::SettleLeases, key));
            let leases = scheduled.by_ref().take(rows_max as usize).count();
            drop(scheduled);
            let keys = self.expire_format_1_keys(state, ctx);
            ctx.pending.expiry.charge(ctx.now, leases + keys);
            self.expiry.is_behind = leases.max(keys) == rows_max as usize;
            if self.expiry.next_deadline().is_some_and(|deadline| deadline <= now) {
                self.read_due_rows(state, ctx);
            } else if self.expiry.has_garbage(ctx) {
                self.read_garbage_candidates(state, ctx);
            }
            self.run_tasks(state, ctx);
        }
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
            if !self.is_key_free(&key) {
                self.requests.tasks.schedule(KeyUpkeep::Expire, &key);
            } else if self.can_append(state, ctx) {
                let (change, written) = (EntryChange::Delete, Written::Deleted);
                self.append(state, ctx, Mutation { key, change, written }, None);
                deleted += 1;
            }
        }
        ctx.counters.transactions.expired_keys += deleted as u64;
        deleted
    }

    fn read_due_rows(&mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) {
        let progress = &mut self.expiry;
        if let Some(added) = progress.added.take().filter(|_| !planted(Mutant::CursorNotRewound)) {
            let start = Key::from(IndexEntry::prefix(Expiration::At(added)));
            progress.cursor = start.min(std::mem::take(&mut progress.cursor));
        }
        let rows = (4 * progress.due_rows).max(PAGE_ROWS_MIN).min(ctx.limits.index_page_rows_max);
        let after = progress.cursor.clone();
        self.read_index_page(state, ctx, PendingStoreRead::DueRows, TTL_INDEX_PREFIX, after, rows);
    }

    fn read_garbage_candidates(&mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) {
        let rows = ctx.limits.index_page_rows_max;
        self.expiry.unchecked_rows -= GARBAGE_RATIO * rows as usize;
        let after = self.expiry.garbage_cursor.take().unwrap_or(Key::from_static(TTL_INDEX_PREFIX));
        self.read_index_page(
            state,
            ctx,
            PendingStoreRead::GarbageCandidates,
            SYSTEM_PREFIX,
            after,
            rows,
        );
    }

    fn read_index_page(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        read: PendingStoreRead,
        prefix: &'static [u8],
        after: Key,
        rows: u32,
    ) {
        self.expiry.is_reading = true;
        ctx.pending.expiry.charge(ctx.now, rows as usize);
        let (prefix, size) =
            (Key::from_static(prefix), PageLimits::new(rows, ctx.limits.page_bytes_max));
        let token = self.requests.reads.start(ctx, read);
        ctx.effect(StoreRead::Range { set: state.set, token, prefix, after: Some(after), size });
    }

    /// The store has read the TTL index from the cursor up to the key `through`.
    pub(super) fn on_due_rows_read(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        rows: &[Row],
        through: Option<Key>,
    ) {
        let now = ctx.ttl_time();
        let deadline_of = |key: &Key| IndexEntry::decode(key, &Value::new())?.expiration.deadline();
        let due = rows.partition_point(|row| deadline_of(&row.key) <= Some(now));
        let progress = &mut self.expiry;
        progress.is_reading = false;
        progress.due_rows = due as u32;
        progress.next =
            rows.get(due).map(|row| &row.key).or(through.as_ref()).and_then(deadline_of);
        progress.is_behind |= progress.next.is_some_and(|next| next <= now);
        let last =
            through.filter(|_| due == rows.len()).or_else(|| Some(rows[..due].last()?.key.clone()));
        if let Some(last) = last {
            progress.cursor = last;
        }
        // A key that is in use gets its own task, so that it does not delay the others.
        let entries = rows[..due].iter().filter_map(|row| IndexEntry::decode(&row.key, &row.value));
        let (free, used): (Vec<_>, Vec<_>) = entries.partition(|it| self.is_key_free(&it.key));
        if free.len() >= LARGE_PAGE_ROWS {
            ctx.pending.expiry.on_large_page_started(state.set, ctx.now);
        }
        for entries in std::iter::once(free).chain(used.into_iter().map(|it| vec![it])) {
            if !entries.is_empty() {
                self.requests.tasks.enqueue(Job::Index(entries, IndexPurpose::Expire));
            }
        }
        self.schedule_expiry(state, ctx);
    }

    pub(super) fn on_garbage_candidates_read(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        rows: &[Row],
        through: Option<Key>,
    ) {
        // The pages of collections follow the indexes.
        let through = through.filter(|key| is_index(key));
        (self.expiry.is_reading, self.expiry.garbage_cursor) = (false, through);
        let entries = rows.iter().filter_map(|row| IndexEntry::decode(&row.key, &row.value));
        let entries: Vec<IndexEntry> = entries.filter(|it| self.is_key_free(&it.key)).collect();
        if !entries.is_empty() {
            self.requests.tasks.enqueue(Job::Index(entries, IndexPurpose::CollectGarbage));
        }
        self.schedule_expiry(state, ctx);
    }
}
