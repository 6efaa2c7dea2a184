//! The faults of a run, and their times.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tandem_protocol::time::{Span, Time};

use crate::nemesis::Kind;
use crate::nodes::{Edge, Node};

/// A fault of the run.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Record {
    pub kind: Kind,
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

impl Record {
    /// Whether the fault is in force at `at`, or was at any time within `before`.
    pub fn is_felt(&self, at: Time, before: Span) -> bool {
        self.begin <= at && self.end.is_none_or(|end| end + before >= at)
    }

    /// Whether the fault is in force at any time from `from` to `to`.
    pub fn overlaps(&self, from: Time, to: Time) -> bool {
        self.begin <= to && self.end.is_none_or(|end| end >= from)
    }
}

/// All faults of a run; shared.
#[derive(Clone, Debug, Default)]
pub struct Timeline {
    records: Arc<Mutex<Vec<Record>>>,
}

impl Timeline {
    /// Records the start of a fault; returns the number that `end` needs.
    pub fn begin(&self, record: Record) -> usize {
        let mut records = self.lock();
        records.push(record);
        records.len() - 1
    }

    pub fn end(&self, number: usize, at: Time) {
        if let Some(record) = self.lock().get_mut(number) {
            record.end = Some(at);
        }
    }

    pub fn records(&self) -> Vec<Record> {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Record>> {
        self.records.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
