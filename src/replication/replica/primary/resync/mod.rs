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
//! A learner with a stale or partial replica reports it as its base. If the base's writes are in
//! the primary's history too, the primary sends only the keys that have changed since, as long as
//! its store knows them, and then the ranges that the base lacks. Otherwise it sends all records.
//! So an attempt continues where the last one has ended. Messages call an attempt a "run".

mod pace;
mod sender;

pub use sender::{ChunkRead, ChunkSender};

use std::collections::{BTreeMap, VecDeque};

use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::{
    DedupSnapshot, LeaseRequest, PeerMessage, ResyncBase, ResyncFlowState,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;
use tandem_protocol::types::{CopyRunId, Expiry, Key, KeySet, LinkId, Member, Op, RecoveryId};

use self::pace::CommitPace;
use self::sender::ChunkFlowControl;
use super::progress::FollowerProgress;
use super::replicate::send_prepare;
use crate::effect::{ResyncStats, WorkerEvent};
use crate::replica::ReplicaContext;
use crate::replica::explore::NO_TIME;
use crate::replica::state::ReplicaState;
use crate::replica::state::log::ReplicaLog;

/// A slow learner delays commits once its backlog exceeds this fraction of the limit. So writes
/// keep their latency while the learner can follow them.
const BACKPRESSURE_LAG_DIVISOR: usize = 8;

/// The resync of one learner, across all attempts.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Resync {
    /// The metaserver's recovery that this resync belongs to.
    pub recovery: RecoveryId,
    pub id: CopyRunId,
    stage: ResyncStage,
    flow: ResyncFlowState,
    /// An earlier attempt ended because writes came faster than the learner accepted them.
    needs_backpressure: bool,
    /// The last op of the previous attempt that the learner has acknowledged since its end.
    backlog_accepted: Op,
    pace: CommitPace,
    /// When `RunStart` was sent. Replies to older messages belong to earlier attempts.
    started_at: Time,
    /// The entries above this op are in the replication stream.
    stream_start: Op,
    /// The data that the learner already has. `None` for a full resync.
    base: Option<ResyncBase>,
    /// An incremental resync sends the keys that have changed up to this op.
    changes_end: Op,
    /// The keys whose latest change so far is lost to damage, with the op of that change (rule 76).
    lost_keys: BTreeMap<Key, Op>,
    /// When the last chunk was acknowledged, or the first one was requested.
    last_progress: Time,
    /// When the learner last stored a chunk of this attempt.
    last_stored: Option<Time>,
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

impl Resync {
    pub fn idle(recovery: RecoveryId, not_before: Time) -> Resync {
        Resync {
            recovery,
            id: CopyRunId(0),
            stage: ResyncStage::Idle { not_before },
            flow: ResyncFlowState::Running,
            needs_backpressure: false,
            backlog_accepted: Op(0),
            pace: CommitPace::default(),
            started_at: not_before,
            stream_start: Op(0),
            base: None,
            changes_end: Op(0),
            lost_keys: BTreeMap::new(),
            last_progress: not_before,
            last_stored: None,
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

    pub fn last_stored(&self) -> Option<Time> {
        self.last_stored
    }

    pub fn is_sending(&self) -> bool {
        matches!(self.stage, ResyncStage::Sending(_))
    }

    /// When the learner had stored all chunks.
    pub fn completed_at(&self) -> Option<Time> {
        if let ResyncStage::Complete { since } = self.stage { Some(since) } else { None }
    }

    /// Whether commits may wait for the learner (rule 60).
    pub fn is_throttled(&self) -> bool {
        self.has_asked_for_throttling() || self.needs_backpressure && self.is_started()
    }

    fn has_asked_for_throttling(&self) -> bool {
        self.flow == ResyncFlowState::Throttled && self.is_sending()
    }

    /// The last op that may commit while a throttled learner has `accepted`, if there is a limit.
    pub fn commit_limit(
        &mut self,
        log: &ReplicaLog,
        limits: &ServerLimits,
        accepted: Op,
    ) -> Option<Op> {
        let lag = log.prepared().0.saturating_sub(accepted.0);
        let is_behind = lag > limits.learner_lag_ops_max / BACKPRESSURE_LAG_DIVISOR as u64
            || self.unacknowledged_bytes > limits.learner_lag_bytes() / BACKPRESSURE_LAG_DIVISOR;
        // A complete learner needs every entry to become a member.
        let must_wait =
            is_behind || self.has_asked_for_throttling() || self.completed_at().is_some();
        self.pace.limit(log.committed(), accepted, must_wait)
    }

    /// Makes commits wait for the learner in all further attempts.
    pub fn apply_backpressure(&mut self) {
        self.needs_backpressure = !planted(Mutant::SlowLearnerUnthrottled);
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
        let next = Resync::idle(self.recovery, ctx.now + ctx.timing.heartbeat);
        *self = Resync { needs_backpressure: self.needs_backpressure, ..next };
    }

    /// Delays the next attempt, whose entries would only add to the backlog of a stalled learner.
    pub fn await_backlog(&mut self, ctx: &ReplicaContext<'_>) {
        if let ResyncStage::Idle { not_before } = &mut self.stage {
            *not_before = ctx.now + ctx.long_stall_timeout();
        }
    }

    /// Keeps waiting while a slow learner works off its backlog. An attempt that started behind
    /// the backlog would fall behind again before its first acknowledgement.
    pub fn on_backlog_accepted(&mut self, ctx: &ReplicaContext<'_>, accepted: Op) {
        if self.needs_backpressure && !self.is_started() && accepted > self.backlog_accepted {
            self.backlog_accepted = accepted;
            self.await_backlog(ctx);
        }
    }

    /// The learner has no backlog any more, so the next attempt need not wait beyond `latest`.
    pub fn end_wait(&mut self, latest: Time) {
        if let ResyncStage::Idle { not_before } = &mut self.stage {
            *not_before = latest.max(self.started_at).min(*not_before);
        }
    }

    fn chunks(&mut self) -> Option<&mut ChunkFlowControl> {
        let ResyncStage::Sending(chunks) = &mut self.stage else { return None };
        Some(chunks)
    }

    /// State-space reduction: see `explore`.
    pub fn forget_progress(&mut self) {
        self.last_progress = NO_TIME;
        self.last_stored = None;
        self.copied = ResyncStats::default();
    }

    /// State-space reduction: see `explore`.
    pub fn forget_completion_time(&mut self) {
        if let ResyncStage::Complete { since } = &mut self.stage {
            *since = NO_TIME;
        }
    }

    /// Whether the learner is so far behind that its backlog takes too much memory. The write
    /// window bounds the entries whose commit waits for the learner, so those do not count.
    pub fn is_too_far_behind(&self, state: &ReplicaState, lag: u64, limits: &ServerLimits) -> bool {
        let (window_ops, window_bytes) = match self.is_throttled() {
            true => (state.log.window_ops() as u64, state.log.window_bytes()),
            false => (0, 0),
        };
        self.unacknowledged_bytes.saturating_sub(window_bytes) > limits.learner_lag_bytes()
            || lag.saturating_sub(window_ops) > limits.learner_lag_ops_max
    }

    /// Whether the learner has long been silent or stalled.
    pub fn has_failed(
        &self,
        learner: Member,
        follower: &FollowerProgress,
        ctx: &ReplicaContext<'_>,
    ) -> bool {
        let timeout = ctx.long_stall_timeout();
        let is_silent = ctx.now.since(follower.last_heard) >= timeout;
        // The bulk connection can be cut while the replication link still works. On a slow one, a
        // chunk waits behind those of other key sets, and another attempt would only queue more.
        let last_chunk = ctx
            .timeouts
            .last_chunk(learner.server)
            .filter(|_| !planted(Mutant::QueuedChunkTimesOut));
        let last_progress = last_chunk.map_or(self.last_progress, |at| at.max(self.last_progress));
        let are_chunks_stalled = matches!(&self.stage, ResyncStage::Sending(it) if it.awaits_ack())
            && ctx.now.since(last_progress) >= timeout;
        let is_stalled = are_chunks_stalled || follower.is_stalled(ctx.now, timeout);
        is_silent || is_stalled && !follower.is_full()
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
