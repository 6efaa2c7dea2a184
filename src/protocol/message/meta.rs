//! Status and administrative requests, and their responses.

use std::num::NonZeroU16;

use serde::{Deserialize, Serialize};

use super::{ElasticReport, ElasticRequest, LostWrites, Membership, Move, Overview, StaleReplica};
use super::{FormatStatus, SettingsReport, SettingsRequest, SizeLimits};
use crate::records::LostOps;
use crate::settings::SettingsError;
use crate::space::SpaceUsage;
use crate::time::Span;
use crate::types::{Key, KeySet, LossEpoch, Member, Op, Position, Revision, ServerId, ViewVersion};
use crate::view::View;

/// A status or administrative request. Most are served by the metaserver; see `target`.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum ClusterRequest {
    /// The newest view.
    View,
    /// Servers, key sets and recoveries. Metaserver only.
    Status,
    /// Reopens lost key sets empty, in a new loss epoch. An empty `sets` means all lost key sets.
    /// Administrators only.
    Revive { sets: Vec<KeySet> },
    /// Declares an incarnation dead without proof. Administrators only.
    Fence { member: Member },
    /// The space usage of the servers that measure it. Metaserver only.
    Space,
    /// Stops all servers without handovers, and then the metaserver. Repeating the request returns
    /// the progress. Without durable storage, `accept_loss` must be set. Administrators only.
    StopCluster { accept_loss: bool },
    /// The usage of the metaserver's disk. Metaserver only.
    OwnSpace,
    /// The expiry times of the metaserver's and the servers' certificates. Metaserver only.
    Credentials,
    /// Like `Fence`, even if the member still sends heartbeats. Administrators only.
    FenceAlive { member: Member },
    /// The data losses, and the stale replicas of lost key sets. Metaserver only.
    Losses,
    /// Reopens a lost key set from the stale replica on `from`. Repeating the request returns
    /// whether that is done. Administrators only.
    TakeBack { set: KeySet, from: ServerId },
    /// Acknowledges the data loss of these key sets, which clears the warning. An empty `sets`
    /// means all key sets. Administrators only.
    AcceptLoss { sets: Vec<KeySet> },
    /// The missing replicas, and how they will be restored. Metaserver only.
    Shortages,
    /// Moves the replicas of an absent server to other servers immediately. Administrators only.
    Replace { server: ServerId },
    /// The exit status of spawned servers that have not registered again. Metaserver only.
    Endings,
    /// Each server's current failure timeout. Metaserver only.
    Patience,
    /// The keys of `set` that have a TTL. Served by its primary.
    Lifetimes { set: KeySet },
    /// Moves all replicas off a server, or allows it to hold replicas again. Repeating the request
    /// returns the number of remaining key sets. Administrators only.
    Drain { server: ServerId, drained: bool },
    /// Changes the replication factor. Repeating the request returns the number of remaining key
    /// sets. Administrators only.
    SetCopies { copies: u16 },
    /// Makes a replica of `set` its primary. Repeating the request returns whether the move is
    /// still pending. Administrators only.
    ChoosePrimary { set: KeySet, server: ServerId },
    /// The status of a primary-only write to `set`. Served by its primary.
    Fate { set: KeySet, write: Position },
    /// Records the time of a backup, in seconds since 1970. Administrators only.
    BackedUp { at: u64 },
    /// Restarts a server, if `member` is its latest incarnation. Administrators only.
    Restart { member: Member },
    /// Returns the metaserver's run ID, and restarts the metaserver if that ID equals `run`.
    /// See also [`ClusterRequest::QUERY_RUN`]. Administrators only.
    RestartSelf { run: Option<u64> },
    /// Metaserver only.
    Elastic(ElasticRequest),
    /// Moves key sets below the loss epoch `floor` up to it, with their data (rule 31). Repeat the
    /// request until the answer is `Moving { left: 0 }`. Administrators only.
    RaiseRevisions { floor: LossEpoch },
    /// A long poll: answered with the view once a key set has lost its primary in a version later
    /// than `after`. Servers only.
    AwaitFailover { after: ViewVersion },
    /// Everything that `status` shows, in one reply. Metaserver only.
    Overview,
    /// Administrators only.
    Settings(SettingsRequest),
    /// The primary-only writes that failovers have lost. Metaserver only.
    LostWrites,
    /// Removes, forbids or allows a server. Repeat the request until the answer is
    /// `Moving { left: 0 }`. Administrators only.
    SetMembership { server: ServerId, membership: Membership },
    /// Checks that the peer is alive. The answer is `Noted`.
    Ping,
    /// `RaiseFormat` to format 2, as version 0.1.2 sends it.
    FinalizeFormat,
    /// The maximum sizes of keys and values. Metaserver only.
    SizeLimits,
    /// Repeat the request until the answer is `Moving { left: 0 }`. The answer to a dry run is a
    /// `Plan`. Administrators only.
    SetReplication { change: ReplicationChange, dry_run: bool },
    /// Raises the cluster to this format, unless the answer lists blockers (rule 35). Repeat the
    /// request until no server is pending. Administrators only.
    RaiseFormat(crate::row::FormatVersion),
    /// Metaserver only.
    Sidecar(super::SidecarRequest),
    /// The answer is `Noted`. Repeat the request until the overview shows its result.
    /// Administrators only.
    Scrub(super::ScrubRequest),
    /// Repeat the request until the answer is `Moving { left: 0 }`. The answer to a dry run is a
    /// `Plan`. Administrators only. Requires `FEATURE_OBSTACLES`.
    MoveReplica { wanted: super::ReplicaMove, dry_run: bool },
    /// The client addresses of all metaservers (rule 82). Metaserver only.
    Metaservers,
    /// Repeats an accepted command, unless it has been cancelled since (rule 19). Administrators
    /// only. Requires `FEATURE_OBSTACLES`.
    Progress(super::LongCommand),
    /// Requires `FEATURE_NAMESPACES`.
    Namespaces(super::NamespaceRequest),
}

/// A change that overrides the `[cluster]` section of `cluster.toml`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum ReplicationChange {
    /// `replicas = "all"`, until the next `ClusterRequest::SetCopies`.
    Everywhere,
    MinWriteCopies(NonZeroU16),
}

/// The process that serves a `ClusterRequest`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ClusterRequestTarget {
    /// The metaserver or any server.
    Any,
    Metaserver,
    /// Any server.
    Server,
    /// The primary of this key set.
    Primary(KeySet),
}

impl ClusterRequest {
    /// Asks for the metaserver's run ID, and restarts nothing. A metaserver that cannot restart
    /// itself refuses it.
    pub const QUERY_RUN: ClusterRequest = ClusterRequest::RestartSelf { run: None };

    /// Returns the process that serves the request. Other processes refuse it.
    #[must_use]
    pub fn target(&self) -> ClusterRequestTarget {
        match *self {
            ClusterRequest::View | ClusterRequest::Ping | ClusterRequest::Namespaces(_) => {
                ClusterRequestTarget::Any
            }
            ClusterRequest::AwaitFailover { .. } => ClusterRequestTarget::Server,
            ClusterRequest::Lifetimes { set } | ClusterRequest::Fate { set, .. } => {
                ClusterRequestTarget::Primary(set)
            }
            _ => ClusterRequestTarget::Metaserver,
        }
    }

    /// Returns true if the request requires an administrator's certificate.
    #[must_use]
    pub fn needs_admin(&self) -> bool {
        self.class() != ClusterRequestClass::Query
    }

    /// Returns true if a client may resend the request after an attempt with an unknown outcome.
    #[must_use]
    pub fn is_idempotent(&self) -> bool {
        self.class() != ClusterRequestClass::AdminOnce
    }

    fn class(&self) -> ClusterRequestClass {
        match self {
            ClusterRequest::View
            | ClusterRequest::Ping
            | ClusterRequest::Status
            | ClusterRequest::Overview
            | ClusterRequest::Space
            | ClusterRequest::OwnSpace
            | ClusterRequest::Credentials
            | ClusterRequest::Losses
            | ClusterRequest::LostWrites
            | ClusterRequest::Shortages
            | ClusterRequest::Endings
            | ClusterRequest::Patience
            | ClusterRequest::SizeLimits
            | ClusterRequest::Metaservers
            | ClusterRequest::Sidecar(_)
            | ClusterRequest::Namespaces(_)
            | ClusterRequest::Lifetimes { .. }
            | ClusterRequest::Fate { .. }
            | ClusterRequest::AwaitFailover { .. }
            | ClusterRequest::Elastic(ElasticRequest::Report) => ClusterRequestClass::Query,
            ClusterRequest::StopCluster { .. }
            | ClusterRequest::TakeBack { .. }
            | ClusterRequest::AcceptLoss { .. }
            | ClusterRequest::Replace { .. }
            | ClusterRequest::Drain { .. }
            | ClusterRequest::SetCopies { .. }
            | ClusterRequest::SetReplication { .. }
            | ClusterRequest::SetMembership { .. }
            | ClusterRequest::ChoosePrimary { .. }
            | ClusterRequest::MoveReplica { .. }
            | ClusterRequest::Progress(_)
            | ClusterRequest::RaiseRevisions { .. }
            | ClusterRequest::BackedUp { .. }
            | ClusterRequest::Restart { .. }
            | ClusterRequest::RestartSelf { .. }
            | ClusterRequest::FinalizeFormat
            | ClusterRequest::RaiseFormat(_)
            | ClusterRequest::Scrub(_)
            | ClusterRequest::Elastic(_)
            | ClusterRequest::Settings(_) => ClusterRequestClass::Admin,
            ClusterRequest::Revive { .. }
            | ClusterRequest::Fence { .. }
            | ClusterRequest::FenceAlive { .. } => ClusterRequestClass::AdminOnce,
        }
    }
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum ClusterRequestClass {
    /// Changes nothing durable, and is open to every client.
    Query,
    /// For administrators. A repetition has no further effect.
    Admin,
    /// For administrators. A repetition may have another effect or result.
    AdminOnce,
}

/// The answer to a `ClusterRequest`.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum ClusterAnswer {
    View(View),
    Status(Box<crate::status::Status>),
    Revived {
        sets: Vec<KeySet>,
    },
    Fenced,
    Refused(ClusterRefusal),
    Space(Vec<(ServerId, SpaceUsage)>),
    Stopping(StopReport),
    OwnSpace(MetaserverSpace),
    Credentials(CredentialsReport),
    /// The key sets that have lost data.
    Losses(Vec<SetLoss>),
    TakingBack {
        done: bool,
    },
    LossAccepted,
    Shortages(Vec<ReplicaShortage>),
    Replaced,
    Endings(Vec<ProcessExit>),
    Patience(Vec<(ServerId, Span)>),
    Lifetimes(KeyTtls),
    /// The number of key sets that have not reached their target placement.
    Moving {
        left: u16,
    },
    Fate(WriteStatus),
    Noted,
    /// The run ID of the responding metaserver process, which differs after each restart.
    Runs {
        run: u64,
    },
    Elastic(ElasticReport),
    Plan(Vec<Move>),
    LostWrites(Vec<LostWrites>),
    Overview(Box<Overview>),
    Settings(Box<SettingsReport>),
    Format(FormatStatus),
    SizeLimits(SizeLimits),
    /// `SizeLimits` of a cluster that stores longer values in pages (rule 63).
    PagedSizeLimits {
        rows: SizeLimits,
        paged_bytes_max: u32,
    },
    Sidecar(Box<super::SidecarAnswer>),
    /// Each is `HOST:PORT`. Empty if the metaserver has no standby.
    Metaservers(Vec<String>),
    Namespaces(Box<super::NamespaceAnswer>),
}

/// The replication status of a write that was acknowledged by the primary only.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum WriteStatus {
    /// Every replica has the write.
    Kept,
    /// The primary is up and has the write, but replication is not confirmed yet.
    Pending,
    /// The primary failed before the write was replicated.
    Lost,
    /// The write is too old for its status to be known.
    Unknown,
}

/// The remaining TTLs of a key set's keys.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct KeyTtls {
    /// The list reflects exactly the writes up to this revision.
    pub as_of: Revision,
    /// The remaining TTLs in milliseconds, at least 1, in key order.
    pub keys: Vec<(Key, u64)>,
}

/// The reason that a `ClusterRequest` is refused.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum ClusterRefusal {
    /// The certificate is not an administrator's.
    NotAdministrator,
    /// This key set is not lost.
    NotLost(KeySet),
    /// No registered server can hold the key set.
    NoServers,
    UnknownMember(Member),
    /// Only the metaserver serves this request.
    NotMetaserver,
    /// The cluster is not initialized yet.
    Unborn,
    /// Too many requests are in flight. Retry later.
    Busy,
    /// The servers have no durable storage, so stopping the cluster would lose all data.
    WouldLoseAll,
    /// The whole cluster is being stopped.
    Stopping,
    /// The metaserver's disk is full, so it cannot persist changes.
    DiskFull,
    /// The metaserver's state is older than the cluster's, and cannot be trusted.
    Outdated,
    /// This member sends heartbeats, and fencing it could lose the key sets that depend on it.
    Alive(Member),
    /// The peer's version does not support the request. The client generates this refusal locally.
    Older,
    /// This server is down, or has no stale replica of the key set.
    NoOldCopy {
        set: KeySet,
        server: ServerId,
    },
    /// This server is up, or is not in the placement of any key set.
    NotAway(ServerId),
    /// `cluster.toml` does not list this server.
    UnknownServer(ServerId),
    /// Without this server, there would be fewer servers than the replication factor.
    Needed(ServerId),
    /// Only this many servers are eligible to hold replicas.
    TooFewServers {
        servers: u16,
    },
    /// Key sets with fewer replicas than this refuse writes.
    BelowFloor {
        floor: u16,
    },
    /// Every server replicates every key set, so the replication factor cannot be set.
    Everywhere,
    /// This server is not in the key set's placement.
    NoCopy {
        set: KeySet,
        server: ServerId,
    },
    /// The installed binary does not run, or its configuration is invalid.
    NoProgram,
    /// This server cannot be removed yet.
    Holds {
        server: ServerId,
        sets: u16,
    },
    /// This server runs a version that lacks the feature.
    OlderServer(ServerId),
    /// Revisions of this loss epoch would have no fencing tokens.
    LossEpochTooHigh(LossEpoch),
    Settings(SettingsError),
    /// The request does not fit in a frame. The client generates this refusal locally.
    TooLarge,
    /// The request is for format 1, and the cluster is at a later format.
    FormatFinalized,
    /// `min_write_copies` cannot exceed this replication factor.
    AboveReplicas {
        replicas: u16,
    },
    /// Autoscaling needs spare servers, so not every server can hold every key set.
    Autoscaling,
    /// At format 1, a server may be too old to enforce the change.
    FormatNotFinalized,
    /// This server cannot receive the replica that an administrator wants to move.
    CannotReceive {
        server: ServerId,
        reason: ReceiverRefusal,
    },
    /// The answer to `Progress` for a command that is no longer in effect.
    Cancelled,
}

/// The reason that a server cannot receive a replica.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum ReceiverRefusal {
    HasReplica,
    /// It is not running, or is shutting down.
    Down,
    NoSpace,
    /// Another replica is in its zone.
    SameZone,
    /// A copy from the primary to this server has just stalled (rule 80).
    CopyStalled,
    Drained,
    Spare,
}

/// The missing replicas of one server.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ReplicaShortage {
    pub server: ServerId,
    pub sets: Vec<KeySet>,
    pub next: ShortageAction,
}

/// The exit of a server process that the metaserver spawned.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ProcessExit {
    pub server: ServerId,
    /// The process ID, or [`ProcessExit::NOT_SPAWNED`].
    pub process: u32,
    /// The exit status, as text.
    pub status: String,
    /// The last line of its log, if there is one.
    pub words: String,
    /// The path of the log on the metaserver's machine.
    pub log: String,
}

impl ProcessExit {
    /// The process ID that is reported for a server that could not be spawned.
    pub const NOT_SPAWNED: u32 = 0;
}

/// How missing replicas will be restored.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum ShortageAction {
    /// The server is up, and the key sets are being copied to it.
    Copied,
    /// Other servers receive the replicas unless the server returns within this time.
    Replaced { within: Span },
    /// No live server can take the replicas. They wait for this server or for more capacity.
    NoRoom,
    /// No replica is up. The key sets wait for this server, or for another one that has their data.
    Waited,
}

/// The data loss of a key set.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct SetLoss {
    pub set: KeySet,
    /// All replicas that had every acknowledged write are lost.
    pub lost: bool,
    /// The last op that was reported as committed before the loss, or 0.
    pub committed: Op,
    /// The stale replicas of a lost key set.
    pub copies: Vec<(ServerId, StaleReplica)>,
    /// The acknowledged writes that a reopened key set lacks.
    pub gone: Option<LostOps>,
}

/// The usage of the disk that holds the metaserver's state.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct MetaserverSpace {
    pub space: SpaceUsage,
    /// The path of the state directory on the metaserver's machine.
    pub directory: String,
    /// Changes are blocked until space is freed.
    pub waits: bool,
}

/// The progress of a cluster stop.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct StopReport {
    pub phase: StopPhase,
    /// Every known server, with its latest process ID.
    pub servers: Vec<(ServerId, u32, StopState)>,
}

/// The phases of a cluster stop.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum StopPhase {
    /// Servers admit no more requests, and finish those in flight.
    Quiescing,
    /// Servers sync their data and exit.
    Ending,
    /// No server remains to wait for, and the metaserver exits.
    Over,
}

/// The state of a server during a cluster stop.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum StopState {
    /// The server has requests in flight, or has not received `Quiesce` yet.
    Busy,
    /// The server admits no requests, and has none in flight.
    Quiet,
    /// The server has exited, or was not running.
    Ended,
    /// The server is registered but has no link, so it may or may not be running.
    Unreached,
}

/// The validity of a process's certificates. Times are in seconds since 1970.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct CertificateValidity {
    /// The expiry of the process's own certificate.
    pub ends: i64,
    /// The expiry of the issuing CA's certificate, if known.
    pub authority_ends: Option<i64>,
    /// The number of CAs that the process trusts, or 0 if unknown.
    pub authorities: u16,
}

impl CertificateValidity {
    /// A certificate with fewer remaining days than this causes a warning.
    pub const DAYS_LEFT_MIN: i64 = 30;

    /// The number of full days from `now` to `end`. Negative once `end` has passed.
    #[must_use]
    pub fn days_left(end: i64, now: i64) -> i64 {
        end.saturating_sub(now).div_euclid(86_400)
    }
}

/// The validity of the certificates of the cluster's processes.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct CredentialsReport {
    pub metaserver: CertificateValidity,
    /// Only servers with a link to the metaserver are listed.
    pub servers: Vec<(ServerId, CertificateValidity)>,
}
