//! Sends the data of one attempt of a resync: its outcomes, its changed keys and its ranges.
//!
//! ```text
//!   no base:          Records(first key) ... Records(last key)
//!   stale replica:    Changes(base) ... Changes(start of the stream)
//!   partial replica:  Changes(base) ... Changes(start of the stream), Records(end of the base) ...
//! ```

use std::collections::VecDeque;

use tandem_protocol::damage::{DamagedRange, KeyRange};
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::{PeerMessage, RepairMessage, ResyncBase, ResyncFlowState};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::Row;
use tandem_protocol::system::is_system;
use tandem_protocol::time::Time;
use tandem_protocol::types::{ChangedKeys, CopyRunId, Key, LinkId, LogEntryId, Member, Op};

use super::{Resync, ResyncStage};
use crate::effect::{
    DamagedChanges, DamagedPage, PageLimits, PeerChannel, StoreRead, WorkerEffect, WorkerEvent,
};
use crate::replica::ReplicaContext;
use crate::replica::primary::progress::{FollowerProgress, Followers};
use crate::replica::primary::requests::{PendingStoreRead, PendingStoreReads};
use crate::replica::state::ReplicaState;
use crate::space_claims::BURST_BYTES_MIN;

/// The size limit of `RepairMessage::DamagedKeys`. If more changes are lost, the resync is full.
const LOST_KEYS_BYTES_MAX: usize = 128 << 10;

/// A chunk of changes has few keys, because each needs a separate read. So this many of them may
/// take the place of one full chunk in flight, within its size.
const SMALL_CHUNKS_PER_CHUNK: u32 = 16;

/// The flow control of the chunks: one read from the store at a time, and a few chunks in flight.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub(super) struct ChunkFlowControl {
    cursor: ResyncCursor,
    is_reading: bool,
    is_exhausted: bool,
    /// The size of each unacknowledged chunk.
    in_flight: VecDeque<usize>,
}

/// Where the next chunk starts.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
enum ResyncCursor {
    /// The records after this key, or from the first key.
    Records(Option<Key>),
    Changes(ChangeCursor),
}

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct ChangeCursor {
    /// The changes up to this op have been read.
    after: Op,
    /// So have those of the next op, up to this key.
    after_key: Option<Key>,
    /// The end of the last chunk. A later attempt continues from there, so this stays behind
    /// `after` until the learner is told of the lost changes.
    reported: Op,
}

/// Identifies the read of a chunk from the store.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct ChunkRead {
    learner: Member,
    resync: CopyRunId,
    /// The commit point when the read started.
    read_at: Op,
}

impl ChunkRead {
    pub fn learner(&self) -> Member {
        self.learner
    }
}

impl ChunkFlowControl {
    fn starting_from(base: Option<&ResyncBase>) -> ChunkFlowControl {
        let cursor = base.map_or(ResyncCursor::Records(None), |&ResyncBase { after, .. }| {
            ResyncCursor::Changes(ChangeCursor { after, after_key: None, reported: after })
        });
        let in_flight = VecDeque::new();
        ChunkFlowControl { cursor, is_reading: false, is_exhausted: false, in_flight }
    }

    pub(super) fn awaits_ack(&self) -> bool {
        !self.in_flight.is_empty()
    }

    fn may_read(&self, limits: &ServerLimits) -> bool {
        let count = self.in_flight.len() as u32;
        let others = limits.chunks_in_flight_max.saturating_sub(1);
        let are_small = matches!(self.cursor, ResyncCursor::Changes(_))
            && count < SMALL_CHUNKS_PER_CHUNK
            && self.in_flight.iter().sum::<usize>()
                < others as usize * limits.chunk_bytes_max as usize;
        !self.is_reading && !self.is_exhausted && (count <= others || are_small)
    }
}

impl Resync {
    /// Records that a chunk with these rows is sent, and that the next one starts at `next`.
    fn on_chunk_sent(&mut self, next: ResyncCursor, is_last: bool, rows: &[Row], deleted: &[Key]) {
        let row_bytes = rows.iter().map(|row| row.key.len() + row.value.len());
        let bytes: usize = row_bytes.chain(deleted.iter().map(Key::len)).sum();
        self.copied.keys += (rows.len() + deleted.len()) as u64;
        self.copied.bytes += bytes as u64;
        if let Some(chunks) = self.chunks() {
            (chunks.cursor, chunks.is_exhausted) = (next, is_last);
            chunks.in_flight.push_back(bytes);
        }
    }

    fn on_range_sent(&mut self, through: Option<&Key>, rows: &[Row]) {
        self.on_chunk_sent(ResyncCursor::Records(through.cloned()), through.is_none(), rows, &[]);
        self.copied.base = None;
    }
}

/// Sends the data of one resync, after its start.
pub struct ChunkSender<'a> {
    resync: &'a mut Resync,
    state: &'a ReplicaState,
    learner: Member,
    link: LinkId,
    is_full_for_ranges: bool,
    is_full_for_changes: bool,
    last_heard: &'a mut Time,
    reads: &'a mut PendingStoreReads,
}

impl<'a> ChunkSender<'a> {
    /// `None` unless `follower` is a learner whose link is up.
    pub fn new(
        state: &'a ReplicaState,
        learner: Member,
        follower: &'a mut FollowerProgress,
        reads: &'a mut PendingStoreReads,
    ) -> Option<Self> {
        let is_full = follower.is_full();
        let awaits_measurement = follower.awaits_measurement();
        let lacks_reserve =
            follower.is_exhausted || follower.free_space.is_some_and(|free| free.with_reserve == 0);
        let FollowerProgress { link, resync, last_heard, .. } = follower;
        let resync = resync.as_mut()?;
        // As with writes, the reserve covers what is less than a burst (rule 16).
        let is_burst = resync.copied.bytes >= BURST_BYTES_MIN as u64;
        // It also covers the writes that a returning replica has missed. Otherwise a full server
        // that restarts could never rejoin (rule 80).
        let is_full_for_changes = lacks_reserve && is_burst;
        let ranges_use_reserve = state.log.committed() == Op(0)
            || planted(Mutant::RangeSentToFullLearner) && resync.base.is_some();
        let is_full_for_ranges = if ranges_use_reserve {
            is_full_for_changes
        } else {
            is_full || awaits_measurement && is_burst
        };
        let link = (*link)?;
        Some(ChunkSender {
            resync,
            state,
            learner,
            link,
            is_full_for_ranges,
            is_full_for_changes,
            last_heard,
            reads,
        })
    }

    /// Ends the read of a chunk. `None` if its attempt is no longer running.
    pub fn after_read(
        state: &'a ReplicaState,
        chunk: ChunkRead,
        followers: &'a mut Followers,
        reads: &'a mut PendingStoreReads,
    ) -> Option<Self> {
        let follower =
            followers.get_mut(chunk.learner).filter(|it| it.is_resyncing(chunk.resync))?;
        let sender = Self::new(state, chunk.learner, follower, reads)?;
        sender.resync.chunks()?.is_reading = false;
        Some(sender)
    }

    /// Accepts the learner's `base` if all of its writes are in this replica's history.
    pub fn on_base(self, base: ResyncBase) {
        let is_shared = |write: &LogEntryId| self.state.log.id_of(write.op) == Some(*write);
        if (base.writes.iter().all(is_shared) || planted(Mutant::BaseByOpAlone))
            && matches!(self.resync.stage, ResyncStage::Starting { .. })
            && base.after <= self.resync.stream_start
        {
            self.resync.base = Some(base);
        }
    }

    /// Starts to copy when a learner has acknowledged the start of the resync, with its reply to
    /// a message that was `sent` at this time. Chunks can overtake the replication stream.
    pub fn on_ack(self, ctx: &mut ReplicaContext<'_>, sent: Time) {
        if let ResyncStage::Starting { has_ttl_table } = self.resync.stage
            && (!has_ttl_table || sent > self.resync.started_at)
        {
            self.resync.stage = ResyncStage::Outcomes { through: Op(0) };
            self.copy_outcomes(ctx);
        }
    }

    /// Sends the next page of the outcomes that the replication stream lacks. After the last page,
    /// starts the chunks.
    pub fn copy_outcomes(self, ctx: &mut ReplicaContext<'_>) {
        let ResyncStage::Outcomes { through } = self.resync.stage else { return };
        let set = self.state.set;
        let bytes_max = ctx.limits.chunk_bytes_max as usize;
        let outcomes = self.state.outcomes.page(through, self.resync.stream_start, bytes_max);
        if let Some(last) = outcomes.last()
            && !planted(Mutant::OutcomesNotCopied)
        {
            self.resync.stage = ResyncStage::Outcomes { through: last.position.op };
            let message = PeerMessage::CopyOutcomes { set, run: self.resync.id, outcomes };
            return ctx.send(self.link, set, message);
        }
        let chunks = ChunkFlowControl::starting_from(self.resync.base.as_ref());
        self.resync.stage = ResyncStage::Sending(chunks);
        self.resume(ctx);
    }

    /// Restarts the progress timer, and reads the next chunk.
    pub fn resume(self, ctx: &mut ReplicaContext<'_>) {
        self.resync.last_progress = ctx.now;
        self.read_next_chunk(ctx);
    }

    /// The learner pauses or resumes the current attempt (rule 60).
    pub fn on_flow(self, ctx: &mut ReplicaContext<'_>, flow: ResyncFlowState) {
        if !planted(Mutant::ResyncPauseIgnored) {
            self.resync.flow = flow;
        }
        if !planted(Mutant::ResyncNotResumed) {
            self.resume_after_pause(ctx);
        }
    }

    /// Reads the next chunk, unless the resync is still paused.
    pub fn resume_after_pause(self, ctx: &mut ReplicaContext<'_>) {
        // A pause is not a stall, but frequent pauses must not hide the loss of a chunk.
        if self.resync.chunks().is_some_and(|it| !it.awaits_ack()) {
            self.resync.last_progress = ctx.now;
        }
        self.read_next_chunk(ctx);
    }

    /// Reads the next chunk if flow control allows it. A full learner pauses the resync.
    fn read_next_chunk(self, ctx: &mut ReplicaContext<'_>) {
        let ChunkSender { resync, state, learner, link, reads, .. } = self;
        let ResyncStage::Sending(chunks) = &mut resync.stage else { return };
        let is_full = match chunks.cursor {
            ResyncCursor::Records(_) => self.is_full_for_ranges,
            ResyncCursor::Changes(_) => self.is_full_for_changes,
        };
        if is_full || resync.flow != ResyncFlowState::Running || !chunks.may_read(ctx.limits) {
            return;
        }
        chunks.is_reading = true;
        let set = state.set;
        let chunk = ChunkRead { learner, resync: resync.id, read_at: state.log.committed() };
        let items_max = ctx.limits.chunk_items_max;
        let bytes_max = ctx.limits.chunk_bytes_max;
        match chunks.cursor.clone() {
            ResyncCursor::Records(after) => {
                let token =
                    reads.start(ctx, PendingStoreRead::RangeChunk { chunk, after: after.clone() });
                let size = PageLimits::new(items_max, bytes_max);
                ctx.effect(StoreRead::Range { set, token, prefix: Key::new(), after, size });
            }
            ResyncCursor::Changes(cursor)
                if cursor.after == resync.changes_end && !resync.lost_keys.is_empty() =>
            {
                chunks.is_reading = false;
                let after = cursor.reported;
                resync.on_chunk_sent(ResyncCursor::Changes(cursor), true, &[], &[]);
                let keys = std::mem::take(&mut resync.lost_keys).into_iter().collect();
                let run = chunk.resync;
                let read_at = chunk.read_at;
                let message = RepairMessage::DamagedKeys { run, after, read_at, keys };
                let lane = PeerChannel::Bulk(set);
                let message = PeerMessage::repair(set, message);
                ctx.effect(WorkerEffect::SendPeer { link, lane, message });
            }
            ResyncCursor::Changes(ChangeCursor { after, after_key, .. }) => {
                let token = reads.start(ctx, PendingStoreRead::DeltaChunk { chunk });
                let span = (after, resync.changes_end);
                let items_max = items_max.min(ctx.limits.changes_items_max);
                ctx.effect(StoreRead::Changes {
                    set,
                    token,
                    span,
                    after_key,
                    items_max,
                    bytes_max,
                });
            }
        }
    }

    /// Sends the records with `after < key <= through` that the store has read.
    pub fn send_range_chunk(
        self,
        ctx: &mut ReplicaContext<'_>,
        chunk: ChunkRead,
        after: Option<Key>,
        mut records: Vec<Row>,
        through: Option<Key>,
    ) {
        if planted(Mutant::SystemRowsNotTransferred) {
            records.retain(|row| !is_system(&row.key));
        }
        self.resync.on_range_sent(through.as_ref(), &records);
        let set = self.state.set;
        let ChunkRead { resync: run, read_at, .. } = chunk;
        let message = PeerMessage::CopyChunk { set, run, after, through, read_at, records };
        self.send(ctx, message);
    }

    /// Passes a damaged page on, so that the learner does not take its rows for complete (rule 76).
    pub fn send_damaged_chunk(
        self,
        ctx: &mut ReplicaContext<'_>,
        chunk: ChunkRead,
        after: Option<Key>,
        DamagedPage { newest, rows, through }: DamagedPage,
    ) {
        self.resync.on_range_sent(through.as_ref(), &rows);
        let ChunkRead { resync: run, read_at, .. } = chunk;
        let range = DamagedRange { keys: KeyRange { after, through }, newest };
        let message = RepairMessage::DamagedChunk { run, range, read_at, rows };
        let set = self.state.set;
        self.send(ctx, PeerMessage::repair(set, message));
    }

    /// Sends what is left of the next changes. The learner keeps its other rows of the damaged
    /// ranges, which may be the only intact ones (rule 76).
    pub fn send_damaged_changes(
        self,
        ctx: &mut ReplicaContext<'_>,
        chunk: ChunkRead,
        DamagedChanges { intact, lost }: DamagedChanges,
    ) {
        // An intact row may be outdated, if a later change in the replication stream is lost.
        self.resync.changes_end = self.state.log.committed();
        if !planted(Mutant::LostChangeIgnored) {
            self.resync.lost_keys.extend(lost);
        }
        let lost_keys = &self.resync.lost_keys;
        let sizes = lost_keys.keys().map(|key| key.len() + size_of::<(Key, Op)>());
        // The lost keys are the last chunk, so no ranges can follow them.
        let lacks_ranges = self.resync.base.as_ref().is_some_and(|base| base.through.is_some());
        let fits = sizes.sum::<usize>() <= if lacks_ranges { 0 } else { LOST_KEYS_BYTES_MAX };
        self.send_delta_chunk(ctx, chunk, fits.then_some(intact));
    }

    /// Sends the next changes. Falls back to a full resync if the store no longer knows them.
    pub fn send_delta_chunk(
        self,
        ctx: &mut ReplicaContext<'_>,
        chunk: ChunkRead,
        changes: Option<ChangedKeys>,
    ) {
        let set = self.state.set;
        let ChunkRead { resync: run, read_at, .. } = chunk;
        let Resync { stage, base, lost_keys, changes_end, copied, .. } = &mut *self.resync;
        let (ResyncStage::Sending(chunks), Some(base)) = (stage, base) else { return };
        let ResyncCursor::Changes(cursor) = chunks.cursor.clone() else { return };
        let Some(changes) = changes else {
            chunks.cursor = ResyncCursor::Records(None);
            return self.read_next_chunk(ctx);
        };
        let last_key = changes.last_key().cloned();
        let ChangedKeys { mut records, mut deleted, through: read_through } = changes;
        for key in records.iter().map(|row| &row.key).chain(&deleted) {
            lost_keys.remove(key);
        }
        // A later chunk or the stream has a row that a later op has changed again, and the ranges
        // have the rows beyond the base.
        let last_op = read_through.max(cursor.after.next());
        let is_superseded = |row: &Row| last_op < row.revision.op && row.revision.op <= read_at;
        let is_in_base = |key: &Key| base.through.as_ref().is_none_or(|through| key <= through);
        records.retain(|row| is_in_base(&row.key) && !is_superseded(row));
        deleted.retain(|key| is_in_base(key) && !planted(Mutant::ChangesWithoutDeletes));
        if planted(Mutant::SystemRowsNotTransferred) {
            records.retain(|row| !is_system(&row.key));
        }

        let ends = if lost_keys.is_empty() { read_through } else { cursor.reported };
        let has_all_changes = ends >= *changes_end && lost_keys.is_empty();
        let is_last = has_all_changes && base.through.is_none();
        let next = if has_all_changes {
            ResyncCursor::Records(base.through.clone())
        } else {
            let after_key = last_key.clone().filter(|_| read_through == cursor.after);
            ResyncCursor::Changes(ChangeCursor { after: read_through, after_key, reported: ends })
        };
        copied.base = Some(base.after);
        self.resync.on_chunk_sent(next, is_last, &records, &deleted);
        let after = cursor.reported;
        let through = (!is_last).then(|| last_key.unwrap_or_default());
        let message =
            PeerMessage::CopyChanges { set, run, after, ends, through, read_at, records, deleted };
        self.send(ctx, message);
    }

    fn send(self, ctx: &mut ReplicaContext<'_>, message: PeerMessage) {
        let lane = PeerChannel::Bulk(self.state.set);
        ctx.effect(WorkerEffect::SendPeer { link: self.link, lane, message });
        self.read_next_chunk(ctx);
    }

    /// The learner has stored a chunk. Returns true if that completes the resync.
    pub fn on_stored(self, ctx: &mut ReplicaContext<'_>, is_last: bool) -> bool {
        let Some(chunks) = self.resync.chunks() else { return false };
        chunks.in_flight.pop_front();
        *self.last_heard = ctx.now;
        self.resync.last_progress = ctx.now;
        self.resync.last_stored = Some(ctx.now);
        if is_last {
            self.resync.stage = ResyncStage::Complete { since: ctx.now };
            let ChunkSender { state, learner, resync: &mut Resync { copied, .. }, .. } = self;
            ctx.note(WorkerEvent::ResyncEnded { set: state.set, learner, complete: true, copied });
        } else {
            self.read_next_chunk(ctx);
        }
        is_last
    }
}
