//! The ledger: the newest rows in memory, and which of them are not yet on their way to disk.
//!
//! Every change of a row goes through a `*_mut` or `put_*` method, which marks the row as dirty. At
//! the end of each handler the dirty rows are persisted in one transaction. Decisions use the
//! changed rows at once; the outbox announces nothing before it is durable. The one
//! exception is `raise_age`, whose rows become dirty only with `release_ages`.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::Membership;
use tandem_protocol::records::{
    CausesRow, ClusterRow, DiskRow, DrainRow, LossRow, MetaRecord, Recovery, ServerRow, SetRow,
    SettingsRow, Step,
};
use tandem_protocol::types::{Age, Configuration, KeySet, Member, Place, RecoveryId, ServerId};
use tandem_protocol::view::{SetEntry, SetState, View};

use super::MetaSettings;
use super::by_server::ByServer;

/// Finished recoveries that are kept for `status`: this many failures, and as many planned ones.
const FINISHED_MAX: usize = 32;

#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
enum RowKey {
    Cluster,
    Server(ServerId),
    Set(KeySet),
    Recovery(RecoveryId),
    Causes,
    Disk(ServerId),
    Loss(KeySet),
    Drain(ServerId),
    Membership(ServerId),
    LastBackup,
    Settings,
}

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Ledger {
    cluster: ClusterRow,
    servers: ByServer<ServerRow>,
    disks: BTreeMap<ServerId, DiskRow>,
    losses: BTreeMap<KeySet, LossRow>,
    drained: BTreeSet<ServerId>,
    memberships: BTreeMap<ServerId, Membership>,
    last_backup: Option<u64>,
    settings: Option<Box<SettingsRow>>,
    /// Empty until the key sets are created, then one for each, in order: every pass looks at all
    /// of them.
    sets: Vec<SetRow>,
    recoveries: BTreeMap<RecoveryId, Recovery>,
    causes: CausesRow,
    /// Every recovery below this one is finished.
    open_from: RecoveryId,
    dirty: BTreeSet<RowKey>,
    /// Servers whose disk rows have a newer age than the persisted ones, and are not dirty yet.
    deferred_ages: BTreeSet<ServerId>,
}

impl Ledger {
    /// Rebuilds the rows from everything persisted; empty records make a new cluster.
    pub(super) fn load(settings: &MetaSettings, records: Vec<MetaRecord>) -> Ledger {
        let mut ledger = Ledger::default();
        if records.is_empty() {
            ledger.cluster = ClusterRow {
                cluster: settings.new_cluster,
                sets: settings.key_sets,
                copies: settings.copies,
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
                MetaRecord::Set(row) => ledger.place(row),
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
        ledger.causes.reconcile(&ledger.recoveries);
        ledger
    }

    /// The changed rows, whole, for one transaction.
    pub(super) fn take_dirty(&mut self) -> Vec<MetaRecord> {
        let keys = std::mem::take(&mut self.dirty);
        keys.into_iter().filter_map(|key| self.record(key)).collect()
    }

    /// The key sets whose rows have changed and are not yet on their way to disk.
    pub(super) fn dirty_sets(&self) -> impl Iterator<Item = KeySet> {
        self.dirty
            .iter()
            .filter_map(|key| if let RowKey::Set(set) = key { Some(*set) } else { None })
    }

    /// Whether there is such a row of a server.
    pub(super) fn has_dirty_servers(&self) -> bool {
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
            RowKey::Settings => self.settings.clone().map(MetaRecord::Settings),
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

    pub(super) fn cluster(&self) -> &ClusterRow {
        &self.cluster
    }

    pub(super) fn cluster_mut(&mut self) -> &mut ClusterRow {
        self.dirty.insert(RowKey::Cluster);
        &mut self.cluster
    }

    #[inline]
    pub(super) fn server(&self, id: ServerId) -> Option<&ServerRow> {
        self.servers.get(&id)
    }

    pub(super) fn servers(&self) -> impl Iterator<Item = &ServerRow> {
        self.servers.values()
    }

    pub(super) fn server_mut(&mut self, id: ServerId) -> Option<&mut ServerRow> {
        self.dirty.insert(RowKey::Server(id));
        self.servers.change(&id)
    }

    pub(super) fn put_server(&mut self, row: ServerRow) {
        self.dirty.insert(RowKey::Server(row.entry.id));
        self.servers.insert(row.entry.id, row);
    }

    /// The disk of a server's latest incarnation, if it reported one.
    pub(super) fn disk(&self, id: ServerId) -> Option<&DiskRow> {
        self.disks.get(&id)
    }

    pub(super) fn put_disk(&mut self, row: DiskRow) {
        if self.disks.get(&row.server) != Some(&row) {
            self.dirty.insert(RowKey::Disk(row.server));
            self.disks.insert(row.server, row);
        }
    }

    pub(super) fn disks(&self) -> impl Iterator<Item = &DiskRow> {
        self.disks.values()
    }

    /// Raises the age of a server's disk, without marking its row as dirty.
    pub(super) fn raise_age(&mut self, id: ServerId, age: Age) {
        if let Some(row) = self.disks.get_mut(&id).filter(|row| row.age < age) {
            row.age = age;
            self.deferred_ages.insert(id);
        }
    }

    pub(super) fn has_deferred_ages(&self) -> bool {
        !self.deferred_ages.is_empty()
    }

    /// Marks the rows that `raise_age` has changed as dirty.
    pub(super) fn release_ages(&mut self) {
        self.dirty.extend(std::mem::take(&mut self.deferred_ages).into_iter().map(RowKey::Disk));
    }

    pub(super) fn is_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// The rows that stay when the state is made from the servers' reports: rows from the reports
    /// may replace them, and of the rest the servers know nothing. The places of disks are left
    /// out, because they may have changed.
    pub(super) fn lasting(&self) -> Vec<MetaRecord> {
        let nowhere = |row: &DiskRow| DiskRow { place: Place::default(), ..row.clone() };
        let servers = self.servers.values().cloned().map(MetaRecord::Server);
        let disks = self.disks.values().map(nowhere).map(MetaRecord::Disk);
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
            .chain(drained.map(MetaRecord::Drain))
            .collect()
    }

    /// Marks every row as dirty. Of `recoveries`, those that are not here any more are dropped from
    /// the disk.
    pub(super) fn write_all(&mut self, recoveries: Vec<RecoveryId>) {
        self.dirty.extend([RowKey::Cluster, RowKey::Settings, RowKey::Causes]);
        self.dirty.extend(self.servers.keys().copied().map(RowKey::Server));
        self.dirty.extend(self.disks.keys().copied().map(RowKey::Disk));
        self.dirty.extend(self.losses.keys().copied().map(RowKey::Loss));
        self.dirty.extend(self.drained.iter().copied().map(RowKey::Drain));
        self.dirty.extend(self.memberships.keys().copied().map(RowKey::Membership));
        self.dirty.extend(self.sets.iter().map(|row| RowKey::Set(row.set)));
        self.dirty.extend(recoveries.into_iter().map(RowKey::Recovery));
    }

    /// Records the time of a backup, unless a newer one is known.
    pub(super) fn note_backup(&mut self, at: u64) {
        if self.last_backup < Some(at) {
            self.last_backup = Some(at);
            self.dirty.insert(RowKey::LastBackup);
        }
    }

    /// Whether an administrator wants `server` to hold nothing.
    pub(super) fn is_drained(&self, server: ServerId) -> bool {
        self.drained.contains(&server)
    }

    pub(super) fn drain(&mut self, server: ServerId, drained: bool) {
        let is_new =
            if drained { self.drained.insert(server) } else { self.drained.remove(&server) };
        if is_new {
            self.dirty.insert(RowKey::Drain(server));
        }
    }

    pub(super) fn membership(&self, server: ServerId) -> Membership {
        self.memberships.get(&server).copied().unwrap_or_default()
    }

    pub(super) fn memberships(&self) -> impl Iterator<Item = (ServerId, Membership)> {
        self.memberships.iter().map(|(&server, &membership)| (server, membership))
    }

    pub(super) fn put_membership(&mut self, server: ServerId, membership: Membership) {
        if self.membership(server) != membership {
            self.memberships.insert(server, membership);
            self.dirty.insert(RowKey::Membership(server));
        }
    }

    pub(super) fn settings(&self) -> Option<&SettingsRow> {
        self.settings.as_deref()
    }

    pub(super) fn put_settings(&mut self, row: SettingsRow) {
        if self.settings() != Some(&row) {
            self.settings = Some(Box::new(row));
            self.dirty.insert(RowKey::Settings);
        }
    }

    /// What `set` has lost.
    pub(super) fn loss(&self, set: KeySet) -> LossRow {
        self.losses.get(&set).cloned().unwrap_or(LossRow { set, ..LossRow::default() })
    }

    pub(super) fn put_loss(&mut self, row: LossRow) {
        if self.loss(row.set) != row {
            self.dirty.insert(RowKey::Loss(row.set));
            self.losses.insert(row.set, row);
        }
    }

    #[inline]
    pub(super) fn set(&self, set: KeySet) -> Option<&SetRow> {
        self.sets.get(usize::from(set.0)).filter(|row| row.set == set)
    }

    pub(super) fn sets(&self) -> impl Iterator<Item = &SetRow> {
        self.sets.iter()
    }

    pub(super) fn set_mut(&mut self, set: KeySet) -> Option<&mut SetRow> {
        self.dirty.insert(RowKey::Set(set));
        self.sets.get_mut(usize::from(set.0)).filter(|row| row.set == set)
    }

    pub(super) fn put_set(&mut self, row: SetRow) {
        self.dirty.insert(RowKey::Set(row.set));
        self.place(row);
    }

    fn place(&mut self, row: SetRow) {
        match self.sets.binary_search_by_key(&row.set, |it| it.set) {
            Ok(place) => self.sets[place] = row,
            Err(place) => self.sets.insert(place, row),
        }
    }

    /// The configuration of a set that is not lost.
    #[inline]
    pub(super) fn configuration(&self, set: KeySet) -> Option<&Configuration> {
        let row = self.set(set).filter(|row| row.state != SetState::Lost)?;
        row.configuration.as_ref()
    }

    pub(super) fn causes(&self) -> &CausesRow {
        &self.causes
    }

    pub(super) fn causes_mut(&mut self) -> &mut CausesRow {
        self.dirty.insert(RowKey::Causes);
        &mut self.causes
    }

    pub(super) fn recoveries(&self) -> impl Iterator<Item = &Recovery> {
        self.recoveries.values()
    }

    pub(super) fn open_recoveries(&self) -> impl Iterator<Item = &Recovery> {
        let newer = self.recoveries.range(self.open_from..).map(|(_, row)| row);
        newer.filter(|it| it.step != Step::Done)
    }

    pub(super) fn recovery_mut(&mut self, id: RecoveryId) -> Option<&mut Recovery> {
        self.dirty.insert(RowKey::Recovery(id));
        self.recoveries.get_mut(&id)
    }

    /// Opens a recovery of `failed`, without sets.
    pub(super) fn open_recovery(&mut self, failed: Member) -> RecoveryId {
        let cluster = self.cluster_mut();
        cluster.recovery_last.0 += 1;
        let id = cluster.recovery_last;
        self.causes_mut().recovery_last = id;
        let row = Recovery {
            id,
            failed,
            primary_of: Vec::new(),
            secondary_of: Vec::new(),
            step: Step::Invalidate,
            took_ms: [None; 4],
            dropped: 0,
        };
        self.dirty.insert(RowKey::Recovery(id));
        self.recoveries.insert(id, row);
        id
    }

    /// Drops the oldest finished recoveries beyond `FINISHED_MAX`.
    pub(super) fn forget_recoveries(&mut self) {
        let open = self.open_recoveries().next().map(|it| it.id);
        self.open_from = open.unwrap_or(self.cluster.recovery_last);
        if self.recoveries.len() <= FINISHED_MAX {
            return;
        }
        // Planned work must not push failures out of the history.
        let finished = self.recoveries.values().filter(|it| it.step == Step::Done).map(|it| it.id);
        let (planned, failures): (Vec<_>, Vec<_>) =
            finished.partition(|&id| self.causes.cause_of(id).is_some());
        for id in [planned, failures].iter().flat_map(|it| it.iter().rev().skip(FINISHED_MAX)) {
            self.recoveries.remove(id);
            self.causes_mut().planned.remove(id);
            self.dirty.insert(RowKey::Recovery(*id));
        }
    }

    /// Whether `member` is proven dead: by a proof of its own, or by a later registration.
    #[inline]
    pub(super) fn is_dead(&self, member: Member) -> bool {
        self.servers.get(&member.server).is_some_and(|row| {
            let latest = row.entry.incarnation;
            latest > member.incarnation || (latest == member.incarnation && row.dead)
        })
    }

    /// The latest incarnation of `server`, unless it is proven dead.
    #[inline]
    pub(super) fn live_member(&self, server: ServerId) -> Option<Member> {
        self.servers.get(&server).filter(|row| !row.dead).map(|row| row.entry.member())
    }

    pub(super) fn set_entry(&self, set: KeySet) -> SetEntry {
        match self.set(set) {
            Some(row) => {
                SetEntry { set, configuration: row.configuration.clone(), state: row.state }
            }
            None => SetEntry { set, configuration: None, state: SetState::Unborn },
        }
    }

    /// The view that these rows make up.
    pub(super) fn view(&self) -> View {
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
