//! The active network faults, and their combined effect on each edge.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use serde::Serialize;

use super::edge::Impairment;
use crate::nodes::Edge;
use crate::threads::lock;

/// Identifies an active fault, so that it can be lifted.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub struct FaultId(u64);

/// Counts of packets by their treatment.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize)]
pub struct Traffic {
    pub passed: u64,
    pub dropped: u64,
    pub late: u64,
    pub duplicated: u64,
    pub corrupted: u64,
}

/// Shared by the nemesis, which sets the faults, and the relay, which applies them.
#[derive(Clone, Debug, Default)]
pub struct NetworkFaults {
    state: Arc<Mutex<FaultTable>>,
}

#[derive(Debug, Default)]
struct FaultTable {
    faults: BTreeMap<FaultId, BTreeMap<Edge, Impairment>>,
    /// The combined faults of each impaired edge.
    edges: BTreeMap<Edge, Impairment>,
    last: u64,
    traffic: Traffic,
}

impl NetworkFaults {
    /// Applies `impairment` to all `edges` until the fault is lifted.
    pub fn impose(&self, edges: &[Edge], impairment: Impairment) -> FaultId {
        let mut state = lock(&self.state);
        state.last += 1;
        let id = FaultId(state.last);
        state.faults.insert(id, edges.iter().map(|&edge| (edge, impairment)).collect());
        state.merge();
        id
    }

    /// Heals `fault`.
    pub fn lift(&self, fault: FaultId) {
        let mut state = lock(&self.state);
        state.faults.remove(&fault);
        state.merge();
    }

    /// Heals all faults.
    pub fn heal(&self) {
        let mut state = lock(&self.state);
        state.faults.clear();
        state.merge();
    }

    /// The current impairment of `edge`.
    pub fn impairment(&self, edge: Edge) -> Impairment {
        lock(&self.state).edges.get(&edge).copied().unwrap_or_default()
    }

    pub fn traffic(&self) -> Traffic {
        lock(&self.state).traffic
    }

    pub(super) fn count(&self, count: impl FnOnce(&mut Traffic)) {
        count(&mut lock(&self.state).traffic);
    }
}

impl FaultTable {
    fn merge(&mut self) {
        self.edges.clear();
        for (&edge, &impairment) in self.faults.values().flatten() {
            let known = self.edges.entry(edge).or_default();
            *known = known.and(impairment);
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: overlapping faults combine, and lifting one leaves the others active.
    //! Method: two faults that share an edge, lifted in turn.

    use super::*;
    use crate::nodes::Node;

    #[test]
    fn overlapping_faults_are_lifted_independently() {
        let network = NetworkFaults::default();
        let [there, back] = Edge::both(Node::Server(1), Node::Meta);
        let loss = Impairment { loss_ppm: 10, ..Impairment::default() };
        let cut = network.impose(&[there], Impairment::CUT);
        let lossy = network.impose(&[there, back], loss);
        assert_eq!(network.impairment(there), Impairment::CUT.and(loss));
        assert_eq!(network.impairment(back), loss);
        network.lift(cut);
        assert_eq!(network.impairment(there), loss);
        network.lift(lossy);
        assert_eq!(network.impairment(back), Impairment::default());
        network.impose(&[there], Impairment::CUT);
        network.heal();
        assert_eq!(network.impairment(there), Impairment::default());
    }
}
