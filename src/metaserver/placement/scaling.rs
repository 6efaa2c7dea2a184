//! Autoscaling: the number of active servers follows the load and the used space (rule 26).
//!
//! The other servers are **spares**: they run but hold nothing, like drained servers. One server is
//! activated or retired at a time. The hold time until the next step starts when all moves have
//! completed.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use tandem_protocol::message::{ElasticAction, ElasticDecision, ScalingReason};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::space::SpaceLevel;
use tandem_protocol::time::Span;
use tandem_protocol::types::{KeySet, ServerId};

use super::balance::BalanceGoal;
use super::load::DebounceTimer;
use super::shares::ServerAllocation;
use super::usage::saturating_sum;
use super::{Placement, PlacementPass};
use crate::context::{ClusterStateRef, saturating_u16};
use crate::registry::Registry;
use crate::state::Ledger;

/// How long replicas may remain unassigned before a spare is activated. If any active server has
/// space, they are reassigned within one pass.
const NO_SPACE_HOLD: Span = Span::from_millis(1_000);

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Autoscaler {
    spares: BTreeSet<ServerId>,
    no_space_timer: DebounceTimer,
    high_load_timer: DebounceTimer,
    low_load_timer: DebounceTimer,
}

impl Autoscaler {
    /// The spares, in ascending order.
    pub(super) fn spares(&self) -> impl ExactSizeIterator<Item = ServerId> {
        self.spares.iter().copied()
    }

    pub(super) fn is_spare(&self, server: ServerId) -> bool {
        self.spares.contains(&server)
    }
}

impl Placement {
    /// The minimum number of active servers. `None` without autoscaling.
    pub(super) fn active_servers_min(&self, ledger: &Ledger) -> Option<usize> {
        Some(self.elastic.scaling?.min.max(ledger.cluster().replicas).into())
    }

    /// Derives the spares from the targets: with autoscaling, every eligible server that is in no
    /// target is a spare. Call this whenever the server list changes.
    pub(crate) fn update_spares(&mut self, ledger: &Ledger, registry: &Registry) {
        let has_spares = self.elastic.scaling.is_some() && ledger.cluster().initialized;
        let placed: BTreeSet<_> = ledger.sets().flat_map(|row| &row.target).collect();
        let is_spare =
            |id: &ServerId| has_spares && !placed.contains(id) && !ledger.is_drained(*id);
        self.scaler.spares = registry.listed().filter(is_spare).collect();
    }

    /// Activates or retires one server, if that is due.
    pub(super) fn scale(&mut self, pass: &mut PlacementPass) {
        let Some(choice) = self.next_scaling_step(pass) else { return };
        // Replicas may be missing for lack of this server, so dry-run mode does not hold it back.
        let is_required = matches!(choice, ElasticAction::Activate(_, ScalingReason::Count(_)));
        let is_dry = self.elastic.is_dry && !is_required;
        self.record_decision(&mut pass.cx, ElasticDecision { choice, is_dry });
        match choice {
            ElasticAction::Activate(server, _) if !is_dry => self.scaler.spares.remove(&server),
            ElasticAction::Retire(server, _) if !is_dry => self.scaler.spares.insert(server),
            ElasticAction::Activate(..)
            | ElasticAction::Retire(..)
            | ElasticAction::Relieve { .. } => return,
        };
        let goal =
            if self.elastic.is_dry { BalanceGoal::Counts } else { BalanceGoal::CountsAndLoad };
        self.balancer.request(Some(goal));
        pass.sweep();
    }

    fn next_scaling_step(&mut self, pass: &PlacementPass) -> Option<ElasticAction> {
        let state = pass.state();
        let now = pass.cx.now;
        let scaling = self.elastic.scaling?;
        let min = self.active_servers_min(state.ledger)?;
        let max = usize::from(scaling.max).max(min);
        let active: Vec<_> =
            state.registry.listed().filter(|&id| !self.is_vacating(state, id)).collect();
        let count = ScalingReason::Count(saturating_u16(active.len()));
        if active.len() < min {
            return Some(ElasticAction::Activate(self.best_spare(state, &active)?, count));
        }
        let lacks_space = active.len() < max && self.has_unassigned_replicas(pass);
        if self.scaler.no_space_timer.update(now, lacks_space, NO_SPACE_HOLD) {
            return Some(ElasticAction::Activate(
                self.best_spare(state, &active)?,
                ScalingReason::Space,
            ));
        }
        let is_settled = pass.unsettled().next().is_none();
        if active.len() > max && is_settled {
            return Some(ElasticAction::Retire(self.server_to_retire(state, &active)?, count));
        }
        let load = self.loads.by_server(state.ledger).mean(active.len());
        let is_high = load > scaling.high || self.exceeds_soft_limit(state, &active, None);
        let hold = if planted(Mutant::ScalesAtOnce) { Span::ZERO } else { self.elastic.hold };
        let scales_out = self.scaler.high_load_timer.update(now, is_settled && is_high, hold);
        let scales_in =
            self.scaler.low_load_timer.update(now, is_settled && load < scaling.low, hold);
        if scales_out && active.len() < max {
            let pressure =
                if load > scaling.high { ScalingReason::Load(load) } else { ScalingReason::Space };
            Some(ElasticAction::Activate(self.best_spare(state, &active)?, pressure))
        } else if scales_in && active.len() > min {
            Some(ElasticAction::Retire(
                self.server_to_retire(state, &active)?,
                ScalingReason::Load(load),
            ))
        } else {
            None
        }
    }

    /// Whether a key set that could be copied still has a vacating or blocked server in its target.
    fn has_unassigned_replicas(&self, pass: &PlacementPass) -> bool {
        let state = pass.state();
        pass.rows().any(|row| {
            let is_vacating = |&id: &ServerId| self.vacates(state, row.set, id);
            (row.target.iter().any(is_vacating) && state.has_member_up(row))
                || self.blocked_receiver(pass, row.set).is_some()
        })
    }

    /// An available spare with space, preferably in an unused zone.
    fn best_spare(&self, state: ClusterStateRef, active: &[ServerId]) -> Option<ServerId> {
        let is_usable = |&id: &ServerId| {
            state.available(id).is_some()
                && state.is_eligible(id)
                && self.usage.level(id) == SpaceLevel::Ok
        };
        self.scaler
            .spares()
            .filter(is_usable)
            .min_by_key(|&id| (self.zones.conflicts(id, active), id))
    }

    /// The last server whose replicas fit on the others, and that is not the only one in its zone.
    fn server_to_retire(&self, state: ClusterStateRef, active: &[ServerId]) -> Option<ServerId> {
        active.iter().copied().rfind(|&id| {
            !self.zones.is_only_in_zone(id, active)
                && !self.exceeds_soft_limit(state, active, Some(id))
                && self.has_receivers(state, id)
        })
    }

    /// Whether each replica of `server` with a known size fits on another server. Enough total
    /// space is not sufficient for a large key set, and the server would only be activated again.
    fn has_receivers(&self, state: ClusterStateRef, server: ServerId) -> bool {
        // The server may have been activated because the others do not reach each other.
        if self.stalls.has_links() {
            return false;
        }
        let mut shares = self.shares(state);
        let has_size = |&set: &KeySet| self.usage.size_of(state.ledger, set).is_some();
        let mut sets: Vec<_> = state.ledger.sets_placed_on(server).filter(has_size).collect();
        sets.sort_by_key(|&set| Reverse(shares.footprints().of(set)));
        sets.into_iter().all(|set| {
            let is_new = |it: &ServerAllocation| !state.ledger.target(set).contains(&it.server);
            let to = shares.receiver(set, SpaceLevel::High, is_new, |_| false);
            to.inspect(|&to| shares.move_replica(set, server, to, true)).is_some()
        })
    }

    /// The footprint of the target replicas of `server`. `None` unless all of their sizes are
    /// known.
    fn data_on(&self, ledger: &Ledger, server: ServerId) -> Option<u64> {
        ledger.sets_placed_on(server).try_fold(0, |sum: u64, set| {
            Some(sum.saturating_add(self.usage.size_of(ledger, set)?.footprint()))
        })
    }

    /// Whether the data of the `active` servers exceeds `space_soft` of their total capacity, after
    /// `retired` has left.
    fn exceeds_soft_limit(
        &self,
        state: ClusterStateRef,
        active: &[ServerId],
        retired: Option<ServerId>,
    ) -> bool {
        let spaces = || active.iter().filter_map(|&id| Some((id, self.usage.space(id)?)));
        // The other files of a retired server do not move with its replicas.
        let moved =
            |id| retired.filter(|&it| it == id).and_then(|it| self.data_on(state.ledger, it));
        let used = saturating_sum(spaces().map(|(id, space)| moved(id).unwrap_or(space.used)));
        let remaining = spaces().filter(|it| Some(it.0) != retired);
        let capacity = saturating_sum(remaining.map(|it| it.1.capacity));
        // Levels have hysteresis. Its margin keeps a retired server from being activated again.
        let previous = if retired.is_some() { SpaceLevel::Soft } else { SpaceLevel::Ok };
        capacity > 0 && state.options.thresholds.level(used, capacity, previous) > SpaceLevel::Ok
    }
}
