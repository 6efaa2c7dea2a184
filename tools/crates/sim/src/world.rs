//! The world: all nodes, links and disks, and the one place where events reach machines.
//!
//! `step` lets the next event happen. An event becomes at most one input of one machine. The
//! effects of the machine are performed in order before anything else happens, unless a planned
//! crash ends the process between two of them.

use std::collections::{BTreeMap, BTreeSet};

use tandem_metaserver::effect::MetaInput;
use tandem_protocol::Machine;
use tandem_protocol::message::ToServer;
use tandem_protocol::session::{SessionInput, SessionMachine, SessionSettings};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{
    ClusterId, Epoch, KeySet, LinkId, LossEpoch, Member, ServerId, SessionId,
};
use tandem_protocol::view::View;
use tandem_replication::effect::WorkerInput;

use super::agenda::{Agenda, Entered};
use super::clients::{ClientMachine, ClientProcess, Pinned};
use super::clock::NodeClock;
use super::clones::Twin;
use super::counts::Counts;
use super::coverage::Moment;
use super::disk::{MetaDisk, StateDirectory};
use super::faults::{Fault, Siege};
use super::invariants::{Invariants, Violation};
use super::network::{Channel, Network, Payload, Side};
use super::node::{ClientNode, Fate, Host, Input, MetaNode, ServerNode, Target, Wake};
use super::rebuild::LostState;
use super::repeater::Repeater;
use super::rng::Rng;
use super::settings::SettingsWorld;
use super::trace::Trace;
use super::truth::{Fact, Truth};
use super::watchers::WatchClient;
use super::workload::Workload;
use super::{ClientId, Node, Process, Settings};

/// Something that may happen next.
#[derive(Clone, Debug)]
pub enum Event {
    Tick {
        node: Node,
        process: Process,
    },
    /// The head of a lane is due at the side `to`.
    Lane {
        link: LinkId,
        to: Side,
        channel: Channel,
    },
    Datagram {
        link: LinkId,
        to: Side,
        payload: Payload,
    },
    Dial {
        node: Node,
        process: Process,
        target: Target,
    },
    /// A client learns that its connection attempt failed.
    DialFailed {
        client: ClientId,
        process: Process,
        peer: Member,
    },
    /// A connection attempt reaches the other side.
    Accept {
        link: LinkId,
    },
    /// The acceptance reaches the dialler.
    Up {
        link: LinkId,
    },
    /// An end notices that its connection is gone.
    Down {
        link: LinkId,
        side: Side,
    },
    /// Time to see whether a connection was silent for too long.
    IdleCheck {
        link: LinkId,
    },
    /// A store effect is done.
    Completed {
        server: ServerId,
        process: Process,
        input: WorkerInput,
    },
    /// A server measures its disk and its replicas.
    Measure {
        server: ServerId,
        process: Process,
    },
    /// The oldest transaction of the metaserver is durable.
    Persisted {
        process: Process,
    },
    ViewAsked {
        client: ClientId,
        node: Node,
    },
    ViewGiven {
        client: ClientId,
        view: View,
    },
    /// A client wants to begin an operation.
    Wish {
        client: ClientId,
    },
    /// The application behind a watch takes its next events.
    Watch {
        client: ClientId,
    },
    Thaw {
        node: Node,
    },
    Start {
        node: Node,
    },
    /// A process learns that a clone has superseded it.
    Superseded {
        link: LinkId,
    },
    /// The kernel reports the end of a process to the metaserver that started it.
    ExitSeen {
        server: ServerId,
        process: Process,
    },
    /// A metaserver learns that another one has taken over.
    TermOver,
    /// A planted bug: the store took a transaction of a metaserver whose term is over.
    Overwritten {
        process: Process,
        number: u64,
    },
    Fault(Fault),
}

/// All machines and what is between them.
#[derive(Clone, Debug)]
pub struct World {
    pub settings: Settings,
    pub meta: MetaNode,
    /// The metaserver before it, if that still runs.
    pub deposed: Option<MetaNode>,
    pub servers: BTreeMap<ServerId, ServerNode>,
    pub clients: BTreeMap<ClientId, ClientNode>,
    /// The watches of some of these clients.
    pub(super) watchers: BTreeMap<ClientId, WatchClient>,
    pub network: Network,
    pub truth: Truth,
    pub invariants: Invariants,
    pub trace: Trace,
    /// Moments that a fault may aim at, since the driver last took them.
    pub moments: Vec<Moment>,
    pub violation: Option<Violation>,
    /// Invariants check every fact. False once a run is in a state for which nothing is promised.
    pub is_judged: bool,
    /// The metaserver was started with an old copy of its state.
    pub(super) has_old_state: bool,
    /// Clones that ask to be registered, by link.
    pub(super) twins: BTreeMap<LinkId, Twin>,
    pub clones_admitted: u64,
    /// Set from the loss of the metaserver's state until it is rebuilt.
    pub(super) lost_state: Option<LostState>,
    /// The loss epochs in which each key set was open.
    pub(super) loss_epochs: BTreeSet<(KeySet, LossEpoch)>,
    pub counts: Counts,
    /// The files and copies of the cluster settings; none in a world without them.
    pub(super) cluster_settings: Option<SettingsWorld>,
    /// The latest epoch that opened, by key set.
    pub(super) opened: BTreeMap<KeySet, Epoch>,
    /// Set if a random driver causes the faults, which are then counted and limited by a budget.
    pub siege: Option<Siege>,
    /// A run with more inputs than this counts as a livelock.
    pub steps_max: u64,
    pub(super) agenda: Agenda<Event>,
    pub(super) rng: Rng,
    pub(super) cluster: ClusterId,
    process_last: u32,
    pub(super) operation_last: u64,
    /// The number of the last request to the metaserver.
    pub(super) asked_last: u64,
}

impl World {
    /// A world in which nothing runs yet.
    #[must_use]
    pub fn new(settings: Settings, seed: u64, trace: Trace) -> World {
        let mut rng = Rng::new(seed);
        let mut cluster = [0; 16];
        cluster[..8].copy_from_slice(&rng.next_u64().to_le_bytes());
        let servers = (1..=settings.servers).map(ServerId).map(|id| {
            let host = Host::new(World::draw_clock(&settings, &mut rng));
            let directory = StateDirectory::default();
            (id, ServerNode { id, host, directory, server_disk: None, image: None, running: None })
        });
        let servers = servers.collect();
        let meta = MetaNode {
            host: Host::new(World::draw_clock(&settings, &mut rng)),
            disk: MetaDisk::default(),
            running: None,
            answers: BTreeMap::new(),
        };
        World {
            network: Network::new(settings.network),
            meta,
            deposed: None,
            servers,
            clients: BTreeMap::new(),
            watchers: BTreeMap::new(),
            truth: Truth::default(),
            invariants: Invariants::default(),
            trace,
            moments: Vec::new(),
            violation: None,
            is_judged: true,
            has_old_state: false,
            twins: BTreeMap::new(),
            clones_admitted: 0,
            lost_state: None,
            loss_epochs: BTreeSet::new(),
            counts: Counts::default(),
            cluster_settings: None,
            opened: BTreeMap::new(),
            siege: None,
            steps_max: u64::MAX,
            agenda: Agenda::default(),
            rng,
            cluster: ClusterId(cluster),
            process_last: 0,
            operation_last: 0,
            asked_last: 0,
            settings,
        }
    }

    fn draw_clock(settings: &Settings, rng: &mut Rng) -> NodeClock {
        let offset = Time(rng.between(1_000_000_000, 1_000_000_000_000));
        NodeClock::new(offset, settings.rates.draw(rng))
    }

    /// Starts the metaserver and all servers.
    pub fn start_all(&mut self) {
        self.start(Node::Meta);
        let servers: Vec<_> = self.servers.keys().copied().collect();
        for server in servers {
            self.start(Node::Server(server));
        }
    }

    /// Adds a client that follows the view, or one that is pinned to a server.
    pub fn add_client(&mut self, pinned: Option<ServerId>, workload: Option<Workload>) -> ClientId {
        let session = self.draw_session();
        let machine = match pinned {
            Some(server) => ClientMachine::Pinned(Pinned::new(server, session)),
            None => {
                let settings = SessionSettings::new(session, self.rng.next_u64());
                ClientMachine::Session(Box::new(SessionMachine::new(settings)))
            }
        };
        self.enter_client(machine, workload)
    }

    /// Adds a client that repeats its writes.
    pub fn add_repeater(&mut self, workload: Option<Workload>) -> ClientId {
        let session = self.draw_session();
        let servers = self.servers.keys().copied().collect();
        let rng = Rng::new(self.rng.next_u64());
        let repeater = Repeater::new(servers, session, rng);
        self.enter_client(ClientMachine::Repeater(Box::new(repeater)), workload)
    }

    fn draw_session(&mut self) -> SessionId {
        SessionId(u128::from(self.rng.next_u64()) << 16 | self.clients.len() as u128)
    }

    fn enter_client(&mut self, machine: ClientMachine, workload: Option<Workload>) -> ClientId {
        let id = ClientId(self.clients.len() as u16);
        let host = Host::new(World::draw_clock(&self.settings, &mut self.rng));
        let running = ClientProcess {
            number: self.next_process(),
            machine,
            wanted: BTreeMap::new(),
            flying: BTreeMap::new(),
            workload,
            outcomes: BTreeMap::new(),
            wake: None,
            asking: false,
        };
        self.clients.insert(id, ClientNode { host, running });
        if running_on_its_own(&self.clients[&id]) {
            self.agenda.enter(self.now(), Event::Wish { client: id });
        }
        id
    }

    pub(super) fn next_process(&mut self) -> Process {
        self.process_last += 1;
        Process(self.process_last)
    }

    /// True time.
    #[must_use]
    pub fn now(&self) -> Time {
        self.agenda.now()
    }

    /// The true time of the next event.
    #[must_use]
    pub fn next_time(&self) -> Option<Time> {
        self.agenda.next_time()
    }

    /// Lets true time pass to `at`, where no event is due before that.
    pub fn pass_to(&mut self, at: Time) {
        self.agenda.advance(at);
    }

    /// Checks a fact against the invariants, and adds it to the truth.
    pub(super) fn learn(&mut self, fact: Fact<'_>) {
        let at = self.agenda.now();
        if self.violation.is_none() && self.is_judged {
            self.violation = self.invariants.judge(at, &fact, &self.truth).err();
        }
        self.truth.take(&fact);
    }

    /// Events that may happen next: the earliest of each lane, timer and process.
    #[must_use]
    pub fn enabled(&self) -> Vec<Entered> {
        self.agenda.iter().map(|(entered, _)| entered).collect()
    }

    /// Lets one of the enabled events happen.
    pub fn step_to(&mut self, entered: Entered) {
        if let Some(event) = self.agenda.take(entered) {
            self.happen(event);
        }
    }

    /// Lets the next event happen; false if there is none.
    pub fn step(&mut self) -> bool {
        let Some(event) = self.agenda.pop() else { return false };
        self.happen(event);
        if self.trace.steps() > self.steps_max && self.violation.is_none() {
            let words = format!("{} inputs, and no end", self.trace.steps());
            self.violation = Some(Violation { at: self.now(), invariant: "livelock", words });
        }
        true
    }

    /// Lets everything happen that is due in the next `span`, or until a rule is broken.
    pub fn run(&mut self, span: Span) {
        let end = self.now() + span;
        while self.violation.is_none() && self.agenda.next_time().is_some_and(|at| at <= end) {
            self.step();
        }
        self.agenda.advance(end);
    }

    /// Runs until `done`, for at most `span`; returns whether `done` came true.
    pub fn run_until(&mut self, span: Span, mut done: impl FnMut(&World) -> bool) -> bool {
        let end = self.now() + span;
        while !done(self) {
            let due = self.agenda.next_time().is_some_and(|at| at <= end);
            if !due || self.violation.is_some() {
                return false;
            }
            self.step();
        }
        true
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Tick { node, process } => self.tick(node, process),
            Event::Lane { link, to, channel } => self.lane_due(link, to, channel),
            Event::Datagram { link, to, payload } => self.datagram_due(link, to, payload),
            Event::Dial { node, process, target } => self.dial(node, process, target),
            Event::DialFailed { client, process, peer } => {
                self.client_dial_failed(client, process, peer);
            }
            Event::Accept { link } => self.accept(link),
            Event::Up { link } => self.up(link),
            Event::Down { link, side } => self.down(link, side),
            Event::IdleCheck { link } => self.idle_check(link),
            Event::Completed { server, process, input } => {
                self.synced(server, process);
                self.hand_in(Node::Server(server), process, Input::Worker(input));
            }
            Event::Measure { server, process } => self.measure_periodically(server, process),
            Event::Persisted { process } => self.persisted(process),
            Event::ViewAsked { client, node } => self.view_asked(client, node),
            Event::ViewGiven { client, view } => self.view_given(client, view),
            Event::Wish { client } => self.wish(client),
            Event::Watch { client } => self.run_watcher(client),
            Event::Thaw { node } => self.thaw(node),
            Event::Start { node } => self.start(node),
            Event::Superseded { link } => self.supersede(link),
            Event::ExitSeen { server, process } => {
                let input = MetaInput::ProcessExited { server, process: process.0 };
                self.hand_to_meta(input);
            }
            Event::TermOver => self.kill(Node::Deposed),
            Event::Overwritten { process, number } => {
                let input = Input::Meta(MetaInput::Persisted { number });
                self.hand_in(Node::Deposed, process, input);
            }
            Event::Fault(fault) => self.strike(fault),
        }
    }

    fn tick(&mut self, node: Node, process: Process) {
        if let Some(fate) = self.fate_mut(node, process) {
            fate.wake = None;
        }
        let input = match node {
            Node::Meta | Node::Deposed => Input::Meta(MetaInput::Tick),
            Node::Server(_) => Input::Worker(WorkerInput::Tick),
            Node::Client(client) => {
                if let Some(node) = self.clients.get_mut(&client) {
                    node.running.wake = None;
                }
                Input::Client(SessionInput::Tick)
            }
        };
        self.hand_in(node, process, input);
    }

    /// Hands an input to a process if it still runs: at once, or after its node's freeze.
    pub(super) fn hand_in(&mut self, node: Node, process: Process, input: Input) {
        if self.alive_at(node) != Some(process) {
            return;
        }
        let Some(host) = self.host_mut(node) else { return };
        if host.frozen_until.is_some() {
            host.deferred.push_back((process, input));
            return;
        }
        match (node, input) {
            (Node::Meta, Input::Meta(input)) if self.lost_state.is_some() => {
                self.trace.step(self.agenda.now(), node, &input);
                self.handle_rebuild(input);
            }
            (Node::Meta | Node::Deposed, Input::Meta(input)) => self.handle_meta(node, input),
            (
                Node::Server(server),
                Input::Worker(WorkerInput::FromMeta(ToServer::Settings(it))),
            ) => {
                self.offer_settings(server, &it);
            }
            (Node::Server(server), Input::Worker(WorkerInput::MetaUp)) => {
                self.report_settings(server);
                self.handle_worker(server, WorkerInput::MetaUp);
            }
            (Node::Server(server), Input::Worker(input)) => self.handle_worker(server, input),
            (Node::Client(client), Input::Client(input)) => self.handle_client(client, input),
            (node, input) => unreachable!("{node} has no use for {input:?}"),
        }
        self.set_timer(node);
    }

    pub(super) fn hand_to_meta(&mut self, input: MetaInput) {
        if let Some(process) = self.alive_at(Node::Meta) {
            self.hand_in(Node::Meta, process, Input::Meta(input));
        }
    }

    /// Schedules the machine's next tick, and cancels the one before.
    pub(super) fn set_timer(&mut self, node: Node) {
        let Some(process) = self.alive_at(node) else { return };
        let deadline = match node {
            Node::Meta | Node::Deposed => {
                let running = self.metaserver(node).and_then(|it| it.running.as_ref());
                running.and_then(|it| it.machine.deadline())
            }
            Node::Server(server) => self.running(server).and_then(|it| it.worker.deadline()),
            Node::Client(client) => {
                self.clients.get(&client).and_then(|it| it.running.machine.deadline())
            }
        };
        let Some(clock) = self.host_mut(node).map(|host| host.clock) else { return };
        let known = self.wake_of(node);
        if known.map(|wake| wake.deadline) == deadline {
            return;
        }
        if let Some(known) = known {
            self.agenda.take_back(known.entered);
        }
        let now = self.now();
        let late = self.lateness();
        let wake = deadline.map(|deadline| {
            // A tick that is already due needs no timer of the system, so it is not late.
            let due = clock.when(deadline);
            let at = if due <= now { now + Span::from_micros(1) } else { due + late };
            Wake { deadline, entered: self.agenda.enter(at, Event::Tick { node, process }) }
        });
        self.set_wake(node, wake);
    }

    fn lateness(&mut self) -> Span {
        let late = self.settings.tick_late;
        if late == Span::ZERO { late } else { self.rng.span(Span::ZERO, late) }
    }

    fn wake_of(&self, node: Node) -> Option<Wake> {
        match node {
            Node::Meta | Node::Deposed => self.metaserver(node)?.running.as_ref()?.fate.wake,
            Node::Server(server) => self.running(server)?.fate.wake,
            Node::Client(client) => self.clients.get(&client)?.running.wake,
        }
    }

    fn set_wake(&mut self, node: Node, wake: Option<Wake>) {
        match node {
            Node::Client(client) => {
                if let Some(node) = self.clients.get_mut(&client) {
                    node.running.wake = wake;
                }
            }
            Node::Meta | Node::Deposed | Node::Server(_) => {
                let Some(process) = self.alive_at(node) else { return };
                if let Some(fate) = self.fate_mut(node, process) {
                    fate.wake = wake;
                }
            }
        }
    }

    /// The timer and the planned crash of a process that runs the metaserver or a server.
    pub(super) fn fate_mut(&mut self, node: Node, process: Process) -> Option<&mut Fate> {
        match node {
            Node::Meta | Node::Deposed => {
                let running = self.metaserver_mut(node)?.running.as_mut()?;
                (running.number == process).then_some(&mut running.fate)
            }
            Node::Server(server) => {
                let running = self.servers.get_mut(&server)?.running.as_mut()?;
                (running.number == process).then_some(&mut running.fate)
            }
            Node::Client(_) => None,
        }
    }
}

fn running_on_its_own(client: &ClientNode) -> bool {
    client.running.workload.is_some()
}
