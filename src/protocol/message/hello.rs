//! The first frames of every connection.

use serde::{Deserialize, Serialize};

use crate::types::{ClusterId, KeySet, Member, Revision, WorkerId};

/// The purpose of a connection, named in its `Hello`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum Purpose {
    /// Server worker to server worker: lanes and beacons; the dialler is the primary's side.
    Replication,
    /// Server worker to server worker: copy chunks only.
    Bulk,
    /// Server to metaserver: control lane and heartbeats.
    Control,
    /// Client to server worker, or to the metaserver.
    Client,
}

/// The accepting side is a metaserver that takes `ToMeta::Credentials`. A side that does not know a
/// message closes the link, so that what came later is said only where it is known.
pub const FEATURE_CREDENTIALS: u64 = 1;

/// It knows of disks: `Enroll`, `Aged`, `Delayed` and `Behind`.
pub const FEATURE_DISKS: u64 = 2;

/// It compares histories by epoch and op: `RunHolds`.
pub const FEATURE_HISTORIES: u64 = 4;

/// It knows of lost key sets that are taken back: `OldCopies`, `TakeBack` and `Kept`, and what
/// administrators ask about losses.
pub const FEATURE_LOSSES: u64 = 8;

/// It tells which copies are missing and why a server does not come, and replaces a server at once
/// where an administrator asks.
pub const FEATURE_SHORTAGES: u64 = 16;

/// It knows `PeerMessage::Clock`.
pub const FEATURE_CLOCK: u64 = 32;

/// It takes `EnrollWith`.
pub const FEATURE_STORED_SETS: u64 = 64;

/// It says which keys and values are too long for some server: `Takes` and `Accept`.
pub const FEATURE_SIZES: u64 = 128;

/// It says how long servers may be silent.
pub const FEATURE_PATIENCE: u64 = 256;

/// A server that tells which keys expire.
pub const FEATURE_LIFETIMES: u64 = 512;

/// A metaserver that drains servers and changes the number of copies.
pub const FEATURE_DRAIN: u64 = 1_024;

/// It knows `AskPoint` and `Point`.
pub const FEATURE_POINTS: u64 = 2_048;

/// A server that answers writes early, and tells what became of them (`ClusterRequest::Fate`); a
/// metaserver that takes `ClusterRequest::ChoosePrimary`. Servers with it know
/// `PeerMessage::History`.
pub const FEATURE_EARLY: u64 = 4_096;

/// A server with this feature takes entries that change several keys (`Change::Several`).
pub const FEATURE_TRANSACTIONS: u64 = 8_192;

/// A server with it answers watches, and keeps changes for them if it is told to
/// (`PeerMessage::Watched`).
pub const FEATURE_WATCHES: u64 = 16_384;

/// A server that keeps clients to the rules of `ToServer::Access`; a metaserver that takes
/// `ClusterRequest::BackedUp`.
pub const FEATURE_ACCESS: u64 = 32_768;

/// It starts over when it is asked to: `StartOver`, `Restart` and `RestartSelf`.
pub const FEATURE_RESTART: u64 = 65_536;

/// A metaserver that takes `ToMeta::Load` and `ClusterRequest::Elastic`.
pub const FEATURE_ELASTIC: u64 = 131_072;

/// A metaserver that takes `ToMeta::Idle`.
pub const FEATURE_IDLE: u64 = 262_144;

/// A server that takes `ToServer::Keys`, a client that accepts a primary-only acknowledgement, a metaserver that
/// counts lost writes.
pub const FEATURE_KEYS: u64 = 524_288;

/// A metaserver that removes, forbids and allows servers.
pub const FEATURE_MEMBERSHIP: u64 = 1_048_576;

/// A metaserver that accepts `ToMeta::Clock`; a server that accepts `ToServer::Clock`.
pub const FEATURE_CLOCK_RELAY: u64 = 1 << 21;

/// A metaserver that accepts `ClusterRequest::RaiseRevisions`; a server that accepts
/// `ToServer::Seal`.
pub const FEATURE_RAISE: u64 = 1 << 22;

/// A server that takes `ClusterRequest::AwaitFailover`.
pub const FEATURE_FAILOVER_POLL: u64 = 1 << 23;

/// A server that knows `Only::AbsentSince`, `Action::Increment` and `Action::Get`.
pub const FEATURE_STRICT_UPDATES: u64 = 1 << 24;

/// A metaserver that accepts `ToMeta::Settings` and `ClusterRequest::Settings`; a server that
/// accepts `ToServer::Settings` and enforces revocations.
pub const FEATURE_SETTINGS: u64 = 1 << 25;

/// A metaserver that accepts `ClusterRequest::Overview`.
pub const FEATURE_OVERVIEW: u64 = 1 << 26;

/// A metaserver that accepts `ToMeta::SetSizes`.
pub const FEATURE_SET_SIZES: u64 = 1 << 27;

/// A client and a server that exchange typed commands and replies; a server that accepts
/// `PeerMessage::Backfill`; a metaserver that accepts `ToMeta::OldCopyKept`,
/// `ClusterRequest::LostWrites` and `ClusterRequest::SetMembership`.
pub const FEATURE_COMMANDS: u64 = 1 << 28;

/// A server or metaserver that accepts `ClusterRequest::Ping`.
pub const FEATURE_PING: u64 = 1 << 29;

/// The features that this build has beyond the oldest version.
pub const FEATURES: u64 = FEATURE_CREDENTIALS
    | FEATURE_DISKS
    | FEATURE_HISTORIES
    | FEATURE_LOSSES
    | FEATURE_SHORTAGES
    | FEATURE_CLOCK
    | FEATURE_STORED_SETS
    | FEATURE_SIZES
    | FEATURE_OVERVIEW
    | FEATURE_PATIENCE
    | FEATURE_LIFETIMES
    | FEATURE_DRAIN
    | FEATURE_POINTS
    | FEATURE_EARLY
    | FEATURE_TRANSACTIONS
    | FEATURE_WATCHES
    | FEATURE_ACCESS
    | FEATURE_RESTART
    | FEATURE_ELASTIC
    | FEATURE_FAILOVER_POLL
    | FEATURE_IDLE
    | FEATURE_KEYS
    | FEATURE_MEMBERSHIP
    | FEATURE_CLOCK_RELAY
    | FEATURE_RAISE
    | FEATURE_SETTINGS
    | FEATURE_SET_SIZES
    | FEATURE_STRICT_UPDATES
    | FEATURE_COMMANDS
    | FEATURE_PING;

/// The first frame on every connection, from the side that dialled. The other side answers with
/// `HelloAck`; before that the link does not count as up.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Hello {
    pub version_min: u16,
    pub version_max: u16,
    pub features: u64,
    /// Zero if the dialler does not know its cluster yet.
    pub cluster: ClusterId,
    pub purpose: Purpose,
    /// The dialler, where it is a server; incarnation 0 before registration.
    pub from: Option<Member>,
    pub from_worker: WorkerId,
    /// The server that the dialler means to reach, where it is one.
    pub to: Option<Member>,
}

/// Accepts a `Hello`.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct HelloAck {
    pub version: u16,
    pub features: u64,
    pub cluster: ClusterId,
    /// The accepting side, where it is a server.
    pub from: Option<Member>,
    /// To clients of a server: the committed positions of the sets that it is primary of, as
    /// bases for their first writes.
    pub bases: Vec<(KeySet, Revision)>,
}
