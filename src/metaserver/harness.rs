//! A test harness for the metaserver, with a fake disk and fake servers. Unit tests and benchmarks
//! use it.
//!
//! Time advances in steps of half a heartbeat. In each step, every server that is up sends a
//! heartbeat that reflects its own view, and replies to the messages that it has received. For any
//! other behavior, a test sets a field of `FakeServer` or sends a message itself.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use tandem_protocol::Machine;
use tandem_protocol::limits::CONCURRENT_COPIES_MAX;
use tandem_protocol::message::{
    ClusterAnswer, ClusterRequest, Membership, ProbeReport, ProcessNonce, ProcessReport,
    ReconfigurationId, ReconfigurationKind, ReconfigurationRefusal, Registration, ReplicaActivity,
    ReplicaHeartbeat, ReplicaStateReport, ToMeta, ToServer, WorkerStateReport,
};
use tandem_protocol::records::{MetaRecord, Recovery, RecoveryStep};
use tandem_protocol::settings::ElasticSettings;
use tandem_protocol::settings::{ClusterSettings, SettingsFile, SettingsFileOrigin};
use tandem_protocol::space::SpaceThresholds;
use tandem_protocol::status::Status;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::Timing;
use tandem_protocol::types::RequestHandle;
use tandem_protocol::types::{
    ClusterId, Configuration, Epoch, KeySet, LinkId, Member, Op, ServerId, WorkerId,
};
use tandem_protocol::view::{SetEntry, View};

use crate::effect::{MetaEffect, MetaEvent, MetaInput};
use crate::{MetaOptions, MetaServer};

pub const CLUSTER: ClusterId = ClusterId([7; 16]);

/// How many steps a test waits for a condition.
const STEPS_MAX: usize = 2_000;

/// A fake server.
pub struct FakeServer {
    pub member: Member,
    /// The link of worker 0, which reports on all key sets.
    pub link: LinkId,
    /// The links of the other workers, once the server is registered.
    pub other_links: Vec<LinkId>,
    pub workers: u16,
    pub view: View,
    /// It sends heartbeats and replies to queries.
    pub up: bool,
    /// The suspected servers from which it still receives messages.
    pub receives_heartbeats: BTreeSet<ServerId>,
    /// The followers from which it receives nothing.
    pub misses: BTreeSet<ServerId>,
    /// The learners to which its copies never finish.
    pub stalled_learners: BTreeSet<ServerId>,
    /// It reports an incomplete copy of each key set of which it is not a member.
    pub learns: bool,
    /// Its last prepared op, in every key set.
    pub last_op: Op,
    /// Whether its probe reports show a complete copy.
    pub has_copy: bool,
    /// As a primary, it reports its key sets as open.
    pub serves: bool,
    /// It executes copy and handover commands.
    pub obeys: bool,
    /// It requests its removal from key sets in which it is surplus.
    pub departs: bool,
    /// It replies to `ReportState`.
    pub reports_state: bool,
    process: u32,
    sequence: u64,
    number: u64,
}

pub struct MetaHarness {
    pub settings: MetaOptions,
    pub meta: MetaServer,
    pub now: Time,
    /// Everything persisted, in order.
    pub disk: Vec<MetaRecord>,
    /// The `Persist` effects that are not durable yet, while `slow_disk` is set.
    pub writing: Vec<(u64, Vec<MetaRecord>)>,
    pub slow_disk: bool,
    /// The number of transactions that were issued.
    pub persists: u64,
    pub servers: BTreeMap<ServerId, FakeServer>,
    /// Everything sent since the test last cleared it.
    pub sent: Vec<(LinkId, ToServer)>,
    pub notes: Vec<MetaEvent>,
    pub spawned: Vec<ServerId>,
    pub replies: Vec<ClusterAnswer>,
    /// Set by `MayExit`: the servers that may still run.
    pub exited: Option<Vec<ServerId>>,
    pub link_last: u64,
    /// The number of workers of the servers that start from now on.
    pub workers: u16,
    /// Measures the time that the metaserver takes.
    pub clock: Option<fn() -> Time>,
    /// Whether the measurement includes the handling of heartbeats.
    pub counts_heartbeats: bool,
    pub spent: Span,
    process_last: u32,
}

pub fn settings(servers: u16, key_sets: u16, copies: u16) -> MetaOptions {
    MetaOptions {
        durable: false,
        thresholds: SpaceThresholds::default(),
        timing: Timing::default(),
        servers: (1..=servers).map(|id| (ServerId(id), false)).collect(),
        zones: BTreeMap::new(),
        everywhere: false,
        elastic: ElasticSettings::default(),
        key_sets,
        copies,
        min_write_copies: 1,
        copies_max: CONCURRENT_COPIES_MAX,
        replace_after: Span::from_millis(10_000),
        new_cluster: CLUSTER,
        crash_backoff: Span::ZERO,
        wall_ahead_ms: 1_795_000_000_000,
    }
}

impl MetaHarness {
    /// A metaserver with an empty state and no servers.
    pub fn empty(settings: MetaOptions) -> MetaHarness {
        let now = Time(1_000_000_000);
        MetaHarness {
            meta: MetaServer::new(settings.clone(), Vec::new(), now),
            settings,
            now,
            disk: Vec::new(),
            writing: Vec::new(),
            slow_disk: false,
            persists: 0,
            servers: BTreeMap::new(),
            sent: Vec::new(),
            notes: Vec::new(),
            spawned: Vec::new(),
            replies: Vec::new(),
            exited: None,
            link_last: 0,
            workers: 1,
            clock: None,
            counts_heartbeats: true,
            spent: Span::ZERO,
            process_last: 100,
        }
    }

    /// An initialized cluster whose servers are all up and whose preferred primaries are open.
    pub fn initialized(settings: MetaOptions) -> MetaHarness {
        MetaHarness::initialized_with_workers(settings, 1)
    }

    pub fn initialized_with_workers(settings: MetaOptions, workers: u16) -> MetaHarness {
        let mut cluster = MetaHarness::empty(settings);
        cluster.workers = workers;
        for (server, _) in cluster.settings.servers.clone() {
            cluster.start(server);
        }
        cluster.until_open();
        cluster
    }

    pub fn input(&mut self, input: MetaInput) {
        let mut effects = Vec::new();
        let is_heartbeat =
            matches!(input, MetaInput::FromServer { message: ToMeta::Heartbeat { .. }, .. });
        let clock = self.clock.filter(|_| self.counts_heartbeats || !is_heartbeat);
        let begun = clock.map(|clock| clock());
        self.meta.handle(self.now, input, &mut effects);
        if self.meta.deadline() == Some(Time(0)) {
            self.meta.handle(self.now, MetaInput::Tick, &mut effects);
        }
        if let Some((clock, begun)) = clock.zip(begun) {
            self.spent = self.spent + clock().since(begun);
        }
        for effect in effects {
            self.perform(effect);
        }
    }

    fn perform(&mut self, effect: MetaEffect) {
        match effect {
            MetaEffect::Persist { number, records } => {
                self.persists += 1;
                self.writing.push((number, records));
                if !self.slow_disk {
                    self.finish_writing();
                }
            }
            MetaEffect::Send { link, message } => {
                if let Some(fake) = self.servers.values_mut().find(|it| it.link == link) {
                    fake.take(&message);
                }
                self.sent.push((link, message));
            }
            MetaEffect::SendDatagram { .. }
            | MetaEffect::ViewChanged { .. }
            | MetaEffect::SettingsChanged { .. } => {}
            MetaEffect::CloseLink { link, reason } => {
                self.notes.push(MetaEvent::ProtocolViolation { link, reason });
            }
            MetaEffect::Reply { handle: _, answer } => self.replies.push(answer),
            MetaEffect::Spawn { server } => self.spawned.push(server),
            MetaEffect::MayExit { left } => self.exited = Some(left),
            MetaEffect::Log { note } => self.notes.push(note),
        }
    }

    /// The file of metaserver 0, with `servers` and this cluster's other settings.
    #[must_use]
    pub fn file(&self, servers: &[u16]) -> SettingsFile {
        let settings = ClusterSettings {
            servers: servers.iter().map(|&id| (ServerId(id), None)).collect(),
            elastic: self.settings.elastic,
            ..ClusterSettings::default()
        };
        SettingsFile { origin: SettingsFileOrigin::default(), settings, spawn: Default::default() }
    }

    pub fn read_file(&mut self, file: SettingsFile) {
        self.input(MetaInput::SettingsFile(Ok(Box::new(file))));
    }

    /// The time that the metaserver has taken since this was last called.
    pub fn take_spent(&mut self) -> Span {
        std::mem::take(&mut self.spent)
    }

    /// Completes all pending writes.
    pub fn finish_writing(&mut self) {
        for (number, records) in std::mem::take(&mut self.writing) {
            self.disk.extend(records);
            self.input(MetaInput::Persisted { number });
        }
    }

    pub fn send(&mut self, server: u16, message: ToMeta) {
        let link = self.fake(server).link;
        self.input(MetaInput::FromServer { link, message });
    }

    pub fn fake(&mut self, server: u16) -> &mut FakeServer {
        self.servers.get_mut(&ServerId(server)).expect("the test started this server")
    }

    pub fn member(&self, server: u16) -> Member {
        self.servers[&ServerId(server)].member
    }

    pub fn registration(&self, server: ServerId, process: u32) -> Registration {
        let port = 4_000 + server.0;
        Registration {
            server,
            workers: vec![
                SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port);
                self.workers.into()
            ],
            cluster: None,
            highest_epoch: Epoch(0),
            inherits: None,
            process,
        }
    }

    /// Starts a process of `server`, which registers over a new link.
    pub fn start(&mut self, server: ServerId) {
        self.process_last += 1;
        let process = self.process_last;
        let registration = self.registration(server, process);
        self.start_as(server, registration);
    }

    pub fn start_as(&mut self, server: ServerId, registration: Registration) {
        self.start_with(server, registration.process, ToMeta::Register(registration));
    }

    /// Starts a process whose first message is `registers`.
    pub fn start_with(&mut self, server: ServerId, process: u32, registers: ToMeta) {
        self.start_sending(server, process, vec![registers]);
    }

    /// Like `start_with`, for a process that first reports its nonce and its wall clock, which is
    /// `skew_ms` ahead of the true time.
    pub fn start_reporting(
        &mut self,
        server: ServerId,
        process: u32,
        skew_ms: i64,
        registers: ToMeta,
    ) {
        let nonce = ProcessNonce(u128::from(process).to_le_bytes());
        let unix_ms = self.settings.unix_ms(self.now).saturating_add_signed(skew_ms);
        let report = ToMeta::Process(ProcessReport { nonce, unix_ms });
        self.start_sending(server, process, vec![report, registers]);
    }

    fn start_sending(&mut self, server: ServerId, process: u32, messages: Vec<ToMeta>) {
        let member = Member::unregistered(server);
        let link = self.new_link();
        let fake = FakeServer {
            member,
            link,
            other_links: Vec::new(),
            workers: self.workers,
            view: View::unborn(CLUSTER, self.settings.key_sets),
            up: true,
            receives_heartbeats: BTreeSet::new(),
            misses: BTreeSet::new(),
            stalled_learners: BTreeSet::new(),
            learns: false,
            last_op: Op(0),
            serves: true,
            obeys: true,
            departs: true,
            has_copy: true,
            reports_state: false,
            process,
            sequence: 0,
            number: 0,
        };
        self.servers.insert(server, fake);
        self.input(MetaInput::ServerUp { link, member, worker: WorkerId(0) });
        for message in messages {
            self.input(MetaInput::FromServer { link, message });
        }
        self.connect_other_workers(server);
    }

    fn connect_other_workers(&mut self, server: ServerId) {
        let FakeServer { member, workers, .. } = *self.fake(server.0);
        self.fake(server.0).other_links.clear();
        for worker in (1..workers).map(WorkerId).filter(|_| member.is_registered()) {
            let link = self.new_link();
            self.fake(server.0).other_links.push(link);
            self.input(MetaInput::ServerUp { link, member, worker });
        }
    }

    pub fn new_link(&mut self) -> LinkId {
        self.link_last += 1;
        LinkId(self.link_last)
    }

    /// Opens a link of worker 0 of `member`, which no fake server uses.
    pub fn connect(&mut self, member: Member) -> LinkId {
        let link = self.new_link();
        self.input(MetaInput::ServerUp { link, member, worker: WorkerId(0) });
        link
    }

    /// Moves worker 0 of `server` to a new link.
    pub fn reconnect(&mut self, server: u16) -> LinkId {
        let link = self.new_link();
        let member = self.member(server);
        // The fake server must have the link before the metaserver sends on it.
        self.fake(server).link = link;
        self.input(MetaInput::ServerUp { link, member, worker: WorkerId(0) });
        link
    }

    /// Stops `server`, and closes its link.
    pub fn disconnect(&mut self, server: u16) {
        let link = self.fake(server).link;
        self.fake(server).up = false;
        self.input(MetaInput::ServerDown { link });
    }

    /// Stops `server`, and proves its death by fencing it.
    pub fn kill(&mut self, server: u16) {
        let member = self.member(server);
        self.fake(server).up = false;
        self.ask(ClusterRequest::FenceAlive { member });
    }

    pub fn process(&self, server: u16) -> u32 {
        self.servers[&ServerId(server)].process
    }

    /// Restarts the metaserver from its disk, and reconnects the servers.
    pub fn restart_meta(&mut self) {
        self.writing.clear();
        self.meta = MetaServer::new(self.settings.clone(), self.disk.clone(), self.now);
        self.sent.clear();
        let up: Vec<_> = self.servers.values().filter(|it| it.up).map(|it| it.member).collect();
        for member in up {
            self.reconnect(member.server.0);
            self.connect_other_workers(member.server);
        }
    }

    /// Advances time by half a heartbeat.
    pub fn step(&mut self) {
        self.now += self.settings.timing.heartbeat.scaled(1, 2);
        let mut messages = Vec::new();
        let sent = std::mem::take(&mut self.sent);
        for fake in self.servers.values_mut().filter(|it| it.up) {
            fake.heartbeat(&mut messages);
            for (link, message) in &sent {
                if *link == fake.link || fake.other_links.contains(link) {
                    fake.answer(*link, message, &mut messages);
                }
            }
        }
        for (link, message) in messages {
            self.input(MetaInput::FromServer { link, message });
        }
        self.input(MetaInput::Tick);
    }

    pub fn run(&mut self, span: Span) {
        let end = self.now + span;
        while self.now < end {
            self.step();
        }
    }

    pub fn until(&mut self, what: &str, condition: impl Fn(&mut MetaHarness) -> bool) {
        for _ in 0..STEPS_MAX {
            if condition(self) {
                return;
            }
            self.step();
        }
        panic!("timed out waiting until {what}: {:#?}", self.status());
    }

    pub fn until_open(&mut self) {
        self.until("all key sets are open", |it| it.status().sets.iter().all(|set| set.open));
    }

    /// Whether every key set has all its replicas.
    pub fn is_redundant(&mut self) -> bool {
        self.status().sets.iter().all(|set| set.redundant)
    }

    pub fn ask(&mut self, request: ClusterRequest) -> ClusterAnswer {
        let handle = RequestHandle { link: LinkId(9_999), request: 1 };
        self.input(MetaInput::Request { handle, request, admin: true });
        self.replies.pop().expect("a request is answered at once while nothing is being written")
    }

    /// An administrator allows, removes or forbids a server.
    pub fn set_membership(&mut self, server: u16, wish: Membership) -> ClusterAnswer {
        self.ask(ClusterRequest::SetMembership { server: ServerId(server), membership: wish })
    }

    pub fn status(&mut self) -> Status {
        match self.ask(ClusterRequest::Status) {
            ClusterAnswer::Status(status) => *status,
            other => panic!("unexpected reply instead of status: {other:?}"),
        }
    }

    pub fn configuration(&mut self, set: u16) -> Configuration {
        let status = self.status().sets.remove(usize::from(set));
        status.configuration.expect("the set was created")
    }

    /// The newest recovery.
    pub fn recovery(&mut self) -> Recovery {
        self.status().recoveries.pop().expect("a recovery was recorded")
    }

    /// The step that the newest recovery has reached, if there is one.
    pub fn recovery_step(&mut self) -> Option<RecoveryStep> {
        self.status().recoveries.last().map(|it| it.step)
    }

    /// Requests a change on behalf of `server`, in the current epoch, and returns the outcome.
    pub fn change(
        &mut self,
        server: u16,
        set: u16,
        number: u64,
        kind: ReconfigurationKind,
    ) -> Result<Configuration, ReconfigurationRefusal> {
        let epoch = self.configuration(set).epoch;
        let id = ReconfigurationId { member: self.member(server), number };
        self.sent.clear();
        self.send(server, ToMeta::Change { id, set: KeySet(set), epoch, kind });
        let mut outcomes = self.sent.iter().filter_map(|(_, message)| match message {
            ToServer::Changed { id: answered, outcome, .. } if *answered == id => Some(outcome),
            _ => None,
        });
        outcomes.next_back().expect("a change is answered").clone()
    }
}

impl FakeServer {
    fn take(&mut self, message: &ToServer) {
        match message {
            ToServer::Registered { member, view, .. } => {
                self.member = *member;
                self.view = view.clone();
            }
            ToServer::Update(update) => self.view.merge(update),
            _ => {}
        }
    }

    fn reports(&self) -> Vec<ReplicaHeartbeat> {
        let report = |set, epoch, activity| ReplicaHeartbeat {
            set,
            epoch,
            activity,
            committed: self.last_op,
            prepared: self.last_op,
        };
        let mut reports = Vec::new();
        for entry in &self.view.sets {
            let Some(configuration) = &entry.configuration else { continue };
            if configuration.primary == self.member && self.serves {
                reports.push(report(entry.set, configuration.epoch, ReplicaActivity::Open));
            } else if configuration.secondaries.contains(&self.member) {
                reports.push(report(entry.set, configuration.epoch, ReplicaActivity::Secondary));
            } else if self.learns {
                let activity = ReplicaActivity::Learner { complete: false };
                reports.push(report(entry.set, configuration.epoch, activity));
            }
        }
        reports
    }

    fn state_report(&self, round: u64) -> WorkerStateReport {
        let replica = |entry: &SetEntry| {
            let named = entry.configuration.as_ref().is_some_and(|it| it.contains(self.member));
            let activity = named.then_some(ReplicaActivity::Secondary);
            ReplicaStateReport { set: entry.set, activity, is_complete: named, proposed: None }
        };
        WorkerStateReport {
            round,
            cluster: self.view.cluster,
            version: self.view.version,
            process: self.process,
            servers: self.view.servers.clone(),
            dead: self.view.dead.clone(),
            sets: self.view.sets.clone(),
            replicas: self.view.sets.iter().map(replica).collect(),
        }
    }

    fn heartbeat(&mut self, messages: &mut Vec<(LinkId, ToMeta)>) {
        self.sequence += 1;
        if self.member.is_registered() {
            let message = ToMeta::Heartbeat { sequence: self.sequence, sets: self.reports() };
            messages.push((self.link, message));
            let empty = ToMeta::Heartbeat { sequence: self.sequence, sets: Vec::new() };
            messages.extend(self.other_links.iter().map(|&link| (link, empty.clone())));
        }
    }

    fn answer(&mut self, link: LinkId, message: &ToServer, messages: &mut Vec<(LinkId, ToMeta)>) {
        let answer = match message {
            ToServer::Probe { nonce, suspect, sets } => {
                let report = |&(set, epoch): &(KeySet, Epoch)| ProbeReport {
                    set,
                    epoch: if self.has_copy { epoch } else { Epoch(0) },
                    lease_may_be_held: self.receives_heartbeats.contains(&suspect.server),
                    last_epoch: Epoch(1),
                    last_op: self.last_op,
                };
                let reports = sets.iter().map(report).collect();
                Some(ToMeta::ProbeAnswer { nonce: *nonce, reports })
            }
            ToServer::ConfirmRemoval { nonce, member, sets }
                if self.misses.contains(&member.server) =>
            {
                let sets = sets.iter().map(|&(set, epoch)| (set, epoch, self.last_op)).collect();
                Some(ToMeta::RemovalConfirmed { nonce: *nonce, member: *member, sets })
            }
            ToServer::ConfirmLeave { nonce, member, sets } => {
                let sets = sets.iter().map(|&(set, epoch)| (set, epoch, self.last_op)).collect();
                Some(ToMeta::RemovalConfirmed { nonce: *nonce, member: *member, sets })
            }
            ToServer::ReportState { round } if self.reports_state => {
                Some(ToMeta::StateReport(Box::new(self.state_report(*round))))
            }
            ToServer::NotInTarget { sets } if self.departs => {
                let follows = |&&(set, epoch): &&(KeySet, Epoch)| {
                    let known = self.view.configuration(set);
                    known.is_some_and(|it| {
                        it.epoch == epoch && it.secondaries.contains(&self.member)
                    })
                };
                let sets: Vec<_> = sets.iter().filter(follows).copied().collect();
                (!sets.is_empty()).then_some(ToMeta::RequestRemoval { sets })
            }
            _ => None,
        };
        messages.extend(answer.map(|message| (link, message)));
        if !self.obeys {
            return;
        }
        let (sets, kind) = match message {
            ToServer::Copy { learner, .. } if self.stalled_learners.contains(&learner.server) => {
                return;
            }
            ToServer::Copy { recovery, learner, sets } => {
                (sets, ReconfigurationKind::Add { learner: *learner, recovery: *recovery })
            }
            ToServer::HandOver { to, sets } => (sets, ReconfigurationKind::HandOver { to: *to }),
            _ => return,
        };
        for &(set, epoch) in sets {
            self.number += 1;
            let id = ReconfigurationId { member: self.member, number: self.number };
            messages.push((link, ToMeta::Change { id, set, epoch, kind }));
        }
    }
}
