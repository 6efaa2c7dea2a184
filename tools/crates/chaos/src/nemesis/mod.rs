//! The nemesis injects the faults of the schedule, within the budget of faults.
//!
//! ```text
//!   step -> (destroys copies? heal, wait until whole, ask the budget) -> strike ... end -> rest
//! ```
//!
//! If the cluster does not get all its copies back in time although no fault is in force, the run
//! fails. So every wait before a kill is a check of liveness.

mod budget;
mod kind;
pub mod power;
mod schedule;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tandem_local::{Role, wait};
use tandem_os::clock;
use tandem_protocol::message::{ClusterRequest, ElasticRequest, Membership};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, ServerId};

use crate::cluster::Stage;
use crate::disks::Disks;
use crate::load::Load;
use crate::nodes::Node;
use crate::observer::Observer;
use crate::relay::{Board, FaultId};
use crate::timeline::{Record, Timeline};
use crate::verdict::Verdict;

pub use budget::is_whole;
pub use kind::Kind;
pub use power::{Cuts, Harm, Power};
pub use schedule::{Action, Cast, Planned, Schedule, Step};

/// How long an undisturbed cluster may take until every key set has all its copies.
pub const WHOLE: Duration = Duration::from_secs(60);

/// How long a server may take to stop in order.
const STOPPED: Duration = Duration::from_secs(60);

/// The longest sleep between two checks of the time and of `stop`.
const NAP: Span = Span::from_millis(20);

/// Injects the faults of a schedule.
pub struct Nemesis {
    pub stage: Stage,
    pub board: Board,
    pub observer: Observer,
    pub timeline: Timeline,
    pub verdict: Verdict,
    /// The start of the times in the output.
    pub origin: Time,
    pub stop: Arc<AtomicBool>,
}

/// A fault of the current step.
struct Struck<'a> {
    planned: &'a Planned,
    begin: Time,
    end: Time,
    record: usize,
    imposed: Option<FaultId>,
    /// When a flapping link changes next.
    turn: Option<Time>,
}

impl Nemesis {
    /// Injects faults until `end`. Afterwards all processes run on a good network.
    ///
    /// # Errors
    /// The undisturbed cluster does not get all its copies back, or a process cannot be controlled.
    pub fn run(&self, mut schedule: Schedule, end: Time) -> Result<()> {
        while clock::now() < end && !self.stop.load(Ordering::Relaxed) {
            let step = schedule.step();
            self.step(&step, end)?;
            self.sleep_until((clock::now() + step.rest).min(end));
        }
        self.board.heal();
        Ok(())
    }

    /// Cuts the power `rounds` times. Afterwards all processes run.
    ///
    /// # Errors
    /// The cluster does not recover, or a process cannot be controlled.
    pub fn cut_power(
        &self,
        load: &Load,
        disks: Option<&Disks>,
        harm: Harm,
        rounds: u16,
        seed: u64,
    ) -> Result<Cuts> {
        let (stage, observer) = (self.stage.clone(), self.observer.clone());
        let (timeline, origin) = (self.timeline.clone(), self.origin);
        let (verdict, stop) = (self.verdict.clone(), self.stop.clone());
        let power = Power { stage, observer, timeline, verdict, origin, stop, load, disks, harm };
        power.run(rounds, seed)
    }

    fn step(&self, step: &Step, end: Time) -> Result<()> {
        let victims: Vec<u8> = step.faults.iter().filter_map(Planned::victim).collect();
        if !victims.is_empty() {
            self.until_killable(&victims)?;
        }
        if matches!(step.faults.first(), Some(Planned { action: Action::Restart, .. })) {
            return self.restart(&step.faults[0], end);
        }
        let mut waiting: Vec<&Planned> = step.faults.iter().collect();
        waiting.sort_by_key(|it| it.at);
        waiting.reverse();
        let mut struck: Vec<Struck<'_>> = Vec::new();
        let begin = clock::now();
        loop {
            let now = clock::now();
            while let Some(planned) = waiting.pop_if(|it| begin + it.at <= now) {
                struck.push(self.strike(planned, step.storm)?);
            }
            for fault in &mut struck {
                self.flap(fault, now);
            }
            for over in struck.extract_if(.., |it| it.end <= now) {
                self.end(&over)?;
            }
            let stopped = self.stop.load(Ordering::Relaxed);
            if stopped || (waiting.is_empty() && struck.is_empty()) {
                return struck.iter().try_for_each(|it| self.end(it));
            }
            let next = struck.iter().flat_map(|it| [Some(it.end), it.turn]).flatten();
            let next = next.chain(waiting.last().map(|it| begin + it.at)).min().unwrap_or(now);
            self.sleep_until(next.min(now + NAP));
        }
    }

    /// Waits until the budget allows killing `victims`.
    fn until_killable(&self, victims: &[u8]) -> Result<()> {
        wait::until("a whole cluster, undisturbed", WHOLE, || {
            let status = self.observer.status()?;
            budget::may_kill(victims, &status, &self.timeline.records(), clock::now())
        })
    }

    fn strike<'a>(&self, planned: &'a Planned, storm: bool) -> Result<Struck<'a>> {
        let (mut edges, mut nodes, mut imposed, mut turn) = (Vec::new(), Vec::new(), None, None);
        let begin = clock::now();
        match &planned.action {
            Action::Impair { edges: all, what, flap } => {
                edges.clone_from(all);
                imposed = Some(self.board.impose(all, *what));
                turn = flap.map(|half| begin + half);
            }
            Action::Kill { server, .. } => {
                nodes.push(Node::Server(*server));
                self.stage.kill(role(Node::Server(*server))?)?;
            }
            Action::KillMeta => {
                nodes.push(Node::Meta);
                self.stage.kill(Role::Meta)?;
            }
            Action::Pause { node } => {
                nodes.push(*node);
                self.stage.pause(role(*node)?)?;
            }
            Action::Move { server } => {
                nodes.push(Node::Server(*server));
                // Without enough other servers it is refused.
                self.stage.administer(&self.commands(planned.kind, *server, true))?;
            }
            Action::Restart => bail!("a restart is a step of its own"),
        }
        self.say(planned);
        let record = Record {
            kind: planned.kind,
            label: planned.label.clone(),
            begin,
            end: None,
            edges,
            nodes,
            storm,
        };
        let record = self.timeline.begin(record);
        Ok(Struck { planned, begin, end: begin + planned.lasts, record, imposed, turn })
    }

    /// What an administrator asks for as a move begins, or ends.
    fn commands(&self, kind: Kind, server: u8, begins: bool) -> Vec<ClusterRequest> {
        let (server, config) = (ServerId(server.into()), &self.stage.config);
        match kind {
            Kind::Join => {
                let wish = if begins { Membership::Forbidden } else { Membership::Joined };
                vec![ClusterRequest::Elastic(ElasticRequest::Membership(server, wish))]
            }
            Kind::Copies => {
                let copies = config.replicas() as u16 + u16::from(begins);
                vec![ClusterRequest::SetCopies { copies }]
            }
            Kind::Rebalance if begins => {
                let sets = (0..config.key_sets()).map(KeySet);
                sets.map(|set| ClusterRequest::ChoosePrimary { set, server }).collect()
            }
            Kind::Rebalance => vec![ClusterRequest::Elastic(ElasticRequest::Rebalance)],
            _ => vec![ClusterRequest::Drain { server, drained: begins }],
        }
    }

    fn say(&self, planned: &Planned) {
        let at = clock::now().since(self.origin).as_millis() as f64 / 1_000.0;
        println!("  {at:7.1} s  {:<10} {}", planned.kind.name(), planned.label);
    }

    /// Changes a flapping link when it is due.
    fn flap(&self, fault: &mut Struck<'_>, now: Time) {
        let Action::Impair { edges, what, flap: Some(half) } = &fault.planned.action else {
            return;
        };
        if fault.turn.is_none_or(|turn| turn > now) {
            return;
        }
        fault.turn = Some(now + *half);
        fault.imposed = match fault.imposed {
            Some(imposed) => {
                self.board.lift(imposed);
                None
            }
            None => Some(self.board.impose(edges, *what)),
        };
    }

    fn end(&self, fault: &Struck<'_>) -> Result<()> {
        if let Some(imposed) = fault.imposed {
            self.board.lift(imposed);
        }
        match &fault.planned.action {
            Action::Impair { .. } | Action::Restart => {}
            Action::Kill { server, forgets } => {
                let role = role(Node::Server(*server))?;
                if *forgets {
                    self.stage.forget(role)?;
                }
                self.stage.start(role)?;
            }
            Action::KillMeta => self.stage.start(Role::Meta)?,
            Action::Pause { node } => self.stage.resume(role(*node)?)?,
            Action::Move { server } => {
                self.stage.administer(&self.commands(fault.planned.kind, *server, false))?;
            }
        }
        debug_assert!(fault.begin <= fault.end, "a fault ends after it began");
        self.timeline.end(fault.record, clock::now());
        Ok(())
    }

    /// Stops every server in order and starts it again, one after the other.
    fn restart(&self, planned: &Planned, end: Time) -> Result<()> {
        let servers: Vec<ServerId> = self.stage.config.servers().iter().map(|it| it.id).collect();
        for id in servers {
            if clock::now() >= end || self.stop.load(Ordering::Relaxed) {
                break;
            }
            let node = Node::server(id);
            let number = u8::try_from(id.0).context("arguments allow at most 9 servers")?;
            self.until_killable(&[number])?;
            let label = node.to_string();
            self.say(&Planned { label: label.clone(), ..planned.clone() });
            let record = self.timeline.begin(Record {
                kind: planned.kind,
                label,
                begin: clock::now(),
                end: None,
                edges: Vec::new(),
                nodes: vec![node],
                storm: false,
            });
            self.stage.terminate(Role::Server(id), STOPPED)?;
            self.stage.start(Role::Server(id))?;
            self.timeline.end(record, clock::now());
        }
        Ok(())
    }

    fn sleep_until(&self, until: Time) {
        while !self.stop.load(Ordering::Relaxed) {
            let left = until.0.saturating_sub(clock::now().0);
            if left == 0 {
                return;
            }
            std::thread::sleep(Duration::from(Span(left).min(NAP)));
        }
    }
}

fn role(node: Node) -> Result<Role> {
    match node {
        Node::Meta => Ok(Role::Meta),
        Node::Server(number) => Ok(Role::Server(ServerId(u16::from(number)))),
        Node::Client(_) | Node::Sidecar(_) | Node::Contender(_) | Node::Observer => {
            bail!("{node} is no process of the cluster")
        }
    }
}
