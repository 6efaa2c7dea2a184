//! The steps of a rebalance that even out the numbers of replicas and of primaries (rule 26).
//!
//! Invariant: none of them makes the loads or the amounts of data less even.

use std::cmp::Reverse;

use tandem_protocol::message::ReplicaMove;
use tandem_protocol::types::KeySet;

use super::balance::BalanceStep;
use super::major::MajorKeySets;
use super::shares::{ServerAllocation, ServerAllocations};
use super::workers::WorkerShares;
use super::{Placement, sizes};
use crate::state::Ledger;

/// Among the key sets that can even out counts, those above this multiple of the smallest come last.
const SIMILAR_SIZE_FACTOR: u64 = 4;

impl Placement {
    /// A move from the server with the most replicas to the server with the fewest that has space.
    pub(super) fn best_replica_move(
        &self,
        ledger: &Ledger,
        movable: &[KeySet],
        shares: &ServerAllocations,
    ) -> Option<ReplicaMove> {
        let mut receivers = shares.all().to_vec();
        receivers.sort_by_key(|it| (it.replicas, it.primaries, it.server));
        let mut donors = shares.all().to_vec();
        donors.sort_by_key(|it| (Reverse(it.replicas), Reverse(it.primaries), it.server));
        for to in receivers {
            // The server with the most replicas may be the only one in its zone.
            let donors = || donors.iter().take_while(|it| it.replicas >= to.replicas + 2);
            let best_among = |sets: &[KeySet]| {
                donors().find_map(|from| {
                    let set = self.set_to_move(ledger, sets, shares, from, &to)?;
                    Some(ReplicaMove { set, from: from.server, to: to.server })
                })
            };
            // The next receiver is tried only if this one lacks space, has much data already, or
            // may be unreachable.
            let is_unrestricted = shares.accepts_any(&to)
                && to.bytes <= shares.mean_bytes()
                && !self.stalls.has_links();
            if is_unrestricted || donors().next().is_none() {
                return best_among(movable);
            }
            let fitting = movable.iter().copied().filter(|&set| shares.accepts(&to, set));
            if let Some(found) = best_among(&fitting.collect::<Vec<_>>()) {
                return Some(found);
            }
        }
        None
    }

    /// A key set that can move from one server to another, preferably a small one that also evens
    /// out their primary counts, and then the shares of their workers.
    fn set_to_move(
        &self,
        ledger: &Ledger,
        sets: &[KeySet],
        shares: &ServerAllocations,
        from: &ServerAllocation,
        to: &ServerAllocation,
    ) -> Option<KeySet> {
        let loads = self.loads.by_server(ledger);
        let moves_primary = |set| ledger.target(set).first() == Some(&from.server);
        let may_move = |&set: &KeySet| {
            self.may_move(ledger, &loads, ReplicaMove { set, from: from.server, to: to.server })
                && sizes::tolerates_move(shares, set, from, to)
        };
        let sets: Vec<_> = sets.iter().copied().filter(may_move).collect();
        let weight = |set| shares.footprints().weight(set);
        let similar_max = sets.iter().map(|&set| weight(set)).min()? * SIMILAR_SIZE_FACTOR;
        let prefers_primary = from.primaries > to.primaries;
        let workers = WorkerShares::new(ledger, &[from.server, to.server]);
        sets.into_iter().min_by_key(|&set| {
            let excess = match moves_primary(set) {
                true => workers.excess_primaries(set, from.server, to.server),
                false => workers.excess_replicas(set, from.server, to.server),
            };
            (weight(set) > similar_max, moves_primary(set) != prefers_primary, Reverse(excess))
        })
    }

    /// Makes another server of one target the preferred primary, if it has at least two fewer
    /// primaries.
    pub(super) fn even_primaries(
        &self,
        ledger: &Ledger,
        movable: &[KeySet],
        shares: &ServerAllocations,
        major: &MajorKeySets,
    ) -> Option<BalanceStep> {
        let primaries = |server| shares.of(server).map_or(0, |share| share.primaries);
        let loads = self.loads.by_server(ledger);
        let mut unpinned = movable.iter().filter(|set| !self.balancer.is_pinned(**set));
        unpinned.find_map(|&set| {
            let (&from, secondaries) = ledger.target(set).split_first()?;
            let allowed = secondaries.iter().filter(|&&it| self.stalls.allows(ledger, set, it));
            let to = allowed.copied().min_by_key(|&it| primaries(it))?;
            let is_better = primaries(from) >= primaries(to) + 2
                && loads.tolerates_move(self.loads.of(set), from, to)
                && major.tolerates_handover(set, from, to);
            is_better.then(|| BalanceStep::Handovers(vec![(set, to)]))
        })
    }

    /// Lets two servers exchange primary roles, if that evens out their workers.
    pub(super) fn even_workers(
        &self,
        ledger: &Ledger,
        movable: &[KeySet],
        shares: &ServerAllocations,
        major: &MajorKeySets,
    ) -> Option<BalanceStep> {
        let sets: Vec<_> = movable.iter().copied().filter(|&set| !major.contains(set)).collect();
        let servers: Vec<_> = shares.all().iter().map(|it| it.server).collect();
        let workers = WorkerShares::new(ledger, &servers);
        BalanceStep::handovers(self.best_exchange(ledger, &sets, shares, &workers))
    }
}
