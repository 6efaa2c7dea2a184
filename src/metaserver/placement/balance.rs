//! Rebalancing: evens out the servers' replica counts, primary counts and loads (rule 26).
//!
//! The algorithm is greedy, and moves a few key sets at a time while all target servers are
//! available.
//!
//! Invariant: a move for load makes the loads more even, and no move for counts makes them less
//! even. An exchange for workers changes no count, and makes no server hot. So under a steady load,
//! rebalancing terminates.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use tandem_protocol::message::{ElasticAction, ElasticDecision};
use tandem_protocol::settings::ElasticSettings;
use tandem_protocol::types::{KeySet, ServerId};

use super::load::DebounceTimer;
use super::shares::{ServerAllocation, ServerAllocations};
use super::targets::without;
use super::workers::WorkerShares;
use super::{Placement, PlacementPass};
use crate::state::Ledger;

/// A move for load must reduce the hot server's load by at least this percentage.
const RELIEF_PERCENT: u64 = 5;

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Balancer {
    /// The rebalance that an administrator or a scaling step has started. It runs until nothing is
    /// left to move.
    requested: Option<BalanceGoal>,
    hot_timer: DebounceTimer,
    /// The key sets whose primary an administrator has chosen. Balancing does not swap their roles.
    pinned: BTreeSet<KeySet>,
}

/// The quantity that a rebalance equalizes.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub(super) enum BalanceGoal {
    Counts,
    CountsAndLoad,
}

impl Balancer {
    /// Starts a rebalance, or cancels it with `None`.
    pub(super) fn request(&mut self, goal: Option<BalanceGoal>) {
        self.requested = goal;
    }

    pub(super) fn pin(&mut self, set: KeySet) {
        self.pinned.insert(set);
    }

    pub(super) fn is_pinned(&self, set: KeySet) -> bool {
        self.pinned.contains(&set)
    }
}

impl Placement {
    /// Starts the next moves.
    pub(super) fn balance(&mut self, pass: &mut PlacementPass) {
        let ElasticSettings { is_automatic, is_dry, hold, .. } = self.elastic;
        let is_enabled = is_automatic || self.balancer.requested.is_some();
        if !is_enabled || !pass.may_start_moves() || !pass.are_targets_available() {
            return;
        }
        let ledger = &*pass.cx.ledger;
        let in_progress: Vec<_> = pass.unsettled().collect();
        let sets = ledger.sets().map(|row| row.set);
        let movable: Vec<_> = sets.filter(|it| in_progress.binary_search(it).is_err()).collect();
        let mut shares = self.shares(pass.state());
        let is_hot = self.loads.by_server(ledger).hot_server(shares.all().len()).is_some();
        let stays_hot = self.balancer.hot_timer.update(pass.cx.now, is_hot, hold);
        if stays_hot
            && is_dry
            && let Some(choice) = self.best_relief(ledger, &movable, &shares)
        {
            self.record_decision(&mut pass.cx, ElasticDecision { choice, is_dry });
        }
        let goal = match self.balancer.requested {
            _ if stays_hot && !is_dry => BalanceGoal::CountsAndLoad,
            requested => requested.unwrap_or(BalanceGoal::Counts),
        };
        let limit = pass.moves_max() - in_progress.len();
        if self.even_out(pass, movable, &mut shares, limit, goal) == 0 && in_progress.is_empty() {
            self.balancer.requested = None;
        }
    }

    /// Changes the targets of at most `limit` of the `movable` key sets. Returns how many it
    /// changed.
    pub(super) fn even_out(
        &mut self,
        pass: &mut PlacementPass,
        mut movable: Vec<KeySet>,
        shares: &mut ServerAllocations,
        limit: usize,
        goal: BalanceGoal,
    ) -> usize {
        // Zones can make an even distribution impossible.
        let tolerated_spread = match shares.spread(|it| it.replicas) {
            0 | 1 => 1,
            _ => shares.initial_spread(pass.cx.ledger, &self.zones).max(1),
        };
        let mut count = 0;
        while count < limit {
            let mut moved = None;
            if shares.spread(|it| it.replicas) > tolerated_spread {
                moved = self.even_replicas(pass, &movable, shares);
            }
            if moved.is_none() && shares.spread(|it| it.primaries) > 1 {
                moved = self.even_primaries(pass.cx.ledger, &movable, shares);
            }
            if moved.is_none() && goal == BalanceGoal::CountsAndLoad {
                moved = self.even_load(pass, &movable, shares);
            }
            let moved = match moved {
                Some(set) => vec![set],
                None if limit - count >= 2 => self.even_workers(pass.cx.ledger, &movable, shares),
                None => Vec::new(),
            };
            if moved.is_empty() {
                break;
            }
            movable.retain(|it| !moved.contains(it));
            count += moved.len();
        }
        count
    }

    /// Moves one replica from the server with the most to the server with the fewest that has
    /// space.
    fn even_replicas(
        &self,
        pass: &mut PlacementPass,
        movable: &[KeySet],
        shares: &mut ServerAllocations,
    ) -> Option<KeySet> {
        let (set, from, to) = self.best_replica_move(pass.cx.ledger, movable, shares)?;
        shares.move_replica(set, from, to, true);
        if pass.cx.ledger.target(set).first() == Some(&from) {
            shares.move_primary(from, to);
        }
        pass.move_replica(set, from, to);
        Some(set)
    }

    /// A key set, the server that gives up its replica, and the receiver.
    fn best_replica_move(
        &self,
        ledger: &Ledger,
        movable: &[KeySet],
        shares: &ServerAllocations,
    ) -> Option<(KeySet, ServerId, ServerId)> {
        let mut receivers = shares.all().to_vec();
        receivers.sort_by_key(|it| (it.replicas, it.primaries, it.server));
        let mut donors = shares.all().to_vec();
        donors.sort_by_key(|it| (Reverse(it.replicas), Reverse(it.primaries), it.server));
        for to in receivers {
            // The server with the most replicas may be the only one in its zone.
            let donors = || donors.iter().take_while(|it| it.replicas >= to.replicas + 2);
            let best_among = |sets: &[KeySet]| {
                donors().find_map(|from| {
                    Some((self.set_to_move(ledger, sets, from, &to)?, from.server, to.server))
                })
            };
            // The next receiver is tried only if this one lacks space.
            if shares.accepts_any(&to) || donors().next().is_none() {
                return best_among(movable);
            }
            let fitting = movable.iter().copied().filter(|&set| shares.accepts(&to, set));
            if let Some(found) = best_among(&fitting.collect::<Vec<_>>()) {
                return Some(found);
            }
        }
        None
    }

    /// A key set that can move from one server to another, preferably one that also evens out their
    /// primary counts, and then the shares of their workers.
    fn set_to_move(
        &self,
        ledger: &Ledger,
        sets: &[KeySet],
        from: &ServerAllocation,
        to: &ServerAllocation,
    ) -> Option<KeySet> {
        let loads = self.loads.by_server(ledger);
        let moves_primary = |set| ledger.target(set).first() == Some(&from.server);
        let may_move = |&set: &KeySet| {
            let target = ledger.target(set);
            target.contains(&from.server)
                && !target.contains(&to.server)
                && !self.zones.conflicts(to.server, &without(target, from.server))
                && (!moves_primary(set)
                    || loads.tolerates_move(self.loads.of(set), from.server, to.server))
        };
        let mut sets = sets.iter().copied().filter(may_move).peekable();
        sets.peek()?;
        let prefers_primary = from.primaries > to.primaries;
        let workers = WorkerShares::new(ledger, &[from.server, to.server]);
        sets.min_by_key(|&set| {
            let excess = match moves_primary(set) {
                true => workers.excess_primaries(set, from.server, to.server),
                false => workers.excess_replicas(set, from.server, to.server),
            };
            (moves_primary(set) != prefers_primary, Reverse(excess))
        })
    }

    /// Makes another server of one target the preferred primary, if it has at least two fewer
    /// primaries.
    fn even_primaries(
        &self,
        ledger: &mut Ledger,
        movable: &[KeySet],
        shares: &mut ServerAllocations,
    ) -> Option<KeySet> {
        let primaries = |server| shares.of(server).map_or(0, |share| share.primaries);
        let loads = self.loads.by_server(ledger);
        let mut unpinned = movable.iter().filter(|set| !self.balancer.is_pinned(**set));
        let (set, from, index) = unpinned.find_map(|&set| {
            let target = ledger.target(set);
            let from = *target.first()?;
            let index = (1..target.len()).min_by_key(|&index| primaries(target[index]))?;
            let is_better = primaries(from) >= primaries(target[index]) + 2
                && loads.tolerates_move(self.loads.of(set), from, target[index]);
            is_better.then_some((set, from, index))
        })?;
        let row = ledger.set_mut(set)?;
        row.target.swap(0, index);
        shares.move_primary(from, row.target[0]);
        Some(set)
    }

    /// Gives one key set of the hot server another preferred primary.
    fn even_load(
        &mut self,
        pass: &mut PlacementPass,
        movable: &[KeySet],
        shares: &mut ServerAllocations,
    ) -> Option<KeySet> {
        let choice = self.best_relief(pass.cx.ledger, movable, shares)?;
        let ElasticAction::Relieve { set, from, to, .. } = choice else { return None };
        self.record_decision(&mut pass.cx, ElasticDecision { choice, is_dry: false });
        shares.move_primary(from, to);
        let row = pass.cx.ledger.set_mut(set)?;
        match row.target.iter().position(|&it| it == to) {
            Some(index) => row.target.swap(0, index),
            None => {
                shares.move_replica(set, from, to, true);
                pass.move_replica(set, from, to);
            }
        }
        Some(set)
    }

    /// The move that relieves the hot server most. A role swap is preferred to a copy.
    fn best_relief(
        &self,
        ledger: &Ledger,
        movable: &[KeySet],
        shares: &ServerAllocations,
    ) -> Option<ElasticAction> {
        let loads = self.loads.by_server(ledger);
        let from = loads.hot_server(shares.all().len())?;
        let mut moves = Vec::new();
        for &set in movable.iter().filter(|set| !self.balancer.is_pinned(**set)) {
            let target = ledger.target(set).split_first();
            let Some((_, secondaries)) = target.filter(|it| *it.0 == from) else { continue };
            let load = self.loads.of(set);
            for share @ &ServerAllocation { server: to, .. } in shares.all() {
                let peak = (loads.of(from) - load).max(loads.of(to) + load);
                let needs_copy = !secondaries.contains(&to);
                let fits = !needs_copy
                    || (shares.accepts(share, set) && !self.zones.conflicts(to, secondaries));
                if fits && peak * 100 <= loads.of(from) * (100 - RELIEF_PERCENT) {
                    moves.push((needs_copy, peak, loads.of(to), set, to, load));
                }
            }
        }
        let (.., set, to, load) = moves.into_iter().min()?;
        Some(ElasticAction::Relieve { set, load, from, to })
    }
}
