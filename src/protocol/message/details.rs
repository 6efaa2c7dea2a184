//! The sections of the overview that describe each server, and the cluster as a whole.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::MetaserverStatus;
use crate::time::Span;
use crate::types::ServerId;

/// The facts about a server that `ServerStatus` lacks.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ServerDetails {
    pub id: ServerId,
    /// The advertised address of each worker. Empty if the server has never registered.
    pub workers: Vec<SocketAddr>,
    pub zone: Option<String>,
    /// How long the server has been suspected or dead, as far as this metaserver knows.
    pub downtime: Span,
    /// The server is silent, and its host reports that no process listens on its port.
    pub is_port_closed: bool,
    /// `None` if the server is not connected, or runs a version that does not report this.
    pub activity: Option<ServerActivity>,
}

/// The state of a server's process.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ServerActivity {
    pub version: String,
    pub uptime: Span,
    pub requests_per_second: u64,
}

/// The facts about the cluster that `Status` lacks.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ClusterDetails {
    /// The replication factor.
    pub replicas: u16,
    /// `replicas = "all"`: the replication factor follows the number of servers.
    pub is_everywhere: bool,
    /// The metaserver has an empty state, but servers of an existing cluster have connected.
    pub is_state_lost: bool,
    /// A key set with fewer replicas rejects writes.
    pub min_write_copies: u16,
    /// The Unix time in seconds of the latest backup, if there was one.
    pub last_backup: Option<u64>,
    /// The only metaserver, if its state is in a file. Otherwise see `Overview::metaservers`.
    pub sole_metaserver: Option<MetaserverStatus>,
}

/// How the cluster is deployed, as far as the remedy for a failed process depends on it.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Deployment {
    /// That of the active metaserver.
    pub installation: Installation,
    /// The address of each server in `cluster.toml`. Unlike a server's own report of its host, it
    /// is known while the server is down.
    pub server_addresses: Vec<(ServerId, String)>,
}

/// The way in which a process was installed.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum Installation {
    /// Started by hand, or by an unknown supervisor.
    #[default]
    Manual,
    /// The packaged systemd units.
    Systemd,
    /// The same units, from a bundle of `tandem setup`.
    Setup,
    Kubernetes,
}
