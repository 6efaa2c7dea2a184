//! Rebalancing: evens out the servers' data, replica counts, primary counts and loads (rule 26).
//!
//! The algorithm is greedy, and moves a few key sets at a time while all target servers are
//! available.
//!
//! Invariant: the goals have an order: load, data (`sizes`), replica counts, the primaries of major
//! key sets (`major`), primary counts, and workers (`workers`). A move improves one goal, and
//! worsens no earlier one. So under a steady load, rebalancing terminates.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::{ElasticAction, ElasticDecision, ReplicaMove};
use tandem_protocol::settings::ElasticSettings;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, ServerId};

use super::load::{DebounceTimer, ServerLoads};
use super::major::MajorKeySets;
use super::second_choice::prefer_primary;
use super::shares::{ServerAllocation, ServerAllocations};
use super::targets::without;
use super::{Placement, PlacementPass};
use crate::state::Ledger;

/// A move for load must reduce the hot server's load by at least this percentage.
const RELIEF_PERCENT: u64 = 5;

/// The same for a move that copies at least `COSTLY_COPY_BYTES`.
const COSTLY_RELIEF_PERCENT: u64 = 25;
const COSTLY_COPY_BYTES: u64 = 1 << 30;

/// Automatic balancing ignores a smaller difference between servers, and a smaller key set's role.
const AUTOMATIC_BYTES_MIN: u64 = 64 << 20;

/// Automatic balancing moves a key set for its size at most this often, because a queue can grow
/// and shrink faster than it is worth following.
const SIZE_MOVE_INTERVAL: Span = Span::from_millis(3_600_000);

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Balancer {
    /// The rebalance that an administrator or a scaling step has started. It runs until nothing is
    /// left to move.
    requested: Option<BalanceGoal>,
    /// An administrator has cancelled the latest rebalance, for which a client may still wait.
    pub(super) is_cancelled: bool,
    hot_timer: DebounceTimer,
    size_timer: DebounceTimer,
    /// `size_timer` has fired, and its moves are not finished.
    is_evening_sizes: bool,
    moved_for_size: BTreeMap<KeySet, Time>,
    /// The key sets whose primary an administrator has chosen. Balancing does not swap their roles.
    pinned: BTreeSet<KeySet>,
}

/// The differences in size that a rebalance acts on.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum SizeTolerance {
    /// Only large differences.
    Automatic,
    /// Every difference that is worth a copy.
    Requested,
}

/// One decision of a rebalance.
pub(super) enum BalanceStep {
    Move(ReplicaMove),
    /// Key sets with their new primaries.
    Handovers(Vec<(KeySet, ServerId)>),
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
        let tolerance = self.size_tolerance(pass, &movable, &shares);
        let limit = pass.moves_max() - in_progress.len();
        let moved = self.even_out(pass, movable, &mut shares, limit, goal, tolerance);
        if moved == 0 && in_progress.is_empty() {
            self.balancer.requested = None;
            self.balancer.is_evening_sizes = false;
        }
    }

    /// Whether sizes are balanced now: on request, or once they have been uneven for `hold`.
    fn size_tolerance(
        &mut self,
        pass: &PlacementPass,
        movable: &[KeySet],
        shares: &ServerAllocations,
    ) -> Option<SizeTolerance> {
        let (now, ledger) = (pass.cx.now, &*pass.cx.ledger);
        self.balancer.moved_for_size.retain(|_, at| now.since(*at) < SIZE_MOVE_INTERVAL);
        if self.balancer.requested == Some(BalanceGoal::CountsAndLoad) {
            return Some(SizeTolerance::Requested);
        }
        let tolerance = SizeTolerance::Automatic;
        let major = self.major_key_sets(ledger, shares);
        let is_uneven = self.elastic.is_automatic
            && (self.even_sizes(ledger, movable, shares, tolerance).is_some()
                || self.even_major(ledger, movable, shares, &major, tolerance).is_some());
        self.balancer.is_evening_sizes |=
            self.balancer.size_timer.update(now, is_uneven, self.elastic.hold);
        self.balancer.is_evening_sizes.then_some(tolerance)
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
        tolerance: Option<SizeTolerance>,
    ) -> usize {
        movable.retain(|&set| !self.has_failed_handover(pass.cx.now, set));
        // Zones can make an even distribution impossible.
        let tolerated_spread = match shares.spread(|it| it.replicas) {
            0 | 1 => 1,
            _ => shares.initial_spread(pass.cx.ledger, &self.zones).max(1),
        };
        let mut count = 0;
        while count < limit {
            let ledger = &*pass.cx.ledger;
            let major = self.major_key_sets(ledger, shares);
            let mut step = tolerance.and_then(|it| self.even_sizes(ledger, &movable, shares, it));
            if let Some(BalanceStep::Move(wanted)) = &step {
                self.balancer.moved_for_size.insert(wanted.set, pass.cx.now);
            }
            if step.is_none() && shares.spread(|it| it.replicas) > tolerated_spread {
                step = self.best_replica_move(ledger, &movable, shares).map(BalanceStep::Move);
            }
            if step.is_none() && shares.spread(|it| it.primaries) > 1 {
                step = self.even_primaries(ledger, &movable, shares, &major);
            }
            if step.is_none() && goal == BalanceGoal::CountsAndLoad {
                step = self.even_load(pass, &movable, shares);
            }
            let ledger = &*pass.cx.ledger;
            let step = step
                .or_else(|| self.even_major(ledger, &movable, shares, &major, tolerance?))
                .or_else(|| self.even_workers(ledger, &movable, shares, &major));
            let Some(step) = step.filter(|step| step.sets().len() <= limit - count) else { break };
            let moved = step.sets();
            step.apply(pass, shares);
            movable.retain(|it| !moved.contains(it));
            count += moved.len();
        }
        count
    }

    /// Whether balancing may make this move, given that the receiver has space.
    pub(super) fn may_move(
        &self,
        ledger: &Ledger,
        loads: &ServerLoads,
        ReplicaMove { set, from, to }: ReplicaMove,
    ) -> bool {
        let target = ledger.target(set);
        target.contains(&from)
            && !target.contains(&to)
            && !ledger.is_placed(set)
            && self.stalls.allows(ledger, set, to)
            && !self.zones.conflicts(to, &without(target, from))
            && (target.first() != Some(&from) || loads.tolerates_move(self.loads.of(set), from, to))
    }

    fn even_sizes(
        &self,
        ledger: &Ledger,
        movable: &[KeySet],
        shares: &ServerAllocations,
        tolerance: SizeTolerance,
    ) -> Option<BalanceStep> {
        let mut sets = movable.to_vec();
        let mut gap_min = 0;
        if tolerance == SizeTolerance::Automatic {
            sets.retain(|set| !self.balancer.moved_for_size.contains_key(set));
            gap_min = AUTOMATIC_BYTES_MIN;
        }
        self.best_move_for_size(ledger, &sets, shares, gap_min).map(BalanceStep::Move)
    }

    fn even_major(
        &self,
        ledger: &Ledger,
        movable: &[KeySet],
        shares: &ServerAllocations,
        major: &MajorKeySets,
        tolerance: SizeTolerance,
    ) -> Option<BalanceStep> {
        let mut sets = movable.to_vec();
        if tolerance == SizeTolerance::Automatic {
            // Dry-run mode makes no decision that is based on load.
            let busy = self.loads.busy_sets(ledger.cluster().sets);
            let busy: BTreeSet<_> = busy.filter(|_| !self.elastic.is_dry).collect();
            let footprints = shares.footprints();
            sets.retain(|&set| {
                busy.contains(&set)
                    || (footprints.is_large(set) && footprints.of(set) >= AUTOMATIC_BYTES_MIN)
            });
        }
        BalanceStep::handovers(self.best_major_handovers(ledger, &sets, shares, major))
    }

    /// Gives one key set of the hot server another preferred primary.
    fn even_load(
        &mut self,
        pass: &mut PlacementPass,
        movable: &[KeySet],
        shares: &ServerAllocations,
    ) -> Option<BalanceStep> {
        let choice = self.best_relief(pass.cx.ledger, movable, shares)?;
        let ElasticAction::Relieve { set, from, to, .. } = choice else { return None };
        self.record_decision(&mut pass.cx, ElasticDecision { choice, is_dry: false });
        Some(match pass.cx.ledger.target(set).contains(&to) {
            true => BalanceStep::Handovers(vec![(set, to)]),
            false => BalanceStep::Move(ReplicaMove { set, from, to }),
        })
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
                    || (shares.accepts(share, set)
                        && !self.zones.conflicts(to, secondaries)
                        && !ledger.is_placed(set));
                let is_costly =
                    needs_copy && shares.footprints().known(set) >= Some(COSTLY_COPY_BYTES);
                let relief = if is_costly { COSTLY_RELIEF_PERCENT } else { RELIEF_PERCENT };
                if fits
                    && self.stalls.allows(ledger, set, to)
                    && peak * 100 <= loads.of(from) * (100 - relief)
                {
                    moves.push((needs_copy, is_costly, peak, loads.of(to), set, to, load));
                }
            }
        }
        let (.., set, to, load) = moves.into_iter().min()?;
        Some(ElasticAction::Relieve { set, load, from, to })
    }
}

impl BalanceStep {
    pub(super) fn handovers(handovers: Vec<(KeySet, ServerId)>) -> Option<BalanceStep> {
        (!handovers.is_empty()).then_some(BalanceStep::Handovers(handovers))
    }

    fn sets(&self) -> Vec<KeySet> {
        match self {
            BalanceStep::Move(wanted) => vec![wanted.set],
            BalanceStep::Handovers(handovers) => handovers.iter().map(|&(set, _)| set).collect(),
        }
    }

    fn apply(self, pass: &mut PlacementPass, shares: &mut ServerAllocations) {
        match self {
            BalanceStep::Move(ReplicaMove { set, from, to }) => {
                shares.move_replica(set, from, to, true);
                if pass.cx.ledger.target(set).first() == Some(&from) {
                    shares.move_primary(from, to);
                }
                pass.move_replica(set, from, to);
            }
            BalanceStep::Handovers(handovers) => {
                for (set, to) in handovers {
                    let Some(&from) = pass.cx.ledger.target(set).first() else { continue };
                    shares.move_primary(from, to);
                    prefer_primary(pass.cx.ledger, set, to);
                }
            }
        }
    }
}
