//! What the metaserver writes down before it acts: the durable records, and the state that they
//! rebuild after a restart.
//!
//! A record is the whole new value of one row, so that replaying a batch is harmless.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::message::Membership;
use crate::settings::{ClusterSettings, FileOrigin, VersionedSettings};
use crate::types::{
    Age, ClusterId, Configuration, Incarnation, KeySet, LossEpoch, Member, Op, Place, RecoveryId,
    ServerId, ViewVersion,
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
    Causes(CausesRow),
}

/// The cluster settings (rule 34).
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct SettingsRow {
    pub current: VersionedSettings,
    /// None after a rebuild.
    pub baseline: Option<Baseline>,
    /// Hashes of the latest earlier settings and baselines, to recognise an old copy of a file.
    pub history: Vec<u64>,
}

/// The file of the active metaserver, up to the last edit that was applied.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Baseline {
    pub origin: FileOrigin,
    /// None in the usual case that the file has the current settings.
    pub settings: Option<ClusterSettings>,
}

impl SettingsRow {
    #[must_use]
    pub fn new(
        current: VersionedSettings,
        baseline: Option<(FileOrigin, &ClusterSettings)>,
    ) -> SettingsRow {
        let baseline = baseline.map(|(origin, file)| Baseline {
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

/// Whether an administrator wants a server to hold nothing.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct DrainRow {
    pub server: ServerId,
    pub drained: bool,
}

/// The cluster as a whole.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ClusterRow {
    pub cluster: ClusterId,
    /// Key sets, fixed at creation.
    pub sets: u16,
    /// Copies of each key set that the placement aims at.
    pub copies: u16,
    /// The last incarnation that was issued, over all servers.
    pub incarnation_last: Incarnation,
    pub recovery_last: RecoveryId,
    /// Whether epoch 1 was installed.
    pub born: bool,
    /// Version of the view that these rows make up; never goes back.
    pub version: ViewVersion,
}

/// A server.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ServerRow {
    pub entry: ServerEntry,
    /// The latest incarnation is proven dead.
    pub dead: bool,
    /// An administrator declared it dead: its memory does not count any more.
    pub fenced: bool,
    /// It asked to stop.
    pub leaving: bool,
    /// The process that registered it, for a spawner on the same machine.
    pub process: u32,
    /// Earlier incarnations with the same memory: the one that this process recovered, and all that
    /// were issued to processes with that memory. A process may end before it learns its
    /// incarnation. The next one then still has the older memory, because nothing was acknowledged
    /// in between. The registration of a process that has ended may also arrive late.
    pub inherits: Vec<Incarnation>,
}

/// The disk of a server's latest incarnation: what proves that its next process has its memory.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct DiskRow {
    pub server: ServerId,
    pub place: Place,
    /// The newest age that the server reported.
    pub age: Age,
}

/// What a key set has lost.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct LossRow {
    pub set: KeySet,
    /// The server that was last asked to keep its old copy, and the loss epoch for it. No other
    /// configuration gets that number, so a copy that was kept in vain is in none. Server 0 stands
    /// for a number that is only reserved: by a rebuild, or for sealed replicas (rule 31).
    pub offered: Option<(ServerId, LossEpoch)>,
    /// The last op of a lost set that was reported as committed; 0 if none was.
    pub committed: Op,
    /// Lost writes that no administrator has taken note of.
    pub gone: Option<Gone>,
}

/// Acknowledged writes that are lost: those above `after`, at least up to `through`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Gone {
    pub after: Op,
    pub through: Op,
}

/// A key set.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct SetRow {
    pub set: KeySet,
    pub configuration: Option<Configuration>,
    pub state: SetState,
    /// The servers that should hold it, the preferred primary first.
    pub target: Vec<ServerId>,
    /// Highest request number refused to each requester in this epoch: refusals are final.
    pub refused: Vec<(Member, u64)>,
    /// With a write floor of 2 or more: the member whose removal left fewer members than that, and
    /// the last op that the others may commit without it (KIP-966's eligible leader replicas).
    pub ex_member: Option<(Member, Op)>,
}

/// The four steps of a recovery, in order.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum Step {
    Invalidate,
    CopyPrimary,
    CopySecondary,
    Resume,
    Done,
}

/// A durable intent to restore the replicas of one incarnation, or to create new ones. `CausesRow`
/// says whether the reason is a failure.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Recovery {
    pub id: RecoveryId,
    /// Incarnation 0 if no replica was lost: the server receives new ones.
    pub failed: Member,
    /// Sets that it was primary of, ascending.
    pub primary_of: Vec<KeySet>,
    /// Sets that it was secondary of, ascending.
    pub secondary_of: Vec<KeySet>,
    pub step: Step,
    /// When each step was finished, in milliseconds since the recovery's start by the metaserver's
    /// clock: invalidate, copy-primary, copy-secondary, resume. After a restart of the metaserver
    /// the time counts from the restart.
    pub took_ms: [Option<u64>; 4],
    /// Key sets that were taken out of the recovery because the server proved alive.
    pub dropped: u16,
}

/// Which recoveries are planned work (rule 37). This is an extension row.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct CausesRow {
    /// The newest recovery that this row accounts for. An earlier version opened any later one.
    pub recovery_last: RecoveryId,
    pub failures: u64,
    /// How many planned recoveries were opened.
    pub planned_totals: BTreeMap<Cause, u64>,
    /// The planned recoveries in the history, each with its `Recovery::failed`.
    pub planned: BTreeMap<RecoveryId, (Member, Cause)>,
    /// Incarnations that are down, or still recovering, and have been accounted for.
    pub outcomes: BTreeMap<Member, Outcome>,
}

impl CausesRow {
    /// `None` for a failure.
    pub fn cause_of(&self, recovery: RecoveryId) -> Option<Cause> {
        self.planned.get(&recovery).map(|&(_, cause)| cause)
    }

    /// Accounts for the recoveries of a version that does not maintain this row. That version did
    /// not record graceful stops, so they count as failures.
    pub fn reconcile(&mut self, recoveries: &BTreeMap<RecoveryId, Recovery>) {
        let is_upgrade = *self == CausesRow::default();
        self.planned
            .retain(|id, (member, _)| recoveries.get(id).is_some_and(|it| it.failed == *member));
        for it in recoveries.values() {
            if it.failed.incarnation == Incarnation(0) {
                self.planned.entry(it.id).or_insert((it.failed, Cause::Rebalance));
            } else if it.id > self.recovery_last {
                self.outcomes.entry(it.failed).or_insert(Outcome::Failed);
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
pub enum Cause {
    /// A server stops or restarts gracefully.
    Stop,
    /// Replicas leave a server that is drained or no longer listed.
    Drain,
    /// Key sets get additional replicas.
    AddReplicas,
    /// Replicas move between servers, for example to one that has joined.
    Rebalance,
}

impl Cause {
    pub const ALL: [Cause; 4] = [Cause::Stop, Cause::Drain, Cause::AddReplicas, Cause::Rebalance];

    /// Its name in `status`, logs and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Cause::Stop => "stop",
            Cause::Drain => "drain",
            Cause::AddReplicas => "add-replicas",
            Cause::Rebalance => "rebalance",
        }
    }
}

/// Why an incarnation is down.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum Outcome {
    Stopped,
    Failed,
}
