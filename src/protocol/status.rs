//! The cluster status: every server, every key set, and the latest recoveries.

use serde::{Deserialize, Serialize};

use super::types::{ClusterId, Configuration, Incarnation, KeySet, ServerId, ViewVersion};
use super::view::SetState;
use crate::records::Recovery;

/// Servers, key sets and recoveries.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Status {
    pub cluster: ClusterId,
    pub version: ViewVersion,
    pub servers: Vec<ServerStatus>,
    pub sets: Vec<SetStatus>,
    /// The last recoveries from failures, oldest first.
    pub recoveries: Vec<Recovery>,
}

/// The state of a server.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum ServerState {
    /// Listed in the configuration, never registered.
    Expected,
    Up,
    Suspected,
    Leaving,
    /// Its latest incarnation is proven dead.
    Dead,
}

/// A server in the status.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ServerStatus {
    pub id: ServerId,
    pub incarnation: Incarnation,
    pub state: ServerState,
    pub primary_of: u16,
    pub secondary_of: u16,
    pub learner_of: u16,
    pub process: u32,
}

/// A key set in the status.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct SetStatus {
    pub set: KeySet,
    pub configuration: Option<Configuration>,
    pub state: SetState,
    /// The key set has its full number of replicas, and none of them is moving.
    pub redundant: bool,
    /// The primary serves requests, according to its heartbeat. If the metaserver does not reach
    /// the primary, the secondaries' leases count instead.
    pub open: bool,
}
