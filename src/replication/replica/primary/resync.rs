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

use std::collections::VecDeque;
use std::rc::Rc;

use tandem_protocol::message::{
    DedupSnapshot, FEATURE_OUTCOMES, LeaseRequest, PeerMessage, ResyncFlowState,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::Row;
use tandem_protocol::system::is_system;
use tandem_protocol::time::Time;
use tandem_protocol::types::{
    ChangedKeys, CopyRunId, EntryChange, Expiry, Key, LinkId, LogEntryId, Member, Op, RecoveryId,
    ReplicationLogEntry,
};

use super::Primary;
use super::progress::FollowerProgress;
use super::replicate::{send_new_entries, send_prepare};
use super::requests::PendingStoreRead;
use crate::effect::{PageLimits, PeerChannel, ResyncStats, StoreRead, WorkerEffect, WorkerEvent};
use crate::links::PeerMessageSource;
use crate::replica::ReplicaContext;
use crate::replica::explore::NO_TIME;
use crate::replica::state::ReplicaState;

/// The resync of one learner, across all attempts.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Resync {
    /// The metaserver's recovery that this resync belongs to.
    pub recovery: RecoveryId,
    id: CopyRunId,
    stage: ResyncStage,
    flow: ResyncFlowState,
    /// When `RunStart` was sent. Replies to older messages belong to earlier attempts.
    started_at: Time,
    /// The entries above this op are in the replication stream.
    stream_start: Op,
    /// The op as of which the learner already has the key set. `None` for a full resync.
    base: Option<Op>,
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

impl ChunkFlowControl {
    fn on_chunk_sent(&mut self, next: ResyncCursor, is_last: bool) {
        self.cursor = next;
        self.is_exhausted = is_last;
        self.in_flight += 1;
    }
}

impl Resync {
    fn idle(recovery: RecoveryId, not_before: Time) -> Resync {
        Resync {
            recovery,
            id: CopyRunId(0),
            stage: ResyncStage::Idle { not_before },
            flow: ResyncFlowState::Running,
            started_at: not_before,
            stream_start: Op(0),
            base: None,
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

    /// Whether the learner has stored all chunks.
    pub fn is_complete(&self) -> bool {
        matches!(self.stage, ResyncStage::Complete { .. })
    }

    /// Whether the learner has asked that commits wait for it (rule 60).
    pub fn is_throttled(&self) -> bool {
        self.flow == ResyncFlowState::Throttled && matches!(self.stage, ResyncStage::Sending(_))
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
    fn has_failed(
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

/// Starting and ending resyncs.
impl Primary {
    pub fn is_resyncing_learner(&self) -> bool {
        self.followers.values().any(|it| it.resync.as_ref().is_some_and(Resync::is_started))
    }

    /// Adds a learner and starts its resync, unless it is a follower already.
    pub fn add_learner(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        learner: Member,
        recovery: RecoveryId,
    ) {
        if self.has_resigned() || learner == ctx.me {
            return;
        }
        if let Some(follower) = self.followers.get_mut(learner) {
            if let Some(resync) = &mut follower.resync {
                resync.recovery = recovery;
            }
            return;
        }
        let (link, resync) = (ctx.peers.outbound(learner), Resync::idle(recovery, ctx.now));
        self.followers
            .get_or_insert_with(learner, || FollowerProgress::new(ctx.now, link, Some(resync)));
        ctx.pending.followers_changed = true;
        self.start_resync(state, ctx, learner);
    }

    /// Removes a learner. A proposed learner stays until the outcome of the proposal is known.
    pub fn remove_learner(&mut self, ctx: &mut ReplicaContext<'_>, learner: Member) {
        let is_learner = self.followers.get(learner).is_some_and(FollowerProgress::is_learner);
        if is_learner && !self.followers.is_proposed(learner) {
            self.followers.retain(|member, _| member != learner);
            ctx.pending.followers_changed = true;
        }
    }

    /// Starts an attempt if one is due and the link is up.
    pub(super) fn start_resync(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        learner: Member,
    ) {
        let Some(configuration) = state.configuration.clone() else { return };
        // A learner of an older version has to wait until no transaction is in the window.
        let is_transaction =
            |entry: &Rc<ReplicationLogEntry>| matches!(entry.change, EntryChange::Several(_));
        if !ctx.peers.supports_transactions(learner) && state.log.window().any(is_transaction) {
            return;
        }
        let Some(follower) = self.followers.get_mut(learner) else { return };
        let (Some(link), Some(resync)) = (follower.link, &mut follower.resync) else { return };
        if !matches!(resync.stage, ResyncStage::Idle { not_before } if not_before <= ctx.now) {
            return;
        }
        let (set, run, log) = (state.set, ctx.counters.next_resync(ctx.me), &state.log);
        let committed =
            if planted(Mutant::FeedFromPrepared) { log.prepared() } else { log.committed() };
        resync.id = run;
        let has_ttl_table = state.expiries.next().is_some();
        // An acknowledgement names its message by the time of sending, so `RunStart` must be older
        // than the message after the TTL table. A lease from an earlier time is always safe.
        let sent = Time(ctx.now.0.saturating_sub(has_ttl_table.into()));
        resync.stage = ResyncStage::Starting { has_ttl_table };
        resync.started_at = sent;
        resync.stream_start = committed;
        follower.restart_stream(ctx.now, committed);

        let dedup = if planted(Mutant::DedupNotCopied) {
            DedupSnapshot::default()
        } else {
            state.dedup.snapshot()
        };
        let ask = LeaseRequest { sent, ..ctx.lease_request() };
        ctx.send(
            link,
            set,
            PeerMessage::RunStart { set, run, configuration, committed, dedup, lease_request: ask },
        );
        for keys in split_expiries(state.expiries.snapshot(), ctx.limits.chunk_bytes_max as usize) {
            ctx.send(link, set, PeerMessage::RunExpiries { set, run, keys });
        }
        if has_ttl_table {
            send_prepare(state, ctx, link, Vec::new(), committed);
        }
        self.share_watch_history(state, ctx, learner);
        ctx.note(WorkerEvent::ResyncStarted { set, learner });
        // Commits do not wait for a new learner, so entries could leave the window before a flush.
        if let Some(follower) = self.followers.get_mut(learner) {
            send_new_entries(follower, state, ctx);
        }
    }

    /// Ends the current attempt, and schedules the next one.
    pub(super) fn abort_resync(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        learner: Member,
    ) {
        let Some(follower) = self.followers.get_mut(learner) else { return };
        let Some(resync) = follower.resync.as_mut().filter(|it| it.is_started()) else { return };
        ctx.note(WorkerEvent::ResyncEnded {
            set: state.set,
            learner,
            complete: false,
            copied: resync.copied,
        });
        *resync = Resync::idle(resync.recovery, ctx.now + ctx.timing.heartbeat);
        follower.has_joined = false;
        self.membership.lift_write_barrier();
    }

    /// The learner cannot continue the attempt `id`.
    pub fn on_resync_rejected(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        learner: Member,
        id: CopyRunId,
    ) {
        let resync = self.followers.get(learner).and_then(|it| it.resync.as_ref());
        if resync.is_some_and(|it| it.id == id) && !self.followers.is_proposed(learner) {
            self.abort_resync(state, ctx, learner);
        }
    }

    /// The chunks in flight on the bulk connection of `link` are lost.
    pub fn on_bulk_down(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        link: LinkId,
    ) {
        let is_sending = |it: &Resync| matches!(it.stage, ResyncStage::Sending(_));
        let affected = self
            .followers
            .select(|_, it| it.link == Some(link) && it.resync.iter().any(is_sending));
        for learner in affected {
            self.abort_resync(state, ctx, learner);
        }
    }

    /// Aborts the resyncs that have failed, starts those that are due, and proposes a learner.
    pub(super) fn maintain_resyncs(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
    ) {
        let (mut failed, mut idle) = (Vec::new(), Vec::new());
        for (learner, follower) in self.followers.iter() {
            let Some(resync) = &follower.resync else { continue };
            let may_abort = !self.followers.is_proposed(learner);
            let lag = state.log.prepared().0.saturating_sub(follower.accepted.0);
            if may_abort && ctx.view.is_dead(learner) {
                failed.push(learner);
            } else if !resync.is_started() {
                idle.push(learner);
            } else if may_abort && resync.has_failed(learner, follower, lag, ctx) {
                failed.push(learner);
            }
            if let ResyncStage::Complete { since } = resync.stage
                && ctx.now.since(since) >= ctx.timing.heartbeat
            {
                self.membership.let_learner_catch_up(ctx, lag);
            }
        }
        for learner in failed {
            self.abort_resync(state, ctx, learner);
            if ctx.view.is_dead(learner) {
                self.remove_learner(ctx, learner);
            }
        }
        for learner in idle {
            self.start_resync(state, ctx, learner);
        }
        // No acknowledgement releases the commits if the throttling learner is gone.
        if self.followers.were_throttling {
            self.advance_commit_point(state, ctx);
        }
        self.try_propose_learner(state, ctx);
    }
}

/// Sending chunks.
impl Primary {
    fn resync_mut(&mut self, learner: Member) -> Option<&mut Resync> {
        self.followers.get_mut(learner)?.resync.as_mut()
    }

    /// The learner has a stale replica that is based on `writes`. The resync is incremental if all
    /// of them are in this replica's history.
    pub fn on_learner_base(
        &mut self,
        state: &ReplicaState,
        sender: PeerMessageSource,
        id: CopyRunId,
        writes: &[LogEntryId],
    ) {
        let Some(base) = writes.first().map(|write| write.op) else { return };
        let is_shared = |write: &LogEntryId| state.log.id_of(write.op) == Some(*write);
        if !writes.iter().all(is_shared) && !planted(Mutant::BaseByOpAlone) {
            return;
        }
        if let Some(resync) = self.followers.sender_mut(sender).and_then(|it| it.resync.as_mut())
            && resync.id == id
            && matches!(resync.stage, ResyncStage::Starting { .. })
            && base <= resync.stream_start
        {
            resync.base = Some(base);
        }
    }

    /// Starts to copy when a learner has acknowledged the start of the resync, with its reply to
    /// a message that was `sent` at this time. Chunks can overtake the replication stream.
    pub(super) fn start_sending_chunks(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        learner: Member,
        sent: Time,
    ) {
        let Some(resync) = self.resync_mut(learner) else { return };
        if let ResyncStage::Starting { has_ttl_table } = resync.stage
            && (!has_ttl_table || sent > resync.started_at)
        {
            resync.stage = ResyncStage::Outcomes { through: Op(0) };
            self.copy_outcomes(state, ctx, learner);
        }
    }

    /// Sends the next page of the outcomes that the replication stream lacks. After the last page,
    /// starts the chunks.
    pub fn copy_outcomes(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        learner: Member,
    ) {
        let Some(follower) = self.followers.get_mut(learner) else { return };
        let (Some(link), Some(resync)) = (follower.link, &mut follower.resync) else { return };
        let ResyncStage::Outcomes { through } = resync.stage else { return };
        let (set, bytes_max) = (state.set, ctx.limits.chunk_bytes_max as usize);
        let outcomes = state.outcomes.page(through, resync.stream_start, bytes_max);
        if let Some(last) = outcomes.last()
            && ctx.peers.supports(learner, FEATURE_OUTCOMES)
            && !planted(Mutant::OutcomesNotCopied)
        {
            resync.stage = ResyncStage::Outcomes { through: last.position.op };
            return ctx.send(
                link,
                set,
                PeerMessage::CopyOutcomes { set, run: resync.id, outcomes },
            );
        }
        let cursor = resync.base.map_or(ResyncCursor::Records(None), ResyncCursor::Changes);
        let chunks =
            ChunkFlowControl { cursor, is_reading: false, is_exhausted: false, in_flight: 0 };
        resync.stage = ResyncStage::Sending(chunks);
        self.resume_resync(state, ctx, learner);
    }

    /// Restarts the progress timer, and reads the next chunk.
    pub(super) fn resume_resync(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        learner: Member,
    ) {
        if let Some(resync) = self.resync_mut(learner) {
            resync.last_progress = ctx.now;
            self.read_next_chunk(state, ctx, learner);
        }
    }

    /// Whether `id` is the current attempt of the learner `sender`.
    pub fn is_running_resync(&self, sender: PeerMessageSource, id: CopyRunId) -> bool {
        let follower = self.followers.get(sender.member).filter(|it| it.link == Some(sender.link));
        follower.and_then(|it| it.resync.as_ref()).is_some_and(|it| it.id == id)
    }

    /// The learner pauses or resumes the current attempt (rule 60).
    pub fn on_resync_flow(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        learner: Member,
        flow: ResyncFlowState,
    ) {
        let Some(resync) = self.resync_mut(learner) else { return };
        if !planted(Mutant::ResyncPauseIgnored) {
            resync.flow = flow;
        }
        // A pause is not a stall, but frequent pauses must not hide the loss of a chunk.
        if resync.chunks().is_some_and(|it| it.in_flight == 0) {
            resync.last_progress = ctx.now;
        }
        if !planted(Mutant::ResyncNotResumed) {
            self.read_next_chunk(state, ctx, learner);
        }
    }

    /// Reads the next chunk if flow control allows it. A full learner pauses the resync.
    fn read_next_chunk(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        learner: Member,
    ) {
        let follower = self.followers.get_mut(learner).filter(|it| !it.is_full());
        let Some(resync) = follower.and_then(|it| it.resync.as_mut()) else { return };
        let ResyncStage::Sending(chunks) = &mut resync.stage else { return };
        if resync.flow != ResyncFlowState::Running
            || chunks.is_reading
            || chunks.is_exhausted
            || chunks.in_flight >= ctx.limits.chunks_in_flight_max
        {
            return;
        }
        chunks.is_reading = true;
        let (set, reads) = (state.set, &mut self.requests.reads);
        let chunk = ChunkRead { learner, resync: resync.id, read_at: state.log.committed() };
        let (items_max, bytes_max) = (ctx.limits.chunk_items_max, ctx.limits.chunk_bytes_max);
        match chunks.cursor.clone() {
            ResyncCursor::Records(after) => {
                let token =
                    reads.start(ctx, PendingStoreRead::RangeChunk { chunk, after: after.clone() });
                let size = PageLimits::new(items_max, bytes_max);
                ctx.effect(StoreRead::Range { set, token, prefix: Key::new(), after, size });
            }
            ResyncCursor::Changes(after) => {
                let token = reads.start(ctx, PendingStoreRead::DeltaChunk { chunk, after });
                let span = (after, resync.stream_start);
                let items_max = items_max.min(ctx.limits.changes_items_max);
                ctx.effect(StoreRead::Changes { set, token, span, items_max, bytes_max });
            }
        }
    }

    /// Ends the read of a chunk. Returns the link and the resync if the attempt is still running.
    fn finish_chunk_read(&mut self, chunk: ChunkRead) -> Option<(LinkId, &mut Resync)> {
        let follower = self.followers.get_mut(chunk.learner)?;
        let link = follower.link?;
        let resync = follower.resync.as_mut().filter(|it| it.id == chunk.resync)?;
        resync.chunks()?.is_reading = false;
        Some((link, resync))
    }

    /// Sends the records with `after < key <= through` that the store has read.
    pub(super) fn send_range_chunk(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        chunk: ChunkRead,
        after: Option<Key>,
        mut records: Vec<Row>,
        through: Option<Key>,
    ) {
        if planted(Mutant::SystemRowsNotTransferred) {
            records.retain(|row| !is_system(&row.key));
        }
        let Some((link, resync)) = self.finish_chunk_read(chunk) else { return };
        let Some(chunks) = resync.chunks() else { return };
        chunks.on_chunk_sent(ResyncCursor::Records(through.clone()), through.is_none());
        resync.count_sent(&records, &[]);
        resync.copied.base = None;
        let (set, ChunkRead { learner, resync: run, read_at }) = (state.set, chunk);
        let message = PeerMessage::CopyChunk { set, run, after, through, read_at, records };
        ctx.effect(WorkerEffect::SendPeer { link, lane: PeerChannel::Bulk(set), message });
        self.read_next_chunk(state, ctx, learner);
    }

    /// Sends the changes after the op `after`. Falls back to a full resync if the store no longer
    /// knows them.
    pub(super) fn send_delta_chunk(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        chunk: ChunkRead,
        after: Op,
        changes: Option<ChangedKeys>,
    ) {
        let (set, ChunkRead { learner, resync: run, read_at }) = (state.set, chunk);
        let Some((link, resync)) = self.finish_chunk_read(chunk) else { return };
        let ResyncStage::Sending(chunks) = &mut resync.stage else { return };
        let Some(ChangedKeys { mut records, mut deleted, through: ends }) = changes else {
            chunks.cursor = ResyncCursor::Records(None);
            return self.read_next_chunk(state, ctx, learner);
        };
        if planted(Mutant::ChangesWithoutDeletes) {
            deleted.clear();
        }
        let last_key = records.last().map(|it| &it.key).or(deleted.last());
        let through = last_key.filter(|_| ends < resync.stream_start).cloned();
        if planted(Mutant::SystemRowsNotTransferred) {
            records.retain(|row| !is_system(&row.key));
        }
        chunks.on_chunk_sent(ResyncCursor::Changes(ends), through.is_none());
        resync.count_sent(&records, &deleted);
        resync.copied.base = resync.base;
        let message =
            PeerMessage::CopyChanges { set, run, after, ends, through, read_at, records, deleted };
        ctx.effect(WorkerEffect::SendPeer { link, lane: PeerChannel::Bulk(set), message });
        self.read_next_chunk(state, ctx, learner);
    }

    /// The learner has stored a chunk.
    pub fn on_chunk_acknowledged(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        sender: PeerMessageSource,
        id: CopyRunId,
        is_last: bool,
    ) {
        let Some(follower) = self.followers.sender_mut(sender) else { return };
        let Some(resync) = follower.resync.as_mut().filter(|it| it.id == id) else { return };
        let Some(chunks) = resync.chunks() else { return };
        chunks.in_flight = chunks.in_flight.saturating_sub(1);
        follower.last_heard = ctx.now;
        resync.last_progress = ctx.now;
        if !is_last {
            return self.read_next_chunk(state, ctx, sender.member);
        }
        resync.stage = ResyncStage::Complete { since: ctx.now };
        let (set, learner, copied) = (state.set, sender.member, resync.copied);
        ctx.note(WorkerEvent::ResyncEnded { set, learner, complete: true, copied });
        self.try_propose_learner(state, ctx);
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
