//! The random driver: it chooses the time, the kind and the victim of each fault.
//!
//! Faults have three triggers:
//!
//! - As soon as replication is complete, a server is killed or stopped, so that a run spends its
//!   time on failovers.
//! - A timer injects faults of all kinds.
//! - Milestones of the protocol trigger faults of all kinds, at one of the nodes involved.

use std::collections::BTreeSet;

use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::ServerId;

use super::application::Application;
use super::damage::DamageFaults;
use super::disasters::Disasters;
use super::idle::IdlePeriods;
use super::majority::MajorityFaults;
use super::options::{SimulationOptions, Swarm};
use super::power::PowerCuts;
use super::raises::Raises;
use super::schedule::Schedule;
use super::settings::SettingsEditor;
use super::space::SpaceFaults;
use crate::faults::{Fault, FaultCategory};
use crate::random::disk_images::Images;
use crate::random::features::Features;
use crate::rng::Rng;
use crate::stats::coverage::Milestone;
use crate::world::World;
use crate::{ClientId, Node};

/// How often the driver checks for due actions.
const POLL_INTERVAL: Span = Span::from_millis(4);

/// How long a run continues after the last fault of a script, so that its effects show.
const AFTERMATH: Span = Span::from_millis(2_000);

/// A world, and the state of the driver that causes its faults.
pub(super) struct RandomDriver<'a> {
    pub world: World,
    pub swarm: Swarm,
    pub rng: Rng,
    pub options: SimulationOptions,
    pub features: Features,
    /// For a run with power cuts.
    pub(super) power: Option<PowerCuts>,
    /// For a run in which servers fill up.
    pub(super) space_faults: Option<SpaceFaults>,
    pub(super) backpressure: Option<Schedule>,
    pub(super) evictions: Option<Schedule>,
    pub(super) damage: Option<DamageFaults>,
    /// For a run with disk rollbacks.
    pub(super) images: Option<Images>,
    /// For a run in which an administrator moves key sets.
    pub(super) moves: Option<Schedule>,
    /// For a run with several metaservers that share a store.
    pub(super) standbys: Option<Schedule>,
    /// For a run with metaservers that commit by majority.
    pub(super) majority: Option<MajorityFaults>,
    /// For a run with `rebuild`, `recover` or `revive`.
    pub(super) disasters: Option<Disasters>,
    pub(super) idle: Option<IdlePeriods>,
    pub(super) raises: Option<Raises>,
    pub(super) editor: Option<SettingsEditor>,
    pub(super) replication: Option<Schedule>,
    pub(super) application: Option<Box<dyn Application>>,
    /// Timed faults that replace the random ones: all or some faults of an earlier run.
    pub script: Option<std::vec::IntoIter<(Time, Fault)>>,
    pub(super) last_injected_at: Time,
    pub observe: &'a mut dyn FnMut(&mut World),
    pub failovers: u64,
    /// The number of key sets in which one server's history was made to diverge.
    pub(super) diverged: u64,
    /// The number of failovers and power cuts for which clients were granted operations.
    pub(super) granted_for: u64,
    pub(super) clients: Vec<ClientId>,
    /// When nodes that are down are started again.
    pub(super) starts: Vec<(Node, Time)>,
    /// The servers that remain in a rolling restart.
    pub(super) rolling: Vec<ServerId>,
    /// A server that is not started again.
    pub(super) lost_server: Option<ServerId>,
}

impl RandomDriver<'_> {
    /// Runs one event, after the script's faults that precede it.
    fn step(&mut self) -> bool {
        if let Some(script) = &mut self.script {
            let next = self.world.next_time();
            while let Some(&(at, fault)) = script.as_slice().first()
                && next.is_none_or(|next| next > at)
            {
                script.next();
                self.world.pass_to(at);
                self.world.inject(fault);
                self.last_injected_at = at;
            }
        }
        let more = self.world.step();
        if let Some(application) = &mut self.application {
            application.on_event(&mut self.world);
        }
        (self.observe)(&mut self.world);
        more
    }

    /// How often the metaserver has suspected a server.
    pub(super) fn suspicions(&self) -> u64 {
        self.world.fault_state.as_ref().map_or(0, |state| state.coverage.milestones("suspected"))
    }

    /// Runs the world for `span`.
    pub(super) fn wait_for(&mut self, span: Span) {
        let end = self.world.now() + span;
        self.wait(span + span, |world| (world.now() < end).then(|| "time stands still".to_owned()));
    }

    /// Runs the world until `done` returns no obstacle. Reaching `span` first is a violation.
    pub(super) fn wait(&mut self, span: Span, done: impl Fn(&World) -> Option<String>) {
        let end = self.world.now() + span;
        let mut next_poll = self.world.now();
        loop {
            if self.world.violation.is_some() {
                return;
            }
            if self.world.now() >= next_poll {
                next_poll = self.world.now() + POLL_INTERVAL;
                self.restart_down_nodes(Span::from_millis(20));
                self.repair_losses();
                self.restore_lost_keys();
                let Some(obstacle) = done(&self.world) else { return };
                if self.world.now() >= end {
                    return self.world.violate("healed", obstacle);
                }
            }
            if !self.step() {
                // If no process runs, no event is due, and time does not advance to the next start.
                let Some((node, _)) = self.starts.pop() else {
                    return self.world.violate("healed", "nothing happens any more".to_owned());
                };
                self.world.inject(Fault::Start(node));
            }
            self.take_milestones(false);
        }
    }

    /// Injects faults until the requested number of failovers or power cuts is reached.
    pub(super) fn run_fault_phase(&mut self) {
        let end = self.world.now() + self.options.fault_phase_max;
        let mut next_poll = self.world.now();
        let (mut next_loss, mut next_other) = (next_poll, next_poll);
        while !self.has_enough()
            && self.world.now() < end
            && self.world.violation.is_none()
            && !self.is_script_over()
        {
            let now = self.world.now();
            if now >= next_poll {
                next_poll = now + POLL_INTERVAL;
                self.restart_down_nodes(self.swarm.down_max);
                self.repair_losses();
                self.restore_lost_keys();
                self.toggle_idle_if_due();
                if self.script.is_none() && !self.are_faults_paused() {
                    self.cut_power_if_due();
                    self.change_space_if_due();
                    self.change_resync_capacity_if_due();
                    self.evict_if_due();
                    self.damage_if_due();
                    self.move_if_due();
                    self.raise_if_due();
                    self.edit_settings_if_due();
                    self.edit_replication_if_due();
                    self.take_over_if_due();
                    self.fail_metaserver_if_due();
                    self.restore_image_if_due();
                    self.cause_disaster_if_due();
                    if now >= next_loss && self.world.is_fully_replicated() {
                        self.world.digest_replicas();
                        if self.power.as_mut().is_none_or(PowerCuts::allows_server_failure) {
                            self.fail_server();
                        }
                        next_loss = now + self.rng.span(Span::ZERO, self.swarm.rest_max);
                    }
                    if now >= next_other {
                        self.fault(None);
                        next_other = now + self.rng.span(Span::ZERO, self.swarm.gap_max);
                    }
                }
            }
            if !self.step() {
                break;
            }
            self.take_milestones(!self.are_faults_paused());
        }
    }

    /// Whether the requested number of failovers or power cuts is reached.
    fn has_enough(&self) -> bool {
        match &self.power {
            Some(power) => power.is_over(),
            None => self.failovers >= self.options.failovers,
        }
    }

    /// Whether all faults of a script were injected, and their effects had time to show.
    fn is_script_over(&self) -> bool {
        self.script.as_ref().is_some_and(|script| script.as_slice().is_empty())
            && self.world.now().since(self.last_injected_at) > AFTERMATH
    }

    fn take_milestones(&mut self, aim: bool) {
        for milestone in std::mem::take(&mut self.world.milestones) {
            if let Some(fault_state) = &mut self.world.fault_state {
                fault_state.coverage.milestone(milestone.name);
            }
            match milestone.name {
                "lost" if !self.world.fault_state.as_ref().is_some_and(|it| it.may_lose_sets) => {
                    let message = "a key set is lost within the budget of faults";
                    self.world.violate("kept", message.to_owned());
                }
                "promoted" | "removed" => {
                    self.failovers += 1;
                }
                _ => {}
            }
            // These milestones are frequent, so each one triggers a fault less often.
            let share = match milestone.name {
                "acknowledged" => 10,
                "prepared" | "committed" | "resolved" | "lease ended" => 4,
                _ => 1,
            };
            if aim && self.script.is_none() && self.rng.chance(self.swarm.aim_ppm / share) {
                self.fault(Some(&milestone));
            }
            if aim && self.script.is_none() {
                self.cut_power_at_milestone();
            }
        }
        let earned = self.failovers + self.power.as_ref().map_or(0, |power| power.cuts);
        if self.granted_for < earned {
            self.grant_operations(earned - self.granted_for);
            self.granted_for = earned;
        }
    }

    /// Restarts servers and the metaserver, a random delay after they went down.
    fn restart_down_nodes(&mut self, down_max: Span) {
        let world = &self.world;
        let all_run = world.meta.running.is_some()
            && world.metaservers.is_none()
            && world.servers.values().all(|it| it.running.is_some());
        if self.script.is_some() || (all_run && self.starts.is_empty()) {
            return;
        }
        let now = self.world.now();
        let servers = self.world.servers.keys().copied().filter(|&it| Some(it) != self.lost_server);
        let nodes: Vec<Node> = servers.map(Node::Server).collect();
        for node in nodes.into_iter().chain(self.world.needed_metaserver_nodes()) {
            let known = self.starts.iter().position(|(it, _)| *it == node);
            if self.world.alive_at(node).is_some() {
                if let Some(known) = known {
                    self.starts.swap_remove(known);
                }
                continue;
            }
            // With `spawn` the metaserver starts its servers itself, but not those that left.
            let spawn_wait = match node {
                Node::Server(_) if self.world.settings.spawn => Span::from_millis(1_500),
                _ => Span::ZERO,
            };
            match known.map(|known| self.starts[known].1) {
                None => {
                    let at = now + spawn_wait + self.rng.span(Span::from_millis(2), down_max);
                    self.starts.push((node, at));
                }
                Some(at) if at <= now => self.world.inject(Fault::Start(node)),
                Some(_) => {}
            }
        }
    }

    /// Kills, wipes or stops a server. Called when replication is complete.
    fn fail_server(&mut self) {
        if let Some(server) = self.rolling.pop() {
            return self.world.inject(Fault::Stop(server));
        }
        let servers = self.world.server_ids();
        let Some(server) = self.victim() else { return };
        let kinds =
            [FaultCategory::Kill, FaultCategory::Wipe, FaultCategory::Crash, FaultCategory::Stop];
        let shares = kinds.map(|kind| self.share(kind));
        match kinds[self.rng.weighted(&shares)] {
            FaultCategory::Wipe if self.world.settings.durable => {
                self.world.inject(Fault::Wipe(server))
            }
            FaultCategory::Crash => {
                let effects = self.rng.below(12) as u32;
                self.world.inject(Fault::KillSoon(Node::Server(server), effects));
            }
            // One server, or all of them one after another.
            FaultCategory::Stop => {
                self.rolling = if self.rng.chance(500_000) { servers } else { vec![server] };
            }
            _ => self.world.inject(Fault::Kill(Node::Server(server))),
        }
    }

    /// Picks a server. Each role is equally likely, so that rare roles get their share of faults.
    fn victim(&mut self) -> Option<ServerId> {
        let servers = self.world.server_ids();
        let roles = |&server: &ServerId| self.world.roles(Node::Server(server));
        let present: BTreeSet<_> = servers.iter().flat_map(roles).collect();
        let present: Vec<_> = present.into_iter().collect();
        let Some(&role) = self.rng.pick(&present) else {
            return self.rng.pick(&servers).copied();
        };
        let roles = |&server: &ServerId| self.world.roles(Node::Server(server));
        let fitting: Vec<_> = servers.into_iter().filter(|it| roles(it).contains(&role)).collect();
        self.rng.pick(&fitting).copied()
    }

    fn share(&self, kind: FaultCategory) -> u64 {
        let index = FaultCategory::ALL.iter().position(|it| *it == kind);
        index.map_or(0, |index| self.swarm.shares[index])
    }

    /// Injects a random fault, at one of the milestone's nodes if there is a milestone.
    fn fault(&mut self, milestone: Option<&Milestone>) {
        let servers = self.world.server_ids();
        let Some(any) = self.victim() else { return };
        let aimed = milestone.and_then(|milestone| self.rng.pick(&milestone.nodes).copied());
        let meta = self.rng.chance(self.swarm.meta_ppm);
        let node = match aimed {
            Some(node) => node,
            None if meta => Node::Meta,
            None => Node::Server(any),
        };
        let node = self.world.resolve(node);
        let metaservers = self.world.needed_metaserver_nodes();
        let everyone = servers.iter().copied().map(Node::Server).chain(metaservers);
        let others: Vec<_> = everyone.filter(|&it| it != node).collect();
        let other = self.rng.pick(&others).copied().unwrap_or(Node::Meta);
        let fault = self.draw(node, any, other);
        // Inject the fault during the targeted step, or shortly after it.
        if self.rng.chance(600_000) {
            self.world.inject(fault);
        } else {
            let soon = self.rng.span(Span::ZERO, Span::from_millis(3));
            self.world.schedule_fault(soon, fault);
        }
        let cut = Span::from_millis(4) + self.rng.span(Span::from_millis(5), self.swarm.cut_max);
        match fault {
            Fault::Cut(from, to) | Fault::CutBoth(from, to) => {
                self.world.schedule_fault(cut, Fault::Mend(from, to));
            }
            Fault::Isolate(_) => self.world.schedule_fault(cut, Fault::MendAll),
            _ => {}
        }
    }

    fn draw(&mut self, node: Node, any: ServerId, other: Node) -> Fault {
        let kind = FaultCategory::ALL[self.rng.weighted(&self.swarm.shares)];
        let server = match node {
            Node::Server(server) => server,
            Node::Meta | Node::Deposed | Node::Metaserver(_) | Node::Client(_) => any,
        };
        let frozen = self.rng.span(Span::from_millis(5), self.swarm.freeze_max);
        let effects = self.rng.below(12) as u32;
        match kind {
            FaultCategory::Wipe if self.world.settings.durable => Fault::Wipe(server),
            FaultCategory::Kill | FaultCategory::Wipe => Fault::Kill(node),
            FaultCategory::Crash => Fault::KillSoon(node, effects),
            FaultCategory::Freeze => Fault::Freeze(node, frozen),
            FaultCategory::CutOneWay if self.rng.chance(500_000) => Fault::Cut(node, other),
            FaultCategory::CutOneWay => Fault::Cut(other, node),
            FaultCategory::CutBothWays => Fault::CutBoth(node, other),
            FaultCategory::Flap => {
                let span = self.rng.span(Span::from_millis(1), Span::from_millis(60));
                Fault::Flap(node, other, span, 1 + effects)
            }
            FaultCategory::Isolate => Fault::Isolate(node),
            FaultCategory::Stop => Fault::Stop(server),
            FaultCategory::Stall => Fault::Stall(server, frozen),
        }
    }
}
