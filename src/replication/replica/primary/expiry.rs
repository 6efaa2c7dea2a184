//! Expires keys and leases on time, and deletes stale index rows (rules 43 and 45).
//!
//! An expiry is an ordinary log entry without an origin, so no follower expires anything on its
//! own. The worker's `ExpiryScheduler` gives this key set a turn when something is due.

use std::collections::{BTreeSet, VecDeque};

use tandem_protocol::collections::sorted_set::needs_sweep;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::{Expiration, Row, next_field_deadline};
use tandem_protocol::system::{IndexEntry, SYSTEM_PREFIX, TTL_INDEX_PREFIX, is_index};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Expiry, Key, KeySet, Op, ReplicationLogEntry, Value};

use super::leases::LeaseTable;
use super::requests::{PendingStoreRead, PendingStoreReads};
use super::task::{IndexPurpose, Job, KeyLocks, KeyUpkeep, Tasks};
use crate::effect::{PageLimits, StoreRead};
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

/// The shortest time between turns, so that keys with close deadlines share an entry. A key set
/// that is behind continues immediately.
const TURN_INTERVAL: Span = Span::from_millis(4);

/// The size of a page while few keys are due.
pub const PAGE_ROWS_MIN: u32 = 4;

/// A page with this many due rows holds back the next turn until it has committed.
const LARGE_PAGE_ROWS: usize = 32;

/// One page of the indexes is checked for every this many pages that are added, and for every page
/// of which more than this fraction was stale.
const GARBAGE_RATIO: usize = 4;

/// A row that the expiry of fields changes counts as this many keys, because it is a whole page.
const PAGE_COST: usize = 4;

/// The most sorted sets that wait for a sweep. A further one, like all after a failover, waits for
/// its next write.
const SWEEPS_MAX: usize = 1_024;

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
    /// The hashes whose fields are due (rule 86). The index is not read until they have had a turn.
    pub hashes: VecDeque<Key>,
    /// The rows that this turn has changed in hashes.
    hash_rows: usize,
    /// The sorted sets with many stale index entries (rule 53).
    sweeps: BTreeSet<Key>,
}

impl ExpiryProgress {
    /// Makes the next turn read the index from its start. A read in flight overwrites the cursor
    /// and `next`, but not `added`.
    pub fn rewind(&mut self) {
        self.added = Some(Expiry(0));
    }

    /// The index has a row with this deadline, possibly before the cursor.
    pub fn note_deadline(&mut self, deadline: Expiry) {
        self.added = Some(self.added.map_or(deadline, |it| it.min(deadline)));
    }

    fn next_deadline(&self) -> Option<Expiry> {
        let hashes = self.hashes.front().map(|_| Expiry(0));
        self.next.into_iter().chain(self.added).chain(hashes).min()
    }

    /// The entry `op` will change `rows` rows of a hash.
    pub fn on_fields_deleted(
        &mut self,
        set: KeySet,
        ctx: &mut ReplicaContext<'_>,
        rows: usize,
        op: Op,
    ) {
        if PAGE_COST * (self.hash_rows + rows) >= LARGE_PAGE_ROWS {
            ctx.pending.expiry.on_large_page_started(set, ctx.now);
            self.large_page = Some(op);
        }
    }

    /// Starts the next hash, unless the turn has done the work of a page of keys. The work of a
    /// hash is not known in advance.
    pub fn on_hash_done(&mut self, ctx: &mut ReplicaContext<'_>, rows: usize, tasks: &mut Tasks) {
        ctx.pending.expiry.charge(ctx.now, PAGE_COST * rows.max(1));
        self.hash_rows += rows.max(1);
        if self.hash_rows <= ctx.limits.index_page_rows_max as usize
            && let Some(key) = self.hashes.pop_front()
        {
            tasks.schedule(KeyUpkeep::EXPIRE_FIELDS, &key);
        }
    }

    /// Returns false if no hash is due.
    pub fn start_hashes(&mut self, ctx: &mut ReplicaContext<'_>, tasks: &mut Tasks) -> bool {
        if self.hashes.is_empty() {
            return false;
        }
        self.is_behind = true;
        self.on_hash_done(ctx, 0, tasks);
        true
    }

    pub fn note_sweep(&mut self, key: &Key) {
        if self.sweeps.len() < SWEEPS_MAX {
            self.sweeps.insert(Key::copy_from_slice(key));
        }
    }

    /// Each turn takes one step in one sorted set.
    pub fn start_sweep(&mut self, tasks: &mut Tasks) {
        if let Some(key) = self.sweeps.pop_first() {
            tasks.schedule(KeyUpkeep::SweepIndex, &key);
        }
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

    /// The earliest deadline of any key or lease, or a lower bound of it.
    pub fn next_expiry(&self, state: &ReplicaState, leases: &LeaseTable) -> Option<Expiry> {
        let deadlines = [self.next_deadline(), leases.next_deadline(), state.expiries.next()];
        deadlines.into_iter().flatten().min()
    }

    /// Notes the deadlines in an entry that has committed.
    pub fn on_committed(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        set: KeySet,
        entry: &ReplicationLogEntry,
    ) {
        if self.large_page.take_if(|op| *op <= entry.op).is_some() {
            ctx.pending.expiry.on_page_committed(set);
        }
        for change in entry.changes() {
            if change.value.is_some_and(|header| needs_sweep(change.kind, header)) {
                self.note_sweep(change.key);
            }
            let deadline = change.value.and_then(|header| next_field_deadline(change.kind, header));
            ctx.counters.field_ttl_writes += u64::from(deadline.is_some());
            if let Some(deadline) = change.expiration.deadline() {
                self.note_deadline(deadline);
            } else if is_index(change.key) {
                // The deadline of a hash's fields is only in this row.
                if let Some(deadline) = change.value.and_then(|_| deadline_of(change.key)) {
                    self.note_deadline(deadline);
                }
                let step = if change.value.is_some() { 1 } else { -1 };
                self.unchecked_rows = self.unchecked_rows.saturating_add_signed(step);
            }
        }
    }

    /// Requests a turn for eviction, or if something is due before housekeeping has run twice more.
    pub fn schedule(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        leases: &LeaseTable,
        is_evicting: bool,
    ) {
        let Some(clock) = ctx.clock.filter(|_| !self.is_reading) else { return };
        let remaining_ms = match self.next_expiry(state, leases) {
            _ if is_evicting || self.has_garbage(ctx) || !self.sweeps.is_empty() => 0,
            Some(deadline) => deadline.0.saturating_sub(clock.time.0),
            None => return,
        };
        if remaining_ms > ctx.timing.lease.as_millis() / 3 {
            return;
        }
        let pause = if self.is_behind || is_evicting { Span::ZERO } else { TURN_INTERVAL };
        let at = (ctx.now + Span::from_millis(remaining_ms)).max(self.last_turn + pause);
        if self.scheduled.is_none_or(|scheduled| at < scheduled) {
            ctx.pending.expiry.schedule(state.set, self.scheduled.replace(at), at);
        }
    }

    /// Starts a turn. Returns false if the index is still being read.
    pub fn start_turn(&mut self, now: Time) -> bool {
        self.scheduled = None;
        self.last_turn = now;
        self.is_behind = false;
        self.hash_rows = 0;
        !self.is_reading
    }

    /// Reads the index rows that are due, or else those that may be stale. `is_behind` means that
    /// more leases or keys of the TTL table are due than the turn has handled.
    pub fn read_index(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        is_behind: bool,
        reads: &mut PendingStoreReads,
    ) {
        self.is_behind = is_behind;
        let rows_max = ctx.limits.index_page_rows_max;
        let is_due = self.next_deadline().is_some_and(|deadline| deadline <= ctx.ttl_time());
        let (read, prefix, after, rows) = if is_due {
            if let Some(added) = self.added.take().filter(|_| !planted(Mutant::CursorNotRewound)) {
                let start = Key::from(IndexEntry::prefix(Expiration::At(added)));
                self.cursor = start.min(std::mem::take(&mut self.cursor));
            }
            let rows = (4 * self.due_rows).max(PAGE_ROWS_MIN).min(rows_max);
            (PendingStoreRead::DueRows, TTL_INDEX_PREFIX, self.cursor.clone(), rows)
        } else if self.has_garbage(ctx) {
            self.unchecked_rows -= GARBAGE_RATIO * rows_max as usize;
            let after = self.garbage_cursor.take().unwrap_or(Key::from_static(TTL_INDEX_PREFIX));
            (PendingStoreRead::GarbageCandidates, SYSTEM_PREFIX, after, rows_max)
        } else {
            return;
        };
        self.is_reading = true;
        ctx.pending.expiry.charge(ctx.now, rows as usize);
        let prefix = Key::from_static(prefix);
        let size = PageLimits::new(rows, ctx.limits.page_bytes_max);
        let token = reads.start(ctx, read);
        ctx.effect(StoreRead::Range { set: state.set, token, prefix, after: Some(after), size });
    }

    /// The store has read the TTL index from the cursor up to the key `through`.
    pub fn on_due_rows_read(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        rows: &[Row],
        through: Option<Key>,
        tasks: &mut Tasks,
        locks: &KeyLocks,
    ) {
        let now = ctx.ttl_time();
        let due = rows.partition_point(|row| deadline_of(&row.key) <= Some(now));
        self.is_reading = false;
        self.due_rows = due as u32;
        // A page that ends at a damaged range may end between two index rows (rule 76).
        let following = through.as_ref().map(|key| deadline_of(key).unwrap_or(Expiry(0)));
        self.next = rows.get(due).map_or(following, |row| deadline_of(&row.key));
        self.is_behind |= self.next.is_some_and(|next| next <= now);
        let last =
            through.filter(|_| due == rows.len()).or_else(|| Some(rows[..due].last()?.key.clone()));
        if let Some(last) = last {
            self.cursor = last;
        }
        // A key that is in use gets its own task, so that it does not delay the others.
        let entries = rows[..due].iter().filter_map(|row| IndexEntry::decode(&row.key, &row.value));
        let (free, used): (Vec<_>, Vec<_>) = entries.partition(|it| tasks.is_free(&it.key, locks));
        if free.len() >= LARGE_PAGE_ROWS {
            ctx.pending.expiry.on_large_page_started(state.set, ctx.now);
        }
        for entries in std::iter::once(free).chain(used.into_iter().map(|it| vec![it])) {
            if !entries.is_empty() {
                tasks.enqueue(Job::Index(entries, IndexPurpose::Expire));
            }
        }
    }

    pub fn on_garbage_candidates_read(
        &mut self,
        rows: &[Row],
        through: Option<Key>,
        tasks: &mut Tasks,
        locks: &KeyLocks,
    ) {
        // The pages of collections follow the indexes.
        self.garbage_cursor = through.filter(|key| is_index(key));
        self.is_reading = false;
        let entries = rows.iter().filter_map(|row| IndexEntry::decode(&row.key, &row.value));
        let entries: Vec<IndexEntry> = entries.filter(|it| tasks.is_free(&it.key, locks)).collect();
        if !entries.is_empty() {
            tasks.enqueue(Job::Index(entries, IndexPurpose::CollectGarbage));
        }
    }
}

fn deadline_of(index_row: &Key) -> Option<Expiry> {
    IndexEntry::decode(index_row, &Value::new())?.expiration.deadline()
}
