//! What Redis sidecars report to the metaserver, and learn from it (rule 73).
//!
//! A sidecar with several users reports once for each, over that user's own connection. The
//! metaserver therefore knows whose keys and channels a report names.

use std::fmt;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::{CertificateValidity, Grant, NamespaceActivity, NamespaceSize, bounded};
use crate::database::Database;
use crate::keyspace::NamespacePrefix;
use crate::settings::Namespaces;
use crate::time::Span;
use crate::types::{Key, ServerId};

/// The interval between two reports.
pub const SIDECAR_REPORT_INTERVAL: Span = Span::from_millis(2_000);

/// The longest wait of `SidecarRequest::AwaitSubscribers`.
pub const SUBSCRIBER_POLL_TIME: Span = Span::from_millis(20_000);

/// The limit on each list of a `SidecarProfile`, and on each key or command in it.
pub const PROFILE_ITEMS_MAX: usize = 10;
pub const PROFILE_TEXT_BYTES_MAX: usize = 512;

/// The most servers in `SidecarRequest::Unreachable`.
pub const UNREACHABLE_SERVERS_MAX: usize = 64;

/// Identifies one user of one sidecar process. It is chosen at random.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct SidecarId(pub u64);

/// Each request is idempotent. Requires `FEATURE_SIDECARS`.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum SidecarRequest {
    Report {
        id: SidecarId,
        report: Box<SidecarReport>,
        profile: Box<SidecarProfile>,
    },
    /// The new counts of the sidecar's own subscribers.
    Subscribers {
        id: SidecarId,
        counts: Vec<SubscriberCount>,
    },
    /// A long poll for the counts of all other sidecars.
    AwaitSubscribers {
        id: SidecarId,
        after: SubscribersCursor,
    },
    /// The sidecar stops.
    Leave {
        id: SidecarId,
    },
    /// Asks for a token with which the console shows what the caller may read.
    ConsoleToken,
    /// One worker of each server that the sidecar cannot reach. It replaces the earlier list.
    /// Requires `FEATURE_DISCOVERY`.
    Unreachable {
        id: SidecarId,
        #[serde(deserialize_with = "bounded::list::<_, _, UNREACHABLE_SERVERS_MAX>")]
        workers: Vec<WorkerAddress>,
    },
    /// The database that carries the sidecar's channels. Requires `FEATURE_CHANNEL_DATABASES`.
    ChannelDatabase {
        id: SidecarId,
        database: Database,
    },
    /// The namespaces that have connections or commands. It replaces the earlier list. Requires
    /// `FEATURE_NAMESPACES`.
    Namespaces {
        id: SidecarId,
        #[serde(deserialize_with = "bounded::list::<_, _, { Namespaces::COUNT_MAX }>")]
        activity: Vec<(NamespacePrefix, NamespaceActivity)>,
        /// Those of the busiest namespaces. Only administrators see them.
        #[serde(deserialize_with = "bounded::list::<_, _, PROFILE_ITEMS_MAX>")]
        profiles: Vec<(NamespacePrefix, SidecarProfile)>,
    },
}

#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum SidecarAnswer {
    Reported {
        /// Changes whenever the metaserver has forgotten the sidecar's subscribers.
        registration: u64,
        client: String,
        /// `None` if the client is unrestricted.
        grant: Option<Grant>,
        profiling: Profiling,
    },
    /// If the generation has changed, these counts replace all earlier ones.
    Subscribers {
        counts: Vec<SubscriberCount>,
        through: SubscribersCursor,
    },
    ConsoleToken {
        token: String,
        lifetime: Span,
    },
    Namespaces {
        /// As in `Reported`.
        registration: u64,
        profiling: Profiling,
        /// Of each reported namespace.
        sizes: Vec<(NamespacePrefix, NamespaceSize)>,
    },
}

/// The part of a report that every client may see.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct SidecarReport {
    pub host: String,
    /// Where the sidecar listens.
    pub address: String,
    /// The Redis user.
    pub user: String,
    pub version: String,
    pub uptime: Span,
    pub connections: u64,
    pub commands_per_second: u64,
    /// Error replies since the previous report, per minute, and since the start.
    pub errors_per_minute: u64,
    pub errors: u64,
    pub certificate: Option<CertificateValidity>,
}

/// A sidecar in `status`.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct SidecarStatus {
    /// Spelled by `Revocations::holder`.
    pub identity: String,
    pub report: SidecarReport,
    /// The sidecar has stopped reporting.
    pub is_silent: bool,
}

/// The advertised address of a server's worker.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct WorkerAddress {
    pub server: ServerId,
    pub address: SocketAddr,
}

impl fmt::Display for WorkerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "server {} at {}", self.server.0, self.address)
    }
}

/// A server that some sidecars cannot reach.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct UnreachableServer {
    pub worker: WorkerAddress,
    /// The sidecar processes that cannot reach the server, and all that are not silent.
    pub sidecars: u32,
    pub sidecars_total: u32,
    /// The hosts of the first few.
    pub hosts: Vec<String>,
}

/// Sidecars that have one identity, but exchange no messages.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ChannelMismatch {
    /// Spelled by `Revocations::holder`.
    pub identity: String,
    /// The number of each channel database, with the host of one sidecar that uses it.
    pub hosts: Vec<(u8, String)>,
}

/// What a sidecar measures while somebody looks at the keys in the console.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum Profiling {
    #[default]
    Off,
    /// It counts the keys of its commands.
    Commands,
    /// It also searches for large keys. One sidecar does this for each client.
    CommandsAndKeys,
}

/// The part of a report that names keys. It is empty without `Profiling`.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct SidecarProfile {
    /// The latest ones.
    #[serde(deserialize_with = "bounded::list::<_, _, PROFILE_ITEMS_MAX>")]
    pub slow_commands: Vec<SlowCommand>,
    /// Stored keys, with their commands per minute.
    #[serde(deserialize_with = "bounded::list::<_, _, PROFILE_ITEMS_MAX>")]
    pub hottest: Vec<(Key, u64)>,
    /// Stored keys, with their bytes.
    #[serde(deserialize_with = "bounded::list::<_, _, PROFILE_ITEMS_MAX>")]
    pub largest: Vec<(Key, u64)>,
}

#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct SlowCommand {
    pub unix_seconds: i64,
    pub latency: Span,
    /// The words as `SLOWLOG` has them, quoted.
    pub text: String,
}

/// What the name of a subscription stands for.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum SubscriptionKind {
    Channel,
    Pattern,
    ShardChannel,
}

#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct SubscriberCount {
    pub kind: SubscriptionKind,
    /// With the prefix of the database that carries the sidecar's channels.
    pub name: Key,
    pub count: u64,
}

/// A position in the changes of the metaserver's subscriber counts.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct SubscribersCursor {
    pub generation: u64,
    pub version: u64,
}
