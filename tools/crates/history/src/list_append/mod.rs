//! A checker for strict serializability, for transactions that read and append to lists.
//!
//! The method is that of Elle (Kingsbury and Alvaro, VLDB 2020). Every element is appended once, so
//! a read reveals the order of all earlier writes to its key. That order gives the dependencies
//! between transactions, and the history is strictly serializable if they form no cycle together
//! with real time. Time and memory are nearly linear in the size of the history.

mod graph;
mod versions;

use std::fmt;

pub use graph::Dependency;

use self::graph::DependencyGraph;
use self::versions::VersionOrders;

/// One operation of a transaction.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ListOperation {
    /// No two appends to a key have the same element.
    Append { key: u64, element: u64 },
    /// The list is ignored unless the transaction has committed.
    Read { key: u64, list: Vec<u64> },
}

/// How a transaction ended for its client.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ListOutcome {
    /// The reply arrived at this time.
    Committed(u64),
    Aborted,
    /// It may take effect at any time after its start, or never.
    Unknown,
}

/// One transaction of a history.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ListTransaction {
    pub started: u64,
    pub outcome: ListOutcome,
    /// The transactions of one pipelined connection take effect in their order in the history.
    pub connection: Option<u64>,
    pub operations: Vec<ListOperation>,
}

/// A violation. Transactions are named by their index in the history.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ListAnomaly {
    /// Two reads of a key disagree about the order of its elements.
    IncompatibleOrder { key: u64, readers: [usize; 2] },
    /// A read has an element twice, or one that was never appended.
    ForeignElement { key: u64, element: u64, reader: usize },
    /// A read has an element of a transaction that was reported as aborted.
    AbortedRead { key: u64, reader: usize, writer: usize },
    /// The appends of one transaction to a key were seen only in part, or out of order.
    IntermediateRead { key: u64, reader: usize, writer: usize },
    /// A read contradicts the other operations of its own transaction.
    InternalRead { key: u64, reader: usize },
    /// Each transaction must precede the next, and the last must precede the first.
    Cycle(Vec<(usize, Dependency)>),
}

impl ListTransaction {
    fn is_committed(&self) -> bool {
        matches!(self.outcome, ListOutcome::Committed(_))
    }
}

/// Checks that a history is strictly serializable. To detect lost appends, it should end with a
/// read of every key.
///
/// # Errors
/// The first anomaly that was found.
pub fn check_lists(history: &[ListTransaction]) -> Result<(), ListAnomaly> {
    let mut graph = DependencyGraph::new(history.len());
    VersionOrders::of(history)?.add_dependencies(history, &mut graph)?;
    graph.add_real_time(history);
    graph.add_send_order(history);
    graph.find_cycle().map_or(Ok(()), |cycle| Err(ListAnomaly::Cycle(cycle)))
}

impl ListAnomaly {
    /// The transactions that are involved.
    #[must_use]
    pub fn transactions(&self) -> Vec<usize> {
        match *self {
            ListAnomaly::IncompatibleOrder { readers, .. } => readers.into(),
            ListAnomaly::ForeignElement { reader, .. }
            | ListAnomaly::InternalRead { reader, .. } => vec![reader],
            ListAnomaly::AbortedRead { reader, writer, .. }
            | ListAnomaly::IntermediateRead { reader, writer, .. } => vec![reader, writer],
            ListAnomaly::Cycle(ref cycle) => cycle.iter().map(|&(index, _)| index).collect(),
        }
    }
}

impl fmt::Display for ListAnomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ListAnomaly::IncompatibleOrder { key, readers: [one, other] } => {
                write!(f, "T{one} and T{other} read list {key} in incompatible orders")
            }
            ListAnomaly::ForeignElement { key, element, reader } => {
                write!(f, "T{reader} read {element} in list {key} more often than it was appended")
            }
            ListAnomaly::AbortedRead { key, reader, writer } => {
                write!(f, "T{reader} read an append to list {key} by the aborted T{writer}")
            }
            ListAnomaly::IntermediateRead { key, reader, writer } => {
                write!(f, "T{reader} read a part of the appends to list {key} by T{writer}")
            }
            ListAnomaly::InternalRead { key, reader } => {
                write!(f, "T{reader} read list {key} inconsistently with its own operations")
            }
            ListAnomaly::Cycle(cycle) => {
                f.write_str("dependency cycle: ")?;
                cycle.iter().try_for_each(|(index, why)| write!(f, "T{index} --{why}--> "))?;
                write!(f, "T{}", cycle[0].0)
            }
        }
    }
}
