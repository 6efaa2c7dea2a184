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
    /// Between server workers: requests from one key set to another.
    Calls,
    /// Between metaservers that commit by majority.
    Voters,
    /// Like `Control`, from a server that accepts only a metaserver with at least this version of
    /// the voters (rule 67). Any other metaserver refuses it, or cannot decode it.
    FencedControl(VotersVersion),
}

/// The features of version 0.2.0, which every server and metaserver must have.
/// `docs/internals/formats.md` lists them. The constants below name those that an older client may
/// lack.
pub const FEATURES_OF_0_2_0: u64 = ((1 << 44) - 1) & !(1 << 38);

/// A client that knows the refusals of the metaserver that came with durable storage.
pub const FEATURE_DISKS: u64 = 1 << 1;

/// A client that accepts a primary-only acknowledgement that it has not asked for.
pub const FEATURE_KEY_RULES: u64 = 1 << 19;

/// A client that sends typed commands.
pub const FEATURE_COMMANDS: u64 = 1 << 28;

/// A client that knows system rows (rule 35).
pub const FEATURE_FORMAT_2: u64 = 1 << 30;

/// A client that knows staged transactions and paged values (rule 35).
pub const FEATURE_FORMAT_3: u64 = 1 << 40;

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

/// A server that serves only at format 3; a metaserver that admits servers only at that format, and
/// raises a lower one itself (rule 35).
pub const FEATURE_AUTOMATIC_FORMAT: u64 = 1 << 49;

/// A server that accepts `PeerMessage::ResyncProgress`.
pub const FEATURE_RESUMABLE_RESYNCS: u64 = 1 << 50;

/// A metaserver that accepts `ToMeta::CopyProgress`, `ToMeta::DiskStalled`,
/// `ToMeta::PeerUnreachable`, `ToMeta::Restoring`, `ClusterRequest::MoveReplica` and
/// `ClusterRequest::Progress`.
pub const FEATURE_OBSTACLES: u64 = 1 << 51;

/// A client that accepts `HelloRefusal::Standby`; a metaserver that accepts
/// `ClusterRequest::Metaservers` and `SidecarRequest::Unreachable` (rules 73 and 82).
pub const FEATURE_DISCOVERY: u64 = 1 << 52;

/// A server that accepts scans with `may_skip`; a client that accepts `Outcome::Alive`.
pub const FEATURE_BOUNDED_WAITS: u64 = 1 << 53;

/// A metaserver that accepts `SidecarRequest::ChannelDatabase` (rule 73).
pub const FEATURE_CHANNEL_DATABASES: u64 = 1 << 54;

/// A server or a metaserver that serves namespaces; a client whose backups include them (rule 84).
pub const FEATURE_NAMESPACES: u64 = 1 << 55;

/// A server that maintains the TTLs of hash fields, or a metaserver that reports whether all
/// servers do (rule 86).
pub const FEATURE_FIELD_TTLS: u64 = 1 << 56;

/// A metaserver that accepts `ToMeta::SlowDisk`.
pub const FEATURE_SLOW_DISKS: u64 = 1 << 57;

/// All features of this build.
pub const FEATURES: u64 = FEATURES_OF_0_2_0
    | FEATURE_REPAIR
    | FEATURE_PROCESS_REPORTS
    | FEATURE_LARGE_TRANSACTIONS
    | FEATURE_DAMAGED_LOGS
    | FEATURE_SCRUB
    | FEATURE_AUTOMATIC_FORMAT
    | FEATURE_RESUMABLE_RESYNCS
    | FEATURE_OBSTACLES
    | FEATURE_DISCOVERY
    | FEATURE_BOUNDED_WAITS
    | FEATURE_CHANNEL_DATABASES
    | FEATURE_NAMESPACES
    | FEATURE_FIELD_TTLS
    | FEATURE_SLOW_DISKS;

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
