//! The record of the injected faults and their times.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tandem_protocol::time::{Span, Time};

use crate::nemesis::FaultKind;
use crate::nodes::{Edge, Node};

/// A fault of the run.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct FaultRecord {
    pub kind: FaultKind,
    pub label: String,
    pub begin: Time,
    /// None while the fault lasts.
    pub end: Option<Time>,
    /// The impaired edges.
    pub edges: Vec<Edge>,
    /// The processes that it stops or pauses.
    pub nodes: Vec<Node>,
    /// Whether it belongs to a storm.
    pub storm: bool,
}

impl FaultRecord {
    /// Whether the fault is active at `at`, or was active within `before` of it.
    pub fn was_active(&self, at: Time, before: Span) -> bool {
        self.begin <= at && self.end.is_none_or(|end| end + before >= at)
    }

    /// Whether the fault is active at any time from `from` to `to`.
    pub fn overlaps(&self, from: Time, to: Time) -> bool {
        self.begin <= to && self.end.is_none_or(|end| end >= from)
    }
}

/// All faults of a run. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Timeline {
    records: Arc<Mutex<Vec<FaultRecord>>>,
}

impl Timeline {
    /// Records the start of a fault; returns the number that `end` needs.
    pub fn begin(&self, record: FaultRecord) -> usize {
        let mut records = self.lock();
        records.push(record);
        records.len() - 1
    }

    pub fn end(&self, number: usize, at: Time) {
        if let Some(record) = self.lock().get_mut(number) {
            record.end = Some(at);
        }
    }

    pub fn records(&self) -> Vec<FaultRecord> {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<FaultRecord>> {
        self.records.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
