//! The metaserver's durable records. It persists them before it acts, and rebuilds its state from
//! them after a restart.
//!
//! A record contains the complete new value of one row, so replaying a batch is idempotent.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};

use serde::{Deserialize, Serialize};

use crate::message::Membership;
use crate::row::FormatVersion;
use crate::settings::{ClusterSettings, SettingsFileOrigin, VersionedSettings};
use crate::types::{
    ClusterId, Configuration, DiskGeneration, Incarnation, KeySet, LossEpoch, Member, Op,
    RecoveryId, ServerId, StateDirectoryId, ViewVersion,
};
use crate::view::{ServerEntry, SetState};

/// One row of the metaserver's durable state.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum MetaRecord {
    Cluster(ClusterRow),
    Server(ServerRow),
    Set(SetRow),
    Recovery(Recovery),
    /// A finished recovery that was dropped from the history.
    RecoveryForgotten(RecoveryId),
    Disk(DiskRow),
    Loss(LossRow),
    Drain(DrainRow),
    Membership(ServerId, Membership),
    /// The time of the newest backup, in seconds since 1970.
    LastBackup(u64),
    Settings(Box<SettingsRow>),
    Causes(RecoveryCausesRow),
    /// Accompanies settings above format 1. Older versions ignore the settings, but cannot decode
    /// this row, and therefore refuse the state (rule 35).
    FormatGuard(FormatVersion),
    Replication(ReplicationRow),
    /// The last row of a journal or of etcd. The other rows have moved to the majority store, and
    /// no metaserver may serve from this copy (rule 67).
    MovedToMajority,
    Placed(PlacedRow),
}

/// The primary key of a row. A record replaces the earlier record with the same key.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub enum RowKey {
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
    FormatGuard,
    Replication,
    MovedToMajority,
    Placed,
}

impl MetaRecord {
    /// The row that this record writes or, for `RecoveryForgotten`, deletes.
    #[must_use]
    pub fn row_key(&self) -> RowKey {
        match self {
            MetaRecord::Cluster(_) => RowKey::Cluster,
            MetaRecord::Server(row) => RowKey::Server(row.entry.id),
            MetaRecord::Set(row) => RowKey::Set(row.set),
            MetaRecord::Recovery(recovery) => RowKey::Recovery(recovery.id),
            MetaRecord::Causes(_) => RowKey::Causes,
            MetaRecord::Disk(row) => RowKey::Disk(row.server),
            MetaRecord::Loss(row) => RowKey::Loss(row.set),
            MetaRecord::Membership(server, _) => RowKey::Membership(*server),
            MetaRecord::LastBackup(_) => RowKey::LastBackup,
            MetaRecord::Settings(_) => RowKey::Settings,
            MetaRecord::FormatGuard(_) => RowKey::FormatGuard,
            MetaRecord::Replication(_) => RowKey::Replication,
            MetaRecord::MovedToMajority => RowKey::MovedToMajority,
            MetaRecord::Placed(_) => RowKey::Placed,
            MetaRecord::Drain(row) => RowKey::Drain(row.server),
            MetaRecord::RecoveryForgotten(id) => RowKey::Recovery(*id),
        }
    }
}

/// The cluster settings (rule 34).
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct SettingsRow {
    pub current: VersionedSettings,
    /// None after a rebuild.
    pub baseline: Option<SettingsBaseline>,
    /// Hashes of the latest earlier settings and baselines, to recognise a stale file.
    pub history: Vec<u64>,
}

/// The file of the active metaserver, up to the last edit that was applied.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct SettingsBaseline {
    pub origin: SettingsFileOrigin,
    /// None in the usual case that the file has the current settings.
    pub settings: Option<ClusterSettings>,
}

impl SettingsRow {
    #[must_use]
    pub fn new(
        current: VersionedSettings,
        baseline: Option<(SettingsFileOrigin, &ClusterSettings)>,
    ) -> SettingsRow {
        let baseline = baseline.map(|(origin, file)| SettingsBaseline {
            origin,
            settings: (*file != current.settings).then(|| file.clone()),
        });
        SettingsRow { current, baseline, history: Vec::new() }
    }

    #[must_use]
    pub fn baseline_settings(&self) -> Option<&ClusterSettings> {
        Some(self.baseline.as_ref()?.settings.as_ref().unwrap_or(&self.current.settings))
    }
}

/// The settings of `cluster.toml` that an administrator has overridden with `admin set`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ReplicationRow {
    pub cluster: ClusterId,
    /// `replicas = "all"`.
    pub is_everywhere: bool,
    pub write_floor: Option<WriteFloorOverride>,
}

/// `min_write_copies` (rule 12).
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct WriteFloorOverride {
    pub current: u16,
    /// The lowest value that was ever set. A server may still enforce that value.
    pub lowest: u16,
}

/// The key sets that an administrator has moved. Balancing leaves their replicas in place.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct PlacedRow {
    pub cluster: ClusterId,
    pub sets: BTreeSet<KeySet>,
}

/// Whether an administrator has drained a server.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct DrainRow {
    pub server: ServerId,
    pub drained: bool,
}

/// The cluster-wide state.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ClusterRow {
    pub cluster: ClusterId,
    /// The number of key sets, fixed at creation.
    pub sets: u16,
    /// The replication factor.
    pub replicas: u16,
    /// The last incarnation that was issued, over all servers.
    pub incarnation_last: Incarnation,
    pub recovery_last: RecoveryId,
    /// Whether the cluster is initialized, that is, epoch 1 was installed.
    pub initialized: bool,
    /// The version of the view that these rows define. It never decreases.
    pub version: ViewVersion,
}

/// A server.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ServerRow {
    pub entry: ServerEntry,
    /// The latest incarnation is proven dead.
    pub dead: bool,
    /// An administrator has declared the incarnation dead, so its data is no longer trusted.
    pub fenced: bool,
    /// The server has started a graceful stop.
    pub leaving: bool,
    /// The ID of the registered process, for a spawner on the same machine.
    pub process: u32,
    /// Earlier incarnations with the same data: the one that this process recovered, and all that
    /// were issued to processes with that data. A process may exit before it learns its
    /// incarnation. Its successor then recovers the older incarnation, which is equivalent because
    /// nothing was acknowledged in between. The registration of an exited process may also arrive
    /// late.
    pub inherits: Vec<Incarnation>,
}

/// The disk of a server's latest incarnation, used to verify that the next process has the same
/// data.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct DiskRow {
    pub server: ServerId,
    pub directory_id: StateDirectoryId,
    /// The newest disk generation that the server has reported.
    pub generation: DiskGeneration,
}

/// A reserved loss epoch. No other configuration gets it, so the replica of an abandoned recovery
/// matches none.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(from = "StoredReservation", into = "StoredReservation")]
pub struct LossReservation {
    /// The server that was asked to keep its stale replica in this loss epoch. `None` if a rebuild
    /// reserved the loss epoch, or it is reserved for sealed replicas (rule 31).
    pub server: Option<ServerId>,
    pub loss_epoch: LossEpoch,
}

/// The stored format of a `LossReservation`, which always names a server.
#[derive(Hash, Serialize, Deserialize)]
struct StoredReservation(ServerId, LossEpoch);

impl StoredReservation {
    /// Server IDs start at 1.
    const NO_SERVER: ServerId = ServerId(0);
}

impl From<StoredReservation> for LossReservation {
    fn from(StoredReservation(server, loss_epoch): StoredReservation) -> LossReservation {
        let server = (server != StoredReservation::NO_SERVER).then_some(server);
        LossReservation { server, loss_epoch }
    }
}

impl From<LossReservation> for StoredReservation {
    fn from(LossReservation { server, loss_epoch }: LossReservation) -> StoredReservation {
        StoredReservation(server.unwrap_or(StoredReservation::NO_SERVER), loss_epoch)
    }
}

/// Hashes the stored format, so that the simulator's trace hashes depend only on that.
impl Hash for LossReservation {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        StoredReservation::from(*self).hash(hasher);
    }
}

/// The data loss of a key set.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct LossRow {
    pub set: KeySet,
    /// The loss epoch that was last reserved.
    pub offered: Option<LossReservation>,
    /// The last op of a lost key set that was reported as committed, or 0.
    pub committed: Op,
    /// Lost writes that no administrator has acknowledged yet.
    pub lost_ops: Option<LostOps>,
}

/// Acknowledged writes that are lost: those above `after`, at least up to `through`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct LostOps {
    pub after: Op,
    pub through: Op,
}

/// A key set.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct SetRow {
    pub set: KeySet,
    pub configuration: Option<Configuration>,
    pub state: SetState,
    /// The target placement, with the preferred primary first.
    pub target: Vec<ServerId>,
    /// The highest refused request number of each requester in this epoch, because refusals are
    /// final.
    pub refused: Vec<(Member, u64)>,
    /// With a write floor of 2 or more: the member whose removal left fewer members than that, and
    /// the last op that the others may commit without it (KIP-966's eligible leader replicas).
    pub ex_member: Option<(Member, Op)>,
}

/// The four steps of a recovery, in order.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum RecoveryStep {
    Invalidate,
    CopyPrimary,
    CopySecondary,
    Resume,
    Done,
}

/// A durable intent to restore the replicas of one incarnation, or to create new ones.
/// `RecoveryCausesRow` says whether the reason is a failure.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Recovery {
    pub id: RecoveryId,
    /// The incarnation is 0 if no replica was lost, and the server only receives new replicas.
    pub failed: Member,
    /// The key sets of which it was primary, in ascending order.
    pub primary_of: Vec<KeySet>,
    /// The key sets of which it was a secondary, in ascending order.
    pub secondary_of: Vec<KeySet>,
    pub step: RecoveryStep,
    /// When each step was finished, in milliseconds since the recovery's start by the metaserver's
    /// clock: invalidate, copy-primary, copy-secondary, resume. After a restart of the metaserver
    /// the time counts from the restart.
    pub took_ms: [Option<u64>; 4],
    /// Key sets that were taken out of the recovery because the server proved alive.
    pub dropped: u16,
}

/// Which recoveries are planned work (rule 52). This is an extension row.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct RecoveryCausesRow {
    /// The newest recovery that this row accounts for. An earlier version opened any later one.
    pub recovery_last: RecoveryId,
    pub failures: u64,
    /// How many planned recoveries were opened.
    pub planned_totals: BTreeMap<PlannedCause, u64>,
    /// The planned recoveries in the history, each with its `Recovery::failed`.
    pub planned: BTreeMap<RecoveryId, (Member, PlannedCause)>,
    /// Incarnations that are down, or still recovering, and have been accounted for.
    pub outcomes: BTreeMap<Member, ExitKind>,
}

impl RecoveryCausesRow {
    /// `None` for a failure.
    pub fn cause_of(&self, recovery: RecoveryId) -> Option<PlannedCause> {
        self.planned.get(&recovery).map(|&(_, cause)| cause)
    }

    /// Accounts for the recoveries of a version that does not maintain this row. That version did
    /// not record graceful stops, so they count as failures.
    pub fn reconcile(&mut self, recoveries: &BTreeMap<RecoveryId, Recovery>) {
        let is_upgrade = *self == RecoveryCausesRow::default();
        self.planned
            .retain(|id, (member, _)| recoveries.get(id).is_some_and(|it| it.failed == *member));
        for it in recoveries.values() {
            if it.failed.is_placeholder() {
                self.planned.entry(it.id).or_insert((it.failed, PlannedCause::Rebalance));
            } else if it.id > self.recovery_last {
                self.outcomes.entry(it.failed).or_insert(ExitKind::Failed);
                self.failures += 1;
            }
        }
        self.recovery_last = recoveries.keys().last().copied().unwrap_or_default();
        if is_upgrade {
            // The earlier version exported this number. A counter that drops looks like a reset
            // followed by new failures.
            self.failures = self.recovery_last.0;
        }
    }
}

/// The reason for planned work.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum PlannedCause {
    /// A server stops or restarts gracefully.
    Stop,
    /// Replicas leave a server that is drained or no longer listed.
    Drain,
    /// Key sets get additional replicas.
    AddReplicas,
    /// Replicas move between servers, for example to one that has joined.
    Rebalance,
}

impl PlannedCause {
    pub const ALL: [PlannedCause; 4] = [
        PlannedCause::Stop,
        PlannedCause::Drain,
        PlannedCause::AddReplicas,
        PlannedCause::Rebalance,
    ];

    /// Its name in `status`, logs and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            PlannedCause::Stop => "stop",
            PlannedCause::Drain => "drain",
            PlannedCause::AddReplicas => "add-replicas",
            PlannedCause::Rebalance => "rebalance",
        }
    }
}

/// Why an incarnation is down.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum ExitKind {
    Stopped,
    Failed,
}

#[cfg(test)]
mod tests {
    //! Goal: a reservation keeps its stored format.
    //! Method: it is compared with the encoding of the pair that earlier versions store.

    use super::*;

    #[test]
    fn a_reservation_is_stored_as_a_pair() {
        let loss_epoch = LossEpoch(300);
        for (server, stored) in [(None, ServerId(0)), (Some(ServerId(2)), ServerId(2))] {
            let reservation = LossReservation { server, loss_epoch };
            let bytes = postcard::to_vec(&(stored, loss_epoch)).expect("encodes");
            assert_eq!(postcard::to_vec(&reservation).expect("encodes"), bytes);
            assert_eq!(postcard::from_bytes(&bytes), Ok(reservation));
        }
    }
}
