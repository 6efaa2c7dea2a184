//! The handshake of every connection, and the feature bits that it negotiates.
//!
//! A peer closes the link if it receives an unknown message, so a message is sent only to peers
//! that have its feature.

use serde::{Deserialize, Serialize};

use crate::majority::VotersVersion;
use crate::types::{ClusterId, KeySet, Member, Revision, WorkerId};

/// The purpose of a connection, named in its `Hello`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum LinkPurpose {
    /// Between server workers: replication streams and beacons. The primary's side dials.
    Replication,
    /// Between server workers: copy chunks only.
    Bulk,
    /// From a server to the metaserver: the control stream and heartbeats.
    Control,
    /// From a client to a server worker or the metaserver.
    Client,
    /// Between server workers: requests from one key set to another. Needs `FEATURE_FORMAT_2`.
    Calls,
    /// Between metaservers that commit by majority.
    Voters,
    /// Like `Control`, from a server that accepts only a metaserver with at least this version of
    /// the voters (rule 67). Any other metaserver refuses it, or cannot decode it.
    FencedControl(VotersVersion),
}

/// A metaserver that accepts `ToMeta::Credentials`.
pub const FEATURE_CREDENTIALS: u64 = 1;

/// Durable storage: `ToMeta::RegisterWithDisk`, `ToMeta::DiskGeneration`, `ToServer::Delayed` and
/// `PeerMessage::Behind`.
pub const FEATURE_DISKS: u64 = 2;

/// A server that compares histories by epoch and op: `PeerMessage::RunHolds`.
pub const FEATURE_HISTORIES: u64 = 4;

/// Recovery of lost key sets from stale replicas: `ToMeta::StaleReplicas`,
/// `ToServer::RecoverStaleReplica`, `ToMeta::StaleReplicaKept`, and the administrative requests
/// about losses.
pub const FEATURE_LOSSES: u64 = 8;

/// A metaserver that reports missing replicas and exited servers, and accepts
/// `ClusterRequest::Replace`.
pub const FEATURE_SHORTAGES: u64 = 16;

/// A server that accepts `PeerMessage::Clock`.
pub const FEATURE_CLOCK: u64 = 32;

/// A metaserver that accepts `ToMeta::RegisterWithSets`.
pub const FEATURE_STORED_SETS: u64 = 64;

/// Negotiation of size limits: `ToMeta::SizeLimits` and `ToServer::SizeLimits`.
pub const FEATURE_SIZES: u64 = 128;

/// A metaserver that reports each server's failure timeout.
pub const FEATURE_FAILURE_TIMEOUTS: u64 = 256;

/// A server that lists the TTLs of a key set.
pub const FEATURE_TTLS: u64 = 512;

/// A metaserver that drains servers and changes the replication factor.
pub const FEATURE_DRAIN: u64 = 1_024;

/// A server that supports the read index: `PeerMessage::ReadIndexRequest` and
/// `PeerMessage::ReadIndex`.
pub const FEATURE_READ_INDEX: u64 = 2_048;

/// A server that supports primary-only writes, reports their status (`ClusterRequest::Fate`) and
/// accepts `PeerMessage::History`; a metaserver that accepts `ClusterRequest::ChoosePrimary`.
pub const FEATURE_PRIMARY_ONLY_WRITES: u64 = 4_096;

/// A server that accepts entries that change several keys (`Change::Several`).
pub const FEATURE_TRANSACTIONS: u64 = 8_192;

/// A server that serves watches, and records a watch history on request (`PeerMessage::Watched`).
pub const FEATURE_WATCHES: u64 = 16_384;

/// A server that enforces `ToServer::Access`; a metaserver that accepts `ClusterRequest::BackedUp`.
pub const FEATURE_ACCESS: u64 = 32_768;

/// Restarts on request: `ToServer::Restart`, `ClusterRequest::Restart` and
/// `ClusterRequest::RestartSelf`.
pub const FEATURE_RESTART: u64 = 65_536;

/// A metaserver that accepts `ToMeta::Load` and `ClusterRequest::Elastic`.
pub const FEATURE_ELASTIC: u64 = 131_072;

/// A metaserver that accepts `ToMeta::Idle`.
pub const FEATURE_IDLE: u64 = 262_144;

/// A server that accepts `ToServer::Keys`; a client that accepts a primary-only acknowledgement; a
/// metaserver that counts lost writes.
pub const FEATURE_KEY_RULES: u64 = 524_288;

/// A metaserver that removes, forbids and allows servers.
pub const FEATURE_MEMBERSHIP: u64 = 1_048_576;

/// A metaserver that accepts `ToMeta::Clock`; a server that accepts `ToServer::Clock`.
pub const FEATURE_CLOCK_RELAY: u64 = 1 << 21;

/// A metaserver that accepts `ClusterRequest::RaiseRevisions`; a server that accepts
/// `ToServer::Seal`.
pub const FEATURE_RAISE: u64 = 1 << 22;

/// A server that accepts `ClusterRequest::AwaitFailover`.
pub const FEATURE_FAILOVER_POLL: u64 = 1 << 23;

/// A server that supports `Only::AbsentSince`, `Action::Increment` and `Action::Get`.
pub const FEATURE_STRICT_UPDATES: u64 = 1 << 24;

/// A metaserver that accepts `ToMeta::Settings` and `ClusterRequest::Settings`; a server that
/// accepts `ToServer::Settings` and enforces revocations.
pub const FEATURE_SETTINGS: u64 = 1 << 25;

/// A metaserver that accepts `ClusterRequest::Overview`.
pub const FEATURE_OVERVIEW: u64 = 1 << 26;

/// A metaserver that accepts `ToMeta::SetSizes`.
pub const FEATURE_SET_SIZES: u64 = 1 << 27;

/// A client and a server that exchange typed commands and replies; a server that accepts
/// `PeerMessage::Backfill`; a metaserver that accepts `ToMeta::StaleReplicaLossEpoch`,
/// `ClusterRequest::LostWrites` and `ClusterRequest::SetMembership`.
pub const FEATURE_COMMANDS: u64 = 1 << 28;

/// A server or metaserver that accepts `ClusterRequest::Ping`.
pub const FEATURE_PING: u64 = 1 << 29;

/// A process that supports format 2 (rule 35), and the commands and log entries that need it.
pub const FEATURE_FORMAT_2: u64 = 1 << 30;

/// A metaserver that accepts `ToMeta::Activity`.
pub const FEATURE_ACTIVITY: u64 = 1 << 31;

/// A metaserver that accepts `ClusterRequest::SizeLimits`.
pub const FEATURE_CLIENT_LIMITS: u64 = 1 << 32;

/// A metaserver that accepts `ClusterRequest::SetReplication`; a server that accepts
/// `ToServer::WriteFloor` and `ToServer::Replicas`.
pub const FEATURE_REPLICATION: u64 = 1 << 33;

/// A server that accepts `PeerMessage::ResyncFlow` and `PeerMessage::ResyncCancelled`.
pub const FEATURE_RESYNC_FLOW: u64 = 1 << 34;

/// A server that accepts `Command::ReleaseOutcomes`, `PeerMessage::CopyOutcomes`,
/// `PeerMessage::OutcomesCopied` and `PeerMessage::ReleaseOutcomes`.
pub const FEATURE_OUTCOMES: u64 = 1 << 35;

/// A server that accepts `Command::HoldCommits`.
pub const FEATURE_COMMIT_HOLDS: u64 = 1 << 37;

/// A metaserver that accepts `ToMeta::CopyCancelled`; a server that accepts `ToServer::DropCopy`
/// and `RegistrationRefusal::WorkerCount`.
pub const FEATURE_ABANDONED_COPIES: u64 = 1 << 39;

/// A server that accepts `StepAction::Merged`.
pub const FEATURE_MERGED_WRITES: u64 = 1 << 36;

/// A process that supports format 3 (rule 35), and the commands and rows that need it.
pub const FEATURE_FORMAT_3: u64 = 1 << 40;

/// A server that accepts `ToServer::Voters`.
pub const FEATURE_VOTERS: u64 = 1 << 41;

/// A metaserver that accepts `ToMeta::Location`.
pub const FEATURE_LOCATION: u64 = 1 << 42;

/// A metaserver that accepts `ClusterRequest::Sidecar`.
pub const FEATURE_SIDECARS: u64 = 1 << 43;

/// A server that accepts `PeerMessage::Repair`; a client that accepts `Refusal::Damaged`.
pub const FEATURE_REPAIR: u64 = 1 << 44;

/// A metaserver that accepts `ToMeta::Process`.
pub const FEATURE_PROCESS_REPORTS: u64 = 1 << 45;

/// A server that accepts `PeerMessage::FreeSpace`; a client that accepts `Reply::Events` with
/// `continued` ops.
pub const FEATURE_LARGE_TRANSACTIONS: u64 = 1 << 46;

/// A metaserver that accepts `ToMeta::RegisterAfterLoss`.
pub const FEATURE_DAMAGED_LOGS: u64 = 1 << 47;

/// A server that accepts `ToServer::Scrub`; a metaserver that accepts `ToMeta::Integrity` and
/// `ClusterRequest::Scrub`.
pub const FEATURE_SCRUB: u64 = 1 << 48;

/// All features of this build.
pub const FEATURES: u64 = FEATURE_CREDENTIALS
    | FEATURE_DISKS
    | FEATURE_HISTORIES
    | FEATURE_LOSSES
    | FEATURE_SHORTAGES
    | FEATURE_CLOCK
    | FEATURE_STORED_SETS
    | FEATURE_DAMAGED_LOGS
    | FEATURE_SIZES
    | FEATURE_OVERVIEW
    | FEATURE_FAILURE_TIMEOUTS
    | FEATURE_TTLS
    | FEATURE_DRAIN
    | FEATURE_READ_INDEX
    | FEATURE_PRIMARY_ONLY_WRITES
    | FEATURE_TRANSACTIONS
    | FEATURE_WATCHES
    | FEATURE_ACCESS
    | FEATURE_RESTART
    | FEATURE_ELASTIC
    | FEATURE_FAILOVER_POLL
    | FEATURE_IDLE
    | FEATURE_KEY_RULES
    | FEATURE_MEMBERSHIP
    | FEATURE_CLOCK_RELAY
    | FEATURE_RAISE
    | FEATURE_SETTINGS
    | FEATURE_SET_SIZES
    | FEATURE_STRICT_UPDATES
    | FEATURE_COMMANDS
    | FEATURE_PING
    | FEATURE_CLIENT_LIMITS
    | FEATURE_REPLICATION
    | FEATURE_RESYNC_FLOW
    | FEATURE_OUTCOMES
    | FEATURE_ABANDONED_COPIES
    | FEATURE_MERGED_WRITES
    | FEATURE_LARGE_TRANSACTIONS
    | FEATURE_FORMAT_2
    | FEATURE_FORMAT_3
    | FEATURE_VOTERS
    | FEATURE_LOCATION
    | FEATURE_REPAIR
    | FEATURE_PROCESS_REPORTS
    | FEATURE_SIDECARS
    | FEATURE_SCRUB
    | FEATURE_COMMIT_HOLDS
    | FEATURE_ACTIVITY;

/// The dialler's first frame on every connection. The link is up once the other side has responded
/// with `HelloAck`.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Hello {
    pub version_min: u16,
    pub version_max: u16,
    pub features: u64,
    /// Zero if the dialler does not know its cluster yet.
    pub cluster: ClusterId,
    pub purpose: LinkPurpose,
    /// The dialler, if it is a server. Its incarnation is 0 before registration.
    pub from: Option<Member>,
    pub from_worker: WorkerId,
    /// The intended receiver, if it is a server.
    pub to: Option<Member>,
}

/// Accepts a `Hello`.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct HelloAck {
    pub version: u16,
    pub features: u64,
    pub cluster: ClusterId,
    /// The accepting side, if it is a server.
    pub from: Option<Member>,
    /// From a server to a client: the committed revision of each key set of which the server is
    /// primary. The client uses these as the bases of its first writes.
    pub bases: Vec<(KeySet, Revision)>,
}
