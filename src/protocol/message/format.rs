//! The format version of a cluster, as the metaserver reports it (rule 35).

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::row::FormatVersion;
use crate::types::ServerId;

/// The answer to `ClusterRequest::RaiseFormat`, and a section of the overview.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct FormatStatus {
    pub version: FormatVersion,
    /// Why the cluster cannot be finalized. Empty at the latest version.
    pub blockers: Vec<FormatBlocker>,
    /// The connected servers that have not confirmed `version` yet.
    pub pending: Vec<ServerId>,
}

impl FormatStatus {
    /// Whether there is a later version, and all processes support it.
    #[must_use]
    pub fn can_finalize(&self) -> bool {
        self.version < FormatVersion::LATEST && self.blockers.is_empty()
    }
}

/// A process that is not known to support the latest format.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum FormatBlocker {
    /// This server is connected, and runs an older version.
    OlderServer(ServerId),
    /// This server is listed or holds replicas, but is not up, so its version is unknown.
    ServerDown(ServerId),
    /// This standby metaserver is listed, but has not registered with support for the latest
    /// format.
    StandbyMissing(u16),
}

impl fmt::Display for FormatBlocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FormatBlocker::OlderServer(id) => write!(f, "server {} runs an older version", id.0),
            FormatBlocker::ServerDown(id) => write!(f, "server {} is not up", id.0),
            FormatBlocker::StandbyMissing(id) => {
                write!(f, "metaserver {id} is down or runs an older version")
            }
        }
    }
}
