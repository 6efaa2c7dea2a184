//! The reports from which the metaserver rebuilds a lost or outdated state.

use serde::{Deserialize, Serialize};

use super::{LogEnd, ReplicaActivity};
use crate::types::{ClusterId, Configuration, KeySet, Member, ViewVersion};
use crate::view::{ServerEntry, SetEntry};

/// The report of one worker of a registered server. The link identifies the sender.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct WorkerStateReport {
    /// Echoes the round of `ToServer::ReportState`.
    pub round: u64,
    pub cluster: ClusterId,
    /// The version of the worker's view.
    pub version: ViewVersion,
    /// The server's process ID. Workers other than worker 0 send 0.
    pub process: u32,
    /// All servers in the worker's view, including its own.
    pub servers: Vec<ServerEntry>,
    /// The incarnations that the worker knows to be dead.
    pub dead: Vec<Member>,
    /// The newest known configuration of every key set.
    pub sets: Vec<SetEntry>,
    /// This worker's replicas.
    pub replicas: Vec<ReplicaStateReport>,
}

/// One replica of the reporting worker.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct ReplicaStateReport {
    pub set: KeySet,
    /// `None` if the replica is neither a member nor a learner.
    pub activity: Option<ReplicaActivity>,
    /// The replica has the complete key set.
    pub is_complete: bool,
    /// The learner that this primary has asked to add, while the outcome is unknown.
    pub proposed: Option<Member>,
}

/// The stored state of one key set, as an unregistered process has recovered it.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct StoredKeySetReport {
    pub set: KeySet,
    /// The newest stored configuration.
    pub configuration: Option<Configuration>,
    /// The end of the log, or `None` if the replica is incomplete.
    pub end: Option<LogEnd>,
}
