//! Resync: the primary copies its key set to a learner while it keeps serving (rule 5).
//!
//! ```text
//!   Idle --link up--> Starting --first ack--> Outcomes --> Sending --last chunk--> Complete
//!    ^                    |                      |            |                       |
//!    +----- link down, rejected, or too slow ----+------------+-----------------------+
//! ```
//!
//! The learner gets the replication stream, starting with the whole window, before the first chunk
//! is read. Every write is therefore in a chunk or in the stream, and most are in both.
//!
//! A learner with a stale replica reports the writes that the replica is based on. If those writes
//! are in the primary's history too, the resync is incremental: it sends only the current values of
//! the keys that have changed since, as long as the store knows those keys. Otherwise it sends all
//! records. Messages and events call a resync a "run".

use std::collections::{BTreeMap, VecDeque};

use tandem_protocol::damage::{DamagedRange, KeyRange};
use tandem_protocol::message::{
    DedupSnapshot, LeaseRequest, PeerMessage, RepairMessage, ResyncFlowState,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::Row;
use tandem_protocol::system::is_system;
use tandem_protocol::time::Time;
use tandem_protocol::types::{
    ChangedKeys, CopyRunId, Expiry, Key, KeySet, LinkId, LogEntryId, Member, Op, RecoveryId,
};

use super::progress::{FollowerProgress, Followers};
use super::replicate::send_prepare;
use super::requests::{PendingStoreRead, PendingStoreReads};
use crate::effect::{
    DamagedChanges, DamagedPage, PageLimits, PeerChannel, ResyncStats, StoreRead, WorkerEffect,
    WorkerEvent,
};
use crate::replica::ReplicaContext;
use crate::replica::explore::NO_TIME;
use crate::replica::state::ReplicaState;
use crate::space_claims::BURST_BYTES_MIN;

/// The size limit of `RepairMessage::DamagedKeys`. If more changes are lost, the resync is full.
const LOST_KEYS_BYTES_MAX: usize = 128 << 10;

/// The resync of one learner, across all attempts.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Resync {
    /// The metaserver's recovery that this resync belongs to.
    pub recovery: RecoveryId,
    pub id: CopyRunId,
    stage: ResyncStage,
    flow: ResyncFlowState,
    /// When `RunStart` was sent. Replies to older messages belong to earlier attempts.
    started_at: Time,
    /// The entries above this op are in the replication stream.
    stream_start: Op,
    /// The op as of which the learner already has the key set. `None` for a full resync.
    base: Option<Op>,
    /// An incremental resync sends the keys that have changed up to this op.
    changes_end: Op,
    /// The keys whose latest change so far is lost to damage, with the op of that change (rule 76).
    lost_keys: BTreeMap<Key, Op>,
    /// When the last chunk was acknowledged, or the first one was requested.
    last_progress: Time,
    /// The last op and the size of each unacknowledged `Prepare`.
    unacknowledged: VecDeque<(Op, usize)>,
    unacknowledged_bytes: usize,
    copied: ResyncStats,
}

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
enum ResyncStage {
    /// The next attempt starts when the link is up, but not before this time.
    Idle {
        not_before: Time,
    },
    /// `RunStart` was sent.
    Starting {
        /// The TTL table follows `RunStart`, so only the reply to a later message counts.
        has_ttl_table: bool,
    },
    /// The recorded outcomes up to this op were sent. One page is in flight (rule 49).
    Outcomes {
        through: Op,
    },
    Sending(ChunkFlowControl),
    Complete {
        since: Time,
    },
}

/// The flow control of the chunks: one read from the store at a time, and a few chunks in flight.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct ChunkFlowControl {
    cursor: ResyncCursor,
    is_reading: bool,
    is_exhausted: bool,
    in_flight: u32,
}

/// Where the next chunk starts.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
enum ResyncCursor {
    /// The records after this key, or from the first key.
    Records(Option<Key>),
    /// The changes after this op.
    Changes(Op),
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
    fn on_chunk_sent(&mut self, next: ResyncCursor, is_last: bool) {
        self.cursor = next;
        self.is_exhausted = is_last;
        self.in_flight += 1;
    }
}

impl Resync {
    pub fn idle(recovery: RecoveryId, not_before: Time) -> Resync {
        Resync {
            recovery,
            id: CopyRunId(0),
            stage: ResyncStage::Idle { not_before },
            flow: ResyncFlowState::Running,
            started_at: not_before,
            stream_start: Op(0),
            base: None,
            changes_end: Op(0),
            lost_keys: BTreeMap::new(),
            last_progress: not_before,
            unacknowledged: VecDeque::new(),
            unacknowledged_bytes: 0,
            copied: ResyncStats::default(),
        }
    }

    /// Whether `RunStart` was sent, so that the learner may be sent entries.
    pub fn is_started(&self) -> bool {
        !matches!(self.stage, ResyncStage::Idle { .. })
    }

    pub fn started_at(&self) -> Time {
        self.started_at
    }

    pub fn is_sending(&self) -> bool {
        matches!(self.stage, ResyncStage::Sending(_))
    }

    /// When the learner had stored all chunks.
    pub fn completed_at(&self) -> Option<Time> {
        if let ResyncStage::Complete { since } = self.stage { Some(since) } else { None }
    }

    /// Whether the learner has asked that commits wait for it (rule 60).
    pub fn is_throttled(&self) -> bool {
        self.flow == ResyncFlowState::Throttled && self.is_sending()
    }

    pub fn on_entries_sent(&mut self, through: Op, bytes: usize) {
        self.unacknowledged.push_back((through, bytes));
        self.unacknowledged_bytes += bytes;
    }

    pub fn on_entries_accepted(&mut self, accepted: Op) {
        while let Some((_, bytes)) = self.unacknowledged.pop_front_if(|(op, _)| *op <= accepted) {
            self.unacknowledged_bytes -= bytes;
        }
    }

    /// Starts an attempt if one is due. Returns the op after which the replication stream starts.
    pub fn try_start(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        link: LinkId,
    ) -> Option<Op> {
        let configuration = state.configuration.clone()?;
        if !matches!(self.stage, ResyncStage::Idle { not_before } if not_before <= ctx.now) {
            return None;
        }
        let ReplicaState { set, ref log, .. } = *state;
        let run = ctx.counters.next_resync(ctx.me);
        let committed =
            if planted(Mutant::FeedFromPrepared) { log.prepared() } else { log.committed() };
        let has_ttl_table = state.expiries.next().is_some();
        // An acknowledgement names its message by the time of sending, so `RunStart` must be older
        // than the message after the TTL table. A lease from an earlier time is always safe.
        let sent = Time(ctx.now.0.saturating_sub(has_ttl_table.into()));
        self.id = run;
        self.stage = ResyncStage::Starting { has_ttl_table };
        self.started_at = sent;
        (self.stream_start, self.changes_end) = (committed, committed);

        let dedup = if planted(Mutant::DedupNotCopied) {
            DedupSnapshot::default()
        } else {
            state.dedup.snapshot()
        };
        let lease_request = LeaseRequest { sent, ..ctx.lease_request() };
        let start =
            PeerMessage::RunStart { set, run, configuration, committed, dedup, lease_request };
        ctx.send(link, set, start);
        for keys in split_expiries(state.expiries.snapshot(), ctx.limits.chunk_bytes_max as usize) {
            ctx.send(link, set, PeerMessage::RunExpiries { set, run, keys });
        }
        if has_ttl_table {
            send_prepare(state, ctx, link, Vec::new(), committed);
        }
        Some(committed)
    }

    /// Ends the current attempt, and schedules the next one.
    pub fn abort(&mut self, ctx: &mut ReplicaContext<'_>, set: KeySet, learner: Member) {
        ctx.note(WorkerEvent::ResyncEnded { set, learner, complete: false, copied: self.copied });
        *self = Resync::idle(self.recovery, ctx.now + ctx.timing.heartbeat);
    }

    fn chunks(&mut self) -> Option<&mut ChunkFlowControl> {
        let ResyncStage::Sending(chunks) = &mut self.stage else { return None };
        Some(chunks)
    }

    fn count_sent(&mut self, records: &[Row], deleted: &[Key]) {
        let records_bytes = records.iter().map(|it| it.key.len() + it.value.len());
        self.copied.keys += (records.len() + deleted.len()) as u64;
        self.copied.bytes +=
            records_bytes.chain(deleted.iter().map(Key::len)).sum::<usize>() as u64;
    }

    /// State-space reduction: see `explore`.
    pub fn forget_progress(&mut self) {
        self.last_progress = NO_TIME;
        self.copied = ResyncStats::default();
    }

    /// State-space reduction: see `explore`.
    pub fn forget_completion_time(&mut self) {
        if let ResyncStage::Complete { since } = &mut self.stage {
            *since = NO_TIME;
        }
    }

    /// Whether the learner is silent, stalled, or so far behind that its backlog takes too much
    /// memory.
    pub fn has_failed(
        &self,
        learner: Member,
        follower: &FollowerProgress,
        lag: u64,
        ctx: &ReplicaContext<'_>,
    ) -> bool {
        let timeout = ctx.silence_timeout(learner, ctx.timing.complain + ctx.timing.complain);
        let is_silent = ctx.now.since(follower.last_heard) >= timeout;
        // The bulk connection can be cut while the replication link still works.
        let are_chunks_stalled = matches!(&self.stage, ResyncStage::Sending(it) if it.in_flight > 0)
            && ctx.now.since(self.last_progress) >= ctx.progress_timeout();
        let is_stalled = are_chunks_stalled || follower.is_stalled(ctx.now, ctx.progress_timeout());
        is_silent
            || is_stalled && !follower.is_full()
            || self.unacknowledged_bytes > ctx.limits.learner_lag_bytes()
            || lag > ctx.limits.learner_lag_ops_max
    }
}

/// Sends the data of one resync, after its start.
pub struct ChunkSender<'a> {
    resync: &'a mut Resync,
    state: &'a ReplicaState,
    learner: Member,
    link: LinkId,
    is_full: bool,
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
        let FollowerProgress { link, resync, last_heard, .. } = follower;
        let resync = resync.as_mut()?;
        // As with writes, the reserve covers what is less than a burst (rule 16).
        let is_full =
            is_full || awaits_measurement && resync.copied.bytes >= BURST_BYTES_MIN as u64;
        Some(ChunkSender { resync, state, learner, link: (*link)?, is_full, last_heard, reads })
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

    /// The learner has a stale replica that is based on `writes`. The resync is incremental if all
    /// of them are in this replica's history.
    pub fn on_base(self, writes: &[LogEntryId]) {
        let Some(base) = writes.first().map(|write| write.op) else { return };
        let is_shared = |write: &LogEntryId| self.state.log.id_of(write.op) == Some(*write);
        if (writes.iter().all(is_shared) || planted(Mutant::BaseByOpAlone))
            && matches!(self.resync.stage, ResyncStage::Starting { .. })
            && base <= self.resync.stream_start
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
        let cursor = self.resync.base.map_or(ResyncCursor::Records(None), ResyncCursor::Changes);
        let chunks =
            ChunkFlowControl { cursor, is_reading: false, is_exhausted: false, in_flight: 0 };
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
        if self.resync.chunks().is_some_and(|it| it.in_flight == 0) {
            self.resync.last_progress = ctx.now;
        }
        self.read_next_chunk(ctx);
    }

    /// Reads the next chunk if flow control allows it. A full learner pauses the resync.
    fn read_next_chunk(self, ctx: &mut ReplicaContext<'_>) {
        let ChunkSender { resync, state, learner, link, is_full, reads, .. } = self;
        let ResyncStage::Sending(chunks) = &mut resync.stage else { return };
        if is_full
            || resync.flow != ResyncFlowState::Running
            || chunks.is_reading
            || chunks.is_exhausted
            || chunks.in_flight >= ctx.limits.chunks_in_flight_max
        {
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
            ResyncCursor::Changes(after)
                if after == resync.changes_end && !resync.lost_keys.is_empty() =>
            {
                chunks.is_reading = false;
                chunks.on_chunk_sent(ResyncCursor::Changes(after), true);
                let keys = std::mem::take(&mut resync.lost_keys).into_iter().collect();
                let run = chunk.resync;
                let read_at = chunk.read_at;
                let message = RepairMessage::DamagedKeys { run, after, read_at, keys };
                let lane = PeerChannel::Bulk(set);
                let message = PeerMessage::repair(set, message);
                ctx.effect(WorkerEffect::SendPeer { link, lane, message });
            }
            ResyncCursor::Changes(after) => {
                let token = reads.start(ctx, PendingStoreRead::DeltaChunk { chunk, after });
                let span = (after, resync.changes_end);
                let items_max = items_max.min(ctx.limits.changes_items_max);
                ctx.effect(StoreRead::Changes { set, token, span, items_max, bytes_max });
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
        let Some(chunks) = self.resync.chunks() else { return };
        chunks.on_chunk_sent(ResyncCursor::Records(through.clone()), through.is_none());
        self.resync.count_sent(&records, &[]);
        self.resync.copied.base = None;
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
        let Some(chunks) = self.resync.chunks() else { return };
        chunks.on_chunk_sent(ResyncCursor::Records(through.clone()), through.is_none());
        self.resync.count_sent(&rows, &[]);
        self.resync.copied.base = None;
        let ChunkRead { resync: run, read_at, .. } = chunk;
        let range = DamagedRange { keys: KeyRange { after, through }, newest };
        let message = RepairMessage::DamagedChunk { run, range, read_at, rows };
        let set = self.state.set;
        self.send(ctx, PeerMessage::repair(set, message));
    }

    /// Sends what is left of the changes after the op `after`. The learner keeps its other rows of
    /// the damaged ranges, which may be the only intact ones (rule 76).
    pub fn send_damaged_changes(
        self,
        ctx: &mut ReplicaContext<'_>,
        chunk: ChunkRead,
        after: Op,
        DamagedChanges { intact, lost }: DamagedChanges,
    ) {
        // An intact row may be outdated, if a later change in the replication stream is lost.
        self.resync.changes_end = self.state.log.committed();
        if !planted(Mutant::LostChangeIgnored) {
            self.resync.lost_keys.extend(lost);
        }
        let sizes = self.resync.lost_keys.keys().map(|key| key.len() + size_of::<(Key, Op)>());
        let fits = sizes.sum::<usize>() <= LOST_KEYS_BYTES_MAX;
        self.send_delta_chunk(ctx, chunk, after, fits.then_some(intact));
    }

    /// Sends the changes after the op `after`. Falls back to a full resync if the store no longer
    /// knows them.
    pub fn send_delta_chunk(
        self,
        ctx: &mut ReplicaContext<'_>,
        chunk: ChunkRead,
        after: Op,
        changes: Option<ChangedKeys>,
    ) {
        let set = self.state.set;
        let ChunkRead { resync: run, read_at, .. } = chunk;
        let ResyncStage::Sending(chunks) = &mut self.resync.stage else { return };
        let Some(ChangedKeys { mut records, mut deleted, through: ends }) = changes else {
            chunks.cursor = ResyncCursor::Records(None);
            return self.read_next_chunk(ctx);
        };
        if planted(Mutant::ChangesWithoutDeletes) {
            deleted.clear();
        }
        let lost_keys = &mut self.resync.lost_keys;
        for key in records.iter().map(|it| &it.key).chain(&deleted) {
            lost_keys.remove(key);
        }
        let is_last = ends >= self.resync.changes_end && lost_keys.is_empty();
        let last_key = records.last().map(|it| &it.key).or(deleted.last());
        let through = (!is_last).then(|| last_key.cloned().unwrap_or_default());
        if planted(Mutant::SystemRowsNotTransferred) {
            records.retain(|row| !is_system(&row.key));
        }
        chunks.on_chunk_sent(ResyncCursor::Changes(ends), is_last);
        self.resync.count_sent(&records, &deleted);
        self.resync.copied.base = self.resync.base;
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
        chunks.in_flight = chunks.in_flight.saturating_sub(1);
        *self.last_heard = ctx.now;
        self.resync.last_progress = ctx.now;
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

/// Splits the TTL table into messages with at most `bytes_max` bytes of keys, or with a single key.
fn split_expiries(expiries: Vec<(Key, Expiry)>, bytes_max: usize) -> Vec<Vec<(Key, Expiry)>> {
    let mut parts: Vec<Vec<(Key, Expiry)>> = Vec::new();
    let mut bytes = bytes_max;
    for (key, expiry) in expiries {
        bytes += key.len();
        match parts.last_mut().filter(|_| bytes <= bytes_max) {
            Some(part) => part.push((key, expiry)),
            None => {
                bytes = key.len();
                parts.push(vec![(key, expiry)]);
            }
        }
    }
    parts
}
