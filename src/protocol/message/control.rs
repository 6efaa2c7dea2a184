//! Messages between a server and the metaserver: registration, heartbeats, failure detection and
//! reconfiguration.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{
    Access, CertificateValidity, KeyRules, KeySetLoad, StoredKeySetReport, WorkerStateReport,
};
use super::{ActivityReport, ProcessLocation, ProcessReport, TransactionReport};
use crate::keyspace::NamespacePrefix;
use crate::majority::VotersVersion;
use crate::settings::VersionedSettings;
use crate::space::{DataSize, SpaceUsage};
use crate::time::Span;
use crate::types::{
    ClusterId, Configuration, CopyRunId, DiskGeneration, Epoch, Expiry, Incarnation, KeySet,
    LossEpoch, Member, Op, Position, RecoveryId, ServerId, StateDirectoryId,
};
use crate::view::{View, ViewUpdate};

/// A replica's role and state, as heartbeats report them.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum ReplicaActivity {
    /// A primary that serves requests.
    Open,
    /// A primary whose lease has expired.
    Paused,
    /// A primary that still waits for earlier primaries' leases to expire, or for a secondary to
    /// acknowledge its epoch.
    Reconciling,
    /// A primary that has stopped serving in this epoch.
    Resigned,
    Secondary,
    /// A learner. `complete` is true once the last chunk of its copy run is stored.
    Learner {
        complete: bool,
    },
}

/// One replica in a heartbeat.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct ReplicaHeartbeat {
    pub set: KeySet,
    pub epoch: Epoch,
    pub activity: ReplicaActivity,
    pub committed: Op,
    pub prepared: Op,
}

impl ReplicaHeartbeat {
    /// Whether both reports have the same epoch and activity. The log positions may differ.
    #[must_use]
    pub fn has_same_state(&self, other: &ReplicaHeartbeat) -> bool {
        self.epoch == other.epoch && self.activity == other.activity
    }
}

/// A member's response to a probe, for one key set. Without a complete copy of the key set, the
/// epochs and the op are zero.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct ProbeReport {
    pub set: KeySet,
    /// The epoch of the newest configuration that the member knows.
    pub epoch: Epoch,
    /// The suspect may still hold a lease that this member granted.
    pub lease_may_be_held: bool,
    /// The epoch and op of the member's last prepared entry.
    pub last_epoch: Epoch,
    pub last_op: Op,
}

/// Identifies a reconfiguration request. Retries use the same ID.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct ReconfigurationId {
    pub member: Member,
    /// Increases with each request of this incarnation for the key set.
    pub number: u64,
}

/// A reconfiguration that a replica requests. It takes effect in `epoch + 1`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum ReconfigurationKind {
    /// The primary adds a learner that has caught up, as part of `recovery`.
    Add { learner: Member, recovery: RecoveryId },
    /// The primary transfers its role to a secondary.
    HandOver { to: Member },
    /// The primary withdraws its pending request, by requesting a new epoch with the same members.
    Reaffirm,
}

/// The reason that the metaserver refuses a reconfiguration. A refusal is final for its
/// `ReconfigurationId`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum ReconfigurationRefusal {
    /// The key set is in another epoch. The view update with that epoch precedes this response.
    WrongEpoch,
    /// The requester does not have the role that this change needs.
    WrongRole,
    /// The change involves an incarnation that has a registered successor or is proven dead.
    Superseded,
    /// The change belongs to a recovery that has finished.
    StaleRecovery,
    /// This ID was already refused.
    RefusedBefore,
    /// The change would leave no replica, or no eligible member.
    NotAllowed,
}

/// A message from a server to the metaserver.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum ToMeta {
    /// The first message of a process on its control link, from worker 0.
    Register(Registration),
    /// Datagram.
    Heartbeat {
        sequence: u64,
        sets: Vec<ReplicaHeartbeat>,
    },
    ProbeAnswer {
        nonce: u64,
        reports: Vec<ProbeReport>,
    },
    /// The primary confirms that `member` is silent or stalled in these key sets, or that a
    /// stopping `member` is not needed. Each key set comes with the primary's last prepared op.
    RemovalConfirmed {
        nonce: u64,
        member: Member,
        sets: Vec<(KeySet, Epoch, Op)>,
    },
    /// A hint that a follower is unresponsive. The metaserver removes the follower only after
    /// `ConfirmRemoval`.
    FollowerUnresponsive {
        member: Member,
        sets: Vec<(KeySet, Epoch)>,
    },
    Change {
        id: ReconfigurationId,
        set: KeySet,
        epoch: Epoch,
        kind: ReconfigurationKind,
    },
    Resigned {
        set: KeySet,
        epoch: Epoch,
        member: Member,
    },
    /// The server starts a graceful stop, and asks to hand over its primary roles.
    Leaving,
    /// The server has stopped serving and is about to exit. This proves the incarnation dead.
    Left,
    /// The server's space usage. Worker 0 sends it on every new link and after each change.
    Space(SpaceUsage),
    /// A surplus secondary asks to be removed from these key sets.
    RequestRemoval {
        sets: Vec<(KeySet, Epoch)>,
    },
    /// A registered server's response to `ReportState`.
    StateReport(Box<WorkerStateReport>),
    /// The response to `Quiesce`: this worker admits no requests, and has none in flight.
    Quiesced,
    /// The response to `Halt`: all data is synced, and this worker exits.
    Halted,
    /// The validity of the server's certificates. Worker 0 sends it on every new link and after a
    /// renewal. Requires `FEATURE_CREDENTIALS`.
    Credentials(CertificateValidity),
    /// `Register` for a server with durable storage.
    RegisterWithDisk {
        registration: Registration,
        disk: DiskIdentity,
        logs: Vec<LogEnd>,
    },
    /// The server has persisted a new disk generation. All earlier acknowledgements belong to older
    /// generations.
    DiskGeneration {
        generation: DiskGeneration,
    },
    /// This server's stale replicas, from which lost key sets can be recovered. Requires
    /// `FEATURE_LOSSES`.
    StaleReplicas {
        copies: Vec<StaleReplica>,
    },
    /// The response to `TakeBack`: the stale replica will be kept, even across a restart, when the
    /// key set reopens in this loss epoch. Requires `FEATURE_LOSSES`.
    StaleReplicaKept {
        set: KeySet,
        loss_epoch: LossEpoch,
    },
    /// `RegisterWithDisk` with the stored state of every key set. Requires `FEATURE_STORED_SETS`.
    RegisterWithSets {
        registration: Registration,
        disk: DiskIdentity,
        sets: Vec<StoredKeySetReport>,
    },
    /// The server's configured size limits, and those that it currently applies to clients. This is
    /// the first message on every link. Requires `FEATURE_SIZES`.
    SizeLimits {
        own: SizeLimits,
        accepts: SizeLimits,
    },
    /// The bytes that each `[access]` entry with a quota uses in the key sets of which this worker
    /// is primary. Requires `FEATURE_ACCESS`.
    QuotaUsage(BTreeMap<String, u64>),
    /// The load of the key sets that had requests in the last second. Requires `FEATURE_ELASTIC`.
    Load(Vec<(KeySet, KeySetLoad)>),
    /// Datagram: a heartbeat that reports no change. If it is echoed, the next heartbeat is delayed
    /// by `pause`. Requires `FEATURE_IDLE`.
    Idle {
        sequence: u64,
        pause: Span,
    },
    /// The server has reported a primary-only write as lost to a client. Requires
    /// `FEATURE_KEY_RULES`.
    LostWrite {
        set: KeySet,
        write: Position,
    },
    /// This worker's reading of the TTL clock (rule 30). Requires `FEATURE_CLOCK_RELAY`.
    Clock {
        now: Expiry,
        origin: Incarnation,
    },
    /// The response to `Seal`, once the seal is durable. Requires `FEATURE_RAISE`.
    Sealed {
        seal: KeySetSeal,
        committed: Op,
    },
    /// The cluster settings that this server has stored (rule 34): from worker 0, on every new link
    /// and before the registration. It is repeated to confirm a higher format version. Requires
    /// `FEATURE_SETTINGS`.
    Settings(Option<Box<VersionedSettings>>),
    /// The sizes of this worker's replicas that have changed, or all of them on a new link (rule
    /// 36). Requires `FEATURE_SET_SIZES`.
    SetSizes(Vec<(KeySet, DataSize)>),
    /// Precedes a `StateReport`: `TakeBack` has moved a stale replica of a lost key set to this
    /// loss epoch, which the rebuilt state must not reuse. Requires `FEATURE_COMMANDS`.
    StaleReplicaLossEpoch(KeySetSeal),
    /// This worker's statistics, when they have changed and on a new link. Requires
    /// `FEATURE_FORMAT_2`.
    Transactions(Box<TransactionReport>),
    /// This worker's version, uptime and requests: on a new link, and every second while it has
    /// requests. Requires `FEATURE_ACTIVITY`.
    Activity(Box<ActivityReport>),
    /// The response to `CancelCopy`: in these epochs, the primary will never propose `learner` for
    /// a copy up to `last_run`. Requires `FEATURE_ABANDONED_COPIES`.
    CopyCancelled {
        learner: Member,
        last_run: CopyRunId,
        sets: Vec<(KeySet, Epoch)>,
    },
    /// From worker 0, on every new link and before the registration. Requires `FEATURE_LOCATION`.
    Location(ProcessLocation),
    /// The keys that this worker has evicted, when that has changed and on a new link. Requires
    /// `FEATURE_FORMAT_3`.
    EvictedKeys(u64),
    /// From worker 0: on every new link before the registration, and then periodically. Requires
    /// `FEATURE_PROCESS_REPORTS`.
    Process(ProcessReport),
    /// `RegisterWithSets` for a disk that may lack acknowledged writes of the key sets in `lost`
    /// (rule 75). Requires `FEATURE_DAMAGED_LOGS`.
    RegisterAfterLoss {
        registration: Registration,
        disk: DiskIdentity,
        sets: Vec<StoredKeySetReport>,
        lost: Vec<KeySet>,
    },
    /// This worker's scrubs and damage, when they have changed and on a new link. Requires
    /// `FEATURE_SCRUB`.
    Integrity(Box<super::IntegrityReport>),
    /// From a primary, each time that it finds that no member has one of its damaged ranges (rule
    /// 76). Requires `FEATURE_SCRUB`.
    RepairImpossible(KeySet),
    /// Every second while this worker has learners: the bytes of the chunks that each has received
    /// since the last report (rule 80). Requires `FEATURE_OBSTACLES`.
    CopyProgress(Vec<(KeySet, u64)>),
    /// From a primary, before it resigns from `epoch` because its disk does not respond (rule 16).
    /// Requires `FEATURE_OBSTACLES`.
    DiskStalled {
        set: KeySet,
        epoch: Epoch,
    },
    /// Every few seconds while this worker cannot connect to a former follower (rule 80). Requires
    /// `FEATURE_OBSTACLES`.
    PeerUnreachable(Member),
    /// Whether this worker is restoring its stale replica of a lost key set from a snapshot (rule
    /// 12). Requires `FEATURE_OBSTACLES`.
    Restoring {
        set: KeySet,
        is_running: bool,
    },
    /// The size of each namespace in the key sets that this worker leads (rule 84). It replaces the
    /// earlier report. Requires `FEATURE_NAMESPACES`.
    NamespaceSizes(super::NamespaceReport),
    /// This worker has committed TTLs of hash fields (rule 86). Requires `FEATURE_FIELD_TTLS`.
    FieldTtlsStored,
    /// Repeated while the syncs of this worker's log are slow or hang: their latency (rule 16).
    /// Requires `FEATURE_SLOW_DISKS`.
    SlowDisk(Span),
}

/// A member stops serving in `epoch`, and keeps its data in `loss_epoch` (rule 31).
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct KeySetSeal {
    pub set: KeySet,
    pub epoch: Epoch,
    pub loss_epoch: LossEpoch,
}

/// The maximum key and value lengths.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct SizeLimits {
    pub key_bytes_max: u32,
    pub value_bytes_max: u32,
}

impl SizeLimits {
    /// The minimum of each limit.
    #[must_use]
    pub fn smaller(self, other: SizeLimits) -> SizeLimits {
        SizeLimits {
            key_bytes_max: self.key_bytes_max.min(other.key_bytes_max),
            value_bytes_max: self.value_bytes_max.min(other.value_bytes_max),
        }
    }

    /// The maximum of each limit.
    #[must_use]
    pub fn larger(self, other: SizeLimits) -> SizeLimits {
        SizeLimits {
            key_bytes_max: self.key_bytes_max.max(other.key_bytes_max),
            value_bytes_max: self.value_bytes_max.max(other.value_bytes_max),
        }
    }
}

/// A server's stale replica of a lost key set.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct StaleReplica {
    pub end: LogEnd,
    /// The time of the last write in seconds since 1970, if known.
    pub written: Option<i64>,
}

/// The directory ID and disk generation of the state that a process has recovered.
#[derive(
    Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize,
)]
pub struct DiskIdentity {
    pub directory_id: StateDirectoryId,
    pub generation: DiskGeneration,
}

/// The end of a recovered replica's log.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct LogEnd {
    pub set: KeySet,
    /// Epoch and op of the last prepared entry.
    pub epoch: Epoch,
    pub op: Op,
}

/// The reason that a registration is deferred. The metaserver responds once the reason no longer
/// applies.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum RegistrationDelayReason {
    /// The server's previous process may still be running elsewhere.
    Alive { member: Member },
    /// Key sets depend on the data of the server's previous process, and this process lacks that
    /// data.
    Needed { member: Member },
}

/// The registration request of a server process.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Registration {
    pub server: ServerId,
    /// The advertised address of each worker.
    pub workers: Vec<std::net::SocketAddr>,
    /// The cluster that its state directory belongs to, if any.
    pub cluster: Option<ClusterId>,
    /// The highest epoch in its state directory, or 0 if the directory is empty.
    pub highest_epoch: Epoch,
    /// The incarnation whose intact log this process has recovered, or `None` if that state is
    /// lost.
    pub inherits: Option<Incarnation>,
    /// The process ID, for a spawner on the same machine.
    pub process: u32,
}

/// The reason that the metaserver refuses a registration.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum RegistrationRefusal {
    /// Not in the metaserver's server table.
    UnknownServer,
    /// The state directory belongs to another cluster.
    OtherCluster { ours: ClusterId },
    /// The server belongs to a cluster, but the metaserver's state is empty.
    MetaserverEmpty,
    /// This incarnation is proven dead or superseded, and the server must restart.
    Superseded,
    /// The metaserver's state predates this incarnation: it was restored from a backup, or rebuilt.
    MetaserverOutdated,
    /// The server could not replicate with `other`, which has a different number of `workers`.
    /// Requires `FEATURE_ABANDONED_COPIES`.
    WorkerCount { other: ServerId, workers: u16 },
}

/// A message from the metaserver to a server.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum ToServer {
    /// The response to `Register`: the server's new incarnation, and the full view.
    Registered {
        member: Member,
        cluster: ClusterId,
        view: View,
    },
    RegistrationRefused(RegistrationRefusal),
    Update(ViewUpdate),
    HeartbeatEcho {
        sequence: u64,
    },
    /// Asks a member whether it still receives messages from `suspect`, the primary of these key
    /// sets.
    Probe {
        nonce: u64,
        suspect: Member,
        sets: Vec<(KeySet, Epoch)>,
    },
    /// Asks a primary to confirm that its follower `member` is unresponsive in these key sets.
    ConfirmRemoval {
        nonce: u64,
        member: Member,
        sets: Vec<(KeySet, Epoch)>,
    },
    /// Instructs a primary to copy these key sets to `learner`. Idempotent.
    Copy {
        recovery: RecoveryId,
        learner: Member,
        sets: Vec<(KeySet, Epoch)>,
    },
    /// Instructs a primary to stop copying to `learner`.
    CancelCopy {
        learner: Member,
        sets: Vec<KeySet>,
    },
    /// Instructs a primary to hand these key sets over to `to`.
    HandOver {
        to: Member,
        sets: Vec<(KeySet, Epoch)>,
    },
    /// Instructs a primary to stop serving in these epochs.
    Resign {
        sets: Vec<(KeySet, Epoch)>,
    },
    Changed {
        id: ReconfigurationId,
        set: KeySet,
        outcome: Result<Configuration, ReconfigurationRefusal>,
    },
    /// Asks a primary whether it can continue without its follower `member`, which is stopping.
    ConfirmLeave {
        nonce: u64,
        member: Member,
        sets: Vec<(KeySet, Epoch)>,
    },
    /// The response to `Leaving`: the server is in no configuration, and will not be added to one.
    Released,
    /// These key sets are fully replicated on their target servers, which exclude the receiver. A
    /// secondary requests its removal, and a non-member deletes its data.
    NotInTarget {
        sets: Vec<(KeySet, Epoch)>,
    },
    /// Requests a `StateReport`, from which the metaserver rebuilds its lost state.
    ReportState {
        round: u64,
    },
    /// The first phase of a cluster stop: admit no more requests, and respond when none is in
    /// flight.
    Quiesce,
    /// The second phase of a cluster stop: sync all data and exit, without leaving any
    /// configuration.
    Halt,
    /// A response to `RegisterWithDisk`: the registration is deferred.
    Delayed(RegistrationDelayReason),
    /// Recovers a lost key set from the receiver's stale replica, in this loss epoch.
    RecoverStaleReplica {
        set: KeySet,
        epoch: Epoch,
        loss_epoch: LossEpoch,
    },
    /// The response to `SizeLimits`: the size limits to apply to clients, which every server
    /// supports.
    SizeLimits(SizeLimits),
    /// The access rules. This is the first message on every link to worker 0, and is resent after
    /// each change. Requires `FEATURE_ACCESS`.
    Access(Access),
    /// Instructs worker 0 to hand over all roles, and restart with the currently installed binary.
    /// Requires `FEATURE_RESTART`.
    Restart,
    /// The `[access]` entries that have reached their quota. Sent after each `Access` and each
    /// change.
    OverQuota(BTreeSet<String>),
    /// The `[[keys]]` rules. Sent on every link and after each change. Requires
    /// `FEATURE_KEY_RULES`.
    Keys(KeyRules),
    /// The metaserver's reading of the TTL clock, which it follows from the server process
    /// `source` (rule 30). Requires `FEATURE_CLOCK_RELAY`.
    Clock {
        now: Expiry,
        origin: Incarnation,
        source: Incarnation,
    },
    /// Seals a member. A secondary is also sent the commit point of its sealed primary. Requires
    /// `FEATURE_RAISE`.
    Seal {
        seal: KeySetSeal,
        committed: Option<Op>,
    },
    /// The response to `ToMeta::Settings`, and every later version. It replaces `Access` and
    /// `Keys`.
    Settings(Box<VersionedSettings>),
    /// The `min_write_copies` that an administrator has set, which replaces that of `cluster.toml`.
    /// Sent on every link and after each change (rule 12). Requires `FEATURE_REPLICATION`.
    WriteFloor(u16),
    /// The replication factor, for the server's probes. Sent to worker 0 on every link and after
    /// each change. Requires `FEATURE_REPLICATION`.
    Replicas(u16),
    /// Forwards `CopyCancelled` to the learner, which deletes the copy (rule 5). Requires
    /// `FEATURE_ABANDONED_COPIES`.
    DropCopy {
        last_run: CopyRunId,
        sets: Vec<(KeySet, Epoch)>,
    },
    /// The committed version of the voters, which the server stores (rule 67). Sent to worker 0 on
    /// every link and after each change. Requires `FEATURE_VOTERS`.
    Voters(VotersVersion),
    /// An administrator's request. Requires `FEATURE_SCRUB`.
    Scrub(super::ScrubRequest),
    /// The namespaces that have reached their size (rule 84). Requires `FEATURE_NAMESPACES`.
    FullNamespaces(std::collections::BTreeMap<NamespacePrefix, super::NamespaceFullness>),
    /// The reply to `ToMeta::NamespaceSizes`: the bytes that this worker must evict from each
    /// sharded namespace (rule 84).
    NamespaceExcess(Vec<(NamespacePrefix, u64)>),
    /// The features that all servers have, as far as they have connected. Sent on every link and
    /// after each change (rule 86). Requires `FEATURE_FIELD_TTLS`.
    CommonFeatures(u64),
}
