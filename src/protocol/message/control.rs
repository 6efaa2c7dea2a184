//! Server and metaserver: registration, liveness, questions, orders, changes.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Access, CredentialFacts, KeyRules, Load, StateReport, StoredSet};
use crate::settings::VersionedSettings;
use crate::space::{DataSize, Space};
use crate::time::Span;
use crate::types::{
    Age, ClusterId, Configuration, Epoch, Expiry, Incarnation, KeySet, LossEpoch, Member, Op,
    Place, Position, RecoveryId, ServerId,
};
use crate::view::{Update, View};

/// What a replica is doing, as heartbeats report it.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum Activity {
    /// Primary that answers.
    Open,
    /// Primary whose lease ran out.
    Paused,
    /// Primary that is not free yet, or whose secondaries have not all acknowledged its epoch.
    Reconciling,
    /// Primary that fell silent in this epoch.
    Resigned,
    Secondary,
    /// Learner; `complete` once its run's last chunk is stored.
    Learner {
        complete: bool,
    },
}

/// One replica in a heartbeat.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct SetReport {
    pub set: KeySet,
    pub epoch: Epoch,
    pub activity: Activity,
    pub committed: Op,
    pub prepared: Op,
}

impl SetReport {
    /// Whether the replica does what `other` reports. Its log may have grown.
    #[must_use]
    pub fn is_as_before(&self, other: &SetReport) -> bool {
        self.epoch == other.epoch && self.activity == other.activity
    }
}

/// A member's answer to a probe about one set.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct ProbeReport {
    pub set: KeySet,
    /// The epoch of the newest configuration that the member knows.
    pub epoch: Epoch,
    /// The suspect may still hold a lease that this member granted.
    pub hears: bool,
    /// Epoch and op of its last prepared entry.
    pub last_epoch: Epoch,
    pub last_op: Op,
}

/// Names a request for a change; the same id is sent again until answered.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct ChangeId {
    pub member: Member,
    /// Grows with every request of this incarnation's worker for this set.
    pub number: u64,
}

/// A change of configuration that a replica asks for; it takes effect at `epoch + 1`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum ChangeKind {
    /// The primary adds a learner that holds everything, for the recovery that asked for it.
    Add { learner: Member, recovery: RecoveryId },
    /// The primary hands its role to a secondary.
    HandOver { to: Member },
    /// The primary withdraws what it asked for before: the same members again.
    Reaffirm,
}

/// Why the metaserver refuses a change; final for that id.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum ChangeRefusal {
    /// The set is in another epoch: the update that names it travels ahead of this answer.
    WrongEpoch,
    /// The requester does not have the role that this change needs.
    WrongRole,
    /// An incarnation in it has a registered successor or is proven dead.
    Superseded,
    /// The recovery that it belongs to is over.
    StaleRecovery,
    /// This id was refused before.
    RefusedBefore,
    /// It would leave no copy, or no eligible member.
    NotAllowed,
}

/// Server to metaserver.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum ToMeta {
    /// The first message of a process on its control link, from worker 0.
    Register(Registration),
    /// Datagram.
    Heartbeat {
        sequence: u64,
        sets: Vec<SetReport>,
    },
    ProbeAnswer {
        nonce: u64,
        reports: Vec<ProbeReport>,
    },
    /// The primary gets nothing from `member`, or no progress, in these sets, or can go on without
    /// it where it wants to stop; with its prepared point in each.
    RemovalConfirmed {
        nonce: u64,
        member: Member,
        sets: Vec<(KeySet, Epoch, Op)>,
    },
    /// A hint: the primary's follower does not answer. Only a question gets it removed.
    Complaint {
        member: Member,
        sets: Vec<(KeySet, Epoch)>,
    },
    Change {
        id: ChangeId,
        set: KeySet,
        epoch: Epoch,
        kind: ChangeKind,
    },
    Resigned {
        set: KeySet,
        epoch: Epoch,
        member: Member,
    },
    /// The server wants to stop: its primaries are to be handed over.
    Leaving,
    /// The server serves nothing any more and is about to exit: a proof of its death.
    Left,
    /// How full the server is, from worker 0: when that changes, and on every new link.
    Space(Space),
    /// A secondary of these sets that is not needed there asks to be let go.
    RequestRemoval {
        sets: Vec<(KeySet, Epoch)>,
    },
    /// The answer to `ReportState`, of a registered server.
    StateReport(Box<StateReport>),
    /// The answer to `Quiesce`: nothing is admitted here any more, and nothing is under way.
    Quiet,
    /// The answer to `Halt`: all is on the disk, and this worker ends.
    Halted,
    /// What people need to know of the server's credentials, from worker 0: on every new link, and
    /// when they were renewed. Only to a metaserver that has `FEATURE_CREDENTIALS`.
    Credentials(CredentialFacts),
    /// `Register`, of a process that keeps its memory on a disk.
    Enroll {
        registration: Registration,
        disk: Disk,
        logs: Vec<LogEnd>,
    },
    /// The disk of this server holds a newer age: everything that was acknowledged before is older.
    Aged {
        age: Age,
    },
    /// These lost key sets can be taken back from here. Only to a metaserver that has
    /// `FEATURE_LOSSES`, as the next one.
    OldCopies {
        copies: Vec<OldCopy>,
    },
    /// The answer to `TakeBack`: the copy stays when the set is reopened in that loss epoch, also
    /// over a restart.
    Kept {
        set: KeySet,
        loss_epoch: LossEpoch,
    },
    /// `Enroll`, with what the disk holds of every key set. Only to a metaserver that has
    /// `FEATURE_STORED_SETS`.
    EnrollWith {
        registration: Registration,
        disk: Disk,
        sets: Vec<StoredSet>,
    },
    /// The longest keys and values that this server takes, and those that it accepts from clients
    /// so far: the first message on every link to a metaserver that has `FEATURE_SIZES`.
    Takes {
        own: SizeLimits,
        accepts: SizeLimits,
    },
    /// The bytes that each entry of `[access]` with a quota has in the key sets that this worker
    /// leads. Only to a metaserver that has `FEATURE_ACCESS`.
    Stored(BTreeMap<String, u64>),
    /// The key sets that had requests in the last second. Only to a metaserver that has
    /// `FEATURE_ELASTIC`.
    Load(Vec<(KeySet, Load)>),
    /// Datagram: a heartbeat whose replicas are as last reported. If it is echoed, the next one
    /// comes later by `pause`. Only to a metaserver that has `FEATURE_IDLE`.
    Idle {
        sequence: u64,
        pause: Span,
    },
    /// A client was told that its early write is lost. Only to a metaserver that has
    /// `FEATURE_KEYS`.
    LostWrite {
        set: KeySet,
        write: Position,
    },
    /// This worker's reading of the TTL clock (rule 30). Requires `FEATURE_CLOCK_RELAY`.
    Clock {
        now: Expiry,
        origin: Incarnation,
    },
    /// The answer to `Seal`, once the seal is durable. Requires `FEATURE_RAISE`.
    Sealed {
        seal: Seal,
        committed: Op,
    },
    /// The cluster settings that this server has stored (rule 34): from worker 0, on every new link
    /// and before the registration. Requires `FEATURE_SETTINGS`.
    Settings(Option<Box<VersionedSettings>>),
    /// The sizes of this worker's replicas that have changed, or all of them on a new link (rule
    /// 36). Requires `FEATURE_SET_SIZES`.
    SetSizes(Vec<(KeySet, DataSize)>),
    /// Precedes a `StateReport`: `TakeBack` has moved an old replica of a lost key set to this loss
    /// epoch, which the rebuilt state must not reuse. Requires `FEATURE_COMMANDS`.
    OldCopyKept(Seal),
}

/// A member serves nothing more in `epoch`, and keeps its data in `loss_epoch` (rule 31).
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Seal {
    pub set: KeySet,
    pub epoch: Epoch,
    pub loss_epoch: LossEpoch,
}

/// The longest key and the longest value.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct SizeLimits {
    pub key_bytes_max: u32,
    pub value_bytes_max: u32,
}

impl SizeLimits {
    /// What both allow.
    #[must_use]
    pub fn smaller(self, other: SizeLimits) -> SizeLimits {
        SizeLimits {
            key_bytes_max: self.key_bytes_max.min(other.key_bytes_max),
            value_bytes_max: self.value_bytes_max.min(other.value_bytes_max),
        }
    }

    /// What one of them allows.
    #[must_use]
    pub fn larger(self, other: SizeLimits) -> SizeLimits {
        SizeLimits {
            key_bytes_max: self.key_bytes_max.max(other.key_bytes_max),
            value_bytes_max: self.value_bytes_max.max(other.value_bytes_max),
        }
    }
}

/// What a server holds of a lost key set.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct OldCopy {
    pub end: LogEnd,
    /// When it was written to last, in seconds since 1970; none if that is not known.
    pub written: Option<i64>,
}

/// The disk that a process found its memory on.
#[derive(
    Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize,
)]
pub struct Disk {
    pub place: Place,
    pub age: Age,
}

/// How far the log of a recovered copy reaches.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct LogEnd {
    pub set: KeySet,
    /// Epoch and op of the last prepared entry.
    pub epoch: Epoch,
    pub op: Op,
}

/// Why a registration waits. The metaserver answers it once the reason is gone.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum Delay {
    /// The server's last process runs elsewhere, as far as anybody can tell.
    Alive { member: Member },
    /// Key sets depend on the memory of the server's last process, and this process lacks it.
    Needed { member: Member },
}

/// How a process introduces itself.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Registration {
    pub server: ServerId,
    /// Where each worker listens, as others reach it.
    pub workers: Vec<std::net::SocketAddr>,
    /// The cluster that its state directory belongs to, if any.
    pub cluster: Option<ClusterId>,
    /// The highest epoch that its state directory knows; none = empty.
    pub highest_epoch: Epoch,
    /// The incarnation whose intact log this process holds; none = memory is gone.
    pub inherits: Option<Incarnation>,
    /// Process id, for a spawner on the same machine.
    pub process: u32,
}

/// Why the metaserver will not have this process.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum RegistrationRefusal {
    /// Not in the metaserver's server table.
    UnknownServer,
    /// The state directory belongs to another cluster.
    OtherCluster { ours: ClusterId },
    /// The server knows a cluster, the metaserver's state is empty.
    MetaserverEmpty,
    /// This incarnation is proven dead or superseded: start again.
    Superseded,
    /// The metaserver's state is older than this incarnation: it is a copy, or was rebuilt since.
    MetaserverOutdated,
}

/// Metaserver to server.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum ToServer {
    /// The answer to `Register`: who it is, and everything that is known.
    Registered {
        member: Member,
        cluster: ClusterId,
        view: View,
    },
    RegistrationRefused(RegistrationRefusal),
    Update(Update),
    HeartbeatEcho {
        sequence: u64,
    },
    /// Do you still hear `suspect`, the primary of these sets?
    Probe {
        nonce: u64,
        suspect: Member,
        sets: Vec<(KeySet, Epoch)>,
    },
    /// Does `member`, your follower in these sets, really not answer?
    ConfirmRemoval {
        nonce: u64,
        member: Member,
        sets: Vec<(KeySet, Epoch)>,
    },
    /// Primary: make `learner` a copy of these sets. Repeating it is harmless.
    Copy {
        recovery: RecoveryId,
        learner: Member,
        sets: Vec<(KeySet, Epoch)>,
    },
    /// Primary: stop copying to `learner`.
    CancelCopy {
        learner: Member,
        sets: Vec<KeySet>,
    },
    /// Primary: hand these sets over to `to`.
    HandOver {
        to: Member,
        sets: Vec<(KeySet, Epoch)>,
    },
    /// Primary: serve nothing more in these epochs.
    Resign {
        sets: Vec<(KeySet, Epoch)>,
    },
    Changed {
        id: ChangeId,
        set: KeySet,
        outcome: Result<Configuration, ChangeRefusal>,
    },
    /// Can you go on without `member`, your follower in these sets, which wants to stop?
    ConfirmLeave {
        nonce: u64,
        member: Member,
        sets: Vec<(KeySet, Epoch)>,
    },
    /// The answer to `Leaving`: no configuration names you, and none will.
    Released,
    /// These sets belong on other servers, which hold them. Where you are secondary, ask to be let
    /// go; where you are none of the members, drop what you hold.
    NotInTarget {
        sets: Vec<(KeySet, Epoch)>,
    },
    /// The metaserver's state is lost and to be rebuilt: what do you know?
    ReportState {
        round: u64,
    },
    /// The whole cluster stops: admit nothing more, and say when nothing is under way.
    Quiesce,
    /// The whole cluster stops: end as you are, in every configuration that names you, once what
    /// you have is on the disk.
    Halt,
    /// To `Enroll`: the registration waits.
    Delayed(Delay),
    /// This lost key set is to go on from the old copy that you hold, in this loss epoch.
    TakeBack {
        set: KeySet,
        epoch: Epoch,
        loss_epoch: LossEpoch,
    },
    /// To `Takes`: accept nothing longer from clients, because some server would refuse it.
    Accept(SizeLimits),
    /// What clients may do: the first message on every link to worker 0 of a server that has
    /// `FEATURE_ACCESS`, and sent again whenever it changes.
    Access(Access),
    /// Hand over all roles, and start over as the program that is in your place now. Only to
    /// worker 0 of a server that has `FEATURE_RESTART`.
    StartOver,
    /// The entries of `[access]` that have stored all that they may: after each `Access`, and
    /// whenever they change.
    OverQuota(BTreeSet<String>),
    /// On every link to a worker that has `FEATURE_KEYS`, and whenever they change.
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
        seal: Seal,
        committed: Option<Op>,
    },
    /// The answer to `ToMeta::Settings`, and every later version. It replaces `Access` and `Keys`.
    Settings(Box<VersionedSettings>),
}
