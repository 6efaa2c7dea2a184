//! The record of the injected faults and their times.

use std::sync::{Arc, Mutex};

use tandem_os::clock;
use tandem_protocol::time::{Span, Time};

use crate::nemesis::FaultKind;
use crate::nodes::{Edge, Node};
use crate::threads::lock;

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
    /// A fault of `nodes` that impairs no edge and belongs to no storm.
    pub fn begin_now(kind: FaultKind, label: String, nodes: Vec<Node>) -> FaultRecord {
        let begin = clock::now();
        FaultRecord { kind, label, begin, end: None, edges: Vec::new(), nodes, storm: false }
    }

    /// Whether the fault stops or pauses `node`, or impairs one of its links.
    pub fn affects(&self, node: Node) -> bool {
        self.nodes.contains(&node) || self.edges.iter().any(|it| it.from == node || it.to == node)
    }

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
        let mut records = lock(&self.records);
        records.push(record);
        records.len() - 1
    }

    pub fn end(&self, number: usize, at: Time) {
        if let Some(record) = lock(&self.records).get_mut(number) {
            record.end = Some(at);
        }
    }

    pub fn records(&self) -> Vec<FaultRecord> {
        lock(&self.records).clone()
    }
}

#[cfg(test)]
impl FaultRecord {
    /// A fault without a label, for the tests of the checks.
    pub fn example(kind: FaultKind, nodes: Vec<Node>, begin: Time, end: Option<Time>) -> Self {
        FaultRecord { begin, end, ..FaultRecord::begin_now(kind, String::new(), nodes) }
    }
}
