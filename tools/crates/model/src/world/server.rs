//! A server of the world: the production worker with the engine in memory, and its driver.
//!
//! Reductions, and why they lose nothing:
//! - Messages that a batch of inputs leaves to send are sent at once, as a batch of one. A worker
//!   that waits sends less often, as if its messages had been lost.
//! - The store completes at once, except for the reads that a world makes slow on purpose.
//! - Housekeeping follows every input, and may also happen at any other time. Its messages may be
//!   delayed or lost, so late housekeeping is equivalent to late messages. On a server that is not
//!   primary, housekeeping only removes expired promises, and all code that reads promises ignores
//!   expired ones.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{Hash, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

use tandem_protocol::Machine;
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::{PeerMessage, Reply, Request, ToMeta, ToServer};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::RequestHandle;
use tandem_protocol::types::{ClusterId, Epoch, Incarnation, Member, WorkerId};
use tandem_protocol::view::Resignation;
use tandem_replication::effect::{StoreEffect, StoreRead, WorkerEffect, WorkerEvent, WorkerInput};
use tandem_replication::replica::explore::ModelAssumptions;
use tandem_replication::worker::{Worker, WorkerIdentitySource, WorkerSettings};
use tandem_sim::Process;
use tandem_sim::oracle::Fact;
use tandem_sim::storage::server_disk::{DurableReplica, ServerDisk};
use tandem_store::MemoryEngine;

use super::ModelWorld;
use super::client::{READER, read};
use crate::search::ModelViolation;
use crate::world::abstract_metaserver::PendingChange;
use crate::world::checker::SET;

/// A process.
#[derive(Clone, Debug)]
pub struct ModelServer {
    pub member: Member,
    pub process: Process,
    pub worker: Worker,
    pub engine: MemoryEngine,
    /// The content of its disk, in worlds where servers return.
    pub server_disk: Option<ServerDisk>,
    /// Peers that it wants a link to.
    pub wanted: BTreeSet<Member>,
    pub unanswered: BTreeMap<RequestHandle, Request>,
    pub viewed: Epoch,
    /// Reads that its store has not completed.
    pub reading: VecDeque<WorkerInput>,
}

/// The hash leaves out the disk, because the disk always has everything that the worker knows.
impl Hash for ModelServer {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let ModelServer { member, process, worker, engine, .. } = self;
        (member, process, worker, engine).hash(hasher);
        engine.change_logs().for_each(|trail| trail.hash(hasher));
        (&self.wanted, &self.unanswered, self.viewed, &self.reading).hash(hasher);
    }
}

impl ModelServer {
    #[must_use]
    pub fn is_primary(&self) -> bool {
        self.worker.replica(SET).is_some_and(|it| it.is_primary())
    }

    /// The reply that a read would get now, if any. Tried on a copy of the worker.
    #[must_use]
    pub fn answer(&self, now: Time) -> Option<Reply> {
        if !self.is_primary() {
            return None;
        }
        let mut worker = self.worker.clone();
        let mut inputs = VecDeque::from([WorkerInput::Request { handle: READER, request: read() }]);
        let mut answer = None;
        while let Some(input) = inputs.pop_front() {
            let mut effects = Vec::new();
            worker.handle(now, input, &mut effects);
            for effect in effects {
                match effect {
                    WorkerEffect::Read(StoreRead::Get { set, token, key }) => {
                        let found = self.engine.get(set, &key);
                        inputs.push_back(WorkerInput::ReadDone { set, token, key, found });
                    }
                    WorkerEffect::Reply { handle: READER, reply: Reply::Refused(_) } => {}
                    WorkerEffect::Reply { handle: READER, reply: it } => answer = Some(it),
                    _ => {}
                }
            }
        }
        answer
    }
}

impl ModelWorld {
    /// Starts a process of the latest incarnation, which registers and gets the full state. It has
    /// its predecessor's disk, unless that is lost.
    pub(super) fn start(&mut self, server: usize, server_disk: Option<ServerDisk>) {
        let (member, view) = (self.abstract_meta.member(server), self.abstract_meta.view());
        let cluster = ClusterId::default();
        let replicas: Vec<_> = server_disk.iter().flat_map(ServerDisk::replicas).collect();
        let process = self.next_process();
        self.put(
            server,
            process,
            member,
            WorkerIdentitySource::Attached { member, cluster, view },
            server_disk,
        );
        for DurableReplica { set, applied, newest, log } in replicas {
            self.record(&Fact::Inherited { process, set, applied, newest, log: &log });
        }
        self.record(&Fact::Registered { process, member });
        self.feed(server, WorkerInput::MetaUp);
        let greeting = ToServer::Update(self.abstract_meta.greeting());
        self.feed(server, WorkerInput::FromMeta(greeting));
        self.wake(server);
    }

    /// Starts a process that has to register with the production metaserver first.
    pub(super) fn start_unregistered(&mut self, server: usize) {
        let process = self.next_process();
        let registration = ModelWorld::registration(server, process);
        let member = Member { server: registration.server, incarnation: Incarnation(0) };
        self.put(server, process, member, WorkerIdentitySource::Register(registration), None);
        self.wake(server);
    }

    fn put(
        &mut self,
        server: usize,
        process: Process,
        member: Member,
        start: WorkerIdentitySource,
        server_disk: Option<ServerDisk>,
    ) {
        let limits = self.limits();
        let settings = WorkerSettings {
            worker: WorkerId(0),
            workers: 1,
            timing: self.spec.timing(),
            limits,
            start,
            recovered_replica: server_disk
                .as_ref()
                .map(ServerDisk::recovered_replica)
                .unwrap_or_default(),
            disk: None,
            stored: Vec::new(),
            written: None,
        };
        let engine = server_disk.as_ref().map_or_else(|| MemoryEngine::new(1), ServerDisk::store);
        let keeps = self.spec.budget.returns > 0;
        let node = ModelServer {
            member,
            process,
            worker: Worker::new(settings, self.now(server)),
            engine,
            server_disk: server_disk.or_else(|| keeps.then(|| ServerDisk::new(1, &limits))),
            wanted: BTreeSet::new(),
            unanswered: BTreeMap::new(),
            viewed: Epoch(0),
            reading: VecDeque::new(),
        };
        self.slots[server].node = Some(Rc::new(node));
        self.slots[server].stale = true;
        self.record(&Fact::Started { process, server: member.server });
    }

    fn limits(&self) -> ServerLimits {
        let dedup_records_max = self.spec.dedup_records_max;
        // These worlds have no primary-only writes, so new primaries need not skip ops.
        ServerLimits {
            dedup_records_max,
            recent_dedup_records_max: dedup_records_max,
            primary_only_ops_max: 0,
            ..ServerLimits::default()
        }
    }

    /// A server handles its expired timers.
    pub(super) fn wake(&mut self, server: usize) {
        self.feed(server, WorkerInput::Tick);
    }

    /// Passes an input to a server, and handles everything that follows from it at once.
    pub(super) fn feed(&mut self, server: usize, input: WorkerInput) {
        let now = self.now(server);
        let questions = self.metaserver.is_some();
        let mut inputs = VecDeque::from([input]);
        let mut has_ticked = false;
        while let Some(input) = inputs.pop_front() {
            if self.violation.is_some() {
                return;
            }
            if let WorkerInput::Request { handle, request } = &input {
                let process = self.node(server).map(|it| it.process).unwrap_or_default();
                self.record(&Fact::Requested { process });
                let (handle, request) = (*handle, request.clone());
                if let Some(node) = self.node_mut(server) {
                    node.unanswered.insert(handle, request);
                }
            }
            let Some(node) = self.node_mut(server) else { return };
            let mut effects = Vec::new();
            let worker = &mut node.worker;
            let handled =
                catch_unwind(AssertUnwindSafe(|| worker.handle(now, input, &mut effects)));
            // The abstract metaserver sends no probes, and deadlines that are `NEVER` in `spec`
            // never expire.
            let reading = !node.reading.is_empty();
            let explored = ModelAssumptions { never: Span(1 << 39), questions, reading };
            node.worker.canonicalize(now, explored);
            if let Err(panic) = handled {
                let message = format!("s{}: {}", server + 1, panic_message(&*panic));
                return self.violated(ModelViolation { property: "assertion", message });
            }
            for effect in effects {
                self.perform(server, effect, &mut inputs);
            }
            let deadline = self.node(server).and_then(|it| it.worker.deadline());
            let due = deadline.is_some_and(|it| it <= now && !has_ticked);
            if inputs.is_empty() && (due || deadline == Some(Time(0))) {
                has_ticked = true;
                inputs.push_back(WorkerInput::Tick);
            }
        }
    }

    fn perform(&mut self, server: usize, effect: WorkerEffect, inputs: &mut VecDeque<WorkerInput>) {
        let Some(process) = self.node(server).map(|it| it.process) else { return };
        match effect {
            WorkerEffect::Connect { peer, .. } => {
                if let Some(node) = self.node_mut(server) {
                    node.wanted.insert(peer);
                }
                inputs.extend(self.connect(server, peer));
            }
            WorkerEffect::Disconnect { peer } => self.disconnect(server, peer, inputs),
            WorkerEffect::CloseLink { reason, .. } => {
                self.record(&Fact::Accused { process, reason });
            }
            // This message affects no decision, and would double the number of states.
            WorkerEffect::SendPeer { message: PeerMessage::History { .. }, .. } => {}
            WorkerEffect::SendPeer { link, lane, message } => {
                if let Some(it) = self.links.iter_mut().find(|it| it.id == link)
                    && let Some(side) = it.side_of(server)
                {
                    it.send(side.other(), lane, message);
                }
            }
            WorkerEffect::SendMeta { message } => self.send_to_meta(server, message),
            WorkerEffect::SendMetaDatagram { message } => {
                if let Some(metaserver) = &mut self.metaserver {
                    Rc::make_mut(metaserver).send_datagram_to_meta(server, message);
                }
            }
            // There is no other key set, and a call may always be lost.
            WorkerEffect::Call { .. } | WorkerEffect::ToExecutor { .. } => {}
            WorkerEffect::Registered { member, .. } => self.registered(server, process, member),
            WorkerEffect::Deposed { .. } => {
                self.end(server);
            }
            WorkerEffect::Reply { handle, reply: answer } => {
                self.reply(server, process, handle, &answer);
            }
            WorkerEffect::ViewChanged { view } => {
                let Some(epoch) = view.configuration(SET).map(|it| it.epoch) else { return };
                let viewed =
                    self.node_mut(server).map(|it| std::mem::replace(&mut it.viewed, epoch));
                if viewed != Some(epoch) {
                    self.record(&Fact::Viewed { process, set: SET, epoch });
                }
            }
            WorkerEffect::Log { note: WorkerEvent::Opened { set, epoch } } => {
                self.record(&Fact::Opened { process, set, epoch });
            }
            WorkerEffect::Log { .. }
            | WorkerEffect::AdvanceDiskGeneration { .. }
            | WorkerEffect::MayExit
            | WorkerEffect::StopDelayed { .. } => {}
            WorkerEffect::Read(read) => {
                self.node_mut(server).into_iter().for_each(|it| it.read(read.clone(), inputs));
            }
            WorkerEffect::Store(effect) => self.perform_store(server, process, effect, inputs),
        }
    }

    /// Handles a server's message to the metaserver. Hints and heartbeats mean nothing to a
    /// nondeterministic metaserver.
    fn send_to_meta(&mut self, server: usize, message: ToMeta) {
        if let Some(metaserver) = &mut self.metaserver {
            return Rc::make_mut(metaserver).send_to_meta(server, message);
        }
        match message {
            ToMeta::Change { id, epoch, kind, .. } => {
                Rc::make_mut(&mut self.abstract_meta).inbox.insert(PendingChange {
                    id,
                    epoch,
                    kind,
                });
            }
            ToMeta::Resigned { set, epoch, member } => {
                let resignation = Resignation { set, epoch, member };
                if !self.abstract_meta.knows(&resignation) {
                    Rc::make_mut(&mut self.abstract_meta).pending_resignations.insert(resignation);
                }
            }
            _ => {}
        }
    }

    fn perform_store(
        &mut self,
        server: usize,
        process: Process,
        effect: StoreEffect,
        inputs: &mut VecDeque<WorkerInput>,
    ) {
        if let Some(fact) = Fact::of_store(process, &effect) {
            self.record(&fact);
        }
        let Some(node) = self.node_mut(server) else { return };
        if let Some(server_disk) = &mut node.server_disk {
            server_disk.write(&effect);
            server_disk.sync_all();
        }
        inputs.extend(node.engine.perform(effect));
    }
}

impl ModelServer {
    fn read(&mut self, read: StoreRead, inputs: &mut VecDeque<WorkerInput>) {
        let is_slow =
            matches!(read, StoreRead::Get { .. }) && self.unanswered.contains_key(&READER);
        let done = self.engine.read(read);
        if is_slow {
            self.reading.push_back(done);
        } else {
            inputs.push_back(done);
        }
    }
}

/// The message of a panic.
fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic").to_owned()
}
