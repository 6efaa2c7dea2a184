//! Range reads: pages of a scan, and pages of the keys that changed after a revision.
//!
//! Like every read, a page is returned only if the leases are valid after the store has read it
//! (rule 2). The worker's `ScanScheduler` decides when the next page may start.

use tandem_protocol::message::{Command, Rejection, Reply};
use tandem_protocol::row::Row;
use tandem_protocol::types::{ChangedKeys, Key, Op, Position, Record, ReplicationLogEntry};

use super::Primary;
use super::requests::{PendingStoreRead, QueuedRequest, RequestQueueKind};
use super::watch::reply_with_position;
use crate::effect::{PageLimits, ReadToken, StoreRead};
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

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
        let (set, committed, limits) = (state.set, state.log.committed(), ctx.limits);
        match queued.request.command {
            Command::Scan { ref prefix, ref after, items_max, bytes_max, keys_only, .. } => {
                let size = PageLimits {
                    items_max: items_max.clamp(1, limits.page_items_max),
                    bytes_max: bytes_max
                        .clamp(1, ctx.pending.scans.page_bytes(limits.page_bytes_max)),
                    keys_only,
                };
                let (prefix, after) = (prefix.clone(), after.clone());
                let token = self.start_page(ctx, queued, committed);
                ctx.effect(StoreRead::Range { set, token, prefix, after, size });
            }
            Command::Changes { after, items_max, bytes_max, .. } => {
                if after.loss_epoch != state.loss_epoch() || after.op > committed {
                    return ctx.reply(queued.handle, changes_forgotten(state.position()));
                }
                let items_max = items_max.clamp(1, limits.changes_items_max);
                let bytes_max = bytes_max.clamp(1, limits.page_bytes_max);
                let (token, span) =
                    (self.start_page(ctx, queued, committed), (after.op, committed));
                ctx.effect(StoreRead::Changes { set, token, span, items_max, bytes_max });
            }
            // `on_watch` queues only a request for the current position.
            Command::Watch { .. } => reply_with_position(state, ctx, queued.handle),
            command => unreachable!("{} is not a range read", command.name()),
        }
    }

    fn start_page(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
        committed: Op,
    ) -> ReadToken {
        ctx.pending.scans.on_page_started(ctx.now);
        let started_at = queued.scan_started_at.unwrap_or(committed);
        self.requests
            .reads
            .start(ctx, PendingStoreRead::Scan { queued: Box::new(queued), started_at })
    }

    /// The store has read the records up to the key `through`, for a scan or a resync.
    pub fn on_range_done(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        token: ReadToken,
        records: Vec<Row>,
        through: Option<Key>,
    ) {
        match self.requests.reads.finish(token) {
            Some(PendingStoreRead::Scan { queued, .. }) if !self.may_return_read(ctx) => {
                self.requests.queue.push(ctx, *queued);
            }
            // The store found only tombstones, and a client would take an empty page for the last.
            Some(PendingStoreRead::Scan { queued, started_at })
                if records.is_empty() && through.is_some() =>
            {
                self.continue_scan(ctx, *queued, started_at, through);
            }
            Some(PendingStoreRead::Scan { queued, started_at }) => {
                ctx.pending
                    .scans
                    .on_page_sent(records.iter().map(|it| it.key.len() + it.value.len()).sum());
                let position = state.position_at(started_at);
                let records = records.into_iter().map(Record::from).collect();
                ctx.reply(
                    queued.handle,
                    Reply::Page { position, records, more: through.is_some() },
                );
            }
            Some(PendingStoreRead::RangeChunk { chunk, after }) => {
                self.send_range_chunk(state, ctx, chunk, after, records, through);
            }
            Some(
                PendingStoreRead::Point { .. }
                | PendingStoreRead::Evaluation { .. }
                | PendingStoreRead::TransactionKey
                | PendingStoreRead::DeltaChunk { .. },
            )
            | None => {}
        }
    }

    /// Queues the rest of a page, so that other requests run in between.
    fn continue_scan(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        scan: QueuedRequest,
        started_at: Op,
        scanned_through: Option<Key>,
    ) {
        let mut next = QueuedRequest::new(ctx, scan.handle, scan.request);
        next.scan_started_at = Some(started_at);
        if let Command::Scan { after, .. } = &mut next.request.command {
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
                let Some(ChangedKeys { records, mut deleted, through: ends }) = changes else {
                    return ctx.reply(queued.handle, changes_forgotten(position));
                };
                let records = records.into_iter().map(Record::from).collect();
                deleted.retain(|key| !ReplicationLogEntry::is_no_op_key(key));
                ctx.reply(queued.handle, Reply::Changes { position, ends, records, deleted });
            }
            Some(PendingStoreRead::DeltaChunk { chunk, after }) => {
                self.send_delta_chunk(state, ctx, chunk, after, changes);
            }
            Some(
                PendingStoreRead::Point { .. }
                | PendingStoreRead::Evaluation { .. }
                | PendingStoreRead::TransactionKey
                | PendingStoreRead::RangeChunk { .. },
            )
            | None => {}
        }
    }
}

/// The reply to a request for changes that the history does not cover.
pub fn changes_forgotten(position: Position) -> Reply {
    Reply::Rejected { position, reason: Rejection::ChangesForgotten }
}
