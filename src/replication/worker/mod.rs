//! One worker thread of a server: its replicas, and the state that they share.
//!
//! ```text
//!   metaserver <--- control link ---> Worker <--- streams, beacons ---> the same worker elsewhere
//!                                       |
//!                       one Replica for each key set of this worker
//! ```
//!
//! Each key set belongs to one worker, so workers share nothing. Worker 0 registers the process,
//! and the other workers start with the identity that it received. Messages are batched: the
//! inputs of one batch only mark work as pending, and `deadline` then asks for an immediate `Tick`
//! that sends it.
//!
//! `Worker` routes inputs to its replicas and to these components, which own their state:
//!
//! | component | state |
//! |---|---|
//! | `WorkerStartupState` | the registration, and the data that was recovered from disk |
//! | `CachedView` | the cluster view |
//! | `WorkerReplicas` | the replicas, and the memory that they use |
//! | `PeerLinks`, `MetaLink`, `PeerTimeouts` | connections (`crate::links`) |
//! | `TtlClockSync` | the TTL clock |
//! | `RelayedQueries` | the queries that secondaries have forwarded |
//! | `WriteWindow` | flow control for writes |
//! | `StorageReports` | disk usage, replica sizes and the disk generation |
//! | `WorkerShutdown` | the progress of a graceful stop |
//! | `IdleState` | whether lease renewal is suspended |

mod clock;
mod explore;
#[cfg(any(test, feature = "harness"))]
pub mod harness;
mod idle;
mod metaserver;
mod peers;
mod relay;
mod replicas;
mod reports;
mod requests;
mod shutdown;
mod slices;
mod snapshots;
mod startup;
mod storage;
#[cfg(test)]
mod tests;
mod view;
mod write_window;

use std::collections::BTreeMap;

use tandem_protocol::Machine;
use tandem_protocol::keyspace::NamespacePrefix;
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::{
    DiskIdentity, KeyRules, Registration, RemovedKeys, SizeLimits, StoredKeySetReport, WriteStatus,
};
use tandem_protocol::settings::CacheRules;
use tandem_protocol::space::{SpaceLevel, SpaceUsage};
use tandem_protocol::time::Time;
use tandem_protocol::timing::Timing;
use tandem_protocol::types::{
    ClusterId, DiskGeneration, Epoch, Incarnation, KeySet, Member, Op, Position, Revision, WorkerId,
};
use tandem_protocol::view::View;

use self::clock::TtlClockSync;
use self::idle::IdleState;
use self::relay::RelayedQueries;
use self::replicas::WorkerReplicas;
use self::shutdown::WorkerShutdown;
use self::startup::WorkerStartupState;
use self::storage::StorageReports;
use self::view::CachedView;
use self::write_window::WriteWindow;
use crate::effect::{WorkerEffect, WorkerInput};
use crate::links::{MetaLink, PeerLinks, PeerTimeouts};
use crate::recovered_replica::{RecoveredReplica, ReplicaSnapshots};
use crate::replica::{KeyValueRules, PendingWork, Replica, ReplicaContext, WorkerCounters};
use crate::space_claims::SpaceClaims;
use crate::stats::{IntegrityCounters, TransactionStats};

/// How a worker gets its identity.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum WorkerIdentitySource {
    /// Worker 0 registers the process.
    Register(Registration),
    /// As `Register`, if the disk may lack acknowledged writes of the key sets `lost` (rule 75).
    RegisterAfterLoss { registration: Registration, lost: Vec<KeySet> },
    /// Any other worker starts after worker 0 has registered the process.
    Attached { member: Member, cluster: ClusterId, view: View },
}

impl WorkerIdentitySource {
    /// The registration of a process whose disk may lack acknowledged writes of `lost`.
    #[must_use]
    pub fn register(registration: Registration, lost: Vec<KeySet>) -> WorkerIdentitySource {
        if lost.is_empty() {
            WorkerIdentitySource::Register(registration)
        } else {
            WorkerIdentitySource::RegisterAfterLoss { registration, lost }
        }
    }
}

/// The parameters of `Worker::new`.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct WorkerSettings {
    pub worker: WorkerId,
    /// The number of workers of this server.
    pub workers: u16,
    pub timing: Timing,
    pub limits: ServerLimits,
    pub start: WorkerIdentitySource,
    /// The replicas of this worker that a durable engine recovered.
    pub recovered_replica: Vec<RecoveredReplica>,
    /// The server's disk, or `None` with the in-memory engine.
    pub disk: Option<DiskIdentity>,
    /// The key sets that all workers of this server found on disk, for the registration.
    pub stored: Vec<StoredKeySetReport>,
    /// The incarnation whose data was recovered, and the Unix time in seconds of its last write.
    pub written: Option<(Incarnation, i64)>,
}

/// The state machine of one worker.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Worker {
    id: WorkerId,
    timing: Timing,
    limits: ServerLimits,
    /// `min_write_copies` in `cluster.toml`. The metaserver may replace that in `limits`.
    configured_write_floor: u16,
    policy: KeyValueRules,
    /// `None` until the process is registered.
    me: Option<Member>,
    startup: WorkerStartupState,
    view: CachedView,
    replicas: WorkerReplicas,
    peers: PeerLinks,
    meta: MetaLink,
    timeouts: PeerTimeouts,
    clock: TtlClockSync,
    write_window: WriteWindow,
    storage: StorageReports,
    shutdown: WorkerShutdown,
    /// `None` if this worker never becomes idle.
    idle: Option<IdleState>,
    counters: WorkerCounters,
    relayed: RelayedQueries,
    pending: PendingWork,
    next_housekeeping: Time,
}

impl Worker {
    /// A worker that starts at `now`.
    #[must_use]
    pub fn new(settings: WorkerSettings, now: Time) -> Worker {
        let WorkerSettings { worker: id, timing, limits, .. } = settings;
        let mut worker = Worker {
            id,
            timing,
            limits,
            configured_write_floor: limits.min_write_copies,
            policy: KeyValueRules {
                sizes: limits.sizes(),
                key_rules: KeyRules::default(),
                caches: CacheRules::default(),
                deleted_namespaces: Default::default(),
                exhausted_namespaces: Default::default(),
                had_format_1: false,
                has_field_ttls: true,
            },
            me: None,
            startup: WorkerStartupState::new(
                settings.recovered_replica,
                settings.stored,
                settings.written,
            ),
            view: CachedView::default(),
            replicas: WorkerReplicas::new(id, settings.workers.max(1)),
            peers: PeerLinks::default(),
            meta: MetaLink::default(),
            timeouts: PeerTimeouts::new(now),
            clock: TtlClockSync::default(),
            write_window: WriteWindow::default(),
            storage: StorageReports::new(id, settings.disk),
            shutdown: WorkerShutdown::default(),
            idle: None,
            counters: WorkerCounters::default(),
            relayed: RelayedQueries::default(),
            pending: PendingWork::default(),
            next_housekeeping: Time(0),
        };
        match settings.start {
            WorkerIdentitySource::Register(registration) => {
                worker.startup.register_with(registration, Vec::new())
            }
            WorkerIdentitySource::RegisterAfterLoss { registration, lost } => {
                worker.startup.register_with(registration, lost)
            }
            WorkerIdentitySource::Attached { member, view, .. } => worker.start(now, member, &view),
        }
        worker
    }

    /// Creates the replicas once the process has its identity.
    fn start(&mut self, now: Time, me: Member, view: &View) {
        self.me = Some(me);
        let recovered = self.startup.finish(me.server);
        self.replicas.create(now, view.sets.len() as u16, recovered);
        self.view.initialize(view);
    }

    /// This process's identity, once it is registered.
    #[must_use]
    pub fn member(&self) -> Option<Member> {
        self.me
    }

    /// The size limits for clients' keys and values.
    #[must_use]
    pub fn accepts(&self) -> SizeLimits {
        self.policy.sizes
    }

    /// The key prefixes whose writes only the primary has to acknowledge.
    #[must_use]
    pub fn key_rules(&self) -> &KeyRules {
        &self.policy.key_rules
    }

    /// The `min_write_copies` that this worker enforces.
    #[must_use]
    pub fn write_floor(&self) -> u16 {
        self.limits.min_write_copies
    }

    /// How full this server is, if that is measured.
    #[must_use]
    pub fn level(&self) -> Option<SpaceLevel> {
        self.storage.level()
    }

    /// Whether even the consumers of queues must not add data to this server.
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        self.storage.is_exhausted()
    }

    /// The space that the intents of this worker's replicas take (rule 79).
    #[must_use]
    #[inline]
    pub fn space_claims(&self) -> SpaceClaims {
        SpaceClaims::of(self.replicas.memory(), &self.counters)
    }

    #[must_use]
    pub fn view(&self) -> &View {
        self.view.current()
    }

    /// This worker's replicas, ordered by key set.
    #[must_use]
    pub fn replicas(&self) -> &[Replica] {
        self.replicas.as_slice()
    }

    #[must_use]
    pub fn replica(&self, set: KeySet) -> Option<&Replica> {
        self.replicas.get(set)
    }

    /// The state that a restart would recover if all pending store effects were durable. `None`
    /// before registration, when the replicas have not taken over the recovered state yet.
    #[must_use]
    pub fn snapshot_replicas(&self) -> Option<ReplicaSnapshots> {
        self.me?;
        Some(ReplicaSnapshots::of_all(self.replicas.iter().map(Replica::recovered_replica)))
    }

    /// The commit points of the open primaries, which clients need for their first writes.
    #[must_use]
    pub fn bases(&self) -> Vec<(KeySet, Revision)> {
        self.replicas.iter().filter_map(|it| Some((it.set(), it.base()?))).collect()
    }

    /// The statistics of the transactions, leases and expiries at this worker's primaries.
    #[must_use]
    pub fn transaction_stats(&self, now: Time) -> TransactionStats {
        let mut stats =
            TransactionStats { counters: self.counters.transactions, ..Default::default() };
        self.replicas.iter().for_each(|replica| replica.add_stats(now, &mut stats));
        stats
    }

    /// The keys of each namespace that this worker has expired or evicted.
    #[must_use]
    pub fn removed_keys(&self) -> &BTreeMap<NamespacePrefix, RemovedKeys> {
        &self.counters.removed_keys
    }

    #[must_use]
    pub fn field_ttl_writes(&self) -> u64 {
        self.counters.field_ttl_writes
    }

    /// What this worker's replicas have repaired.
    #[must_use]
    pub fn integrity_counters(&self) -> IntegrityCounters {
        self.counters.integrity
    }

    /// The status of a write that only the primary acknowledged, if this worker serves `set`.
    #[must_use]
    pub fn write_status(&self, now: Time, set: KeySet, write: Position) -> Option<WriteStatus> {
        self.replica(set)?.write_status(now, &self.timing, write)
    }

    /// For tests that advance the clock in jumps: the time up to `now` was not a stall.
    #[cfg(any(test, feature = "harness"))]
    pub fn ran_until(&mut self, now: Time) {
        self.timeouts.skip_to(now);
    }

    /// Runs `action` on the replica of `set`. Returns `None` if this worker has no such replica.
    fn with_replica<R>(
        &mut self,
        set: KeySet,
        now: Time,
        effects: &mut Vec<WorkerEffect>,
        action: impl FnOnce(&mut Replica, &mut ReplicaContext<'_>) -> R,
    ) -> Option<R> {
        let me = self.me?;
        let memory = self.replicas.memory();
        let mut ctx = ReplicaContext {
            now,
            me,
            timing: &self.timing,
            limits: &self.limits,
            policy: &self.policy,
            view: self.view.current(),
            peers: &self.peers,
            meta: &self.meta,
            clock: self.clock.read(now, me),
            level: self.storage.level(),
            is_exhausted: self.storage.is_exhausted(),
            is_durable: self.storage.disk().is_some(),
            has_spare_space: self.storage.has_spare_space(),
            space_budget: self.storage.budget(),
            memory,
            write_window_open: self.write_window.is_open(memory),
            timeouts: &mut self.timeouts,
            counters: &mut self.counters,
            pending: &mut self.pending,
            effects,
        };
        self.replicas.update(set, |replica| action(replica, &mut ctx))
    }

    /// Runs `action` on every replica, in the order of their key sets.
    fn for_each_replica(
        &mut self,
        now: Time,
        effects: &mut Vec<WorkerEffect>,
        mut action: impl FnMut(&mut Replica, &mut ReplicaContext<'_>),
    ) {
        for index in 0..self.replicas().len() {
            self.with_replica(self.replicas()[index].set(), now, effects, &mut action);
        }
    }

    /// Runs a batched query on the replicas of `sets`, and collects the ops that they reply with.
    fn poll_replicas(
        &mut self,
        sets: &[(KeySet, Epoch)],
        now: Time,
        effects: &mut Vec<WorkerEffect>,
        query: impl Fn(&mut Replica, &mut ReplicaContext<'_>, Epoch) -> Option<Op>,
    ) -> Vec<(KeySet, Epoch, Op)> {
        let mut replies = Vec::with_capacity(sets.len());
        for &(set, epoch) in sets {
            let reply = self.with_replica(set, now, effects, |it, ctx| query(it, ctx, epoch));
            replies.extend(reply.flatten().map(|op| (set, epoch, op)));
        }
        replies
    }

    fn on_tick(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        self.run_slice_turns(now, effects);
        if self.next_housekeeping <= now && !self.is_idle() {
            self.housekeeping(now, effects);
        } else if self.pending.retry_open_at.is_some_and(|at| at <= now) {
            self.pending.retry_open_at = None;
            self.for_each_replica(now, effects, Replica::try_open);
        }
        if self.meta.next_heartbeat() <= now {
            self.meta.schedule_heartbeat(now + self.timing.heartbeat);
            self.send_heartbeat(now, effects);
            self.propose_idle(now, effects);
        }
        self.flush(now, effects);
    }

    /// Runs the periodic tasks, six times per lease.
    fn housekeeping(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        self.next_housekeeping = now + self.timing.lease.scaled(1, 6);
        self.pending.retry_open_at = None;
        self.write_window.adapt(now, &self.replicas, &self.timing, &self.limits);
        let configurations = self.view().sets.iter().filter_map(|it| it.configuration.as_ref());
        self.counters.loss_epochs = configurations.map(|it| u64::from(it.loss_epoch.0)).sum();
        self.for_each_replica(now, effects, Replica::on_housekeeping);
        self.relayed.expire(now, effects);
        self.continue_restore(now, effects);
        self.continue_leaving(now, effects);
        self.shutdown.report_quiesced(&self.replicas, &self.meta, effects);
        self.renew_leases(now, effects);
        self.sync_clock(now, effects);
        self.view.publish(effects);
    }

    /// Does the work that the last batch of inputs left pending.
    fn flush(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        self.admit_queued_writes(now, effects);
        self.request_read_indexes(now, effects);
        self.confirm_leadership(now, effects);
        if let Some(set) = self.pending.scans.next(now) {
            self.with_replica(set, now, effects, Replica::start_queued_scan);
        }
        if let Some(set) = self.pending.expiry.next(now).filter(|_| !self.shutdown.is_halting()) {
            self.with_replica(set, now, effects, Replica::on_expiry_turn);
        }
        if let Some(set) = self.pending.resolutions.next(now, self.limits.intent_part_rows_max) {
            self.with_replica(set, now, effects, Replica::on_resolution_turn);
        }
        self.schedule_resyncs(now, effects);
        if std::mem::take(&mut self.pending.is_restore_due) {
            self.continue_restore(now, effects);
        }
        self.report_free_space(now, effects);
        let mut dirty = std::mem::take(&mut self.pending.dirty);
        if self.me.is_some() {
            self.storage.advance_disk_generation_if_due(now, !dirty.is_empty(), effects);
        }
        for set in dirty.drain(..) {
            self.with_replica(set, now, effects, Replica::flush);
        }
        self.replicas.evict_watch_history(self.limits.watch_history_bytes_max);
        self.replicas.evict_namespace_histories(self.limits.namespace_history_bytes_max());
        if self.pending.dirty.is_empty() {
            // Reuses the allocation.
            self.pending.dirty = dirty;
        }
    }

    fn schedule_resyncs(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        let expects_chunks = |set| self.replicas.get(set).is_some_and(Replica::expects_chunks);
        self.pending.resyncs.schedule(now, self.timing.stuck(), expects_chunks, effects);
    }

    fn on_space(
        &mut self,
        now: Time,
        space: SpaceUsage,
        is_exhausted: bool,
        effects: &mut Vec<WorkerEffect>,
    ) {
        let previous = (self.storage.level(), self.storage.is_exhausted());
        self.storage.set_space(space, is_exhausted);
        self.release_snapshots_if_short(now, effects);
        if self.me.is_some() {
            self.storage.report_space(&self.meta, effects);
        }
        if previous != (Some(space.level), is_exhausted) {
            self.for_each_replica(now, effects, Replica::on_space_level_changed);
        }
    }

    fn report_free_space(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        if self.storage.has_free_space_changed(self.space_claims()) {
            self.for_each_replica(now, effects, Replica::on_space_level_changed);
        }
    }

    fn on_disk_generation_synced(
        &mut self,
        generation: DiskGeneration,
        was_requested: bool,
        effects: &mut Vec<WorkerEffect>,
    ) {
        let is_final = self.storage.on_disk_generation_synced(generation, was_requested);
        if self.me.is_some() {
            self.storage.report_age(&self.meta, effects);
        }
        if is_final {
            self.shutdown.on_age_durable(&self.meta, effects);
        }
    }
}

impl Machine for Worker {
    type Input = WorkerInput;
    type Effect = WorkerEffect;

    fn handle(&mut self, now: Time, input: WorkerInput, effects: &mut Vec<WorkerEffect>) {
        if self.is_idle() {
            self.timeouts.skip_to(now);
        } else {
            self.timeouts.on_input(now, &self.timing);
        }
        if self.shutdown.has_ended() {
            return;
        }
        self.record_activity(now, &input);
        self.start_slice(&input);
        match input {
            WorkerInput::Tick => self.on_tick(now, effects),

            WorkerInput::MetaUp => self.on_meta_up(now, effects),
            WorkerInput::MetaDown => self.meta.on_down(),
            WorkerInput::FromMeta(message) => self.on_meta_message(now, message, effects),

            WorkerInput::PeerFeatures { peer, features } => self.peers.on_features(peer, features),
            WorkerInput::PeerAccepted { peer, link } => self.peers.on_accepted(peer, link),
            WorkerInput::PeerUp { peer, link } => {
                self.peers.on_connected(peer, link);
                self.for_each_replica(now, effects, |it, ctx| it.on_peer_up(ctx, peer, link));
            }
            WorkerInput::PeerDown { link } => {
                self.peers.on_closed(link);
                self.for_each_replica(now, effects, |it, ctx| it.on_peer_down(ctx, link));
            }
            WorkerInput::BulkDown { link } => {
                self.for_each_replica(now, effects, |it, ctx| it.on_bulk_down(ctx, link));
            }
            WorkerInput::FromPeer { link, message } => {
                self.on_peer_message(now, link, message, effects);
            }

            WorkerInput::Request { handle, request } => {
                self.on_request(now, handle, request, effects);
            }
            WorkerInput::ClientDisconnected { link } => self.replicas.on_client_disconnected(link),

            WorkerInput::CallDone { set, token, reply } => {
                if !self.relayed.finish(token, &reply, effects) {
                    self.with_replica(set, now, effects, |it, ctx| {
                        it.on_call_done(ctx, token, reply)
                    });
                }
            }
            WorkerInput::FromExecutor { run, message } => {
                self.with_replica(run.set, now, effects, |it, ctx| {
                    it.on_executor_message(ctx, run, message);
                });
            }
            WorkerInput::HadFormat1 => self.policy.had_format_1 = true,
            WorkerInput::Caches(caches) => self.policy.caches = caches,
            WorkerInput::ExhaustedNamespaces(all) => self.policy.exhausted_namespaces = all,
            WorkerInput::DeletedNamespaces(deleted) => {
                self.policy.deleted_namespaces = deleted;
                for set in Vec::from_iter(self.replicas().iter().map(Replica::set)) {
                    self.with_replica(set, now, effects, |it, ctx| it.on_namespaces_deleted(ctx));
                }
            }
            WorkerInput::Evict(requests) => {
                for request in &requests {
                    self.with_replica(request.set, now, effects, |it, ctx| it.evict(ctx, request));
                }
            }

            WorkerInput::ReadDone { set, token, key, found } => {
                self.with_replica(set, now, effects, |it, ctx| {
                    it.on_read_done(ctx, token, key, found);
                });
            }
            WorkerInput::RangeDone { set, token, applied, records, through } => {
                self.with_replica(set, now, effects, |it, ctx| {
                    it.on_range_done(ctx, token, applied, records, through);
                });
            }
            WorkerInput::ChangesDone { set, token, found } => {
                self.with_replica(set, now, effects, |it, ctx| {
                    it.on_changes_done(ctx, token, found);
                });
            }
            WorkerInput::CountDone { set, token, counts } => {
                self.with_replica(set, now, effects, |it, ctx| {
                    it.on_count_done(ctx, token, &counts);
                });
            }
            WorkerInput::ReadDamaged(failed) => {
                let set = failed.read.set();
                self.with_replica(set, now, effects, |it, ctx| it.on_read_damaged(ctx, *failed));
            }
            WorkerInput::Damaged { set, ranges } => {
                self.with_replica(set, now, effects, |it, ctx| it.on_damaged(ctx, &ranges));
            }
            WorkerInput::Compare { set, after } => {
                self.with_replica(set, now, effects, |it, ctx| it.compare(ctx, after));
            }
            WorkerInput::DiscardDamaged { set } => {
                self.with_replica(set, now, effects, Replica::discard_damaged);
            }
            WorkerInput::Appended { set, through } => {
                self.with_replica(set, now, effects, |it, ctx| it.on_appended(ctx, through));
            }
            WorkerInput::ChunkStored { set, run, through } => {
                self.counters.received_chunks.on_stored(set);
                let may_complete =
                    through.is_none() && self.replica(set).is_some_and(Replica::is_learner);
                self.with_replica(set, now, effects, |it, ctx| {
                    it.on_chunk_stored(ctx, run, through);
                });
                if may_complete {
                    self.report_if_stale(set, effects);
                }
            }
            WorkerInput::SnapshotRead { set, run, page } => {
                self.on_snapshot_page(now, set, run, page, effects);
            }
            WorkerInput::Persisted { set, number } => {
                self.with_replica(set, now, effects, |it, ctx| it.on_persisted(ctx, number));
            }
            WorkerInput::Settled => {
                self.shutdown.on_flushed(now, &mut self.storage, &self.meta, effects);
            }
            WorkerInput::DiskGenerationSynced { generation, asked } => {
                self.on_disk_generation_synced(generation, asked, effects)
            }
            WorkerInput::Space { space, is_exhausted } => {
                self.on_space(now, space, is_exhausted, effects);
            }
            WorkerInput::SpaceBudget(budget) => {
                self.storage.set_budget(budget);
                self.report_free_space(now, effects);
            }
            WorkerInput::ResyncCapacity(capacity) => {
                self.pending.resyncs.set_capacity(capacity);
                self.release_snapshots_if_short(now, effects);
                self.schedule_resyncs(now, effects);
            }
            WorkerInput::Sizes { sizes } => {
                self.storage.on_sizes(sizes, &self.replicas, &self.meta, effects);
            }

            WorkerInput::WallClock { ahead_ms } => self.clock.on_wall_clock(ahead_ms),
            WorkerInput::InheritClock(clock) => self.clock.inherit(clock),
            WorkerInput::MayIdle { after } => self.idle = Some(IdleState::new(now, after)),
            WorkerInput::Stop => {
                self.shutdown.start_leaving(now);
                self.continue_leaving(now, effects);
            }
        }
        if std::mem::take(&mut self.pending.followers_changed) {
            let followers = self.replicas.iter().flat_map(Replica::followers);
            self.peers.connect_to(followers, self.id, effects);
        }
    }

    fn deadline(&self) -> Option<Time> {
        if self.shutdown.has_ended() {
            return None;
        }
        if self.pending.needs_flush() {
            return Some(Time(0));
        }
        let housekeeping = (!self.is_idle()).then_some(self.next_housekeeping);
        let PendingWork { retry_open_at, scans, expiry, resolutions, .. } = &self.pending;
        let resolution = resolutions.deadline(self.limits.intent_part_rows_max);
        let timers =
            [housekeeping, *retry_open_at, scans.deadline(), expiry.deadline(), resolution];
        Some(timers.into_iter().flatten().fold(self.meta.next_heartbeat(), Time::min))
    }
}
