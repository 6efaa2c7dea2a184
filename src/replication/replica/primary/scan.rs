//! Range reads: pages of a scan, pages of the keys that changed after a revision, and counts.
//!
//! Like every read, a page is returned only if the leases are valid after the store has read it
//! (rule 2). The worker's `ScanScheduler` decides when the next page may start. A page omits the
//! system rows, and the keys of other keyspaces, which are contiguous too (rules 47 and 83).

use tandem_protocol::key_counts::KeyCounts;
use tandem_protocol::keyspace::{has_prefix, skip_hidden};
use tandem_protocol::message::{ChangeEvent, Command, Refusal, Rejection, Reply};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::{Expiration, Row, ScannedKey, ValueKind};
use tandem_protocol::system::{IndexEntry, PAGE_PREFIX, is_index, is_system, remove_notifications};
use tandem_protocol::types::{
    ChangedKeys, Key, Op, Position, Record, ReplicationLogEntry, Revision, Value,
};

use super::Primary;
use super::requests::{PendingStoreRead, QueuedRequest, RequestQueueKind, ScanProgress};
use super::resync::ChunkSender;
use super::task::{IndexPurpose, Job};
use super::watch::reply_with_position;
use crate::effect::{PageLimits, ReadToken, StoreRead};
use crate::replica::ReplicaContext;
use crate::replica::state::{ReplicaState, remaining_ttl_ms};

/// A store that has lost its counts must scan first. Further counts are refused in the meantime.
const PENDING_COUNTS_MAX: usize = 32;

/// A read skips up to 1,024 tombstones, so this bounds the work of one request.
const EMPTY_READS_MAX: u8 = 16;

impl Primary {
    /// Starts the first queued range read, when the `ScanScheduler` gives this key set its turn.
    pub fn start_queued_scan(&mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) {
        self.requests.queue.on_scan_turn();
        // `admit_queued` asks for another turn once the leases are back.
        if !self.serves_reads(ctx.now, ctx.timing) {
            return;
        }
        let first = self.requests.queue.pop_if(RequestQueueKind::Scans, |_| true);
        self.requests.queue.schedule_scans(ctx, state.set);
        if let Some(queued) = first {
            self.start_scan(state, ctx, queued);
        }
    }

    pub(super) fn start_scan(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
    ) {
        let set = state.set;
        let committed = state.log.committed();
        let limits = ctx.limits;
        let page = |items_max: u32, bytes_max: u32, keys_only| PageLimits {
            items_max: items_max.clamp(1, limits.page_items_max),
            bytes_max: bytes_max.clamp(1, ctx.pending.scans.page_bytes(limits.page_bytes_max)),
            keys_only,
        };
        let (prefix, after, size) = match queued.request.command {
            Command::Scan { .. } | Command::LeaseKeys { .. }
                if queued.scan == ScanProgress::New && is_blocked(state, &queued, committed) =>
            {
                ctx.counters.transactions.lock_waits += 1;
                return self.requests.blocked_scans.push(ctx, committed, queued);
            }
            Command::Scan { ref prefix, ref after, items_max, bytes_max, keys_only, .. } => {
                (prefix.clone(), after.clone(), page(items_max, bytes_max, keys_only))
            }
            Command::ScanRows { ref after, items_max, bytes_max, .. } => {
                (Key::new(), after.clone(), page(items_max, bytes_max, false))
            }
            Command::LeaseKeys { lease, ref after, .. } => {
                let expiration = Expiration::WithLease(lease);
                // The continuation of a page has an index row instead of a user's key.
                let row_key = |key: &Key| {
                    let entry = IndexEntry { key: key.clone(), expiration };
                    if is_index(key) { entry.key } else { entry.row_key() }
                };
                let prefix = IndexEntry::prefix(expiration).into();
                (prefix, after.as_ref().map(row_key), page(u32::MAX, u32::MAX, false))
            }
            Command::Changes { after, items_max, bytes_max, .. } => {
                if after.loss_epoch != state.loss_epoch() || after.op > committed {
                    return ctx.reply(queued.handle, changes_forgotten(state.position()));
                }
                let items_max = items_max.clamp(1, limits.changes_items_max);
                let bytes_max = bytes_max.clamp(1, limits.page_bytes_max);
                let token = self.start_page(ctx, queued, committed);
                let span = (after.op, committed);
                let after_key = None;
                return ctx.effect(StoreRead::Changes {
                    set,
                    token,
                    span,
                    after_key,
                    items_max,
                    bytes_max,
                });
            }
            // `on_watch` queues only a request for the current position.
            Command::Watch { .. } | Command::WatchRows { .. } => {
                return reply_with_position(state, ctx, &queued);
            }
            command => unreachable!("{} is not a range read", command.name()),
        };
        let token = self.start_page(ctx, queued, committed);
        ctx.effect(StoreRead::Range { set, token, prefix, after, size });
    }

    /// Queues the scans whose intents have been resolved. They do not wait for later intents.
    #[inline]
    pub(super) fn resume_scans(&mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) {
        if self.requests.blocked_scans.is_empty() {
            return;
        }
        for (_, mut queued) in
            self.requests.blocked_scans.extract(|&arrival, it| !is_blocked(state, it, arrival))
        {
            queued.scan = ScanProgress::Unblocked;
            self.requests.queue.push(ctx, queued);
        }
    }

    fn start_page(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
        committed: Op,
    ) -> ReadToken {
        ctx.pending.scans.on_page_started(ctx.now);
        let started_at = match queued.scan {
            ScanProgress::New | ScanProgress::Unblocked => committed,
            ScanProgress::Continued { read_at, .. } => read_at,
        };
        self.requests
            .reads
            .start(ctx, PendingStoreRead::Scan { queued: Box::new(queued), started_at })
    }

    /// The store has read the records up to the key `through`, for any purpose.
    pub fn on_range_done(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        token: ReadToken,
        applied: Op,
        records: Vec<Row>,
        through: Option<Key>,
    ) {
        let locks = self.tables.transactions.locks();
        match self.requests.reads.finish(token) {
            Some(PendingStoreRead::Scan { queued, .. }) if !self.may_return_read(ctx) => {
                self.requests.queue.push(ctx, *queued);
            }
            Some(PendingStoreRead::Scan { queued, started_at }) => {
                // A page has the position of the state that its first read saw (rule 2).
                let is_first = !matches!(queued.scan, ScanProgress::Continued { .. });
                let read_at = if is_first && !planted(Mutant::PageDatedAtStart) {
                    applied.min(state.log.committed()).max(started_at)
                } else {
                    started_at
                };
                self.finish_page(state, ctx, *queued, read_at, records, through);
            }
            Some(PendingStoreRead::RangeChunk { chunk, after }) => {
                if let Some(chunks) = ChunkSender::after_read(
                    state,
                    chunk,
                    &mut self.followers,
                    &mut self.requests.reads,
                ) {
                    chunks.send_range_chunk(ctx, chunk, after, records, through);
                }
            }
            Some(PendingStoreRead::RevokedKeys { queued }) if !self.can_append(state, ctx) => {
                ctx.refuse(queued.handle, Refusal::Busy);
            }
            Some(PendingStoreRead::RevokedKeys { queued }) => {
                let entries =
                    records.iter().filter_map(|row| IndexEntry::decode(&row.key, &row.value));
                let purpose = IndexPurpose::Revoke { queued, resume_after: through };
                self.submit(state, ctx, Job::Index(entries.collect(), purpose));
            }
            Some(PendingStoreRead::DueRows) => {
                let tasks = &mut self.requests.tasks;
                self.expiry.on_due_rows_read(state, ctx, &records, through, tasks, locks);
                self.schedule_expiry(state, ctx);
            }
            Some(PendingStoreRead::GarbageCandidates) => {
                let tasks = &mut self.requests.tasks;
                self.expiry.on_garbage_candidates_read(&records, through, tasks, locks);
                self.schedule_expiry(state, ctx);
            }
            Some(PendingStoreRead::EvictionCandidates) => {
                self.eviction.on_read(state, ctx, &records, through);
                self.schedule_expiry(state, ctx);
            }
            Some(PendingStoreRead::NamespaceKeys) => {
                let requests = &mut self.requests;
                let is_free = |key: &Key| {
                    requests.tasks.is_free(key, locks) && !requests.reservations.is_reserved(key)
                };
                if let Some(job) = self.purge.on_read(ctx, &records, through, is_free) {
                    requests.tasks.enqueue(job);
                }
                self.schedule_expiry(state, ctx);
            }
            Some(PendingStoreRead::ReservedKeys) => {
                self.on_reserved_keys_read(state, ctx, records, through);
            }
            Some(PendingStoreRead::OrphanSearch) => self.orphans.on_index_read(&records, through),
            Some(
                PendingStoreRead::Point { .. }
                | PendingStoreRead::Count { .. }
                | PendingStoreRead::TaskRow { .. }
                | PendingStoreRead::TaskPage { .. }
                | PendingStoreRead::GarbagePage(_)
                | PendingStoreRead::PolledKey { .. }
                | PendingStoreRead::DeltaChunk { .. },
            )
            | None => {}
        }
        self.run_tasks(state, ctx);
    }

    fn finish_page(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
        read_at: Op,
        mut rows: Vec<Row>,
        through: Option<Key>,
    ) {
        let command = &queued.request.command;
        let is_hidden = |key: &Key| match command {
            Command::Scan { prefix, .. } => is_system(key) || !has_prefix(key, prefix),
            Command::ScanRows { .. } => is_index(key),
            _ => false,
        };
        rows.retain(|row| !is_hidden(&row.key));
        // The store found only tombstones or hidden rows, and a client would take an empty page for
        // the last.
        if let Some(through) = through.as_ref().filter(|_| rows.is_empty()) {
            let through = match command {
                Command::Scan { prefix, .. } => skip_hidden(through.clone(), prefix),
                // The pages of collections follow the index rows, and a backup needs them.
                _ if is_hidden(through) => Key::from_static(PAGE_PREFIX).max(through.clone()),
                _ => through.clone(),
            };
            let may_skip = matches!(
                command,
                Command::Scan { may_skip: true, .. } | Command::ScanRows { may_skip: true, .. }
            );
            if may_skip && empty_reads(&queued) >= EMPTY_READS_MAX {
                let position = state.position_at(read_at);
                return ctx.reply(queued.handle, Reply::Skipped { position, through });
            }
            return self.continue_scan(ctx, queued, read_at, Some(through));
        }
        let bytes = rows.iter().map(|it| it.key.len() + it.value.len()).sum();
        ctx.pending.scans.on_page_sent(rows.len(), bytes);
        let position = state.position_at(read_at);
        let more = through.is_some();
        let now = ctx.ttl_time();
        let reply = match command {
            Command::ScanRows { .. } => {
                let event = |Row { key, mut value, revision, expiration, kind }| {
                    remove_notifications(&key, &mut value);
                    let deadline = expiration.deadline().or(state.expiries.of(&key));
                    let ttl_ms = deadline.map(|it| remaining_ttl_ms(it, now));
                    let lease = expiration.lease();
                    let value = Some(value);
                    ChangeEvent { key, value, revision, age_ms: 0, ttl_ms, lease, kind }
                };
                let rows = rows.into_iter().map(event).collect();
                Reply::Rows { position, ttl_clock: now, rows, more }
            }
            Command::LeaseKeys { .. } => {
                let entries =
                    rows.iter().filter_map(|row| IndexEntry::decode(&row.key, &row.value));
                let record = |it: IndexEntry| ScannedKey {
                    key: it.key,
                    value: Value::new(),
                    revision: Revision::default(),
                    kind: ValueKind::String,
                };
                let records = entries.map(record).collect();
                Reply::Page { position, records, more, keys_only: true }
            }
            _ => {
                let keys_only = matches!(command, Command::Scan { keys_only: true, .. });
                let record = |row: Row| ScannedKey {
                    kind: if keys_only { row.kind.visible() } else { row.kind },
                    ..row.into()
                };
                Reply::Page {
                    position,
                    records: rows.into_iter().map(record).collect(),
                    keys_only,
                    more,
                }
            }
        };
        ctx.reply(queued.handle, reply);
    }

    /// Queues the rest of a page, so that other requests run in between.
    fn continue_scan(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        scan: QueuedRequest,
        read_at: Op,
        scanned_through: Option<Key>,
    ) {
        let reads = empty_reads(&scan).saturating_add(1);
        let mut next = QueuedRequest::new(ctx, scan.handle, scan.request);
        next.scan = ScanProgress::Continued { read_at, reads };
        if let Command::Scan { after, .. }
        | Command::ScanRows { after, .. }
        | Command::LeaseKeys { after, .. } = &mut next.request.command
        {
            *after = scanned_through;
        }
        self.requests.queue.push(ctx, next);
    }

    /// The store has read changed keys, for a client or a resync. `changes` is `None` if the store
    /// no longer knows all of them.
    pub fn on_changes_done(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        token: ReadToken,
        changes: Option<ChangedKeys>,
    ) {
        match self.requests.reads.finish(token) {
            Some(PendingStoreRead::Scan { queued, .. }) if !self.may_return_read(ctx) => {
                self.requests.queue.push(ctx, *queued);
            }
            Some(PendingStoreRead::Scan { queued, started_at }) => {
                let position = state.position_at(started_at);
                // A client resumes after an op, so it cannot get a part of one.
                let is_partial = |changes: &ChangedKeys| {
                    matches!(queued.request.command, Command::Changes { after, .. }
                        if changes.through == after.op && changes.last_key().is_some())
                };
                let changes = changes.filter(|changes| !is_partial(changes));
                let Some(ChangedKeys { mut records, mut deleted, through: ends }) = changes else {
                    return ctx.reply(queued.handle, changes_forgotten(position));
                };
                records.retain(|row| has_prefix(&row.key, b""));
                deleted.retain(|key| has_prefix(key, b""));
                if let Some(&Row { kind, .. }) = records.iter().find(|it| it.kind.is_collection()) {
                    return ctx.refuse(queued.handle, Refusal::WrongKind { kind });
                }
                deleted.retain(|key| !ReplicationLogEntry::is_no_op_key(key) && !is_system(key));
                let visible = records.into_iter().filter(|row| !is_system(&row.key));
                let records = visible.map(Record::from).collect();
                ctx.reply(queued.handle, Reply::Changes { position, ends, records, deleted });
            }
            Some(PendingStoreRead::DeltaChunk { chunk }) => {
                if let Some(chunks) = ChunkSender::after_read(
                    state,
                    chunk,
                    &mut self.followers,
                    &mut self.requests.reads,
                ) {
                    chunks.send_delta_chunk(ctx, chunk, changes);
                }
            }
            Some(_) | None => {}
        }
    }

    /// Counts the keys in constant time (rule 59). A count is admitted like a point read, and waits
    /// for write intents like a scan.
    pub(super) fn start_count(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
    ) {
        let started_at = state.log.committed();
        if queued.scan == ScanProgress::New && is_blocked(state, &queued, started_at) {
            ctx.counters.transactions.lock_waits += 1;
            return self.requests.blocked_scans.push(ctx, started_at, queued);
        }
        if self.requests.reads.counts() >= PENDING_COUNTS_MAX {
            return ctx.refuse(queued.handle, Refusal::Busy);
        }
        let read = PendingStoreRead::Count { queued: Box::new(queued), started_at };
        let token = self.requests.reads.start(ctx, read);
        ctx.effect(StoreRead::Count { set: state.set, token });
    }

    /// The store has read its counts, as of the start of the read.
    pub fn on_count_done(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        token: ReadToken,
        counts: &KeyCounts,
    ) {
        let Some(PendingStoreRead::Count { queued, started_at }) =
            self.requests.reads.finish(token)
        else {
            return;
        };
        if !self.may_return_read(ctx) {
            return self.requests.queue.push(ctx, *queued);
        }
        let mut keys = match queued.request.command {
            Command::Count { database: Some(database), .. } => counts.get(database),
            _ => counts.shared_total(),
        };
        if planted(Mutant::CountIncludesWindow) {
            keys += state.log.window_ops() as u64;
        }
        ctx.reply(queued.handle, Reply::Count { position: state.position_at(started_at), keys });
    }
}

fn empty_reads(scan: &QueuedRequest) -> u8 {
    if let ScanProgress::Continued { reads, .. } = scan.scan { reads } else { 0 }
}

/// Whether a scan or a count could miss a transaction whose intent had committed at the op
/// `arrival` (rule 37).
fn is_blocked(state: &ReplicaState, scan: &QueuedRequest, arrival: Op) -> bool {
    match &scan.request.command {
        Command::Scan { prefix, after, .. } => {
            state.resident.has_lock_in(prefix, after.as_deref(), arrival)
                && !planted(Mutant::ScanMissesNewKey)
        }
        Command::Count { database, .. } => {
            state.resident.has_lock_in(database.unwrap_or_default().prefix(), None, arrival)
                && !planted(Mutant::CountPassesIntent)
        }
        Command::LeaseKeys { lease, .. } => {
            let prefix = IndexEntry::prefix(Expiration::WithLease(*lease));
            state.resident.has_lock_in(&prefix, None, arrival)
        }
        _ => false,
    }
}

/// The reply to a request for changes that the history does not cover.
pub fn changes_forgotten(position: Position) -> Reply {
    Reply::Rejected { position, reason: Rejection::ChangesForgotten }
}
