//! The learner: the receiving side of a resync (rule 5; the sender is `primary::resync`).
//!
//! A learner gets the primary's new writes like a secondary, and the older data in chunks. The
//! chunks must arrive without gaps; otherwise the learner rejects the resync, and the primary
//! restarts it. A chunk is stored only once the log has committed all writes that it reflects, so
//! the log's history identifies every row, and an interrupted resync can continue.

use std::collections::VecDeque;

use tandem_protocol::damage::{DamagedRange, KeyRange};
use tandem_protocol::message::{
    DedupSnapshot, LeaseRequest, PeerMessage, RecordedOutcome, ResyncBase,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::Row;
use tandem_protocol::types::{
    ChangedKeys, Configuration, CopyRunId, Expiry, Key, KeySet, LinkId, Member, Op, Revision,
};

use super::upstream::{Prepare, StreamFromPrimary};
use crate::effect::{ResyncStats, StoreEffect, WorkerEvent};
use crate::links::PeerMessageSource;
use crate::partial_copy::newest_op;
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

/// More chunks than this are never in flight.
const EARLY_CHUNKS_MAX: usize = 64;

/// The first message of a resync.
pub struct ResyncStart {
    pub id: CopyRunId,
    pub configuration: Configuration,
    /// The replication stream continues after this op.
    pub committed: Op,
    pub dedup: DedupSnapshot,
    pub ask: LeaseRequest,
}

/// All records with `after < key <= through`, as of the op `read_at`. `None` is an open end.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct RangeChunk {
    pub resync: CopyRunId,
    pub after: Option<Key>,
    pub through: Option<Key>,
    pub read_at: Op,
    pub records: Vec<Row>,
    /// Set if the primary has lost the rows up to this revision (rule 76).
    pub damaged_through: Option<Revision>,
}

/// The keys that were written after the op `after`, with their values as of the op `read_at`.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct DeltaChunk {
    pub resync: CopyRunId,
    /// The learner's base, or the end of the previous chunk.
    pub after: Op,
    /// `None` in the last chunk.
    pub last_key: Option<Key>,
    pub read_at: Op,
    pub changes: ChangedKeys,
    /// The keys whose last change the primary has lost, with the op of that change (rule 76).
    pub lost: Vec<(Key, Op)>,
}

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
enum Chunk {
    Range(RangeChunk),
    Delta(DeltaChunk),
}

/// The state of a learner during one resync.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Learner {
    primary: Member,
    resync: CopyRunId,
    /// The replication stream started after this op.
    stream_start: Op,
    received: ResyncCoverage,
    /// The chunks that have overtaken the replication stream, each with the op that it waits for.
    early_chunks: VecDeque<(Op, Chunk)>,
    /// The last chunk is stored.
    is_complete: bool,
    is_completion_reported: bool,
    pub upstream: StreamFromPrimary,
}

/// The range that the chunks have covered so far.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
enum ResyncCoverage {
    Nothing,
    KeysThrough(Key),
    ChangesThrough(Op),
}

impl Learner {
    /// Starts a resync, and offers the existing data as its base.
    pub fn start(
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        sender: PeerMessageSource,
        start: ResyncStart,
    ) -> Learner {
        let set = state.set;
        state.begin_resync(ctx, start.committed, start.dedup);
        let base = state.partial.offered_base();
        let is_incremental = base.is_some_and(|base| base.through.is_none());
        if let Some(base) = base {
            offer_base(ctx, set, sender.link, start.id, base);
        }
        let mut upstream = StreamFromPrimary::default();
        upstream.attach(sender.link);
        upstream.start_after(start.committed);
        upstream.schedule_ack(start.ask);
        ctx.pending.resyncs.on_start(ctx.now, set, start.id, sender.link, is_incremental);
        ctx.note(WorkerEvent::ResyncStarted { set, learner: ctx.me });
        state.mark_dirty(ctx);
        Learner {
            primary: sender.member,
            resync: start.id,
            stream_start: start.committed,
            received: ResyncCoverage::Nothing,
            early_chunks: VecDeque::new(),
            is_complete: false,
            is_completion_reported: false,
            upstream,
        }
    }

    pub fn primary(&self) -> Member {
        self.primary
    }

    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Whether this resync is `last` or an earlier one of the same primary.
    pub fn is_up_to(&self, last: CopyRunId) -> bool {
        self.resync.0 <= last.0
    }

    /// Whether this learner's primary has started the other resync `next`.
    pub fn is_superseded_by(&self, primary: Member, next: CopyRunId) -> bool {
        self.primary == primary && self.resync != next
    }

    /// The resync continues in a new epoch of its primary. A complete learner may already be
    /// proposed as a member, so it also continues on a new link.
    pub fn on_new_epoch(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        sender: PeerMessageSource,
        ask: LeaseRequest,
    ) {
        let may_continue = self.is_complete || self.upstream.link() == Some(sender.link);
        if self.primary == sender.member && may_continue {
            self.upstream.attach(sender.link);
            self.upstream.schedule_ack(ask);
            state.mark_dirty(ctx);
        }
    }

    /// The same for a primary that has not learned the newest epoch yet. It gets no lease.
    pub fn on_stale_epoch(&mut self, sender: PeerMessageSource) {
        if self.primary == sender.member && self.is_complete {
            self.upstream.attach(sender.link);
        }
    }

    pub fn on_prepare(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        sender: PeerMessageSource,
        prepare: Prepare,
    ) {
        let Prepare { epoch, commit, ask, .. } = prepare;
        let is_current = epoch == state.epoch() || planted(Mutant::OldEpochAccepted);
        // The stream has no gap when this learner learns of a new epoch before its primary does.
        let continues_stream = self.primary == sender.member && epoch < state.epoch();
        if !(is_current || continues_stream) || !self.upstream.append(state, ctx, sender, prepare) {
            return;
        }
        if is_current {
            self.upstream.schedule_ack(ask);
        }
        self.upstream.commit(state, ctx, commit);
        self.store_chunks(state, ctx);
        state.mark_dirty(ctx);
    }

    /// Stores a part of the TTL table as of the start of the resync. The log has all later TTLs.
    pub fn on_expiries(
        &self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        sender: PeerMessageSource,
        resync: CopyRunId,
        keys: Vec<(Key, Expiry)>,
    ) {
        if self.resync != resync || self.primary != sender.member {
            return;
        }
        if state.expiries.bytes() > ctx.limits.copied_expiries_bytes_max() {
            return ctx.protocol_violation(sender, "too many keys with a TTL");
        }
        state.expiries.extend(&keys);
        ctx.effect(StoreEffect::Expire { set: state.set, keys });
    }

    /// Stores a page of outcomes. They are durable before the last chunk is acknowledged, because
    /// the store keeps the order of its effects.
    pub fn on_outcomes(
        &self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        sender: PeerMessageSource,
        run: CopyRunId,
        outcomes: Vec<RecordedOutcome>,
    ) {
        let set = state.set;
        if self.resync != run || !self.expects_chunks_from(sender) {
            return reject_resync(ctx, set, sender.link, run);
        }
        state.outcomes.extend(outcomes.clone(), ctx.now);
        state.expire_outcomes(ctx);
        ctx.effect(StoreEffect::StoreOutcomes { set, outcomes });
        ctx.send(sender.link, set, PeerMessage::OutcomesCopied { set, run });
    }

    pub fn on_range_chunk(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        sender: PeerMessageSource,
        chunk: RangeChunk,
    ) {
        let run = chunk.resync;
        let base = state.partial.offered_base();
        let is_contiguous = match (&self.received, &chunk.after) {
            // The primary falls back to a full copy if it no longer knows the next changes.
            (ResyncCoverage::Nothing | ResyncCoverage::ChangesThrough(_), None) => true,
            // The changes have brought the ranges of an interrupted resync up to date.
            (ResyncCoverage::ChangesThrough(op), after @ Some(_)) => {
                *op >= self.stream_start && base.is_some_and(|base| base.through == *after)
            }
            (ResyncCoverage::KeysThrough(key), after) => after.as_ref() == Some(key),
            (ResyncCoverage::Nothing, Some(_)) => false,
        };
        let is_next = self.resync == run && is_contiguous || planted(Mutant::StaleChunk);
        if !is_next || !self.expects_chunks_from(sender) {
            return reject_resync(ctx, state.set, sender.link, run);
        }
        // The chunk could delete more stale records than fit in memory. Without a base, the next
        // attempt clears the key set instead (rule 60).
        if ctx.pending.resyncs.is_limited() && base.is_some() && chunk.after.is_none() {
            state.invalidate_data(ctx);
            ctx.note(WorkerEvent::StaleReplicaDiscarded { set: state.set });
            return reject_resync(ctx, state.set, sender.link, run);
        }
        if let Some(key) = &chunk.through {
            self.received = ResyncCoverage::KeysThrough(key.clone());
        }
        let newest = newest_op(state.revision_at(chunk.read_at), &chunk.records);
        self.early_chunks.push_back((newest, Chunk::Range(chunk)));
        self.store_chunks(state, ctx);
    }

    pub fn on_delta_chunk(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        sender: PeerMessageSource,
        chunk: DeltaChunk,
    ) {
        let is_contiguous = state.partial.offered_base().is_some_and(|base| {
            let follows = match self.received {
                // Version 0.2.0 starts at the first write of the base.
                ResyncCoverage::Nothing => chunk.after <= base.after,
                ResyncCoverage::ChangesThrough(op) => chunk.after == op,
                ResyncCoverage::KeysThrough(_) => false,
            };
            // Changes alone cannot complete a copy that lacks some ranges.
            follows && (chunk.last_key.is_some() || base.through.is_none())
        });
        if self.resync != chunk.resync || !is_contiguous || !self.expects_chunks_from(sender) {
            return reject_resync(ctx, state.set, sender.link, chunk.resync);
        }
        self.received = ResyncCoverage::ChangesThrough(chunk.changes.through);
        let newest = newest_op(state.revision_at(chunk.read_at), &chunk.changes.records);
        self.early_chunks.push_back((newest, Chunk::Delta(chunk)));
        self.store_chunks(state, ctx);
    }

    /// Stores the chunks that the replication stream has reached.
    fn store_chunks(&mut self, state: &mut ReplicaState, ctx: &mut ReplicaContext<'_>) {
        let accepted = self.upstream.accepted();
        while let Some((newest, chunk)) = self.early_chunks.pop_front_if(|(op, _)| *op <= accepted)
        {
            // The primary had committed these writes when it read the chunk.
            self.upstream.commit(state, ctx, newest);
            match chunk {
                Chunk::Range(chunk) => {
                    state.partial.on_range(chunk.through.clone(), newest);
                    store_range(state, ctx, chunk);
                }
                Chunk::Delta(chunk) => {
                    state.partial.on_changes(Some(chunk.changes.through), newest);
                    store_delta(state, ctx, chunk);
                }
            }
        }
    }

    fn expects_chunks_from(&self, sender: PeerMessageSource) -> bool {
        self.primary == sender.member
            && !self.is_complete
            && self.early_chunks.len() < EARLY_CHUNKS_MAX
    }

    /// The store has written a chunk. `through` is `None` for the last one.
    pub fn on_chunk_stored(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        resync: CopyRunId,
        through: Option<Key>,
    ) {
        if self.resync != resync {
            return;
        }
        if through.is_some() {
            ctx.pending.resyncs.on_chunk_stored(ctx.now, state.set);
            self.acknowledge_chunk(ctx, state.set, through);
        } else {
            self.is_complete = true;
            state.finish_resync(ctx);
            let set = state.set;
            let copied = ResyncStats::default();
            ctx.note(WorkerEvent::ResyncEnded { set, learner: ctx.me, complete: true, copied });
            self.report_completion(state, ctx);
        }
    }

    /// Acknowledges the last chunk once, when the copy is durably marked as complete.
    pub fn report_completion(&mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) {
        if self.is_complete && !self.is_completion_reported && state.is_persisted() {
            self.is_completion_reported = true;
            self.acknowledge_chunk(ctx, state.set, None);
        }
    }

    fn acknowledge_chunk(&self, ctx: &mut ReplicaContext<'_>, set: KeySet, through: Option<Key>) {
        if let Some(link) = self.upstream.link() {
            ctx.send(link, set, PeerMessage::ChunkStored { set, run: self.resync, through });
        }
    }
}

/// Tells the primary which data the learner has. Version 0.2.0 understands only `RunHolds`.
fn offer_base(
    ctx: &mut ReplicaContext<'_>,
    set: KeySet,
    link: LinkId,
    run: CopyRunId,
    base: &ResyncBase,
) {
    // `RunHolds` claims all rows as of the first write.
    if base.through.is_none() && base.writes.first().is_some_and(|first| first.op <= base.after) {
        ctx.send(link, set, PeerMessage::RunHolds { set, run, writes: base.writes.clone() });
    }
    if ResyncBase::of_writes(base.writes.clone()).as_ref() != Some(base) {
        ctx.send(link, set, PeerMessage::ResyncProgress { set, run, base: Box::new(base.clone()) });
    }
}

fn store_range(state: &mut ReplicaState, ctx: &mut ReplicaContext<'_>, chunk: RangeChunk) {
    let RangeChunk { resync: run, after, through, read_at, records, damaged_through } = chunk;
    if let Some(newest) = damaged_through.filter(|_| !planted(Mutant::DamageNotCopied)) {
        let keys = KeyRange { after: after.clone(), through: through.clone() };
        mark_damaged(state, ctx, DamagedRange { keys, newest });
    }
    count_written(ctx, state.set, &records);
    let read_at = if planted(Mutant::CopyOverwrites) { Op(u64::MAX) } else { read_at };
    let set = state.set;
    let read_at = state.revision_at(read_at);
    ctx.effect(StoreEffect::StoreChunk { set, run, after, through, read_at, records });
}

fn store_delta(state: &mut ReplicaState, ctx: &mut ReplicaContext<'_>, chunk: DeltaChunk) {
    let DeltaChunk { resync: run, last_key: through, read_at, changes, lost, .. } = chunk;
    for (key, op) in lost {
        let newest = state.revision_at(Op(op.0.saturating_sub(1)));
        mark_damaged(state, ctx, DamagedRange { keys: KeyRange::ending_with(key), newest });
    }
    count_written(ctx, state.set, &changes.records);
    let set = state.set;
    let read_at = state.revision_at(read_at);
    let ChangedKeys { records, deleted, .. } = changes;
    ctx.effect(StoreEffect::StoreChanges { set, run, through, read_at, records, deleted });
}

/// Chunks count against the server's free space like writes, until it is measured again (rule 16).
fn count_written(ctx: &mut ReplicaContext<'_>, set: KeySet, rows: &[Row]) {
    let bytes: usize = rows.iter().map(|row| row.key.len() + row.value.len()).sum();
    ctx.counters.written_plain_bytes += bytes as u64;
    ctx.counters.received_chunks.on_chunk(set, bytes);
}

fn mark_damaged(state: &mut ReplicaState, ctx: &mut ReplicaContext<'_>, range: DamagedRange) {
    state.damage.insert(range.clone());
    ctx.effect(StoreEffect::MarkDamaged { set: state.set, range });
}

/// Notifies a primary that this replica cannot continue the resync `run`.
pub fn reject_resync(ctx: &mut ReplicaContext<'_>, set: KeySet, link: LinkId, run: CopyRunId) {
    ctx.send(link, set, PeerMessage::RunLost { set, run });
}
