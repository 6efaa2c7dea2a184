//! The ledger: the latest value of every durable row, with dirty tracking.
//!
//! Every change goes through a method that marks the row as dirty, and the dirty rows are persisted
//! in one transaction at the end of each handler. Decisions see the changed rows immediately; the
//! outbox ensures that nothing is announced before it is durable.
//!
//! The generations of disks are the one exception (rule 10). Every busy server reports a new
//! generation each second, so those writes are batched: they join the next transaction, or share
//! one every `GENERATIONS_INTERVAL`.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::Membership;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::records::{
    ClusterRow, DiskRow, DrainRow, ExitKind, LossRow, MetaRecord, PlacedRow, PlannedCause,
    Recovery, RecoveryCausesRow, RecoveryStep, ReplicationRow, RowKey, ServerRow, SetRow,
    SettingsRow,
};
use tandem_protocol::row::FormatVersion;
use tandem_protocol::settings::VersionedSettings;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{
    Configuration, DiskGeneration, KeySet, Member, RecoveryId, ServerId, StateDirectoryId,
};
use tandem_protocol::view::{SetEntry, SetState, View};

use super::ServerMap;
use crate::MetaOptions;

/// The finished recoveries that are kept for `status`: this many failures, and as many planned
/// ones.
const FINISHED_MAX: usize = 32;

/// The minimum interval between two transactions that contain only generations, and so the longest
/// time for which a generation is not persisted. It widens the window in which a rollback goes
/// unnoticed after the metaserver and a server have crashed together.
const GENERATIONS_INTERVAL: Span = Span::from_millis(5_000);

#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct Ledger {
    cluster: ClusterRow,
    servers: ServerMap<ServerRow>,
    disks: BTreeMap<ServerId, DiskRow>,
    losses: BTreeMap<KeySet, LossRow>,
    drained: BTreeSet<ServerId>,
    memberships: BTreeMap<ServerId, Membership>,
    last_backup: Option<u64>,
    replication: Option<ReplicationRow>,
    placed: Option<PlacedRow>,
    settings: Option<Box<SettingsRow>>,
    /// Indexed by key set. Empty until the key sets are created.
    sets: Vec<SetRow>,
    recoveries: BTreeMap<RecoveryId, Recovery>,
    causes: RecoveryCausesRow,
    /// Every recovery below this one is finished.
    open_from: RecoveryId,
    dirty: BTreeSet<RowKey>,
    /// Servers whose disk rows have a newer generation than the persisted ones, and are not dirty
    /// yet.
    deferred_generations: BTreeSet<ServerId>,
    /// The earliest time for a transaction that contains only generations.
    generations_due_at: Time,
    started_empty: bool,
    /// The rows on the disk, while the disk is full.
    on_full_disk: Option<Box<Ledger>>,
}

impl Ledger {
    /// Replays everything that was persisted. Without records, creates a new cluster.
    pub(crate) fn load(settings: &MetaOptions, records: Vec<MetaRecord>) -> Ledger {
        let mut ledger = Ledger { started_empty: records.is_empty(), ..Ledger::default() };
        if records.is_empty() {
            ledger.cluster = ClusterRow {
                cluster: settings.new_cluster,
                sets: settings.key_sets,
                replicas: settings.copies,
                ..ClusterRow::default()
            };
            ledger.dirty.insert(RowKey::Cluster);
        }
        for record in records {
            match record {
                MetaRecord::Cluster(row) => ledger.cluster = row,
                MetaRecord::Server(row) => {
                    ledger.servers.insert(row.entry.id, row);
                }
                MetaRecord::Set(row) => ledger.insert_set(row),
                MetaRecord::Recovery(mut row) => {
                    // Earlier versions wrote them in the order of their failures.
                    row.primary_of.sort_unstable();
                    row.secondary_of.sort_unstable();
                    ledger.recoveries.insert(row.id, row);
                }
                MetaRecord::RecoveryForgotten(id) => {
                    ledger.recoveries.remove(&id);
                }
                MetaRecord::Causes(row) => ledger.causes = row,
                MetaRecord::Disk(row) => {
                    ledger.disks.insert(row.server, row);
                }
                MetaRecord::Loss(row) => {
                    ledger.losses.insert(row.set, row);
                }
                MetaRecord::Membership(server, membership) => {
                    ledger.memberships.insert(server, membership);
                }
                MetaRecord::LastBackup(at) => ledger.last_backup = Some(at),
                MetaRecord::Settings(row) => ledger.settings = Some(row),
                MetaRecord::FormatGuard(_) | MetaRecord::MovedToMajority => {}
                MetaRecord::Replication(row) => ledger.replication = Some(row),
                MetaRecord::Placed(row) => ledger.placed = Some(row),
                MetaRecord::Drain(row) if row.drained => {
                    ledger.drained.insert(row.server);
                }
                MetaRecord::Drain(row) => {
                    ledger.drained.remove(&row.server);
                }
            }
        }
        // A rebuild, or an older version, leaves the row of an abandoned cluster in place.
        ledger.settings.take_if(|row| row.current.cluster != ledger.cluster.cluster);
        ledger.replication.take_if(|row| row.cluster != ledger.cluster.cluster);
        ledger.placed.take_if(|row| row.cluster != ledger.cluster.cluster);
        ledger.causes.reconcile(&ledger.recoveries);
        ledger
    }

    /// Whether this process started without durable state.
    pub(crate) fn started_empty(&self) -> bool {
        self.started_empty
    }

    /// The disk accepts no more writes. `durable` is its content.
    pub(crate) fn on_disk_full(&mut self, options: &MetaOptions, durable: Vec<MetaRecord>) {
        self.on_full_disk = Some(Box::new(Ledger::load(options, durable)));
    }

    /// The disk has accepted the writes that were waiting for space.
    pub(crate) fn on_disk_writable(&mut self) {
        self.on_full_disk = None;
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        self.on_full_disk.is_some()
    }

    /// The durable rows, if the disk is full.
    pub(crate) fn rows_on_full_disk(&self) -> Option<&Ledger> {
        self.on_full_disk.as_deref()
    }

    /// The complete dirty rows, for one transaction.
    pub(crate) fn take_dirty(&mut self) -> Vec<MetaRecord> {
        let keys = std::mem::take(&mut self.dirty);
        keys.into_iter().filter_map(|key| self.record(key)).collect()
    }

    /// The key sets whose rows are dirty.
    pub(crate) fn dirty_sets(&self) -> impl Iterator<Item = KeySet> {
        self.dirty
            .iter()
            .filter_map(|key| if let RowKey::Set(set) = key { Some(*set) } else { None })
    }

    /// Whether any server's row is dirty.
    pub(crate) fn has_dirty_servers(&self) -> bool {
        self.dirty.iter().any(|key| matches!(key, RowKey::Server(_)))
    }

    fn record(&self, key: RowKey) -> Option<MetaRecord> {
        match key {
            RowKey::Cluster => Some(MetaRecord::Cluster(self.cluster.clone())),
            RowKey::Server(id) => self.servers.get(&id).cloned().map(MetaRecord::Server),
            RowKey::Set(set) => self.set(set).cloned().map(MetaRecord::Set),
            RowKey::Causes => Some(MetaRecord::Causes(self.causes.clone())),
            RowKey::Disk(id) => self.disks.get(&id).cloned().map(MetaRecord::Disk),
            RowKey::Loss(set) => self.losses.get(&set).cloned().map(MetaRecord::Loss),
            RowKey::Membership(id) => Some(MetaRecord::Membership(id, self.membership(id))),
            RowKey::LastBackup => self.last_backup.map(MetaRecord::LastBackup),
            RowKey::Replication => self.replication.map(MetaRecord::Replication),
            RowKey::Placed => self.placed.clone().map(MetaRecord::Placed),
            RowKey::Settings => self.settings.clone().map(MetaRecord::Settings),
            RowKey::MovedToMajority => None,
            RowKey::FormatGuard => Some(MetaRecord::FormatGuard(self.format())),
            RowKey::Drain(server) => {
                let drained = self.drained.contains(&server);
                Some(MetaRecord::Drain(DrainRow { server, drained }))
            }
            RowKey::Recovery(id) => Some(match self.recoveries.get(&id) {
                Some(row) => MetaRecord::Recovery(row.clone()),
                None => MetaRecord::RecoveryForgotten(id),
            }),
        }
    }

    pub(crate) fn cluster(&self) -> &ClusterRow {
        &self.cluster
    }

    pub(crate) fn cluster_mut(&mut self) -> &mut ClusterRow {
        self.dirty.insert(RowKey::Cluster);
        &mut self.cluster
    }

    #[inline]
    pub(crate) fn server(&self, id: ServerId) -> Option<&ServerRow> {
        self.servers.get(&id)
    }

    pub(crate) fn servers(&self) -> impl Iterator<Item = &ServerRow> {
        self.servers.values()
    }

    pub(crate) fn server_mut(&mut self, id: ServerId) -> Option<&mut ServerRow> {
        self.dirty.insert(RowKey::Server(id));
        self.servers.get_mut(&id)
    }

    pub(crate) fn put_server(&mut self, row: ServerRow) {
        self.dirty.insert(RowKey::Server(row.entry.id));
        self.servers.insert(row.entry.id, row);
    }

    /// The disk of a server's latest incarnation, if it reported one.
    pub(crate) fn disk(&self, id: ServerId) -> Option<&DiskRow> {
        self.disks.get(&id)
    }

    pub(crate) fn put_disk(&mut self, row: DiskRow) {
        if self.disks.get(&row.server) != Some(&row) {
            self.dirty.insert(RowKey::Disk(row.server));
            self.disks.insert(row.server, row);
        }
    }

    pub(crate) fn disks(&self) -> impl Iterator<Item = &DiskRow> {
        self.disks.values()
    }

    /// Raises the generation of a server's disk, without marking its row as dirty.
    pub(crate) fn raise_generation(&mut self, id: ServerId, generation: DiskGeneration) {
        if let Some(row) = self.disks.get_mut(&id).filter(|row| row.generation < generation) {
            row.generation = generation;
            self.deferred_generations.insert(id);
        }
    }

    /// When the deferred generations have to be persisted, if there are any.
    pub(crate) fn generations_deadline(&self) -> Option<Time> {
        let is_pending =
            !self.deferred_generations.is_empty() && !planted(Mutant::DiskGenerationNotPersisted);
        is_pending.then_some(self.generations_due_at)
    }

    /// Adds the deferred generations to the current transaction, if they are due or other rows are
    /// dirty.
    pub(crate) fn release_generations_if_due(&mut self, now: Time) {
        let is_due = self.generations_deadline().is_some_and(|at| at <= now);
        if is_due || (!self.deferred_generations.is_empty() && !self.dirty.is_empty()) {
            self.release_generations();
            self.generations_due_at = now + GENERATIONS_INTERVAL;
        }
    }

    /// Marks the rows that `raise_generation` has changed as dirty.
    pub(crate) fn release_generations(&mut self) {
        self.dirty
            .extend(std::mem::take(&mut self.deferred_generations).into_iter().map(RowKey::Disk));
    }

    /// The rows that a catch-up starts from, because the servers' reports either replace them or
    /// know nothing of them. The locations of disks are cleared, because they may have changed.
    pub(crate) fn rows_to_carry_over(&self) -> Vec<MetaRecord> {
        let without_location =
            |row: &DiskRow| DiskRow { directory_id: StateDirectoryId::default(), ..row.clone() };
        let servers = self.servers.values().cloned().map(MetaRecord::Server);
        let disks = self.disks.values().map(without_location).map(MetaRecord::Disk);
        let losses = self.losses.values().cloned().map(MetaRecord::Loss);
        let drained = self.drained.iter().map(|&server| DrainRow { server, drained: true });
        let memberships = self.memberships().map(|(id, it)| MetaRecord::Membership(id, it));
        servers
            .chain(self.settings.clone().map(MetaRecord::Settings))
            .chain(memberships)
            .chain([MetaRecord::Causes(self.causes.clone())])
            .chain(disks)
            .chain(losses)
            .chain(self.last_backup.map(MetaRecord::LastBackup))
            .chain(self.replication.map(MetaRecord::Replication))
            .chain(self.placed.clone().map(MetaRecord::Placed))
            .chain(drained.map(MetaRecord::Drain))
            .collect()
    }

    /// Marks every row as dirty, so that this ledger replaces `previous` on the disk.
    pub(crate) fn overwrite(&mut self, previous: &Ledger) {
        self.dirty.extend([RowKey::Cluster, RowKey::Settings, RowKey::Causes]);
        self.dirty.extend(self.servers.keys().copied().map(RowKey::Server));
        self.dirty.extend(self.disks.keys().copied().map(RowKey::Disk));
        self.dirty.extend(self.losses.keys().copied().map(RowKey::Loss));
        self.dirty.extend(self.drained.iter().copied().map(RowKey::Drain));
        self.dirty.extend(self.memberships.keys().copied().map(RowKey::Membership));
        self.dirty.extend(self.sets.iter().map(|row| RowKey::Set(row.set)));
        self.dirty.extend(previous.recoveries.keys().copied().map(RowKey::Recovery));
    }

    /// Records the time of a backup, unless a newer one is known.
    pub(crate) fn record_backup(&mut self, at: u64) {
        if self.last_backup < Some(at) {
            self.last_backup = Some(at);
            self.dirty.insert(RowKey::LastBackup);
        }
    }

    /// The overrides of `admin set`; see `crate::replication`.
    pub(crate) fn replication(&self) -> ReplicationRow {
        let cluster = self.cluster.cluster;
        let none = ReplicationRow { cluster, is_everywhere: false, write_floor: None };
        self.replication.unwrap_or(none)
    }

    pub(crate) fn put_replication(&mut self, row: ReplicationRow) {
        if row != self.replication() {
            self.replication = Some(row);
            self.dirty.insert(RowKey::Replication);
        }
    }

    /// Whether an administrator has moved `set` since the last requested rebalance.
    pub(crate) fn is_placed(&self, set: KeySet) -> bool {
        self.placed.as_ref().is_some_and(|row| row.sets.contains(&set))
    }

    pub(crate) fn keep_in_place(&mut self, set: KeySet) {
        let none = PlacedRow { cluster: self.cluster.cluster, sets: BTreeSet::new() };
        if self.placed.get_or_insert(none).sets.insert(set) {
            self.dirty.insert(RowKey::Placed);
        }
    }

    pub(crate) fn release_placed(&mut self) {
        if let Some(row) = self.placed.as_mut().filter(|row| !row.sets.is_empty()) {
            row.sets.clear();
            self.dirty.insert(RowKey::Placed);
        }
    }

    /// Whether an administrator has drained `server`.
    pub(crate) fn is_drained(&self, server: ServerId) -> bool {
        self.drained.contains(&server)
    }

    pub(crate) fn set_drained(&mut self, server: ServerId, drained: bool) {
        let is_new =
            if drained { self.drained.insert(server) } else { self.drained.remove(&server) };
        if is_new {
            self.dirty.insert(RowKey::Drain(server));
        }
    }

    pub(crate) fn membership(&self, server: ServerId) -> Membership {
        self.memberships.get(&server).copied().unwrap_or_default()
    }

    pub(crate) fn memberships(&self) -> impl Iterator<Item = (ServerId, Membership)> {
        self.memberships.iter().map(|(&server, &membership)| (server, membership))
    }

    pub(crate) fn put_membership(&mut self, server: ServerId, membership: Membership) {
        if self.membership(server) != membership {
            self.memberships.insert(server, membership);
            self.dirty.insert(RowKey::Membership(server));
        }
    }

    pub(crate) fn settings(&self) -> Option<&SettingsRow> {
        self.settings.as_deref()
    }

    pub(crate) fn put_settings(&mut self, row: SettingsRow) {
        if row.current.format > self.format() {
            self.dirty.insert(RowKey::FormatGuard);
        }
        if self.settings() != Some(&row) {
            self.settings = Some(Box::new(row));
            self.dirty.insert(RowKey::Settings);
        }
    }

    /// The loss row of `set`, which is empty if nothing was ever lost.
    pub(crate) fn loss(&self, set: KeySet) -> LossRow {
        self.losses.get(&set).cloned().unwrap_or(LossRow { set, ..LossRow::default() })
    }

    pub(crate) fn put_loss(&mut self, row: LossRow) {
        if self.loss(row.set) != row {
            self.dirty.insert(RowKey::Loss(row.set));
            self.losses.insert(row.set, row);
        }
    }

    #[inline]
    pub(crate) fn set(&self, set: KeySet) -> Option<&SetRow> {
        self.sets.get(usize::from(set.0)).filter(|row| row.set == set)
    }

    pub(crate) fn sets(&self) -> impl Iterator<Item = &SetRow> {
        self.sets.iter()
    }

    pub(crate) fn set_mut(&mut self, set: KeySet) -> Option<&mut SetRow> {
        self.dirty.insert(RowKey::Set(set));
        self.sets.get_mut(usize::from(set.0)).filter(|row| row.set == set)
    }

    pub(crate) fn put_set(&mut self, row: SetRow) {
        self.dirty.insert(RowKey::Set(row.set));
        self.insert_set(row);
    }

    fn insert_set(&mut self, row: SetRow) {
        match self.sets.binary_search_by_key(&row.set, |it| it.set) {
            Ok(index) => self.sets[index] = row,
            Err(index) => self.sets.insert(index, row),
        }
    }

    /// The configuration of `set`, unless the key set is lost.
    #[inline]
    pub(crate) fn configuration(&self, set: KeySet) -> Option<&Configuration> {
        let row = self.set(set).filter(|row| row.state != SetState::Lost)?;
        row.configuration.as_ref()
    }

    pub(crate) fn causes(&self) -> &RecoveryCausesRow {
        &self.causes
    }

    pub(crate) fn causes_mut(&mut self) -> &mut RecoveryCausesRow {
        self.dirty.insert(RowKey::Causes);
        &mut self.causes
    }

    pub(crate) fn recoveries(&self) -> impl Iterator<Item = &Recovery> {
        self.recoveries.values()
    }

    pub(crate) fn open_recoveries(&self) -> impl Iterator<Item = &Recovery> {
        let newer = self.recoveries.range(self.open_from..).map(|(_, row)| row);
        newer.filter(|it| it.step != RecoveryStep::Done)
    }

    pub(crate) fn recovery_mut(&mut self, id: RecoveryId) -> Option<&mut Recovery> {
        self.dirty.insert(RowKey::Recovery(id));
        self.recoveries.get_mut(&id)
    }

    /// Opens a recovery of `failed`, without key sets.
    pub(crate) fn open_recovery(&mut self, failed: Member) -> RecoveryId {
        let cluster = self.cluster_mut();
        cluster.recovery_last.0 += 1;
        let id = cluster.recovery_last;
        self.causes_mut().recovery_last = id;
        let row = Recovery {
            id,
            failed,
            primary_of: Vec::new(),
            secondary_of: Vec::new(),
            step: RecoveryStep::Invalidate,
            took_ms: [None; 4],
            dropped: 0,
        };
        self.dirty.insert(RowKey::Recovery(id));
        self.recoveries.insert(id, row);
        id
    }

    /// Drops the oldest finished recoveries beyond `FINISHED_MAX`.
    pub(crate) fn trim_recoveries(&mut self) {
        let open = self.open_recoveries().next().map(|it| it.id);
        self.open_from = open.unwrap_or(self.cluster.recovery_last);
        if self.recoveries.len() <= FINISHED_MAX {
            return;
        }
        // Planned work must not push failures out of the history.
        let finished =
            self.recoveries.values().filter(|it| it.step == RecoveryStep::Done).map(|it| it.id);
        let (planned, failures): (Vec<_>, Vec<_>) =
            finished.partition(|&id| self.causes.cause_of(id).is_some());
        for id in [planned, failures].iter().flat_map(|it| it.iter().rev().skip(FINISHED_MAX)) {
            self.recoveries.remove(id);
            self.causes_mut().planned.remove(id);
            self.dirty.insert(RowKey::Recovery(*id));
        }
    }

    /// Whether `member` is proven dead: directly, or by a later registration.
    #[inline]
    pub(crate) fn is_dead(&self, member: Member) -> bool {
        self.servers.get(&member.server).is_some_and(|row| {
            let latest = row.entry.incarnation;
            latest > member.incarnation || (latest == member.incarnation && row.dead)
        })
    }

    /// The latest incarnation of `server`, unless it is proven dead.
    #[inline]
    pub(crate) fn live_member(&self, server: ServerId) -> Option<Member> {
        self.servers.get(&server).filter(|row| !row.dead).map(|row| row.entry.member())
    }

    pub(crate) fn set_entry(&self, set: KeySet) -> SetEntry {
        match self.set(set) {
            Some(row) => {
                SetEntry { set, configuration: row.configuration.clone(), state: row.state }
            }
            None => SetEntry { set, configuration: None, state: SetState::Unborn },
        }
    }

    /// The cluster view that these rows define.
    pub(crate) fn view(&self) -> View {
        let dead = self.servers.values().filter(|row| row.dead);
        View {
            cluster: self.cluster.cluster,
            version: self.cluster.version,
            sets: (0..self.cluster.sets).map(|set| self.set_entry(KeySet(set))).collect(),
            servers: self.servers.values().map(|row| row.entry.clone()).collect(),
            dead: dead.map(|row| row.entry.member()).collect(),
        }
    }
}

/// Queries that are derived from the rows.
impl Ledger {
    pub(crate) fn key_sets(&self) -> impl Iterator<Item = KeySet> + use<> {
        (0..self.cluster.sets).map(KeySet)
    }

    /// Every server that has ever registered, in ascending order.
    pub(crate) fn server_ids(&self) -> impl Iterator<Item = ServerId> {
        self.servers.keys().copied()
    }

    /// The servers whose latest incarnation is not proven dead.
    pub(crate) fn live_servers(&self) -> impl Iterator<Item = &ServerRow> {
        self.servers().filter(|row| !row.dead)
    }

    /// Whether `member` is the latest incarnation of its server, and not proven dead.
    #[inline]
    pub(crate) fn is_live(&self, member: Member) -> bool {
        self.live_member(member.server) == Some(member)
    }

    /// Whether `server` has requested a graceful shutdown.
    #[inline]
    pub(crate) fn is_leaving(&self, server: ServerId) -> bool {
        self.server(server).is_some_and(|row| row.leaving)
    }

    /// Whether `member` has shut down gracefully.
    pub(crate) fn has_stopped(&self, member: Member) -> bool {
        self.causes.outcomes.get(&member) == Some(&ExitKind::Stopped)
    }

    /// Whether the incarnation of `member` is higher than any that this ledger has issued.
    pub(crate) fn never_issued(&self, member: Member) -> bool {
        self.cluster.initialized && member.incarnation > self.cluster.incarnation_last
    }

    pub(crate) fn is_lost(&self, set: KeySet) -> bool {
        self.set(set).is_some_and(|row| row.state == SetState::Lost)
    }

    pub(crate) fn is_member(&self, set: KeySet, member: Member) -> bool {
        self.configuration(set).is_some_and(|it| it.contains(member))
    }

    /// Whether `member` belongs to any key set that is not lost.
    pub(crate) fn is_member_of_any(&self, member: Member) -> bool {
        self.key_sets().any(|set| self.is_member(set, member))
    }

    /// The servers that should hold `set`, with the preferred primary first.
    #[inline]
    pub(crate) fn target(&self, set: KeySet) -> &[ServerId] {
        self.set(set).map_or(&[], |row| &row.target)
    }

    /// The key sets whose target includes `server`.
    pub(crate) fn sets_placed_on(&self, server: ServerId) -> impl Iterator<Item = KeySet> {
        self.sets().filter(move |row| row.target.contains(&server)).map(|row| row.set)
    }

    /// The number of key sets that `server` holds or should hold.
    pub(crate) fn replica_count(&self, server: ServerId) -> usize {
        let involves_server = |row: &&SetRow| {
            let mut members = row.configuration.iter().flat_map(|it| it.members());
            row.target.contains(&server) || members.any(|it| it.server == server)
        };
        self.sets().filter(involves_server).count()
    }

    /// The cause of a planned recovery. `None` for a failure.
    pub(crate) fn planned_cause(&self, recovery: RecoveryId) -> Option<PlannedCause> {
        self.causes.cause_of(recovery)
    }

    pub(crate) fn current_settings(&self) -> Option<&VersionedSettings> {
        self.settings().map(|row| &row.current)
    }

    /// A state without settings was written by an older version, and is at format 1.
    pub(crate) fn format(&self) -> FormatVersion {
        self.current_settings().map_or(FormatVersion::V1, |it| it.format)
    }
}
