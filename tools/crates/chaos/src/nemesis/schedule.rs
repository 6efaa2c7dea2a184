//! The fault schedule, generated from a seed.
//!
//! Fault kinds, and the scenarios of disk damage, are sampled without replacement. A step is one
//! fault, or several concurrent faults. Each step is followed by a rest without faults, which is
//! often too short for the cluster to recover.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::ops::RangeInclusive;

use tandem_protocol::time::Span;
use tandem_sim::rng::Rng;

use super::disk_damage::DamageOccasion;
use super::kind::FaultKind;
use crate::nodes::{Edge, Node};
use crate::relay::Impairment;
use crate::shuffle_bag::ShuffleBag;

/// The action of a fault.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum FaultAction {
    /// Impairs edges; with `flap`, they are alternately impaired and free for this long.
    Impair { edges: Vec<Edge>, impairment: Impairment, flap: Option<Span> },
    /// Kills a server and restarts it afterwards; with `wipes`, it restarts without its data.
    Kill { server: u8, wipes: bool },
    /// Pauses a process.
    Pause { node: Node },
    /// Kills the metaserver, and starts it again at the end.
    KillMeta,
    /// A graceful rolling restart.
    Restart,
    /// An admin request of the fault's kind, which is reverted afterwards.
    Move { server: u8 },
    /// Damages files of a server, or of the metaserver on its host. The seed determines how.
    Damage { server: u8, occasion: DamageOccasion, seed: u64 },
}

/// What else happens to a host whose disk is damaged.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum DamageScenario {
    Running,
    Paused,
    Stopped,
    /// It has returned with an empty disk, and is being resynced.
    EmptyDisk,
    /// Every key set gains a replica, so its server is both a source and a target of resyncs.
    MoreCopies,
}

impl DamageScenario {
    const ALL: [DamageScenario; 5] = [
        DamageScenario::Running,
        DamageScenario::Paused,
        DamageScenario::Stopped,
        DamageScenario::EmptyDisk,
        DamageScenario::MoreCopies,
    ];

    fn occasion(self) -> DamageOccasion {
        match self {
            DamageScenario::Running | DamageScenario::Paused => DamageOccasion::Running,
            DamageScenario::Stopped => DamageOccasion::Stopped,
            DamageScenario::EmptyDisk | DamageScenario::MoreCopies => DamageOccasion::Resync,
        }
    }
}

/// A fault of a step.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct PlannedFault {
    pub kind: FaultKind,
    /// Time since the start of the step.
    pub at: Span,
    pub lasts: Span,
    /// The fault and its target, as text.
    pub label: String,
    pub action: FaultAction,
}

impl PlannedFault {
    /// A fault at the start of its step.
    fn new(kind: FaultKind, lasts: Span, label: String, action: FaultAction) -> PlannedFault {
        PlannedFault { kind, at: Span::ZERO, lasts, label, action }
    }

    /// The server whose replicas the fault destroys.
    pub fn victim(&self) -> Option<u8> {
        match self.action {
            FaultAction::Kill { server, wipes: true } => Some(server),
            FaultAction::Kill { wipes: false, .. }
            | FaultAction::Impair { .. }
            | FaultAction::Pause { .. }
            | FaultAction::KillMeta
            | FaultAction::Move { .. }
            | FaultAction::Damage { .. }
            | FaultAction::Restart => None,
        }
    }

    /// The server on whose host the fault damages files.
    pub fn damaged(&self) -> Option<u8> {
        if let FaultAction::Damage { server, .. } = self.action { Some(server) } else { None }
    }

    /// Whether the fault kills `server`, with or without its data.
    fn kills(&self, server: u8) -> bool {
        matches!(self.action, FaultAction::Kill { server: killed, .. } if killed == server)
    }
}

/// A group of faults, and the rest after them.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct FaultStep {
    pub faults: Vec<PlannedFault>,
    pub storm: bool,
    pub rest: Span,
}

/// The possible targets.
#[derive(Clone, Copy, Debug)]
pub struct FaultTargets {
    pub servers: u8,
    pub clients: u8,
    /// How many servers may lose their data before full redundancy is restored.
    pub kills: u8,
    /// Whether a killed server keeps its disk, unless the fault removes it.
    pub durable: bool,
    /// Whether the metaservers run on the hosts of servers, and not on `Node::Meta`.
    pub shared_hosts: bool,
}

/// An endless schedule.
pub struct Schedule {
    rng: Rng,
    targets: FaultTargets,
    kinds: ShuffleBag<FaultKind>,
    /// The scenarios of each kind of damage.
    scenarios: BTreeMap<FaultKind, ShuffleBag<DamageScenario>>,
}

impl Schedule {
    pub fn new(seed: u64, targets: FaultTargets, kinds: Vec<FaultKind>) -> Schedule {
        let kinds = ShuffleBag::new(&kinds);
        Schedule { rng: Rng::new(seed), targets, kinds, scenarios: BTreeMap::new() }
    }

    /// The next step.
    pub fn step(&mut self) -> FaultStep {
        let kind = self.kinds.draw(&mut self.rng);
        let faults = match kind {
            FaultKind::Storm => self.storm(),
            FaultKind::Kill => self.kills(),
            FaultKind::Floor => self.kills_at_a_high_floor(),
            FaultKind::Disk | FaultKind::MetaDisk => self.damage(kind),
            other => vec![self.one(other)],
        };
        FaultStep { faults, storm: kind == FaultKind::Storm, rest: self.span(200, 3_000) }
    }

    /// The floor is raised just before the kills, and lowered while the servers may be down.
    fn kills_at_a_high_floor(&mut self) -> Vec<PlannedFault> {
        let mut faults = vec![self.one(FaultKind::Floor)];
        faults.extend(self.kills());
        faults
    }

    /// Damages a running, stopped or resynced server. The other faults of the step do not make the
    /// cluster continue without the intact replicas.
    fn damage(&mut self, kind: FaultKind) -> Vec<PlannedFault> {
        let all = || ShuffleBag::new(&DamageScenario::ALL);
        let scenario = self.scenarios.entry(kind).or_insert_with(all).draw(&mut self.rng);
        let (server, occasion) = (self.server(), scenario.occasion());
        let action = FaultAction::Damage { server, occasion, seed: self.rng.next_u64() };
        let mut damage = self.planned(kind, 0..=0, format!("server {server}"), action);
        let mut faults = Vec::new();
        let soon = Span::from_millis(1);
        match scenario {
            DamageScenario::Running => {}
            DamageScenario::Paused => {
                faults.push(self.pause(FaultKind::Pause, Node::Server(server)));
            }
            DamageScenario::Stopped => {
                damage.at = soon;
                let mut kill = self.kill(server, false);
                kill.lasts = kill.lasts.max(damage.at);
                faults.push(kill);
            }
            DamageScenario::EmptyDisk => {
                let kill = self.kill(server, true);
                damage.at = kill.lasts + soon;
                faults.push(kill);
            }
            DamageScenario::MoreCopies => {
                damage.at = soon;
                faults.push(self.one(FaultKind::Copies));
            }
        }
        let mut others = vec![FaultKind::Delay, FaultKind::Duplicate, FaultKind::Rebalance];
        // These could prevent a resync, or leave the choice of a survivor open after a pause.
        if matches!(scenario, DamageScenario::Running | DamageScenario::Stopped) {
            others.push(FaultKind::Drain);
            if !self.targets.shared_hosts {
                others.extend([FaultKind::KillMeta, FaultKind::PauseMeta]);
            }
        }
        if let Some(&other) = others.get(self.rng.below(others.len() as u64 + 1) as usize) {
            faults.push(self.one(other));
        }
        std::iter::once(damage).chain(faults).collect()
    }

    fn span(&mut self, low_ms: u64, high_ms: u64) -> Span {
        Span::from_millis(self.rng.between(low_ms, high_ms))
    }

    fn server(&mut self) -> u8 {
        self.rng.between(1, u64::from(self.targets.servers)) as u8
    }

    fn one(&mut self, kind: FaultKind) -> PlannedFault {
        match kind {
            FaultKind::Cut => self.cut(),
            FaultKind::Flap => self.flap(),
            FaultKind::Isolate => self.isolate(),
            FaultKind::Loss
            | FaultKind::Delay
            | FaultKind::Duplicate
            | FaultKind::Corrupt
            | FaultKind::Rate => self.degrade_links(kind),
            FaultKind::Pause => {
                let server = self.server();
                self.pause(FaultKind::Pause, Node::Server(server))
            }
            FaultKind::PauseMeta => self.pause(FaultKind::PauseMeta, Node::Meta),
            FaultKind::KillMeta => self.kill_meta(),
            FaultKind::Floor => {
                let action = FaultAction::Move { server: self.server() };
                self.planned(kind, 500..=3_000, "all replicas".to_owned(), action)
            }
            FaultKind::Drain | FaultKind::Join | FaultKind::Copies | FaultKind::Rebalance => {
                let server = self.server();
                let action = FaultAction::Move { server };
                let target = if kind == FaultKind::Copies {
                    "one more".to_owned()
                } else {
                    format!("server {server}")
                };
                self.planned(kind, 500..=6_000, target, action)
            }
            FaultKind::Kill | FaultKind::Restart | FaultKind::Storm => {
                let label = "restart every server in turn".to_owned();
                PlannedFault::new(FaultKind::Restart, Span::ZERO, label, FaultAction::Restart)
            }
            FaultKind::Disk | FaultKind::MetaDisk => unreachable!("damage is a step of its own"),
            FaultKind::Power => unreachable!("power cuts go by rounds, not by a schedule"),
        }
    }

    /// A pair of nodes: every kind of pair is equally likely.
    fn pair(&mut self) -> (Node, Node) {
        let server = self.server();
        match self.rng.below(if self.targets.shared_hosts { 2 } else { 3 }) {
            0 if self.targets.servers > 1 => {
                let skip = self.rng.between(1, u64::from(self.targets.servers) - 1) as u8;
                let other = (server - 1 + skip) % self.targets.servers + 1;
                (Node::Server(server), Node::Server(other))
            }
            1 => {
                let client = self.rng.between(1, u64::from(self.targets.clients)) as u8;
                (Node::Client(client), Node::Server(server))
            }
            _ => (Node::Server(server), Node::Meta),
        }
    }

    /// One or both directions of a random link, and a label.
    fn link(&mut self) -> (Vec<Edge>, String) {
        let (a, b) = self.pair();
        match self.rng.below(3) {
            0 => (vec![Edge::new(a, b)], format!("{a} -> {b}")),
            1 => (vec![Edge::new(b, a)], format!("{b} -> {a}")),
            _ => (Edge::both(a, b).to_vec(), format!("{a} <-> {b}")),
        }
    }

    fn cut(&mut self) -> PlannedFault {
        let (edges, text) = self.link();
        let action = FaultAction::Impair { edges, impairment: Impairment::CUT, flap: None };
        self.planned(FaultKind::Cut, 500..=6_000, text, action)
    }

    fn flap(&mut self) -> PlannedFault {
        let (edges, text) = self.link();
        let half = self.span(50, 900);
        let text = format!("{text} every {} ms", half.as_millis());
        let action = FaultAction::Impair { edges, impairment: Impairment::CUT, flap: Some(half) };
        self.planned(FaultKind::Flap, 2_000..=6_000, text, action)
    }

    fn isolate(&mut self) -> PlannedFault {
        let node = match self.rng.below(5) {
            0 if !self.targets.shared_hosts => Node::Meta,
            1 => Node::Client(self.rng.between(1, u64::from(self.targets.clients)) as u8),
            _ => Node::Server(self.server()),
        };
        let edges = self.edges_of(node);
        let action = FaultAction::Impair { edges, impairment: Impairment::CUT, flap: None };
        self.planned(FaultKind::Isolate, 500..=6_000, node.to_string(), action)
    }

    /// Packet loss, delay, duplication, corruption or a rate limit, at one node or everywhere.
    fn degrade_links(&mut self, kind: FaultKind) -> PlannedFault {
        let (edges, target) = if self.rng.below(2) == 0 {
            let server = Node::Server(self.server());
            (self.edges_of(server), server.to_string())
        } else {
            (self.edges_of_all(), "all".to_owned())
        };
        let mut impairment = Impairment::default();
        let mut text = target;
        // Writing to a string cannot fail.
        let _ = match kind {
            FaultKind::Delay => {
                impairment.delay = self.span(0, 40);
                impairment.jitter = self.span(1, 60);
                let (least, most) = (impairment.delay.as_millis(), impairment.jitter.as_millis());
                write!(text, ": {least} to {} ms late", least + most)
            }
            FaultKind::Duplicate => {
                impairment.duplicate_ppm = self.percent(5, 50);
                impairment.jitter = self.span(0, 20);
                write!(text, ": {} % twice", impairment.duplicate_ppm / 10_000)
            }
            FaultKind::Corrupt => {
                impairment.corrupt_ppm = self.percent(1, 20);
                write!(text, ": {} % corrupt", impairment.corrupt_ppm / 10_000)
            }
            FaultKind::Rate => {
                let kib = self.rng.between(24, 400);
                impairment.bytes_per_s = Some(kib << 10);
                write!(text, ": {kib} KiB per second")
            }
            _ => {
                impairment.loss_ppm = self.percent(1, 30);
                write!(text, ": {} % lost", impairment.loss_ppm / 10_000)
            }
        };
        let action = FaultAction::Impair { edges, impairment, flap: None };
        self.planned(kind, 2_000..=6_000, text, action)
    }

    fn percent(&mut self, low: u64, high: u64) -> u64 {
        self.rng.between(low, high) * 10_000
    }

    /// Kills one server, or several in quick succession: as many as the budget allows, or up to all
    /// if they keep their disks.
    fn kills(&mut self) -> Vec<PlannedFault> {
        let first = self.server();
        let wipes = !self.targets.durable || self.rng.below(3) == 0;
        let most = if wipes { self.targets.kills } else { self.targets.servers };
        let kills = self.rng.between(1, u64::from(most)) as u8;
        (0..kills)
            .map(|number| {
                let mut kill = self.kill((first - 1 + number) % self.targets.servers + 1, wipes);
                kill.at = if number == 0 { Span::ZERO } else { self.span(0, 900) };
                kill
            })
            .collect()
    }

    fn kill(&mut self, server: u8, wipes: bool) -> PlannedFault {
        let down = match self.rng.below(3) {
            0 => Span::ZERO,
            1 => self.span(50, 400),
            _ => self.span(500, 4_000),
        };
        let with = match (self.targets.durable, wipes) {
            (false, _) => "",
            (true, false) => " with its disk",
            (true, true) => " with an empty disk",
        };
        let label = format!("server {server}, back after {} ms{with}", down.as_millis());
        let action = FaultAction::Kill { server, wipes };
        PlannedFault::new(FaultKind::Kill, down, label, action)
    }

    fn pause(&mut self, kind: FaultKind, node: Node) -> PlannedFault {
        let lasts = match self.rng.below(3) {
            0 => self.span(160, 400),
            _ => self.span(450, 4_000),
        };
        let label = format!("{node} for {} ms", lasts.as_millis());
        PlannedFault::new(kind, lasts, label, FaultAction::Pause { node })
    }

    fn kill_meta(&mut self) -> PlannedFault {
        let lasts = self.span(0, 4_000);
        let label = format!("back after {} ms", lasts.as_millis());
        PlannedFault::new(FaultKind::KillMeta, lasts, label, FaultAction::KillMeta)
    }

    /// Kills, followed shortly by faults of the kinds that destroy no replica.
    fn storm(&mut self) -> Vec<PlannedFault> {
        let mut faults = self.kills();
        let mut others = Vec::from_iter((!self.targets.shared_hosts).then(|| self.kill_meta()));
        let alive =
            (1..=self.targets.servers).filter(|it| faults.iter().all(|kill| !kill.kills(*it)));
        let alive: Vec<u8> = alive.collect();
        if let Some(&server) = self.rng.pick(&alive) {
            others.push(self.pause(FaultKind::Pause, Node::Server(server)));
        }
        others.push(self.cut());
        for kind in [FaultKind::Loss, FaultKind::Delay, FaultKind::Duplicate, FaultKind::Corrupt] {
            others.push(self.degrade_links(kind));
        }
        for mut fault in others {
            fault.at = self.span(0, 1_500);
            faults.push(fault);
        }
        faults
    }

    fn planned(
        &mut self,
        kind: FaultKind,
        ms: RangeInclusive<u64>,
        label: String,
        action: FaultAction,
    ) -> PlannedFault {
        PlannedFault::new(kind, self.span(*ms.start(), *ms.end()), label, action)
    }

    /// All edges to and from a node, except those of the observer.
    fn edges_of(&self, node: Node) -> Vec<Edge> {
        let others = self.nodes().into_iter().filter(|&it| it != node);
        others.flat_map(|other| Edge::both(node, other)).collect()
    }

    fn edges_of_all(&self) -> Vec<Edge> {
        let nodes = self.nodes();
        nodes
            .iter()
            .flat_map(|&from| nodes.iter().map(move |&to| Edge::new(from, to)))
            .filter(|it| it.from != it.to)
            .collect()
    }

    fn nodes(&self) -> Vec<Node> {
        let all = Node::all(self.targets.servers, self.targets.clients);
        all.into_iter().filter(|&it| it != Node::Observer).collect()
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a seed determines the schedule, every kind occurs, and the observer is never affected.
    //! Method: generate schedules and inspect their steps.

    use std::collections::BTreeSet;

    use super::*;

    const TARGETS: FaultTargets =
        FaultTargets { servers: 3, clients: 3, kills: 1, durable: true, shared_hosts: false };

    fn steps(seed: u64, count: usize) -> Vec<FaultStep> {
        let mut schedule = Schedule::new(seed, TARGETS, FaultKind::ALL.to_vec());
        (0..count).map(|_| schedule.step()).collect()
    }

    #[test]
    fn a_seed_gives_one_schedule() {
        assert_eq!(steps(7, 100), steps(7, 100));
        assert_ne!(steps(7, 100), steps(8, 100));
    }

    #[test]
    fn every_kind_occurs_once_per_round() {
        for seed in 0..20 {
            let first = steps(seed, FaultKind::ALL.len());
            let storms = first.iter().filter(|it| it.storm).count();
            let singles = first.iter().filter(|it| !it.storm);
            let kinds: BTreeSet<FaultKind> = singles.map(|it| it.faults[0].kind).collect();
            assert_eq!((storms, kinds.len()), (1, FaultKind::ALL.len() - 1));
        }
    }

    #[test]
    fn five_rounds_damage_servers_and_metaservers_on_every_occasion() {
        for seed in 0..20 {
            let occasion_of = |fault: PlannedFault| match fault.action {
                FaultAction::Damage { occasion, .. } => Some((fault.kind, occasion)),
                _ => None,
            };
            let faults = steps(seed, 5 * FaultKind::ALL.len()).into_iter().flat_map(|it| it.faults);
            assert_eq!(BTreeSet::from_iter(faults.filter_map(occasion_of)).len(), 2 * 3);
        }
    }

    #[test]
    fn the_observer_is_never_affected() {
        for planned in steps(7, 500).iter().flat_map(|it| &it.faults) {
            if let FaultAction::Impair { edges, .. } = &planned.action {
                assert!(!edges.is_empty());
                for edge in edges {
                    assert!(edge.from != edge.to, "{planned:?}");
                    assert!(edge.from != Node::Observer && edge.to != Node::Observer);
                }
            }
        }
    }

    #[test]
    fn a_step_destroys_replicas_first_and_within_the_budget() {
        for (kills, durable) in [(1, false), (2, false), (1, true), (2, true)] {
            let mut schedule = Schedule::new(
                7,
                FaultTargets { kills, durable, ..TARGETS },
                FaultKind::ALL.to_vec(),
            );
            let (mut most_lost, mut most_killed) = (0, 0);
            for step in (0..500).map(|_| schedule.step()) {
                let victims: Vec<u8> =
                    step.faults.iter().filter_map(PlannedFault::victim).collect();
                let killed = (1..=TARGETS.servers)
                    .map(|server| step.faults.iter().filter(|it| it.kills(server)).count());
                let killed: Vec<usize> = killed.collect();
                assert!(killed.iter().all(|&times| times <= 1), "{step:?}");
                most_lost = most_lost.max(victims.len());
                most_killed = most_killed.max(killed.iter().sum());
                if !victims.is_empty() {
                    // A higher floor affects no replica, and damage only the destroyed one.
                    let kind = step.faults[0].kind;
                    let skips = kind == FaultKind::Floor || kind.is_damage();
                    let first = &step.faults[usize::from(skips)];
                    assert!(first.victim().is_some() && first.at == Span::ZERO, "{step:?}");
                }
            }
            assert_eq!(most_lost, usize::from(kills));
            assert_eq!(most_killed, usize::from(if durable { TARGETS.servers } else { kills }));
        }
    }

    #[test]
    fn every_kind_of_pair_is_cut_each_way_and_both() {
        let mut seen = BTreeSet::new();
        for planned in steps(7, 2_000).iter().flat_map(|it| &it.faults) {
            let FaultAction::Impair { edges, .. } = &planned.action else { continue };
            if planned.kind == FaultKind::Cut {
                let rank = |it: Node| match it {
                    Node::Meta => 0,
                    Node::Server(_) => 1,
                    Node::Client(_) => 2,
                    Node::Sidecar(_)
                    | Node::Contender(_)
                    | Node::Application(_)
                    | Node::Observer => 3,
                };
                seen.insert((rank(edges[0].from), rank(edges[0].to), edges.len()));
            }
        }
        // Server to server, one way and both ways; to and from the metaserver and clients, and both
        // ways.
        assert_eq!(seen.len(), 8, "{seen:?}");
    }
}
