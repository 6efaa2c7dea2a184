//! A small world in which all possible next actions are listed, and any of them can be taken.
//!
//! ```text
//!   World::enabled -> actions -> World::step -> another World
//!                                   |
//!          the production machines (`tandem_replication::worker::Worker`), their store in memory,
//!          links and control links between them, an abstract metaserver, clients, a checker
//! ```
//!
//! Time is a number of ticks. Each server's clock has its own constant rate, so a tick advances it
//! by a fixed span, and equal states at different times look the same. No action ever has to
//! happen: a message may be delayed for ever, and a server may do nothing for ever, which
//! represents a pause.

pub mod abstract_metaserver;
mod actions;
pub mod checker;
pub mod client;
pub mod describe;
mod faults;
pub mod link;
mod metaserver;
mod requests;
mod server;

use std::collections::VecDeque;
use std::hash::{Hash, Hasher};
use std::rc::Rc;

use tandem_protocol::message::{Reply, ToServer};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Configuration, LinkId, Member};
use tandem_replication::effect::WorkerInput;
use tandem_sim::Process;
use tandem_sim::oracle::Fact;
use tandem_sim::storage::server_disk::ServerDisk;

pub use actions::Action;

use crate::fingerprint::{CLOCK_START, Fingerprint, ReferenceClock};
use crate::search::{ModelViolation, State};
use crate::spec::{Budget, WorldSpec};
use abstract_metaserver::AbstractMetaserver;
use checker::{SET, SafetyChecker};
use client::ModelClient;
use link::ModelLink;
use metaserver::ProductionMetaserver;
use server::ModelServer;

/// A server's process, if one runs, and the messages in flight from the metaserver.
#[derive(Clone, Debug, Default)]
struct ServerSlot {
    node: Option<Rc<ModelServer>>,
    control: VecDeque<Rc<ToServer>>,
    /// The disk of the process that has exited.
    server_disk: Option<Rc<ServerDisk>>,
    /// The fingerprint of the node at the current time.
    fingerprint: u64,
    /// The reply that a read would get here, if any.
    answer: Option<Rc<Reply>>,
    /// The fingerprint and the reply belong to an earlier state.
    stale: bool,
}

/// A state of a world.
#[derive(Clone, Debug)]
pub struct ModelWorld {
    spec: Rc<WorldSpec>,
    slots: Vec<ServerSlot>,
    links: Vec<ModelLink>,
    abstract_meta: Rc<AbstractMetaserver>,
    /// The production metaserver, which replaces `authority` in some worlds.
    metaserver: Option<Rc<ProductionMetaserver>>,
    clients: Vec<ModelClient>,
    slow_reads: u8,
    checker: Rc<SafetyChecker>,
    checker_fingerprint: u64,
    ticks: u64,
    budget: Budget,
    /// Processes are numbered over the whole run, and links by the pair of their ends.
    processes: u32,
    links_made: Vec<u8>,
    violation: Option<Rc<ModelViolation>>,
}

impl State for ModelWorld {
    type Action = Action;

    fn enabled(&self) -> Vec<Action> {
        ModelWorld::enabled(self)
    }

    fn step(&self, action: &Action) -> Option<ModelWorld> {
        ModelWorld::step(self, action)
    }

    fn fingerprint(&self) -> u64 {
        ModelWorld::fingerprint(self)
    }

    fn violation(&self) -> Option<ModelViolation> {
        self.violation.as_deref().cloned()
    }

    fn describe(&self, action: &Action) -> String {
        ModelWorld::describe(self, action)
    }
}

impl ModelWorld {
    /// A world in which the first configuration is served: every member has it, and all leases were
    /// given at the current time.
    #[must_use]
    pub fn begin(spec: Rc<WorldSpec>) -> ModelWorld {
        let abstract_meta = AbstractMetaserver::new(spec.servers, spec.members, spec.mutant);
        let mut world = ModelWorld {
            slots: vec![ServerSlot::default(); spec.servers],
            links: Vec::new(),
            clients: spec.writes.iter().map(|&write| ModelClient::new(write)).collect(),
            slow_reads: spec.slow_reads,
            checker: Rc::default(),
            checker_fingerprint: 0,
            ticks: 0,
            budget: spec.budget,
            processes: 0,
            links_made: vec![0; spec.servers * spec.servers],
            violation: None,
            abstract_meta: Rc::new(abstract_meta),
            metaserver: spec.metaserver.then(|| Rc::new(ProductionMetaserver::new(&spec))),
            spec,
        };
        if world.metaserver.is_some() {
            world.bootstrap();
            return world;
        }
        let configuration = world.abstract_meta.configuration.clone();
        world.record(&Fact::Configured { set: SET, configuration: &configuration });
        for server in (0..world.slots.len()).rev() {
            world.start(server, None);
        }
        world.deliver_all();
        world.refresh();
        world
    }

    /// Delivers everything that is in flight.
    fn deliver_all(&mut self) {
        while let Some(action) = self.enabled().into_iter().find(Action::is_delivery) {
            let Some(next) = self.step(&action) else { return };
            *self = next;
        }
    }

    /// The reading of a server's clock.
    fn now(&self, server: usize) -> Time {
        Time(CLOCK_START + self.ticks * self.spec.unit(server))
    }

    fn clock(&self, server: usize) -> ReferenceClock {
        let (now, unit) = (self.now(server).0, self.spec.unit(server));
        ReferenceClock { now, unit, horizon: self.spec.horizon() }
    }

    fn node(&self, server: usize) -> Option<&ModelServer> {
        self.slots[server].node.as_deref()
    }

    fn node_mut(&mut self, server: usize) -> Option<&mut ModelServer> {
        self.slots[server].stale = true;
        self.slots[server].node.as_mut().map(Rc::make_mut)
    }

    /// The server on which this incarnation runs.
    fn server_of(&self, member: Member) -> Option<usize> {
        let server = abstract_metaserver::index_of(member.server);
        self.node(server).filter(|it| it.member == member).map(|_| server)
    }

    fn record(&mut self, fact: &Fact<'_>) {
        let checked = Rc::make_mut(&mut self.checker).record(fact);
        self.checker_fingerprint = 0;
        if let Err(violation) = checked {
            self.violated(violation);
        }
    }

    fn violated(&mut self, violation: ModelViolation) {
        if self.violation.is_none() {
            self.violation = Some(Rc::new(violation));
        }
    }

    fn next_process(&mut self) -> Process {
        self.processes += 1;
        Process(self.processes)
    }

    /// Sends a message to a server over its control link.
    fn send_to_server(&mut self, server: usize, message: ToServer) {
        let slot = &mut self.slots[server];
        if slot.node.is_some() {
            slot.control.push_back(Rc::new(message));
        }
    }

    /// Sends a message to every server that receives updates.
    fn broadcast(&mut self, message: &ToServer) {
        for server in 0..self.slots.len() {
            if !self.spec.uninformed.contains(&server) {
                self.send_to_server(server, message.clone());
            }
        }
    }

    /// Stores the next configuration on the metaserver's disk, and informs all servers.
    fn install(&mut self, primary: Member, secondaries: Vec<Member>) {
        let abstract_meta = Rc::make_mut(&mut self.abstract_meta);
        abstract_meta.install(primary, secondaries);
        let update = ToServer::Update(abstract_meta.configuration_update());
        let configuration: Configuration = abstract_meta.configuration.clone();
        self.record(&Fact::Configured { set: SET, configuration: &configuration });
        self.broadcast(&update);
    }

    /// Connects `server` to a peer that it wants a link to.
    fn connect(&mut self, server: usize, peer: Member) -> Option<WorkerInput> {
        let acceptor = self.server_of(peer)?;
        let dialler = self.node(server)?.member;
        let pair = server * self.slots.len() + acceptor;
        let made = &mut self.links_made[pair];
        *made += 1;
        let link = LinkId(u64::from(*made) * 100 + pair as u64);
        self.links.push(ModelLink::new(link, server, acceptor, peer));
        self.links.sort_by_key(|it| it.id);
        self.feed(acceptor, WorkerInput::PeerAccepted { peer: dialler, link });
        Some(WorkerInput::PeerUp { peer, link })
    }

    /// After a step, updates the replies that reads would get, and the changed fingerprints.
    fn refresh(&mut self) {
        for server in 0..self.slots.len() {
            if !std::mem::take(&mut self.slots[server].stale) {
                continue;
            }
            let (clock, now) = (self.clock(server), self.now(server));
            let slot = &mut self.slots[server];
            slot.fingerprint = match (&slot.node, &slot.server_disk) {
                (Some(node), _) => Fingerprint::at(clock).of(node),
                (None, Some(server_disk)) => disk_fingerprint(server_disk),
                (None, None) => 0,
            };
            slot.answer = slot.node.as_ref().and_then(|it| it.answer(now)).map(Rc::new);
            let checker = &self.checker;
            let checked = slot
                .node
                .as_ref()
                .map_or(Ok(()), |it| checker.check_role(it).and_then(|()| checker.check_store(it)));
            if let Err(violation) = checked {
                self.violated(violation);
            }
        }
        self.check_logs();
        self.check_readers();
        if self.checker_fingerprint == 0 {
            self.checker_fingerprint = Fingerprint::timeless().of(&self.checker);
        }
    }

    /// Checks that no secondary has an entry that its primary never had.
    fn check_logs(&mut self) {
        let nodes = || self.slots.iter().filter_map(|it| it.node.as_deref());
        let pairs = nodes().flat_map(|one| nodes().map(move |other| (one, other)));
        let checked = pairs.map(|(one, other)| self.checker.check_log(one, other));
        if let Some(violation) = checked.filter_map(Result::err).next() {
            self.violated(violation);
        }
    }

    /// Checks that only one server at a time answers reads, and only with correct values.
    fn check_readers(&mut self) {
        let mut serving = None;
        for server in 0..self.slots.len() {
            let Some(answer) = self.slots[server].answer.clone() else { continue };
            if let Err(violation) = self.checker.check_read(server, &answer) {
                self.violated(violation);
            }
            if let Some(other) = serving.replace(server) {
                self.violated(both_answer(other, server));
            }
        }
    }

    /// A fingerprint that is equal for two states that can never be distinguished.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        let mut sum = Fingerprint::timeless();
        for slot in &self.slots {
            slot.fingerprint.hash(&mut sum);
            slot.control.hash(&mut sum);
        }
        for link in &self.links {
            let mut fingerprint = Fingerprint::at(self.clock(link.dialler));
            link.fingerprint(&mut fingerprint);
            fingerprint.finish().hash(&mut sum);
        }
        self.abstract_meta.hash(&mut sum);
        // All its times are on the metaserver's own clock; messages in flight have none.
        let metaserver =
            self.metaserver.as_ref().map(|it| Fingerprint::at(self.meta_clock()).of(it));
        metaserver.hash(&mut sum);
        self.clients.hash(&mut sum);
        self.slow_reads.hash(&mut sum);
        self.checker_fingerprint.hash(&mut sum);
        self.budget.hash(&mut sum);
        (self.processes, &self.links_made, self.violation.is_some()).hash(&mut sum);
        sum.finish()
    }
}

/// The violation that two servers answer reads at the same time.
fn both_answer(one: usize, other: usize) -> ModelViolation {
    let message = format!("s{} and s{} answer reads at the same moment", one + 1, other + 1);
    ModelViolation { property: "disjoint-leases", message }
}

fn disk_fingerprint(server_disk: &ServerDisk) -> u64 {
    let mut fingerprint = Fingerprint::timeless();
    server_disk.recovered_replica().hash(&mut fingerprint);
    server_disk.store().hash(&mut fingerprint);
    fingerprint.finish()
}
