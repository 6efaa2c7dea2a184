//! Placement: decides the **target** of each key set, the list of servers that should hold it, with
//! the preferred primary first.
//!
//! | file | changes a target when |
//! |---|---|
//! | `creation` | the cluster is new |
//! | `targets` | the replication factor changes, or a server must be vacated |
//! | `everywhere` | every server should hold every key set, and one joins or leaves |
//! | `returns` | a server returns with its data soon after it was replaced |
//! | `second_choice` | a copy or a handover has missed its deadline |
//! | `offload` | a server is nearly full |
//! | `zones` | two replicas are in the same zone |
//! | `balance` | servers differ in their load; it also orders the next four |
//! | `counts` | servers differ in their number of replicas or of primaries |
//! | `sizes` | servers differ in their amount of data |
//! | `major` | a server or a worker leads too many of the large or busy key sets |
//! | `workers` | the primaries of a server are unevenly spread over its workers |
//! | `scaling` | the cluster needs more or fewer active servers |
//! | `commands`, `dry_run` | an administrator requests it, or asks what a request would change |
//!
//! Its inputs are the servers' reports on space (`usage`) and on load (`load`), which `shares`
//! projects onto the targets. Only the targets and an administrator's moves are durable. After a
//! restart, usage and load are reported again, and the targets show which servers are spares.
//!
//! Invariant: apart from epoch 1, placement never changes a configuration and never sends a
//! message. Repair moves the data wherever a target differs from the configuration.

mod balance;
mod commands;
mod counts;
mod creation;
mod dry_run;
mod everywhere;
mod load;
mod major;
mod namespaces;
mod offload;
mod returns;
mod scaling;
mod second_choice;
mod shares;
mod sizes;
mod targets;
mod usage;
mod workers;
mod zones;

use std::collections::{BTreeMap, VecDeque};

use tandem_protocol::message::{ElasticDecision, ElasticReport, KeySetLoad, ProcessLocation};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::records::SetRow;
use tandem_protocol::settings::ElasticSettings;
use tandem_protocol::space::SpaceLevel;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, Member, ServerId};

use crate::MetaOptions;
use crate::context::{ClusterStateRef, MetaContext};
use crate::effect::MetaEvent;
use crate::repair::Repair;
use crate::scheduler::ReconcileQueue;
use crate::state::Ledger;
use balance::Balancer;
use load::KeySetLoads;
use returns::Replacements;
use scaling::Autoscaler;
use second_choice::RecentStalls;
use shares::ServerAllocations;
use usage::ClusterSpaceUsage;
use zones::Zones;

pub(crate) use commands::{drain, set_replicas};
#[cfg(test)]
pub(crate) use creation::CREATION_WAIT;

/// The number of key sets that move concurrently. A large cluster, whose key sets are small, allows
/// one per `SETS_PER_MOVE` key sets.
const MOVES_MAX: usize = 4;
const SETS_PER_MOVE: usize = 64;

/// The number of decisions that are kept for `status`.
const DECISIONS_MAX: usize = 16;

#[derive(Clone, Debug, Hash)]
pub(crate) struct Placement {
    /// The `[elastic]` settings.
    elastic: ElasticSettings,
    listed_zones: BTreeMap<ServerId, u16>,
    locations: BTreeMap<ServerId, ProcessLocation>,
    /// Derived from `listed_zones` and `locations`.
    zones: Zones,
    usage: ClusterSpaceUsage,
    loads: KeySetLoads,
    scaler: Autoscaler,
    balancer: Balancer,
    stalls: RecentStalls,
    replacements: Replacements,
    /// The latest decisions of scaling and balancing, oldest first.
    decisions: VecDeque<(Time, ElasticDecision)>,
}

/// The state of one placement pass.
struct PlacementPass<'a> {
    cx: MetaContext<'a>,
    /// A changed target puts its key set on the agenda, and some changes cause a sweep.
    agenda: &'a mut ReconcileQueue,
    repair: &'a Repair,
}

impl Placement {
    pub(crate) fn new(options: &MetaOptions) -> Placement {
        Placement {
            elastic: options.elastic,
            listed_zones: options.zones.clone(),
            locations: BTreeMap::new(),
            zones: Zones::new(options.zones.clone()),
            usage: ClusterSpaceUsage::default(),
            loads: KeySetLoads::default(),
            scaler: Autoscaler::default(),
            balancer: Balancer::default(),
            stalls: RecentStalls::default(),
            replacements: Replacements::default(),
            decisions: VecDeque::new(),
        }
    }

    pub(crate) fn configure(
        &mut self,
        ledger: &Ledger,
        zones: BTreeMap<ServerId, u16>,
        elastic: ElasticSettings,
    ) {
        (self.listed_zones, self.elastic) = (zones, elastic);
        self.update_zones(ledger);
    }

    /// Updates the targets of the key sets on the agenda, and starts further moves if few are
    /// running.
    pub(crate) fn run_pass(
        &mut self,
        cx: MetaContext,
        agenda: &mut ReconcileQueue,
        repair: &Repair,
    ) {
        if cx.state().in_grace_period() || cx.state().is_mass_failure() {
            return;
        }
        let pass = &mut PlacementPass { cx, agenda, repair };
        self.loads.expire(pass.cx.now);
        self.stalls.update(pass);
        self.scale(pass);
        self.make_required_changes(pass);
        pass.agenda.add_changed(pass.cx.ledger);
        self.separate_zones(pass);
        pass.agenda.add_changed(pass.cx.ledger);
        self.balance(pass);
    }

    /// The target changes that do not wait for other moves to finish.
    fn make_required_changes(&mut self, pass: &mut PlacementPass) {
        if crate::replication::is_everywhere(pass.cx.options, pass.cx.ledger) {
            self.match_replicas_to_servers(pass);
        }
        self.reinstate_returned_servers(pass);
        self.grow_targets(pass);
        self.shrink_targets(pass);
        self.take_second_choices(pass);
        self.offload_full_servers(pass);
        self.reassign_replicas(pass);
    }

    /// The servers' reports on space and on the sizes of key sets.
    pub(crate) fn usage(&self) -> &ClusterSpaceUsage {
        &self.usage
    }

    /// Where the coordinator delivers those reports.
    pub(crate) fn usage_mut(&mut self) -> &mut ClusterSpaceUsage {
        &mut self.usage
    }

    pub(crate) fn on_load(
        &mut self,
        state: ClusterStateRef,
        member: Member,
        loads: &[(KeySet, KeySetLoad)],
    ) {
        self.loads.on_report(state, member, loads);
    }

    /// Whether the replicas of `server` should be reassigned to other servers.
    pub(crate) fn is_vacating(&self, state: ClusterStateRef, server: ServerId) -> bool {
        let downtime = state.downtime(server);
        downtime >= state.options.replace_after
            || (state.detector.is_abandoned(server) && downtime > Span::ZERO)
            || !self.is_active(state, server)
    }

    /// Whether the place of `server` in the target of `set` should go to another server.
    pub(crate) fn vacates(&self, state: ClusterStateRef, set: KeySet, server: ServerId) -> bool {
        self.is_vacating(state, server) || state.is_stop_overdue(set, server)
    }

    /// A server outside the target that can hold `set` while all of its members shut down. The
    /// running substitute is preferred, and only its measured space ends its copy. `incoming` has
    /// the bytes that other key sets are copying to each server.
    pub(crate) fn substitute(
        &self,
        state: ClusterStateRef,
        repair: &Repair,
        set: KeySet,
        incoming: &BTreeMap<ServerId, u64>,
    ) -> Option<Member> {
        let configuration = state.ledger.configuration(set)?;
        let current = repair.running_substitute(state, set);
        let started = state.detector.shutdown(configuration.primary.server).map(|it| it.started);
        let is_new = |it: &Member| configuration.members().all(|member| member.server != it.server);
        let stays_below = |member: Member, limit| {
            let others = incoming.get(&member.server).copied().unwrap_or(0);
            Some(member.server) == current
                || repair.may_have_data(state, set, member)
                || !self.usage.would_reach(state, set, member.server, others, limit)
        };
        // A server that a copy has filled deletes that copy, and would be chosen again forever.
        let was_filled = |server| {
            started.is_some()
                && self.usage.last_filled(server) >= started
                && !planted(Mutant::FilledSubstituteRetried)
        };
        // A durable server can exit with its replicas. One in memory would lose them.
        let is_durable = state.options.durable;
        let limit = if is_durable { SpaceLevel::High } else { SpaceLevel::Hard };
        let candidates = self.receivers(state, limit).filter(is_new);
        let has_space =
            |it: &Member| stays_below(*it, limit) && !(is_durable && was_filled(it.server));
        candidates.filter(has_space).min_by_key(|&it| {
            let has_stalled = !self.stalls.allows(state.ledger, set, it.server);
            let is_tight = !stays_below(it, SpaceLevel::High);
            let replicas = state.ledger.replica_count(it.server);
            (has_stalled, Some(it.server) != current, is_tight, replicas, it.server)
        })
    }

    pub(crate) fn elastic_report(&self, state: ClusterStateRef) -> ElasticReport {
        let decisions = self.decisions.iter();
        ElasticReport {
            loads: self.loads.by_server(state.ledger).iter().collect(),
            spares: self.scaler.spares().collect(),
            decisions: decisions.map(|&(at, decision)| (state.now.since(at), decision)).collect(),
        }
    }

    /// Whether `server` is eligible and not a spare.
    fn is_active(&self, state: ClusterStateRef, server: ServerId) -> bool {
        state.is_eligible(server) && !self.scaler.is_spare(server)
    }

    /// The available, active servers whose space is below `limit`. An empty one must be connected.
    fn receivers(&self, state: ClusterStateRef, limit: SpaceLevel) -> impl Iterator<Item = Member> {
        let accepts = move |&id: &ServerId| {
            self.is_active(state, id)
                && self.usage.level(id) < limit
                && (state.connected(id).is_some()
                    || state.ledger.replica_count(id) > 0
                    || planted(Mutant::UnconnectedServerReceives))
        };
        state.ledger.server_ids().filter(accepts).filter_map(move |id| state.available(id))
    }

    fn shares(&self, state: ClusterStateRef) -> ServerAllocations {
        let receivers = self.receivers(state, SpaceLevel::High).map(|it| it.server);
        ServerAllocations::new(state, &self.usage, receivers)
    }

    /// Logs a decision, and keeps it for `status`. A repeated dry-run decision is skipped.
    fn record_decision(&mut self, cx: &mut MetaContext, decision: ElasticDecision) {
        if decision.is_dry && self.decisions.back().is_some_and(|it| it.1 == decision) {
            return;
        }
        if self.decisions.len() == DECISIONS_MAX {
            self.decisions.pop_front();
        }
        self.decisions.push_back((cx.now, decision));
        cx.outbox.log(MetaEvent::Decided { decision });
    }
}

impl PlacementPass<'_> {
    fn state(&self) -> ClusterStateRef<'_> {
        self.cx.state()
    }

    /// The rows of the key sets on the agenda.
    fn rows(&self) -> impl Iterator<Item = &SetRow> {
        self.agenda.sets().filter_map(|set| self.cx.ledger.set(set))
    }

    /// Puts all key sets on the agenda of this pass.
    fn sweep(&mut self) {
        self.agenda.sweep(self.cx.state());
    }

    fn is_settled(&self, set: KeySet) -> bool {
        self.repair.is_settled(self.state(), set)
    }

    /// The key sets with a repair or a move in progress, in ascending order.
    fn unsettled(&self) -> impl Iterator<Item = KeySet> {
        self.rows().map(|row| row.set).filter(|&set| !self.is_settled(set))
    }

    fn moves_max(&self) -> usize {
        MOVES_MAX.max(usize::from(self.cx.ledger.cluster().sets) / SETS_PER_MOVE)
    }

    /// Whether it is worth looking for optional moves: few are in progress, and this pass is a
    /// sweep or includes a key set that has just settled.
    fn may_start_moves(&self) -> bool {
        let in_progress = self.unsettled().take(self.moves_max()).count();
        in_progress < self.moves_max() && self.rows().nth(in_progress).is_some()
    }

    /// Whether every target server of the key sets on the agenda is available.
    fn are_targets_available(&self) -> bool {
        self.rows().flat_map(|row| &row.target).all(|&it| self.state().available(it).is_some())
    }

    /// Replaces `from` with `to` in the target of `set`.
    fn move_replica(&mut self, set: KeySet, from: ServerId, to: ServerId) {
        let Some(row) = self.cx.ledger.set_mut(set) else { return };
        row.target.iter_mut().filter(|it| **it == from).for_each(|it| *it = to);
        self.cx.outbox.log(MetaEvent::Moving { set, from, to });
    }
}
