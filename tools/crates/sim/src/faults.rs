//! Faults: what may go wrong with nodes and with what is between them.
//!
//! In a world with a `Siege`, a random driver causes the faults. A fault that would go beyond the
//! budget does not happen there, and every fault that does is counted.

use std::collections::{BTreeMap, BTreeSet};

use tandem_metaserver::effect::MetaInput;
use tandem_protocol::message::ClusterRequest;
use tandem_protocol::records::Step;
use tandem_protocol::space::Level;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::Ticket;
use tandem_protocol::types::{KeySet, LinkId, LossEpoch, Member, ServerId};

use super::coverage::{Cell, Coverage, Role};
use super::settings::SettingsEdit;
use super::world::{Event, World};
use super::{Node, Process};

/// One thing that goes wrong, or ends.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Fault {
    /// The process is gone, with its memory; what a durable server had synced stays.
    Kill(Node),
    /// The process is gone, and so is the server's disk.
    Wipe(ServerId),
    /// An image of the server's disk is taken; nothing goes wrong yet.
    TakeImage(ServerId),
    /// The process is gone, and the disk is as it was when the last image was taken.
    PutBack(ServerId),
    /// A copy of the machine, as it was when the last image was taken, is started beside it.
    Clone(ServerId),
    /// The process dies after this many more effects, in the middle of a step.
    KillSoon(Node, u32),
    /// All processes of servers and the metaserver are gone, with everything that was not synced.
    Power,
    Start(Node),
    Freeze(Node, Span),
    /// The active metaserver stands still for this long, and another one takes over.
    TakeOver(Span),
    /// One direction.
    Cut(Node, Node),
    /// Both directions.
    CutBoth(Node, Node),
    /// Both directions are cut and mended in turn, this many times, each for this span.
    Flap(Node, Node, Span, u32),
    /// From all other servers and the metaserver, both directions.
    Isolate(Node),
    /// Asked to stop in good order.
    Stop(ServerId),
    /// Its store completes nothing for a while.
    Stall(ServerId, Span),
    Mend(Node, Node),
    MendAll,
    /// The server measures this level.
    Space(ServerId, Level),
    /// An administrator wants the server to hold nothing, or takes that back.
    Drain(ServerId, bool),
    /// An administrator wants this many copies of every key set.
    Copies(u16),
    /// Scaling wants this many servers to hold key sets; none = all of them.
    Scale(Option<u16>),
    /// The metaserver's state is gone, and its next process is a rebuild. `may_lose` allows that
    /// rebuild to give up key sets.
    LoseState {
        may_lose: bool,
    },
    /// `Wipe`, even if the server has the last replica of a key set.
    Destroy(ServerId),
    /// An operator kills this incarnation and declares its data gone, even the last replica.
    Fence(Member),
    /// An operator reopens a lost key set from the old replica on this server.
    Recover(KeySet, ServerId),
    /// An operator reopens a lost key set empty.
    Revive(KeySet),
    /// An operator asks to raise all key sets to this loss epoch.
    Raise(LossEpoch),
    /// An operator changes the cluster settings, or a file.
    Settings(SettingsEdit),
}

/// The kinds of faults, for choosing and for counting.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub enum Kind {
    Kill,
    Wipe,
    Crash,
    Freeze,
    CutOneWay,
    CutBothWays,
    Flap,
    Isolate,
    Stop,
    Stall,
}

pub const KINDS: [Kind; 10] = [
    Kind::Kill,
    Kind::Wipe,
    Kind::Crash,
    Kind::Freeze,
    Kind::CutOneWay,
    Kind::CutBothWays,
    Kind::Flap,
    Kind::Isolate,
    Kind::Stop,
    Kind::Stall,
];

impl Kind {
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Kind::Kill => "kill",
            Kind::Wipe => "loss of disk",
            Kind::Crash => "crash",
            Kind::Freeze => "freeze",
            Kind::CutOneWay => "cut one way",
            Kind::CutBothWays => "cut both ways",
            Kind::Flap => "flapping cut",
            Kind::Isolate => "isolation",
            Kind::Stop => "stop",
            Kind::Stall => "store stall",
        }
    }
}

impl Fault {
    /// The kind, for counting; none if this ends a fault. `KillSoon` counts when the crash happens.
    /// Power cuts are counted apart.
    #[must_use]
    pub fn kind(self) -> Option<Kind> {
        match self {
            Fault::Kill(_) => Some(Kind::Kill),
            Fault::Wipe(_) => Some(Kind::Wipe),
            Fault::Freeze(..) => Some(Kind::Freeze),
            Fault::Cut(..) => Some(Kind::CutOneWay),
            Fault::CutBoth(..) => Some(Kind::CutBothWays),
            Fault::Flap(..) => Some(Kind::Flap),
            Fault::Isolate(_) => Some(Kind::Isolate),
            Fault::Stop(_) => Some(Kind::Stop),
            Fault::Stall(..) => Some(Kind::Stall),
            Fault::KillSoon(..) | Fault::Power | Fault::TakeImage(_) => None,
            Fault::PutBack(_) | Fault::Clone(_) => None,
            Fault::Start(_) | Fault::Mend(..) | Fault::MendAll | Fault::Space(..) => None,
            Fault::Drain(..) | Fault::Copies(_) | Fault::Scale(_) | Fault::TakeOver(_) => None,
            Fault::LoseState { .. } | Fault::Destroy(_) | Fault::Fence(_) => None,
            Fault::Recover(..) | Fault::Revive(_) | Fault::Raise(_) | Fault::Settings(_) => None,
        }
    }

    /// The nodes that it hits.
    fn victims(self) -> [Option<Node>; 2] {
        match self {
            Fault::Kill(node)
            | Fault::KillSoon(node, _)
            | Fault::Freeze(node, _)
            | Fault::Isolate(node) => [Some(node), None],
            Fault::Stop(server)
            | Fault::Stall(server, _)
            | Fault::Wipe(server)
            | Fault::PutBack(server) => [Some(Node::Server(server)), None],
            Fault::Cut(from, to) | Fault::CutBoth(from, to) | Fault::Flap(from, to, ..) => {
                [Some(from), Some(to)]
            }
            Fault::Power | Fault::Start(_) | Fault::Mend(..) | Fault::MendAll => [None, None],
            Fault::Space(..) | Fault::TakeImage(_) | Fault::Clone(_) => [None, None],
            Fault::Drain(..) | Fault::Copies(_) | Fault::Scale(_) | Fault::TakeOver(_) => {
                [None, None]
            }
            Fault::LoseState { .. } | Fault::Destroy(_) | Fault::Fence(_) => [None, None],
            Fault::Recover(..) | Fault::Revive(_) | Fault::Raise(_) | Fault::Settings(_) => {
                [None, None]
            }
        }
    }
}

/// What a random driver keeps of its faults.
#[derive(Clone, Debug, Default)]
pub struct Siege {
    /// All faults, and all ends of faults, with their true times.
    pub strikes: Vec<(Time, Fault)>,
    pub coverage: Coverage,
    /// Servers that were asked to stop, until they are gone.
    pub leaving: BTreeSet<Process>,
    /// How full each server is; empty if that is not measured.
    pub levels: BTreeMap<ServerId, Level>,
    /// The bytes of other files on a disk with room, where they differ from the usual amount.
    pub other_files: BTreeMap<ServerId, u64>,
    /// A fault beyond the budget has struck, and redundancy has not been complete since.
    pub may_lose_sets: bool,
}

impl Siege {
    /// How often the power was cut.
    #[must_use]
    pub fn power_cuts(&self) -> u64 {
        self.strikes.iter().filter(|(_, fault)| *fault == Fault::Power).count() as u64
    }

    /// How many faults outside the coverage table can cause new configurations.
    #[must_use]
    pub fn other_faults(&self) -> u64 {
        let counts = |fault: Fault| {
            matches!(
                fault,
                Fault::Power
                    | Fault::TakeOver(_)
                    | Fault::Drain(..)
                    | Fault::Copies(_)
                    | Fault::Scale(_)
                    | Fault::LoseState { .. }
                    | Fault::Destroy(_)
                    | Fault::Fence(_)
                    | Fault::Raise(_)
            )
        };
        self.strikes.iter().filter(|&&(_, fault)| counts(fault)).count() as u64
    }
}

impl World {
    /// Schedules a fault.
    pub fn plan(&mut self, after: Span, fault: Fault) {
        self.agenda.enter(self.now() + after, Event::Fault(fault));
    }

    /// Lets a fault strike now.
    pub fn strike(&mut self, fault: Fault) {
        let now = self.now();
        if self.siege.is_some() {
            if !self.is_within_budget(fault) {
                return;
            }
            let cells = fault.kind().map(|kind| self.cells(kind, fault.victims()));
            if let Some(siege) = &mut self.siege {
                siege.strikes.push((now, fault));
                siege.may_lose_sets |= matches!(
                    fault,
                    Fault::Destroy(_) | Fault::Fence(_) | Fault::LoseState { may_lose: true }
                );
                if let Some(cells) = cells {
                    siege.coverage.fault(cells);
                }
            }
        }
        self.trace.say(now, || format!("*** {fault:?}"));
        match fault {
            Fault::Kill(node) => self.kill(node),
            Fault::Wipe(server) | Fault::Destroy(server) => self.wipe(server),
            Fault::TakeImage(server) => {
                if let Some(it) = self.servers.get_mut(&server) {
                    it.image = it.server_disk.clone();
                }
            }
            Fault::PutBack(server) => self.put_back(server),
            Fault::Clone(server) => self.start_clone(server),
            Fault::KillSoon(node, effects) => self.set_fuse(node, Some(effects)),
            Fault::Power => self.cut_power(),
            Fault::Start(node) => self.start(node),
            Fault::Freeze(node, span) => self.freeze(node, span),
            Fault::TakeOver(span) => self.take_over(span),
            Fault::Cut(from, to) => self.cut(from, to),
            Fault::CutBoth(one, other) => {
                self.cut(one, other);
                self.cut(other, one);
            }
            Fault::Flap(one, other, span, times) => self.flap(one, other, span, times),
            Fault::Isolate(node) => self.isolate(node),
            Fault::Stop(server) => {
                if let Some(process) = self.alive_at(Node::Server(server))
                    && let Some(siege) = &mut self.siege
                {
                    siege.leaving.insert(process);
                }
                self.ask_to_stop(server);
            }
            Fault::Stall(server, span) => self.stall(server, span),
            Fault::Mend(one, other) => {
                self.mend(one, other);
                self.mend(other, one);
            }
            Fault::MendAll => self.mend_all(),
            Fault::Space(server, level) => {
                if let Some(siege) = &mut self.siege {
                    siege.levels.insert(server, level);
                }
                self.measure(server);
            }
            Fault::Drain(server, drained) => {
                self.ask_metaserver(ClusterRequest::Drain { server, drained });
            }
            Fault::Scale(servers) => drop(self.scale_to(servers)),
            Fault::Settings(edit) => self.edit_settings(edit),
            Fault::Copies(copies) => {
                self.ask_metaserver(ClusterRequest::SetCopies { copies });
            }
            Fault::LoseState { .. } => self.lose_state(),
            Fault::Fence(member) => self.fence(member),
            Fault::Recover(set, from) => {
                self.ask_metaserver(ClusterRequest::TakeBack { set, from });
            }
            Fault::Raise(floor) => {
                self.ask_metaserver(ClusterRequest::RaiseRevisions { floor });
            }
            Fault::Revive(set) => {
                self.ask_metaserver(ClusterRequest::Revive { sets: vec![set] });
            }
        }
    }

    fn fence(&mut self, member: Member) {
        if self.truth.is_alive(member) {
            self.kill(Node::Server(member.server));
        }
        self.ask_metaserver(ClusterRequest::FenceAlive { member });
    }

    /// An administrator's request. The answer comes into `meta.answers` under the returned number,
    /// unless the metaserver is away.
    pub fn ask_metaserver(&mut self, request: ClusterRequest) -> u64 {
        self.asked_last += 1;
        let ticket = Ticket { link: LinkId(u64::MAX), request: self.asked_last };
        self.hand_to_meta(MetaInput::Request { ticket, request, admin: true });
        self.asked_last
    }

    /// Ends all faults: mends what was cut, and drops the faults that are still scheduled.
    pub fn make_peace(&mut self) {
        let strikes = |event: &Event| match event {
            Event::Fault(Fault::Start(_)) => false,
            Event::Fault(_) => true,
            _ => false,
        };
        let due = self.agenda.iter().filter(|(_, event)| strikes(event));
        let due: Vec<_> = due.map(|(entered, _)| entered).collect();
        for entered in due {
            self.agenda.take_back(entered);
        }
        let servers: Vec<_> = self.servers.keys().copied().map(Node::Server).collect();
        for node in servers.into_iter().chain([Node::Meta]) {
            self.set_fuse(node, None);
        }
        let levels = self.siege.iter().flat_map(|siege| &siege.levels);
        let full: Vec<_> = levels.filter(|it| *it.1 > Level::Ok).map(|it| *it.0).collect();
        for server in full {
            self.strike(Fault::Space(server, Level::Ok));
        }
        self.strike(Fault::MendAll);
        self.end_clones();
    }

    fn cut_power(&mut self) {
        let servers: Vec<_> = self.servers.keys().copied().map(Node::Server).collect();
        self.kill(Node::Meta);
        servers.into_iter().for_each(|node| self.kill(node));
    }

    fn isolate(&mut self, node: Node) {
        let servers = self.servers.keys().copied().map(Node::Server);
        let others: Vec<_> = servers.chain([Node::Meta]).collect();
        for other in others.into_iter().filter(|&it| it != node) {
            self.cut(node, other);
            self.cut(other, node);
        }
    }

    fn flap(&mut self, one: Node, other: Node, span: Span, times: u32) {
        self.cut(one, other);
        self.cut(other, one);
        self.plan(span, Fault::Mend(one, other));
        if times > 1 {
            self.plan(span + span, Fault::Flap(one, other, span, times - 1));
        }
    }

    /// Holds up the completions of a server's store.
    fn stall(&mut self, server: ServerId, span: Span) {
        let until = self.now() + span;
        if let Some(running) = self.running_mut(server) {
            running.completed_last = running.completed_last.max(until);
        }
    }

    /// Plans a crash of the process at `node`, or cancels it.
    fn set_fuse(&mut self, node: Node, effects: Option<u32>) {
        if let Some(process) = self.alive_at(node)
            && let Some(fate) = self.fate_mut(node, process)
        {
            fate.fuse = effects;
        }
    }

    /// Whether a crash that is due may happen, which depends on the budget.
    pub(super) fn crashes(&mut self, node: Node) -> bool {
        if self.siege.is_none() {
            return true;
        }
        if !self.is_within_budget(Fault::Kill(node)) {
            self.set_fuse(node, None);
            return false;
        }
        let cells = self.cells(Kind::Crash, [Some(node), None]);
        if let Some(siege) = &mut self.siege {
            siege.coverage.fault(cells);
        }
        true
    }

    /// The cells that a fault of `kind` hits now.
    fn cells(&self, kind: Kind, victims: [Option<Node>; 2]) -> Vec<Cell> {
        let mut steps: Vec<Option<Step>> = self
            .meta
            .disk
            .recoveries()
            .map(|recovery| recovery.step)
            .filter(|&step| step != Step::Done)
            .map(Some)
            .collect();
        steps.sort_unstable();
        steps.dedup();
        if steps.is_empty() {
            steps.push(None);
        }
        let mut roles: Vec<Role> =
            victims.into_iter().flatten().flat_map(|it| self.roles(it)).collect();
        roles.sort_unstable();
        roles.dedup();
        let cells = roles.into_iter().flat_map(|role| {
            let steps = &steps;
            steps.iter().map(move |&step| (kind, role, step))
        });
        cells.collect()
    }

    /// The roles that a node has in its key sets.
    #[must_use]
    pub fn roles(&self, node: Node) -> BTreeSet<Role> {
        let server = match node {
            Node::Meta | Node::Deposed => return BTreeSet::from([Role::Metaserver]),
            Node::Server(server) => server,
            Node::Client(_) => return BTreeSet::new(),
        };
        let Some(running) = self.running(server) else { return BTreeSet::new() };
        let roles: BTreeSet<_> = running
            .worker
            .replicas()
            .iter()
            .filter_map(|replica| {
                let held = [
                    (replica.is_primary(), Role::Primary),
                    (replica.is_secondary(), Role::Secondary),
                    (replica.is_learner(), Role::Learner),
                ];
                held.into_iter().find(|(holds, _)| *holds).map(|(_, role)| role)
            })
            .collect();
        if roles.is_empty() { BTreeSet::from([Role::Outsider]) } else { roles }
    }
}
