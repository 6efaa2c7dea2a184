//! The nemesis: injects the scheduled faults, within the fault budget.
//!
//! ```text
//!   step -> (destroys replicas? wait until healthy and within budget) -> inject ... heal -> rest
//! ```
//!
//! The run fails if the cluster does not regain full redundancy in time while no fault is active.
//! Every wait before a kill is therefore a liveness check.

mod budget;
pub mod disk_damage;
mod kind;
pub mod lasting;
pub mod power;
mod schedule;

use std::num::NonZeroU16;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tandem_local::{Role, wait};
use tandem_os::clock;
use tandem_protocol::message::{ClusterRequest, ElasticRequest, Membership, ReplicationChange};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, ServerId};

use self::disk_damage::DiskDamager;
use crate::cluster::ChaosCluster;
use crate::failures::FailureLog;
use crate::nodes::Node;
use crate::observer::Observer;
use crate::relay::{FaultId, NetworkFaults};
use crate::summary::seconds;
use crate::timeline::{FaultRecord, Timeline};

pub use budget::is_healthy;
pub use kind::FaultKind;
pub use power::{ExtraDamage, PowerCutStats, PowerCutter};
pub use schedule::{FaultAction, FaultStep, FaultTargets, PlannedFault, Schedule};

/// How long a cluster without faults may take to regain full redundancy.
pub const HEALTH_TIMEOUT: Duration = Duration::from_secs(60);

/// The timeout of a graceful stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// The longest sleep within a step, whose faults may wait for each other.
const POLL: Span = Span::from_millis(20);

/// Injects the faults of a schedule.
pub struct Nemesis {
    pub cluster: ChaosCluster,
    pub network: NetworkFaults,
    pub observer: Observer,
    pub timeline: Timeline,
    pub failure_log: FailureLog,
    /// Set if the run damages disks.
    pub damager: Option<DiskDamager>,
    /// The start of the times in the output.
    pub origin: Time,
}

/// A fault of the current step.
struct ActiveFault<'a> {
    planned: &'a PlannedFault,
    begin: Time,
    end: Time,
    record: usize,
    imposed: Option<FaultId>,
    /// When a flapping link changes next.
    next_flap: Option<Time>,
}

/// Whether `planned` is damage to a server that has yet to return with an empty disk.
fn awaits_restart(planned: &PlannedFault, active: &[ActiveFault<'_>]) -> bool {
    let is_down = |server| active.iter().any(|fault| fault.planned.victim() == Some(server));
    planned.damaged().is_some_and(is_down)
}

impl Nemesis {
    /// Injects faults until `end`. Afterwards all processes are running and the network is healed.
    ///
    /// # Errors
    /// The cluster does not regain full redundancy, or a process cannot be controlled.
    pub fn run(&self, mut schedule: Schedule, end: Time) -> Result<()> {
        while clock::now() < end {
            let step = schedule.step();
            self.step(&step, end)?;
            if step.faults.iter().any(|fault| fault.damaged().is_some()) {
                disk_damage::await_repair(&self.cluster, &self.observer)?;
            }
            sleep_until((clock::now() + step.rest).min(end));
        }
        self.network.heal();
        Ok(())
    }

    fn step(&self, step: &FaultStep, end: Time) -> Result<()> {
        let victims = step.faults.iter().filter_map(|it| it.victim().or(it.damaged()));
        let victims: Vec<u8> = victims.collect();
        if !victims.is_empty() {
            self.wait_until_killable(&victims)?;
        }
        if matches!(step.faults.first(), Some(PlannedFault { action: FaultAction::Restart, .. })) {
            return self.restart(&step.faults[0], end);
        }
        let mut waiting: Vec<&PlannedFault> = step.faults.iter().collect();
        waiting.sort_by_key(|it| it.at);
        waiting.reverse();
        let mut active: Vec<ActiveFault<'_>> = Vec::new();
        let begin = clock::now();
        loop {
            let now = clock::now();
            while let Some(planned) =
                waiting.pop_if(|it| begin + it.at <= now && !awaits_restart(it, &active))
            {
                active.push(self.inject(planned, step.storm)?);
            }
            for fault in &mut active {
                self.flap(fault, now);
            }
            let planned = active.iter().map(|it| it.planned).chain(waiting.iter().copied());
            let may_lack_metaserver = self.may_lack_metaserver(planned);
            let is_over = |fault: &mut ActiveFault<'_>| {
                let needs_metaserver = matches!(fault.planned.action, FaultAction::Move { .. });
                fault.end <= now && !(needs_metaserver && may_lack_metaserver)
            };
            for over in active.extract_if(.., is_over) {
                self.heal(&over)?;
            }
            if waiting.is_empty() && active.is_empty() {
                return Ok(());
            }
            let next = active.iter().flat_map(|it| [Some(it.end), it.next_flap]).flatten();
            let next = next.chain(waiting.last().map(|it| begin + it.at)).filter(|at| *at > now);
            sleep_until(next.fold(now + POLL, Time::min));
        }
    }

    /// Whether `faults` kill hosts of metaservers. An admin request must then wait, because it
    /// would block this thread, which has to restart those hosts.
    fn may_lack_metaserver<'a>(&self, mut faults: impl Iterator<Item = &'a PlannedFault>) -> bool {
        self.cluster.has_shared_hosts()
            && faults.any(|fault| matches!(fault.action, FaultAction::Kill { .. }))
    }

    /// Waits until the budget allows killing `victims`.
    fn wait_until_killable(&self, victims: &[u8]) -> Result<()> {
        wait::until("a healthy cluster without faults", HEALTH_TIMEOUT, || {
            if self.cluster.has_shared_hosts() {
                self.observer.check_voters()?;
            }
            let status = self.observer.status()?;
            budget::may_kill(victims, &status, &self.timeline.records(), clock::now())
        })
    }

    fn inject<'a>(&self, planned: &'a PlannedFault, storm: bool) -> Result<ActiveFault<'a>> {
        let mut record = FaultRecord::begin_now(planned.kind, planned.label.clone(), Vec::new());
        record.storm = storm;
        let begin = record.begin;
        let mut imposed = None;
        let mut next_flap = None;
        match &planned.action {
            &FaultAction::Damage { server, occasion, seed } => {
                record.nodes.push(Node::Server(server));
                let is_target = |role: &Role| {
                    matches!(role, Role::Server(_)) == (planned.kind == FaultKind::Disk)
                };
                let role = self.cluster.roles_on(Node::Server(server)).into_iter().find(is_target);
                let role = role.context("the host has no such process")?;
                let damager = self.damager.as_ref().context("the run damages no disks")?;
                let damage = damager.damage(role, occasion, &self.observer, seed)?;
                record.label = format!("{}, {damage}", planned.label);
            }
            FaultAction::Impair { edges, impairment, flap } => {
                record.edges.clone_from(edges);
                imposed = Some(self.network.impose(edges, *impairment));
                next_flap = flap.map(|half| begin + half);
            }
            FaultAction::Kill { server, .. } => {
                record.nodes.push(Node::Server(*server));
                self.for_each_role(Node::Server(*server), ChaosCluster::kill)?;
            }
            FaultAction::KillMeta => {
                record.nodes.push(Node::Meta);
                self.cluster.kill(Role::Meta)?;
            }
            FaultAction::Pause { node } => {
                record.nodes.push(*node);
                self.for_each_role(*node, ChaosCluster::pause)?;
            }
            FaultAction::Move { server } => {
                record.nodes.push(Node::Server(*server));
                // The request is refused if there are too few other servers.
                self.cluster.administer(&self.commands(planned.kind, *server, true))?;
            }
            FaultAction::Restart => bail!("a restart is a step of its own"),
        }
        // Any fault of a host may affect the active metaserver.
        let may_affect = planned.kind.blocks() || planned.kind.loses_packets();
        if self.cluster.has_shared_hosts() && may_affect {
            record.nodes.push(Node::Meta);
        }
        let record = self.announce(record);
        Ok(ActiveFault { planned, begin, end: begin + planned.lasts, record, imposed, next_flap })
    }

    /// The admin requests that start a data movement, or revert it.
    fn commands(&self, kind: FaultKind, server: u8, begins: bool) -> Vec<ClusterRequest> {
        let (server, config) = (ServerId(server.into()), &self.cluster.config);
        match kind {
            FaultKind::Join => {
                let membership = if begins { Membership::Forbidden } else { Membership::Joined };
                vec![ClusterRequest::SetMembership { server, membership }]
            }
            FaultKind::Copies => {
                let copies = config.replicas() as u16 + u16::from(begins);
                vec![ClusterRequest::SetCopies { copies }]
            }
            FaultKind::Floor => {
                let floor = if begins { config.replicas() } else { config.min_write_copies() };
                let floor = NonZeroU16::new(floor as u16).expect("the file allows no zero");
                let change = ReplicationChange::MinWriteCopies(floor);
                vec![ClusterRequest::SetReplication { change, dry_run: false }]
            }
            FaultKind::Rebalance if begins => {
                let sets = (0..config.key_sets()).map(KeySet);
                sets.map(|set| ClusterRequest::ChoosePrimary { set, server }).collect()
            }
            FaultKind::Rebalance => vec![ClusterRequest::Elastic(ElasticRequest::Rebalance)],
            _ => vec![ClusterRequest::Drain { server, drained: begins }],
        }
    }

    fn for_each_role(
        &self,
        node: Node,
        action: fn(&ChaosCluster, Role) -> Result<()>,
    ) -> Result<()> {
        self.cluster.roles_on(node).into_iter().try_for_each(|role| action(&self.cluster, role))
    }

    /// Prints a fault, and adds it to the timeline. Returns its number there.
    fn announce(&self, record: FaultRecord) -> usize {
        let at = seconds(clock::now().since(self.origin));
        println!("  {at:7.1} s  {:<10} {}", record.kind.name(), record.label);
        self.timeline.begin(record)
    }

    /// Toggles a flapping link when it is due.
    fn flap(&self, fault: &mut ActiveFault<'_>, now: Time) {
        let FaultAction::Impair { edges, impairment, flap: Some(half) } = &fault.planned.action
        else {
            return;
        };
        if fault.next_flap.is_none_or(|next_flap| next_flap > now) {
            return;
        }
        fault.next_flap = Some(now + *half);
        fault.imposed = match fault.imposed {
            Some(imposed) => {
                self.network.lift(imposed);
                None
            }
            None => Some(self.network.impose(edges, *impairment)),
        };
    }

    fn heal(&self, fault: &ActiveFault<'_>) -> Result<()> {
        if let Some(imposed) = fault.imposed {
            self.network.lift(imposed);
        }
        match &fault.planned.action {
            FaultAction::Impair { .. } | FaultAction::Restart | FaultAction::Damage { .. } => {}
            FaultAction::Kill { server, wipes } => {
                if *wipes {
                    self.for_each_role(Node::Server(*server), ChaosCluster::wipe_state)?;
                }
                self.for_each_role(Node::Server(*server), ChaosCluster::start)?;
            }
            FaultAction::KillMeta => self.cluster.start(Role::Meta)?,
            FaultAction::Pause { node } => self.for_each_role(*node, ChaosCluster::resume)?,
            FaultAction::Move { server } => {
                self.cluster.administer(&self.commands(fault.planned.kind, *server, false))?;
            }
        }
        debug_assert!(fault.begin <= fault.end, "a fault ends after it began");
        self.timeline.end(fault.record, clock::now());
        Ok(())
    }

    /// Performs a graceful rolling restart of all servers.
    fn restart(&self, planned: &PlannedFault, end: Time) -> Result<()> {
        let servers: Vec<ServerId> = self.cluster.config.servers().iter().map(|it| it.id).collect();
        for id in servers {
            if clock::now() >= end {
                break;
            }
            let node = Node::server(id);
            let number = u8::try_from(id.0).context("arguments allow at most 9 servers")?;
            self.wait_until_killable(&[number])?;
            let record =
                self.announce(FaultRecord::begin_now(planned.kind, node.to_string(), vec![node]));
            self.cluster.terminate(Role::Server(id), STOP_TIMEOUT)?;
            self.cluster.start(Role::Server(id))?;
            self.timeline.end(record, clock::now());
        }
        Ok(())
    }
}

fn sleep_until(until: Time) {
    std::thread::sleep(Span(until.0.saturating_sub(clock::now().0)).into());
}
