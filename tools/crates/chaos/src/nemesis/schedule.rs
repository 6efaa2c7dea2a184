//! The schedule: which faults happen when, drawn from one seed.
//!
//! Each kind comes once, in a random order, before any kind comes again. A step is the fault of one
//! kind, or several at once. After each step the network is undisturbed for a moment, which is
//! often too short for the cluster to recover.

use std::fmt::Write;

use tandem_protocol::time::Span;
use tandem_sim::rng::Rng;

use super::kind::Kind;
use crate::nodes::{Edge, Node};
use crate::relay::Impairment;

/// The action of a fault.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Action {
    /// Impairs edges; with `flap`, they are alternately impaired and free for this long.
    Impair { edges: Vec<Edge>, what: Impairment, flap: Option<Span> },
    /// Kills a server, and starts it again at the end; with `forgets` it has lost all its data.
    Kill { server: u8, forgets: bool },
    /// Pauses a process.
    Pause { node: Node },
    /// Kills the metaserver, and starts it again at the end.
    KillMeta,
    /// Stops every server in order and starts it again.
    Restart,
    /// An administrator's command of the fault's kind, which is taken back at the end.
    Move { server: u8 },
}

/// A fault of a step.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Planned {
    pub kind: Kind,
    /// Time since the start of the step.
    pub at: Span,
    pub lasts: Span,
    /// The fault and its target, as text.
    pub label: String,
    pub action: Action,
}

impl Planned {
    /// The server whose copies the fault destroys.
    pub fn victim(&self) -> Option<u8> {
        match self.action {
            Action::Kill { server, forgets: true } => Some(server),
            Action::Kill { forgets: false, .. }
            | Action::Impair { .. }
            | Action::Pause { .. }
            | Action::KillMeta
            | Action::Move { .. }
            | Action::Restart => None,
        }
    }

    /// Whether the fault kills `server`, with or without its copies.
    fn kills(&self, server: u8) -> bool {
        matches!(self.action, Action::Kill { server: killed, .. } if killed == server)
    }
}

/// Faults that belong together, and the pause after them.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Step {
    pub faults: Vec<Planned>,
    pub storm: bool,
    pub rest: Span,
}

/// The possible targets.
#[derive(Clone, Copy, Debug)]
pub struct Cast {
    pub servers: u8,
    pub clients: u8,
    /// How many servers may lose their data before every key set has all its copies again.
    pub kills: u8,
    /// Whether a killed server keeps its disk, unless the fault removes it.
    pub durable: bool,
}

/// An endless schedule.
pub struct Schedule {
    rng: Rng,
    cast: Cast,
    kinds: Vec<Kind>,
    /// Kinds that are still to come before all kinds come again.
    deck: Vec<Kind>,
}

impl Schedule {
    pub fn new(seed: u64, cast: Cast, kinds: Vec<Kind>) -> Schedule {
        Schedule { rng: Rng::new(seed), cast, kinds, deck: Vec::new() }
    }

    /// The next step.
    pub fn step(&mut self) -> Step {
        if self.deck.is_empty() {
            self.deck.clone_from(&self.kinds);
        }
        let card = self.rng.below(self.deck.len() as u64) as usize;
        let kind = self.deck.swap_remove(card);
        let faults = match kind {
            Kind::Storm => self.storm(),
            Kind::Kill => self.kills(),
            other => vec![self.one(other)],
        };
        Step { faults, storm: kind == Kind::Storm, rest: self.span(200, 3_000) }
    }

    fn span(&mut self, low_ms: u64, high_ms: u64) -> Span {
        Span::from_millis(self.rng.between(low_ms, high_ms))
    }

    fn server(&mut self) -> u8 {
        self.rng.between(1, u64::from(self.cast.servers)) as u8
    }

    fn one(&mut self, kind: Kind) -> Planned {
        match kind {
            Kind::Cut => self.cut(),
            Kind::Flap => self.flap(),
            Kind::Isolate => self.isolate(),
            Kind::Loss | Kind::Delay | Kind::Duplicate | Kind::Corrupt | Kind::Rate => {
                self.bad_lines(kind)
            }
            Kind::Pause => {
                let server = self.server();
                self.pause(Kind::Pause, Node::Server(server))
            }
            Kind::PauseMeta => self.pause(Kind::PauseMeta, Node::Meta),
            Kind::KillMeta => self.kill_meta(),
            Kind::Drain | Kind::Join | Kind::Copies | Kind::Rebalance => {
                let server = self.server();
                let action = Action::Move { server };
                let whom = if kind == Kind::Copies {
                    "one more".to_owned()
                } else {
                    format!("server {server}")
                };
                self.planned(kind, (500, 6_000), whom, action)
            }
            Kind::Kill | Kind::Restart | Kind::Storm => Planned {
                kind: Kind::Restart,
                at: Span::ZERO,
                lasts: Span::ZERO,
                label: "restart every server in turn".to_owned(),
                action: Action::Restart,
            },
            Kind::Power => unreachable!("power cuts go by rounds, not by a schedule"),
        }
    }

    /// A pair of nodes: every kind of pair is equally likely.
    fn pair(&mut self) -> (Node, Node) {
        let server = self.server();
        match self.rng.below(3) {
            0 if self.cast.servers > 1 => {
                let skip = self.rng.between(1, u64::from(self.cast.servers) - 1) as u8;
                let other = (server - 1 + skip) % self.cast.servers + 1;
                (Node::Server(server), Node::Server(other))
            }
            1 => {
                let client = self.rng.between(1, u64::from(self.cast.clients)) as u8;
                (Node::Client(client), Node::Server(server))
            }
            _ => (Node::Server(server), Node::Meta),
        }
    }

    /// One direction between a pair of nodes or both, with a text.
    fn link(&mut self) -> (Vec<Edge>, String) {
        let (a, b) = self.pair();
        match self.rng.below(3) {
            0 => (vec![Edge::new(a, b)], format!("{a} -> {b}")),
            1 => (vec![Edge::new(b, a)], format!("{b} -> {a}")),
            _ => (Edge::both(a, b).to_vec(), format!("{a} <-> {b}")),
        }
    }

    fn cut(&mut self) -> Planned {
        let (edges, words) = self.link();
        let action = Action::Impair { edges, what: Impairment::CUT, flap: None };
        self.planned(Kind::Cut, (500, 6_000), words, action)
    }

    fn flap(&mut self) -> Planned {
        let (edges, words) = self.link();
        let half = self.span(50, 900);
        let words = format!("{words} every {} ms", half.as_millis());
        let action = Action::Impair { edges, what: Impairment::CUT, flap: Some(half) };
        self.planned(Kind::Flap, (2_000, 6_000), words, action)
    }

    fn isolate(&mut self) -> Planned {
        let node = match self.rng.below(5) {
            0 => Node::Meta,
            1 => Node::Client(self.rng.between(1, u64::from(self.cast.clients)) as u8),
            _ => Node::Server(self.server()),
        };
        let edges = self.edges_of(node);
        let action = Action::Impair { edges, what: Impairment::CUT, flap: None };
        self.planned(Kind::Isolate, (500, 6_000), node.to_string(), action)
    }

    /// Packets that are lost, late, duplicated, corrupt or rate-limited, at one node or everywhere.
    fn bad_lines(&mut self, kind: Kind) -> Planned {
        let (edges, whom) = if self.rng.below(2) == 0 {
            let server = Node::Server(self.server());
            (self.edges_of(server), server.to_string())
        } else {
            (self.edges_of_all(), "all".to_owned())
        };
        let mut what = Impairment::default();
        let mut words = whom;
        // Writing to a string cannot fail.
        let _ = match kind {
            Kind::Delay => {
                what.delay = self.span(0, 40);
                what.jitter = self.span(1, 60);
                let (least, most) = (what.delay.as_millis(), what.jitter.as_millis());
                write!(words, ": {least} to {} ms late", least + most)
            }
            Kind::Duplicate => {
                what.duplicate_ppm = self.percent(5, 50);
                what.jitter = self.span(0, 20);
                write!(words, ": {} % twice", what.duplicate_ppm / 10_000)
            }
            Kind::Corrupt => {
                what.corrupt_ppm = self.percent(1, 20);
                write!(words, ": {} % corrupt", what.corrupt_ppm / 10_000)
            }
            Kind::Rate => {
                let kib = self.rng.between(24, 400);
                what.bytes_per_s = Some(kib << 10);
                write!(words, ": {kib} KiB a second")
            }
            _ => {
                what.loss_ppm = self.percent(1, 30);
                write!(words, ": {} % lost", what.loss_ppm / 10_000)
            }
        };
        let action = Action::Impair { edges, what, flap: None };
        self.planned(kind, (2_000, 6_000), words, action)
    }

    fn percent(&mut self, low: u64, high: u64) -> u64 {
        self.rng.between(low, high) * 10_000
    }

    /// Kills one server, or several shortly after each other: as many as there are copies to lose,
    /// or up to all if they keep their disks.
    fn kills(&mut self) -> Vec<Planned> {
        let first = self.server();
        let forgets = !self.cast.durable || self.rng.below(3) == 0;
        let most = if forgets { self.cast.kills } else { self.cast.servers };
        let kills = self.rng.between(1, u64::from(most)) as u8;
        (0..kills)
            .map(|number| {
                let mut kill = self.kill((first - 1 + number) % self.cast.servers + 1, forgets);
                kill.at = if number == 0 { Span::ZERO } else { self.span(0, 900) };
                kill
            })
            .collect()
    }

    fn kill(&mut self, server: u8, forgets: bool) -> Planned {
        let down = match self.rng.below(3) {
            0 => Span::ZERO,
            1 => self.span(50, 400),
            _ => self.span(500, 4_000),
        };
        let with = match (self.cast.durable, forgets) {
            (false, _) => "",
            (true, false) => " with its disk",
            (true, true) => " with an empty disk",
        };
        let label = format!("server {server}, back after {} ms{with}", down.as_millis());
        let action = Action::Kill { server, forgets };
        Planned { kind: Kind::Kill, at: Span::ZERO, lasts: down, label, action }
    }

    fn pause(&mut self, kind: Kind, node: Node) -> Planned {
        let lasts = match self.rng.below(3) {
            0 => self.span(160, 400),
            _ => self.span(450, 4_000),
        };
        let label = format!("{node} for {} ms", lasts.as_millis());
        Planned { kind, at: Span::ZERO, lasts, label, action: Action::Pause { node } }
    }

    fn kill_meta(&mut self) -> Planned {
        let lasts = self.span(0, 4_000);
        let label = format!("back after {} ms", lasts.as_millis());
        Planned { kind: Kind::KillMeta, at: Span::ZERO, lasts, label, action: Action::KillMeta }
    }

    /// Kills, and soon after them all kinds of faults that destroy no copy.
    fn storm(&mut self) -> Vec<Planned> {
        let mut faults = self.kills();
        let mut others = vec![self.kill_meta()];
        let alive = (1..=self.cast.servers).filter(|it| faults.iter().all(|kill| !kill.kills(*it)));
        let alive: Vec<u8> = alive.collect();
        if let Some(&server) = self.rng.pick(&alive) {
            others.push(self.pause(Kind::Pause, Node::Server(server)));
        }
        others.push(self.cut());
        for kind in [Kind::Loss, Kind::Delay, Kind::Duplicate, Kind::Corrupt] {
            others.push(self.bad_lines(kind));
        }
        for mut fault in others {
            fault.at = self.span(0, 1_500);
            faults.push(fault);
        }
        faults
    }

    fn planned(&mut self, kind: Kind, ms: (u64, u64), label: String, action: Action) -> Planned {
        Planned { kind, at: Span::ZERO, lasts: self.span(ms.0, ms.1), label, action }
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
        let all = Node::all(self.cast.servers, self.cast.clients);
        all.into_iter().filter(|&it| it != Node::Observer).collect()
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a seed gives one schedule, every kind occurs, and the observer is never affected.
    //! Method: draw schedules and look at their steps.

    use std::collections::BTreeSet;

    use super::*;

    const CAST: Cast = Cast { servers: 3, clients: 3, kills: 1, durable: true };

    fn steps(seed: u64, count: usize) -> Vec<Step> {
        let mut schedule = Schedule::new(seed, CAST, Kind::ALL.to_vec());
        (0..count).map(|_| schedule.step()).collect()
    }

    #[test]
    fn a_seed_gives_one_schedule() {
        assert_eq!(steps(7, 100), steps(7, 100));
        assert_ne!(steps(7, 100), steps(8, 100));
    }

    #[test]
    fn every_kind_comes_once_a_round() {
        for seed in 0..20 {
            let first = steps(seed, Kind::ALL.len());
            let storms = first.iter().filter(|it| it.storm).count();
            let singles = first.iter().filter(|it| !it.storm);
            let kinds: BTreeSet<Kind> = singles.map(|it| it.faults[0].kind).collect();
            assert_eq!((storms, kinds.len()), (1, Kind::ALL.len() - 1));
        }
    }

    #[test]
    fn the_observer_is_never_struck() {
        for planned in steps(7, 500).iter().flat_map(|it| &it.faults) {
            if let Action::Impair { edges, .. } = &planned.action {
                assert!(!edges.is_empty());
                for edge in edges {
                    assert!(edge.from != edge.to, "{planned:?}");
                    assert!(edge.from != Node::Observer && edge.to != Node::Observer);
                }
            }
        }
    }

    #[test]
    fn a_step_destroys_copies_within_the_budget_and_begins_with_it() {
        for (kills, durable) in [(1, false), (2, false), (1, true), (2, true)] {
            let mut schedule =
                Schedule::new(7, Cast { kills, durable, ..CAST }, Kind::ALL.to_vec());
            let (mut most_lost, mut most_killed) = (0, 0);
            for step in (0..500).map(|_| schedule.step()) {
                let victims: Vec<u8> = step.faults.iter().filter_map(Planned::victim).collect();
                let killed = (1..=CAST.servers)
                    .map(|server| step.faults.iter().filter(|it| it.kills(server)).count());
                let killed: Vec<usize> = killed.collect();
                assert!(killed.iter().all(|&times| times <= 1), "{step:?}");
                most_lost = most_lost.max(victims.len());
                most_killed = most_killed.max(killed.iter().sum());
                if !victims.is_empty() {
                    let first = &step.faults[0];
                    assert!(first.victim().is_some() && first.at == Span::ZERO, "{step:?}");
                }
            }
            assert_eq!(most_lost, usize::from(kills));
            assert_eq!(most_killed, usize::from(if durable { CAST.servers } else { kills }));
        }
    }

    #[test]
    fn every_kind_of_pair_is_cut_each_way_and_both() {
        let mut seen = BTreeSet::new();
        for planned in steps(7, 2_000).iter().flat_map(|it| &it.faults) {
            let Action::Impair { edges, .. } = &planned.action else { continue };
            if planned.kind == Kind::Cut {
                let rank = |it: Node| match it {
                    Node::Meta => 0,
                    Node::Server(_) => 1,
                    Node::Client(_) => 2,
                    Node::Sidecar(_) | Node::Contender(_) | Node::Observer => 3,
                };
                seen.insert((rank(edges[0].from), rank(edges[0].to), edges.len()));
            }
        }
        // Server to server, one way and both ways; to and from the metaserver and clients, and both
        // ways.
        assert_eq!(seen.len(), 8, "{seen:?}");
    }
}
