//! The dependency graph of a history, and the search for a cycle in it.
//!
//! The first nodes are the transactions. The others are junctions, which stand for all edges from
//! one group of transactions to another. A transaction with an unknown outcome has outgoing edges
//! only if one of its appends was seen, so it is on no cycle unless it has taken effect.

use std::collections::{HashMap, VecDeque};
use std::fmt;

use super::{ListOutcome, ListTransaction};

/// Why one transaction precedes another. The number is a key.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Dependency {
    WriteWrite(u64),
    WriteRead(u64),
    /// The later transaction appended to a version that the earlier one read or wrote.
    ReadWrite(u64),
    RealTime,
    SendOrder,
}

impl fmt::Display for Dependency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Dependency::WriteWrite(key) => write!(f, "appended to list {key} before"),
            Dependency::WriteRead(key) => write!(f, "its append to list {key} was read by"),
            Dependency::ReadWrite(key) => write!(f, "did not see the append to list {key} by"),
            Dependency::RealTime => f.write_str("ended before the start of"),
            Dependency::SendOrder => f.write_str("was sent on its connection before"),
        }
    }
}

pub(super) struct DependencyGraph {
    transactions: usize,
    /// The incoming edges of each node.
    predecessors: Vec<Vec<(usize, Dependency)>>,
}

impl DependencyGraph {
    pub fn new(transactions: usize) -> DependencyGraph {
        DependencyGraph { transactions, predecessors: vec![Vec::new(); transactions] }
    }

    pub fn add(&mut self, earlier: usize, later: usize, why: Dependency) {
        if earlier != later {
            self.predecessors[later].push((earlier, why));
        }
    }

    pub fn add_junction(&mut self) -> usize {
        self.predecessors.push(Vec::new());
        self.predecessors.len() - 1
    }

    /// Adds a chain of junctions, one for each reply in the order of time.
    pub fn add_real_time(&mut self, history: &[ListTransaction]) {
        let end = |(index, it): (usize, &ListTransaction)| match it.outcome {
            ListOutcome::Committed(ended) => Some((ended, index)),
            ListOutcome::Aborted | ListOutcome::Unknown => None,
        };
        let mut ends: Vec<(u64, usize)> = history.iter().enumerate().filter_map(end).collect();
        ends.sort_unstable();
        let first = self.predecessors.len();
        for &(_, index) in &ends {
            let junction = self.add_junction();
            self.add(index, junction, Dependency::RealTime);
            self.add(first.max(junction - 1), junction, Dependency::RealTime);
        }
        for (index, transaction) in history.iter().enumerate() {
            let earlier = ends.partition_point(|&(ended, _)| ended < transaction.started);
            if let Some(last) = earlier.checked_sub(1) {
                self.add(first + last, index, Dependency::RealTime);
            }
        }
    }

    /// A transaction with an unknown outcome may take effect after later ones (rule 44).
    pub fn add_send_order(&mut self, history: &[ListTransaction]) {
        let mut last_committed = HashMap::new();
        for (index, transaction) in history.iter().enumerate() {
            let Some(connection) = transaction.connection else { continue };
            if let Some(&earlier) = last_committed.get(&connection) {
                self.add(earlier, index, Dependency::SendOrder);
            }
            if transaction.is_committed() {
                last_committed.insert(connection, index);
            }
        }
    }

    /// A short cycle, if there is any: each transaction, and why it precedes the next.
    pub fn find_cycle(&self) -> Option<Vec<(usize, Dependency)>> {
        let start = self.node_on_cycle()?;
        let (mut successors, mut queue) = (HashMap::new(), VecDeque::from([start]));
        while !successors.contains_key(&start) {
            let node = queue.pop_front().expect("the start is on a cycle");
            for &(earlier, why) in &self.predecessors[node] {
                successors.entry(earlier).or_insert_with(|| {
                    queue.push_back(earlier);
                    (node, why)
                });
            }
        }
        let next = |node: &usize| Some(successors[node].0).filter(|it| *it != start);
        let nodes = std::iter::successors(Some(start), next).filter(|it| *it < self.transactions);
        Some(nodes.map(|node| (node, successors[&node].1)).collect())
    }

    /// A depth-first search, with its own stack.
    fn node_on_cycle(&self) -> Option<usize> {
        #[derive(Clone, Copy, PartialEq)]
        enum Visit {
            New,
            OnPath,
            Done,
        }
        let mut visits = vec![Visit::New; self.predecessors.len()];
        let mut path = Vec::new();
        for root in 0..self.transactions {
            if visits[root] == Visit::New {
                visits[root] = Visit::OnPath;
                path.push((root, self.predecessors[root].iter()));
            }
            while let Some((node, edges)) = path.last_mut() {
                match edges.next().map(|&(earlier, _)| (earlier, visits[earlier])) {
                    Some((earlier, Visit::OnPath)) => return Some(earlier),
                    Some((earlier, Visit::New)) => {
                        visits[earlier] = Visit::OnPath;
                        path.push((earlier, self.predecessors[earlier].iter()));
                    }
                    Some((_, Visit::Done)) => {}
                    None => {
                        visits[*node] = Visit::Done;
                        path.pop();
                    }
                }
            }
        }
        None
    }
}
