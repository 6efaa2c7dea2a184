//! The section of the overview that separates planned work from failures (rule 52).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::records::PlannedCause;
use crate::types::ServerId;

/// Planned work, and the number of failures. `Status::recoveries` lists the recent failures.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct CausesReport {
    /// Server failures since the cluster was created or its state was rebuilt.
    pub failures: u64,
    /// The batches of planned work that were started in that time.
    pub planned_totals: BTreeMap<PlannedCause, u64>,
    /// Recent planned work, oldest first.
    pub planned: Vec<PlannedWork>,
    /// Servers that stopped gracefully and have not returned.
    pub stopped: Vec<ServerId>,
}

/// The recent batches with one cause and one server.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct PlannedWork {
    pub cause: PlannedCause,
    /// The server that stops, or that receives the replicas.
    pub server: ServerId,
    pub replicas: u64,
    pub is_done: bool,
}
