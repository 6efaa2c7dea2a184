//! The interface from a replica to its worker.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::keyspace::NamespacePrefix;
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::{
    KeyRules, LeaseRequest, PeerMessage, ReconfigurationId, Refusal, RemovedKeys, Reply,
    SizeLimits, ToMeta,
};
use tandem_protocol::settings::CacheRules;
use tandem_protocol::space::{FreeSpace, SpaceLevel};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::Timing;
use tandem_protocol::types::{
    CopyRunId, Expiry, Incarnation, KeySet, LinkId, Member, RequestHandle,
};
use tandem_protocol::view::View;

use super::expiry_scheduler::ExpiryScheduler;
use super::resolution_scheduler::ResolutionScheduler;
use super::resync_scheduler::ResyncScheduler;
use super::scan_scheduler::ScanScheduler;
use super::slice_scheduler::SliceScheduler;
use crate::copy_progress::ReceivedChunks;
use crate::effect::{CallToken, PeerChannel, ReadToken, WorkerEffect, WorkerEvent};
use crate::links::{MetaLink, PeerLinks, PeerMessageSource, PeerTimeouts};
use crate::recent_uses::RecentUses;
use crate::space_claims::{RecentWrites, SpaceClaims};
use crate::stats::{IntegrityCounters, TransactionCounters};

/// The worker's state as a replica sees it while it handles one input.
pub struct ReplicaContext<'a> {
    pub now: Time,
    pub me: Member,
    pub timing: &'a Timing,
    pub limits: &'a ServerLimits,
    pub policy: &'a KeyValueRules,
    pub view: &'a View,
    pub peers: &'a PeerLinks,
    pub meta: &'a MetaLink,
    /// The TTL clock, or `None` until one is known.
    pub clock: Option<TtlClockReading>,
    /// How full this server is, or `None` if that is not measured.
    pub level: Option<SpaceLevel>,
    pub is_exhausted: bool,
    /// The cluster has the durable engine.
    pub is_durable: bool,
    /// See `StorageReports::has_spare_space`.
    pub has_spare_space: bool,
    /// See `WorkerInput::SpaceBudget`.
    pub space_budget: Option<&'a FreeSpace>,
    /// The total of all replicas of this worker, before this input.
    pub memory: MemoryUsage,
    /// Whether flow control admits another write (`worker::write_window`).
    pub write_window_open: bool,
    pub timeouts: &'a mut PeerTimeouts,
    pub counters: &'a mut WorkerCounters,
    pub pending: &'a mut PendingWork,
    pub effects: &'a mut Vec<WorkerEffect>,
}

/// The rules for client requests, which the metaserver sets.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct KeyValueRules {
    /// The key and value sizes that every server accepts.
    pub sizes: SizeLimits,
    pub key_rules: KeyRules,
    pub caches: CacheRules,
    pub deleted_namespaces: BTreeSet<NamespacePrefix>,
    pub exhausted_namespaces: BTreeSet<NamespacePrefix>,
    /// See `WorkerInput::HadFormat1`.
    pub had_format_1: bool,
    /// No server is known to lack the TTLs of hash fields (rule 86).
    pub has_field_ttls: bool,
}

/// A reading of the TTL clock (rule 30).
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct TtlClockReading {
    pub time: Expiry,
    /// The incarnation whose wall clock started this clock.
    pub origin: Incarnation,
}

/// The bytes that one replica, or all replicas of a worker, hold in memory.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub struct MemoryUsage {
    /// Uncommitted writes of at most `LARGE_BYTES`.
    pub small_writes: usize,
    /// Larger uncommitted writes.
    pub large_writes: usize,
    /// The part of `small_writes` that is at primaries.
    pub primary_writes: usize,
    /// Requests that wait for admission.
    pub queued: usize,
    pub watch_history: usize,
    pub namespace_history: usize,
    /// The large transactions and the reservations at primaries (rules 61 and 62).
    pub large_transactions: usize,
    /// The space that intents will still take in the store (rule 79).
    pub claimed_space: usize,
    /// The uncommitted writes that `claimed_space` does not include.
    pub plain_writes: usize,
}

impl MemoryUsage {
    /// Updates a total after one of its parts changed from `before` to `after`.
    pub fn replace(&mut self, before: MemoryUsage, after: MemoryUsage) {
        self.small_writes = self.small_writes + after.small_writes - before.small_writes;
        self.large_writes = self.large_writes + after.large_writes - before.large_writes;
        self.primary_writes = self.primary_writes + after.primary_writes - before.primary_writes;
        self.queued = self.queued + after.queued - before.queued;
        self.watch_history = self.watch_history + after.watch_history - before.watch_history;
        self.namespace_history =
            self.namespace_history + after.namespace_history - before.namespace_history;
        self.claimed_space = self.claimed_space + after.claimed_space - before.claimed_space;
        self.plain_writes = self.plain_writes + after.plain_writes - before.plain_writes;
        self.large_transactions =
            self.large_transactions + after.large_transactions - before.large_transactions;
    }
}

/// Counters that all replicas of a worker share.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct WorkerCounters {
    reads: u64,
    scripts: u64,
    resyncs: u64,
    changes: u64,
    beacons: u64,
    calls: u64,
    pub transactions: TransactionCounters,
    pub removed_keys: BTreeMap<NamespacePrefix, RemovedKeys>,
    pub integrity: IntegrityCounters,
    /// The sum of the loss epochs of all key sets, as of the last housekeeping.
    pub loss_epochs: u64,
    /// The total of the bytes that were ever added to watch histories.
    pub watch_bytes: u64,
    /// The total of the bytes that were ever written for intents that claim space (rule 79).
    pub written_intent_bytes: u64,
    /// The total of the bytes of all other committed entries (rule 16).
    pub written_plain_bytes: u64,
    pub recent_writes: RecentWrites,
    pub recent_uses: RecentUses,
    /// The committed changes of hashes whose fields have TTLs (rule 86).
    pub field_ttl_writes: u64,
    pub received_chunks: ReceivedChunks,
}

impl WorkerCounters {
    pub(crate) fn count_expired(&mut self, key: &[u8]) {
        self.transactions.expired_keys += 1;
        if let Some((prefix, _)) = NamespacePrefix::split(key) {
            self.removed_keys.entry(prefix).or_default().expired += 1;
        }
    }

    pub(crate) fn count_evicted(&mut self, key: &[u8]) {
        self.transactions.evicted_keys += 1;
        if let Some((prefix, _)) = NamespacePrefix::split(key) {
            self.removed_keys.entry(prefix).or_default().evicted += 1;
        }
    }

    pub fn next_read(&mut self) -> ReadToken {
        self.reads += 1;
        ReadToken(self.reads)
    }

    pub fn next_script(&mut self) -> u64 {
        self.scripts += 1;
        self.scripts
    }

    /// The id is unique across the primaries of a key set: a learner distinguishes its resyncs by
    /// their id alone, and a slow store may still confirm chunks of an earlier resync.
    pub fn next_resync(&mut self, me: Member) -> CopyRunId {
        self.resyncs += 1;
        CopyRunId(me.incarnation.0 << 32 | self.resyncs)
    }

    pub fn next_change(&mut self, me: Member) -> ReconfigurationId {
        self.changes += 1;
        ReconfigurationId { member: me, number: self.changes }
    }

    pub fn next_call(&mut self) -> CallToken {
        self.calls += 1;
        CallToken(self.calls)
    }

    pub fn next_beacon(&mut self) -> u64 {
        self.beacons += 1;
        self.beacons
    }

    /// State-space reduction: see `explore`.
    pub fn canonicalize(&mut self, is_reading: bool) {
        self.beacons = 0;
        self.received_chunks = ReceivedChunks::default();
        (self.written_plain_bytes, self.recent_writes) = Default::default();
        self.transactions = TransactionCounters::default();
        if !is_reading {
            self.reads = 0;
        }
    }
}

/// Work that replicas leave to their worker, so that it is batched.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct PendingWork {
    /// Replicas to flush at the end of this batch of inputs.
    pub dirty: Vec<KeySet>,
    /// Secondaries whose follower reads need a new read index.
    pub read_indexes: Vec<KeySet>,
    /// Primaries whose confirmed reads need a new beacon.
    pub leadership_checks: BTreeSet<KeySet>,
    pub scans: ScanScheduler,
    pub slices: SliceScheduler,
    pub resolutions: ResolutionScheduler,
    pub resyncs: ResyncScheduler,
    pub expiry: ExpiryScheduler,
    /// The earliest end of a promise that keeps a primary from opening.
    pub retry_open_at: Option<Time>,
    /// The followers of a primary changed, so links may have to be opened or closed.
    pub followers_changed: bool,
    /// The restore of a snapshot may read its next page (rule 12).
    pub is_restore_due: bool,
}

impl PendingWork {
    /// Whether there are messages to send or batches to continue at the end of this batch.
    pub fn needs_flush(&self) -> bool {
        !(self.dirty.is_empty()
            && self.read_indexes.is_empty()
            && self.leadership_checks.is_empty())
            || self.slices.has_turns()
            || self.is_restore_due
    }
}

impl ReplicaContext<'_> {
    /// The space that this server has for further writes, if that is measured (rule 79).
    #[inline]
    pub(super) fn free_space(&self) -> Option<FreeSpace> {
        Some(SpaceClaims::of(self.memory, self.counters).free_of(*self.space_budget?))
    }

    /// Whether the server has the space and the memory for the snapshots of learners (rule 12).
    pub(super) fn can_keep_snapshots(&self) -> bool {
        self.has_spare_space && !self.pending.resyncs.is_overloaded()
    }

    /// Whether values that exceed a row are stored in pages (rule 63).
    pub fn pages_long_values(&self) -> bool {
        self.limits.paged_bytes_max > 0
    }

    /// The limit on a string, an element or a message.
    pub fn longest_value(&self) -> u32 {
        if self.pages_long_values() {
            self.limits.paged_bytes_max
        } else {
            self.policy.sizes.value_bytes_max
        }
    }

    pub(super) fn effect(&mut self, effect: impl Into<WorkerEffect>) {
        self.effects.push(effect.into());
    }

    pub(super) fn note(&mut self, note: WorkerEvent) {
        self.effects.push(WorkerEffect::Log { note });
    }

    /// Sends `message` on the stream of `set`.
    pub(super) fn send(&mut self, link: LinkId, set: KeySet, message: PeerMessage) {
        self.effects.push(WorkerEffect::SendPeer { link, lane: PeerChannel::Set(set), message });
    }

    pub(super) fn send_meta(&mut self, message: ToMeta) {
        self.effects.push(WorkerEffect::SendMeta { message });
    }

    pub(super) fn reply(&mut self, handle: RequestHandle, answer: Reply) {
        self.effects.push(WorkerEffect::Reply { handle, reply: answer });
    }

    /// Replies that the request failed without effect.
    pub(super) fn refuse(&mut self, handle: RequestHandle, refusal: Refusal) {
        self.reply(handle, Reply::Refused(refusal));
    }

    /// Closes the link of a peer that violated the protocol.
    pub(super) fn protocol_violation(&mut self, sender: PeerMessageSource, reason: &'static str) {
        sender.disconnect(reason, self.effects);
    }

    /// Sends a reading of the TTL clock. It precedes all other messages of an epoch (rule 30).
    pub(super) fn send_clock(&mut self, link: LinkId, set: KeySet) {
        if let Some(TtlClockReading { time, origin }) = self.clock {
            self.send(link, set, PeerMessage::Clock { now: time, of: origin });
        }
    }

    /// The time of the TTL clock, or zero while no clock is known.
    pub(super) fn ttl_time(&self) -> Expiry {
        self.clock.map_or(Expiry(0), |clock| clock.time)
    }

    /// The lease request for a message that is sent now.
    pub(super) fn lease_request(&self) -> LeaseRequest {
        LeaseRequest { sent: self.now, lease: self.timing.lease }
    }

    /// How long `member` may be silent: `base`, extended for recent delays and for large values.
    pub(super) fn silence_timeout(&self, member: Member, base: Span) -> Span {
        self.timeouts.timeout(self.now, member.server, base) + self.limits.large_read_allowance()
    }

    /// How long a disk or a follower with pending work may make no progress (rule 16).
    pub(super) fn progress_timeout(&self) -> Span {
        self.timing.stuck() + self.limits.large_write_allowance()
    }

    /// How long a disk may stall if no other replica is known to do better, or if the stall delays
    /// no commit, as at a learner.
    pub(super) fn long_stall_timeout(&self) -> Span {
        self.timing.stuck().scaled(5, 1) + self.limits.large_write_allowance()
    }

    /// Schedules another attempt to open primaries, no later than `time`.
    pub(super) fn retry_open_at(&mut self, time: Time) {
        let scheduled = &mut self.pending.retry_open_at;
        *scheduled = Some(scheduled.map_or(time, |at| at.min(time)));
    }
}
