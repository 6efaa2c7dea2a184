//! The world: all nodes, links and disks, and the event loop that drives their state machines.
//!
//! `step` runs the next event. The effects of an input are performed in order before the next
//! event, unless a planned crash kills the process between two effects.

pub mod clock;
pub(crate) mod cluster_settings;
mod effects;
pub mod event_queue;
pub mod executors;
mod namespaces;
pub mod node;
pub(crate) mod processes;

pub(crate) use effects::SLOW_READ_MAX;

use std::collections::{BTreeMap, BTreeSet};

use tandem_metaserver::effect::MetaInput;
use tandem_protocol::Machine;
use tandem_protocol::majority::MetaserverId;
use tandem_protocol::message::{Request, ToServer};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{
    ClusterId, Epoch, KeySet, LinkId, LossEpoch, Member, Revision, ServerId, SessionId,
};
use tandem_protocol::view::View;
use tandem_replication::effect::{StoreRead, WorkerInput};
use tandem_session::blocking::WaitInput;
use tandem_session::session::{SessionInput, SessionMachine, SessionSettings};

use super::clients::{ClientMachine, ClientProcess, Pinned};
use super::faults::{Fault, FaultState};
use super::invariants::{Invariants, RowInvariants, Violation};
use super::network::{Channel, Network, Payload, Side};
use super::rng::Rng;
use super::trace::Trace;
use super::{ClientId, Node, Process, WorldSettings};
use crate::clients::archiver::ArchiverClient;
use crate::clients::blocked::BlockedClients;
use crate::clients::repeater::Repeater;
use crate::clients::subscriber::Subscriber;
use crate::clients::transactions::RunningTransaction;
use crate::clients::watchers::WatchClient;
use crate::clients::workload::Workload;
use crate::faults::clones::ClonedServer;
use crate::faults::damage::DamageState;
use crate::faults::rebuild::LostState;
use crate::faults::registration::RegistrationFaults;
use crate::majority::driver::MetaserverInput;
use crate::majority::hosts::Metaservers;
use crate::network::calls::Caller;
use crate::oracle::{Fact, GroundTruth, OperationId};
use crate::stats::counts::Counts;
use crate::stats::coverage::Milestone;
use crate::storage::meta_disk::{MetaDisk, StateDirectory};
use crate::world::clock::NodeClock;
use crate::world::cluster_settings::SettingsWorld;
use crate::world::event_queue::EventQueue;
use crate::world::node::{
    ClientNode, Host, Input, MetaNode, ProcessTriggers, ScheduledTick, ServerNode, Target,
};

/// An event in the queue.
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
    /// A server dials a peer that it has reported as unreachable.
    PeerTest {
        server: ServerId,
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
    /// An end notices that its connection has closed.
    Down {
        link: LinkId,
        side: Side,
    },
    /// Checks whether a connection has reached its idle timeout.
    IdleCheck {
        link: LinkId,
    },
    /// A store effect is done.
    Completed {
        server: ServerId,
        process: Process,
        input: WorkerInput,
    },
    /// A slow store read runs.
    SlowRead {
        server: ServerId,
        process: Process,
        read: StoreRead,
    },
    /// A call or a late request arrives.
    Requested {
        server: ServerId,
        process: Process,
        request: Box<Request>,
        caller: Option<Caller>,
    },
    /// The reply to a call arrives, or the result of a slow count.
    Input {
        server: ServerId,
        process: Process,
        input: Box<WorkerInput>,
    },
    /// A coordinator may have steps to take.
    Coordinate {
        transaction: OperationId,
    },
    Blocked(Box<WaitInput>),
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
    /// A client starts its next operation.
    NextOperation {
        client: ClientId,
    },
    /// The application behind a watch takes its next events.
    Watch {
        client: ClientId,
    },
    /// The archiver handles its replies and timers.
    Archive,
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
    /// The kernel reports the exit of a process to the metaserver that spawned it.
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
    /// An input for one of the metaservers that commit by majority.
    MetaserverInput {
        id: MetaserverId,
        process: Process,
        input: Box<Input>,
    },
    /// The sync of such a metaserver is durable.
    VoterSynced {
        id: MetaserverId,
        process: Process,
    },
    /// A server checks whether its metaserver is silent.
    SilenceCheck {
        server: ServerId,
        link: LinkId,
    },
    Fault(Fault),
}

/// All nodes, the network, and the checkers that observe them.
#[derive(Clone, Debug)]
pub struct World {
    pub settings: WorldSettings,
    pub meta: MetaNode,
    /// The previous metaserver, if it still runs.
    pub deposed: Option<MetaNode>,
    /// Set if the metaservers commit by majority, instead of sharing the disk of `meta`.
    pub metaservers: Option<Metaservers>,
    pub(crate) registration_faults: Option<RegistrationFaults>,
    pub servers: BTreeMap<ServerId, ServerNode>,
    pub clients: BTreeMap<ClientId, ClientNode>,
    /// The watches of some of these clients.
    pub(super) watchers: BTreeMap<ClientId, WatchClient>,
    pub(super) archiver: Option<ArchiverClient>,
    pub(super) blocked: Option<BlockedClients>,
    pub(super) subscriber: Option<Subscriber>,
    /// The coordinators that run on some of these clients.
    pub transactions: BTreeMap<OperationId, RunningTransaction>,
    pub executors: executors::Executors,
    pub network: Network,
    pub truth: GroundTruth,
    pub invariants: Invariants,
    pub row_invariants: RowInvariants,
    pub trace: Trace,
    /// The milestones since the random driver last took them.
    pub milestones: Vec<Milestone>,
    pub violation: Option<Violation>,
    /// Whether invariants check facts. False once a run has left the guarantees on purpose.
    pub is_checked: bool,
    /// The metaserver was started from an old backup of its state.
    pub(super) has_old_state: bool,
    /// Clones that ask to be registered, by link.
    pub(super) clones: BTreeMap<LinkId, ClonedServer>,
    pub clones_admitted: u64,
    /// Set if disks can be damaged.
    pub(super) damage: Option<DamageState>,
    /// Set from the loss of the metaserver's state until it is rebuilt.
    pub(super) lost_state: Option<LostState>,
    /// The loss epochs in which each key set was open.
    pub(super) loss_epochs: BTreeSet<(KeySet, LossEpoch)>,
    pub counts: Counts,
    /// The files and caches of the cluster settings; none in a world without them.
    pub(super) cluster_settings: Option<SettingsWorld>,
    /// The latest epoch that opened, by key set.
    pub(super) opened: BTreeMap<KeySet, Epoch>,
    /// The latest revision of each key set at which a slow read of a page ran. A chunk of a copy
    /// can be that new, although it is labelled with the revision at which its read was issued.
    pub(super) slow_pages: BTreeMap<KeySet, Revision>,
    /// Set if a random driver causes the faults, which are then counted and limited by a budget.
    pub fault_state: Option<FaultState>,
    /// See `enlarge_change_logs`.
    pub(crate) has_large_change_logs: bool,
    /// A run with more inputs than this counts as a livelock.
    pub steps_max: u64,
    pub(super) events: EventQueue<Event>,
    pub(super) rng: Rng,
    pub(super) cluster: ClusterId,
    process_last: u32,
    pub(super) operation_last: u64,
    /// The number of the last request that arrived without a connection.
    pub(super) asked_last: u64,
}

impl World {
    /// A world in which nothing runs yet.
    #[must_use]
    pub fn new(settings: WorldSettings, seed: u64, trace: Trace) -> World {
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
            metaservers: None,
            registration_faults: None,
            servers,
            clients: BTreeMap::new(),
            watchers: BTreeMap::new(),
            archiver: None,
            blocked: None,
            subscriber: None,
            transactions: BTreeMap::new(),
            executors: Default::default(),
            truth: GroundTruth::default(),
            invariants: Invariants::default(),
            row_invariants: RowInvariants::default(),
            trace,
            milestones: Vec::new(),
            violation: None,
            is_checked: true,
            has_old_state: false,
            clones: BTreeMap::new(),
            clones_admitted: 0,
            damage: None,
            lost_state: None,
            loss_epochs: BTreeSet::new(),
            counts: Counts::default(),
            cluster_settings: None,
            opened: BTreeMap::new(),
            slow_pages: BTreeMap::new(),
            fault_state: None,
            has_large_change_logs: false,
            steps_max: u64::MAX,
            events: EventQueue::default(),
            rng,
            // The oracle and the workloads place keys without hash tags.
            cluster: without_tags(ClusterId(cluster)),
            process_last: 0,
            operation_last: 0,
            asked_last: 0,
            settings,
        }
    }

    pub(crate) fn draw_clock(settings: &WorldSettings, rng: &mut Rng) -> NodeClock {
        let offset = Time(rng.between(1_000_000_000, 1_000_000_000_000));
        NodeClock::new(offset, settings.rates.draw(rng))
    }

    /// All servers, whether they run or not.
    pub fn server_ids(&self) -> Vec<ServerId> {
        self.servers.keys().copied().collect()
    }

    /// Starts the metaserver and all servers.
    pub fn start_all(&mut self) {
        self.start(Node::Meta);
        for server in self.server_ids() {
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
                let mut machine = SessionMachine::new(settings);
                // Simulated values are tiny. Some sessions release every outcome, and some few.
                machine.set_release_threshold([1, 300, 3_000][(settings.seed % 3) as usize]);
                ClientMachine::Session(Box::new(machine))
            }
        };
        self.insert_client(machine, workload)
    }

    /// Adds a client that repeats its writes.
    pub fn add_repeater(&mut self, workload: Option<Workload>) -> ClientId {
        let session = self.draw_session();
        let servers = self.servers.keys().copied().collect();
        let rng = Rng::new(self.rng.next_u64());
        let repeater = Repeater::new(servers, session, rng);
        self.insert_client(ClientMachine::Repeater(Box::new(repeater)), workload)
    }

    fn draw_session(&mut self) -> SessionId {
        SessionId(u128::from(self.rng.next_u64()) << 16 | self.clients.len() as u128)
    }

    fn insert_client(&mut self, machine: ClientMachine, workload: Option<Workload>) -> ClientId {
        let id = ClientId(self.clients.len() as u16);
        let host = Host::new(World::draw_clock(&self.settings, &mut self.rng));
        let running = ClientProcess {
            number: self.next_process(),
            machine,
            wanted: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            abandoned: BTreeSet::new(),
            sent: BTreeSet::new(),
            workload,
            outcomes: BTreeMap::new(),
            transaction_outcomes: BTreeMap::new(),
            next_tick: None,
            asking: false,
        };
        self.clients.insert(id, ClientNode { host, running });
        if self.clients[&id].running.workload.is_some() {
            self.events.schedule(self.now(), Event::NextOperation { client: id });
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
        self.events.now()
    }

    /// The true time of the next event.
    #[must_use]
    pub fn next_time(&self) -> Option<Time> {
        self.events.next_time()
    }

    /// Advances true time to `at`, unless an event is due earlier.
    pub fn pass_to(&mut self, at: Time) {
        self.events.advance(at);
    }

    /// Checks a fact against the invariants, and adds it to the ground truth.
    pub(super) fn record(&mut self, fact: Fact<'_>) {
        let at = self.events.now();
        if self.violation.is_none() && self.is_checked {
            let truth = &self.truth;
            let commit = truth.first_commit(at, &fact);
            let checked = self.invariants.check(at, &fact, truth);
            let check_rows = |()| self.row_invariants.check(at, &fact, commit.as_ref(), truth);
            self.violation = checked.and_then(check_rows).err();
            self.count_situations(&fact, commit.as_ref());
        }
        self.truth.add(&fact);
    }

    /// Reports a violation now. A run keeps only its first violation.
    pub fn violate(&mut self, invariant: &'static str, message: String) {
        let at = self.now();
        self.violation.get_or_insert(Violation { at, invariant, message });
    }

    /// Runs the next event; false if there is none.
    pub fn step(&mut self) -> bool {
        let Some(event) = self.events.pop() else { return false };
        self.dispatch(event);
        if self.trace.steps() > self.steps_max && self.violation.is_none() {
            let message = format!("{} inputs, and no end", self.trace.steps());
            self.violate("livelock", message);
        }
        true
    }

    /// Runs all events in the next `span`, or until an invariant is violated.
    pub fn run(&mut self, span: Span) {
        let end = self.now() + span;
        while self.violation.is_none() && self.events.next_time().is_some_and(|at| at <= end) {
            self.step();
        }
        self.events.advance(end);
    }

    /// Runs until `done`, for at most `span`; returns whether `done` came true.
    pub fn run_until(&mut self, span: Span, mut done: impl FnMut(&World) -> bool) -> bool {
        let end = self.now() + span;
        while !done(self) {
            let due = self.events.next_time().is_some_and(|at| at <= end);
            if !due || self.violation.is_some() {
                return false;
            }
            self.step();
        }
        true
    }

    fn dispatch(&mut self, event: Event) {
        match event {
            Event::Tick { node, process } => self.tick(node, process),
            Event::Lane { link, to, channel } => self.lane_due(link, to, channel),
            Event::Datagram { link, to, payload } => self.datagram_due(link, to, payload),
            Event::Dial { node, process, target } => self.dial(node, process, target),
            Event::DialFailed { client, process, peer } => {
                self.client_dial_failed(client, process, peer);
            }
            Event::PeerTest { server, process, peer } => self.test_peer(server, process, peer),
            Event::Accept { link } => self.accept(link),
            Event::Up { link } => self.up(link),
            Event::Down { link, side } => self.down(link, side),
            Event::IdleCheck { link } => self.idle_check(link),
            Event::Completed { server, process, input } => {
                self.synced(server, process);
                self.deliver_input(Node::Server(server), process, Input::Worker(input));
            }
            Event::SlowRead { server, process, read } => self.run_slow_read(server, process, read),
            Event::Requested { server, process, request, caller } => {
                self.on_requested(server, process, *request, caller);
            }
            Event::Input { server, process, input } => {
                self.deliver_input(Node::Server(server), process, Input::Worker(*input));
            }
            Event::Coordinate { transaction } => self.coordinate(transaction),
            Event::Blocked(input) => self.on_blocked_input(*input),
            Event::Measure { server, process } => self.measure_periodically(server, process),
            Event::Persisted { process } => self.persisted(process),
            Event::ViewAsked { client, node } => self.view_asked(client, node),
            Event::ViewGiven { client, view } => self.view_given(client, view),
            Event::NextOperation { client } => self.start_next_operation(client),
            Event::Watch { client } => self.run_watcher(client),
            Event::Archive => self.run_archiver(),
            Event::Thaw { node } => self.thaw(node),
            Event::Start { node } => self.start(node),
            Event::Superseded { link } => self.supersede(link),
            Event::ExitSeen { server, process } => {
                let input = MetaInput::ProcessExited { server, process: process.0 };
                self.deliver_to_meta(input);
            }
            Event::TermOver => self.kill(Node::Deposed),
            Event::Overwritten { process, number } => {
                let input = Input::Meta(MetaInput::Persisted { number });
                self.deliver_input(Node::Deposed, process, input);
            }
            Event::MetaserverInput { id, process, input } => {
                self.deliver_input(Node::Metaserver(id), process, *input);
            }
            Event::VoterSynced { id, process } => self.on_voter_synced(id, process),
            Event::SilenceCheck { server, link } => self.check_silence(server, link),
            Event::Fault(fault) => self.inject(fault),
        }
    }

    fn tick(&mut self, node: Node, process: Process) {
        if let Some(triggers) = self.triggers_mut(node, process) {
            triggers.next_tick = None;
        }
        let input = match node {
            Node::Meta | Node::Deposed => Input::Meta(MetaInput::Tick),
            Node::Metaserver(_) => Input::Metaserver(MetaserverInput::Tick),
            Node::Server(_) => Input::Worker(WorkerInput::Tick),
            Node::Client(client) => {
                if let Some(node) = self.clients.get_mut(&client) {
                    node.running.next_tick = None;
                }
                Input::Client(SessionInput::Tick)
            }
        };
        self.deliver_input(node, process, input);
    }

    /// Delivers an input to a process if it still runs: immediately, or after its node's pause.
    pub(super) fn deliver_input(&mut self, node: Node, process: Process, input: Input) {
        if self.alive_at(node) != Some(process) {
            return;
        }
        let Some(host) = self.host_mut(node) else { return };
        if host.frozen_until.is_some() {
            host.deferred.push_back((process, input));
            return;
        }
        if let (Node::Server(server), Input::Worker(WorkerInput::FromMeta(it))) = (node, &input) {
            self.on_metaserver_heard(server);
            if let ToServer::NotInTarget { sets } = it {
                let notices = sets.iter().map(|&(set, epoch)| ((set, server), epoch));
                self.truth.surplus_notices.extend(notices);
            }
        }
        match (node, input) {
            (Node::Meta, Input::Meta(input)) if self.lost_state.is_some() => {
                self.trace.step(self.events.now(), node, &input);
                self.handle_rebuild(input);
            }
            (Node::Meta | Node::Deposed, Input::Meta(input)) => self.handle_meta(node, input),
            (Node::Metaserver(id), Input::Meta(input)) => {
                if let MetaInput::ServerUp { link, .. } = input {
                    self.announce_voters(id, link);
                }
                self.handle_meta(node, input);
            }
            (Node::Metaserver(id), Input::Metaserver(input)) => self.handle_metaserver(id, input),
            (Node::Server(server), Input::Worker(WorkerInput::FromMeta(ToServer::Voters(it)))) => {
                self.store_voters_version(server, it);
            }
            (
                Node::Server(server),
                Input::Worker(WorkerInput::FromMeta(ToServer::Settings(it))),
            ) => {
                self.offer_settings(server, &it);
            }
            (Node::Server(server), Input::Worker(WorkerInput::MetaUp)) => {
                self.watch_control_link(server);
                self.report_settings(server);
                self.handle_worker(server, WorkerInput::MetaUp);
            }
            (Node::Server(server), Input::Worker(input)) => {
                self.observe_delay(&input);
                self.handle_worker(server, input);
            }
            (Node::Client(client), Input::Client(input)) => self.handle_client(client, input),
            (node, input) => unreachable!("{node} has no use for {input:?}"),
        }
        self.set_timer(node);
    }

    pub(super) fn deliver_to_meta(&mut self, input: MetaInput) {
        if let Some(process) = self.alive_at(Node::Meta) {
            self.deliver_input(self.resolve(Node::Meta), process, Input::Meta(input));
        }
    }

    /// Schedules the state machine's next tick, and cancels the previous one.
    pub(super) fn set_timer(&mut self, node: Node) {
        let Some(process) = self.alive_at(node) else { return };
        let deadline = match node {
            Node::Meta | Node::Deposed => {
                self.meta_process(node).and_then(|it| it.machine.deadline())
            }
            Node::Metaserver(id) => self.metaserver_deadline(id),
            Node::Server(server) => self.running(server).and_then(|it| it.worker.deadline()),
            Node::Client(client) => {
                self.clients.get(&client).and_then(|it| it.running.machine.deadline())
            }
        };
        let Some(clock) = self.host_mut(node).map(|host| host.clock) else { return };
        let known = self.next_tick_of(node);
        if known.map(|next_tick| next_tick.deadline) == deadline {
            return;
        }
        if let Some(known) = known {
            self.events.cancel(known.event_id);
        }
        let now = self.now();
        let late = self.lateness();
        let next_tick = deadline.map(|deadline| {
            // A tick that is already due needs no timer of the system, so it is not late.
            let due = clock.when(deadline);
            let at = if due <= now { now + Span::from_micros(1) } else { due + late };
            ScheduledTick {
                deadline,
                event_id: self.events.schedule(at, Event::Tick { node, process }),
            }
        });
        self.set_next_tick(node, next_tick);
    }

    fn lateness(&mut self) -> Span {
        let late = self.settings.tick_late;
        if late == Span::ZERO { late } else { self.rng.span(Span::ZERO, late) }
    }

    fn next_tick_of(&self, node: Node) -> Option<ScheduledTick> {
        match node {
            Node::Meta | Node::Deposed => self.meta_process(node)?.triggers.next_tick,
            Node::Metaserver(id) => self.metaserver_process(id)?.triggers.next_tick,
            Node::Server(server) => self.running(server)?.triggers.next_tick,
            Node::Client(client) => self.clients.get(&client)?.running.next_tick,
        }
    }

    fn set_next_tick(&mut self, node: Node, next_tick: Option<ScheduledTick>) {
        match node {
            Node::Client(client) => {
                if let Some(node) = self.clients.get_mut(&client) {
                    node.running.next_tick = next_tick;
                }
            }
            Node::Meta | Node::Deposed | Node::Metaserver(_) | Node::Server(_) => {
                let Some(process) = self.alive_at(node) else { return };
                if let Some(triggers) = self.triggers_mut(node, process) {
                    triggers.next_tick = next_tick;
                }
            }
        }
    }

    /// The timer and the planned crash of a process that runs the metaserver or a server.
    pub(super) fn triggers_mut(
        &mut self,
        node: Node,
        process: Process,
    ) -> Option<&mut ProcessTriggers> {
        match node {
            Node::Meta | Node::Deposed => {
                let running = self.meta_process_mut(node)?;
                (running.number == process).then_some(&mut running.triggers)
            }
            Node::Metaserver(id) => {
                let running = self.metaserver_process_mut(id)?;
                (running.number == process).then_some(&mut running.triggers)
            }
            Node::Server(server) => {
                let running = self.servers.get_mut(&server)?.running.as_mut()?;
                (running.number == process).then_some(&mut running.triggers)
            }
            Node::Client(_) => None,
        }
    }
}

fn without_tags(cluster: ClusterId) -> ClusterId {
    if cluster.has_tags() { ClusterId::from_random(cluster.0, false) } else { cluster }
}
