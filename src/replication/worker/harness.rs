//! A test harness for one worker: the test acts as its peers, its metaserver and its store. The
//! unit tests and the cases for planted bugs use it.

use std::rc::Rc;

use bytes::Bytes;
use tandem_protocol::Machine;
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::{
    AckLevel, Command, FEATURES, KeyRules, KeyUpdate, LeaseRequest, OnPending, PeerMessage,
    ReadConsistency, Reply, Request, ToServer,
};
use tandem_protocol::system::{LEASE_INDEX_PREFIX, RESIDENT_PREFIX};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::Timing;
use tandem_protocol::types::{
    ClusterId, Configuration, CopyRunId, EntryChange, Epoch, Incarnation, KeySet, LinkId,
    LossEpoch, Member, Op, Origin, RecoveryId, ReplicationLogEntry, RequestHandle, RequestNumber,
    Revision, ServerId, SessionId, WorkerId, Written,
};
use tandem_protocol::view::{SetEntry, SetState, View, ViewUpdate};

use super::{Worker, WorkerIdentitySource, WorkerSettings};
use crate::effect::{StoreEffect, StoreRead, WorkerEffect, WorkerInput};

/// The worker's only key set.
pub const SET: KeySet = KeySet(0);
/// The link of the client that sends the test's requests.
pub const CLIENT: LinkId = LinkId(900);

/// The first incarnation of a server.
pub fn member(server: u16) -> Member {
    Member { server: ServerId(server), incarnation: Incarnation(u64::from(server)) }
}

pub fn configuration(epoch: u64, primary: u16, secondaries: &[u16]) -> Configuration {
    Configuration {
        loss_epoch: LossEpoch(0),
        epoch: Epoch(epoch),
        primary: member(primary),
        secondaries: secondaries.iter().map(|&it| member(it)).collect(),
    }
}

pub fn entry(epoch: u64, op: u64) -> Rc<ReplicationLogEntry> {
    Rc::new(ReplicationLogEntry {
        epoch: Epoch(epoch),
        first_epoch: Epoch(epoch),
        op: Op(op),
        origin: None,
        key: Bytes::from_static(b"k"),
        change: EntryChange::Put(Bytes::from(format!("value {op}"))),
        written: Written::Stored,
    })
}

/// The only worker of server 1.
pub struct WorkerHarness {
    pub worker: Worker,
    pub now: Time,
    /// All effects of the worker so far.
    pub effects: Vec<WorkerEffect>,
    pub requests: u64,
    /// The store never completes a `Remember`.
    pub never_persists: bool,
    /// The store never completes a `Get`.
    pub never_reads: bool,
    /// The store never completes an `Append`.
    pub hangs: bool,
    /// Jumps of `now` count as stalls of the worker.
    pub stalls: bool,
}

/// The settings of server 1's only worker, with `key_sets` key sets.
pub fn settings(limits: ServerLimits, key_sets: u16) -> WorkerSettings {
    let cluster = ClusterId([1; 16]);
    let view = View::unborn(cluster, key_sets);
    WorkerSettings {
        worker: WorkerId(0),
        workers: 1,
        timing: Timing::default(),
        limits,
        start: WorkerIdentitySource::Attached { member: member(1), cluster, view },
        recovered_replica: Vec::new(),
        disk: None,
        stored: Vec::new(),
        written: None,
    }
}

impl WorkerHarness {
    pub fn new(limits: ServerLimits) -> WorkerHarness {
        WorkerHarness::of(settings(limits, 1))
    }

    pub fn of(settings: WorkerSettings) -> WorkerHarness {
        let now = Time(1_000_000_000);
        let worker = Worker::new(settings, now);
        WorkerHarness {
            worker,
            now,
            effects: Vec::new(),
            requests: 0,
            never_persists: false,
            never_reads: false,
            hangs: false,
            stalls: false,
        }
    }

    /// Handles one input, and then the immediate completions of an empty store.
    pub fn input(&mut self, input: WorkerInput) {
        if !self.stalls {
            self.worker.ran_until(self.now);
        }
        let mut inputs = std::collections::VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            let mut effects = Vec::new();
            self.worker.handle(self.now, input, &mut effects);
            for effect in &effects {
                match effect {
                    WorkerEffect::Store(StoreEffect::Append { set, entries }) if !self.hangs => {
                        let through = entries.last().map_or(Op(0), |entry| entry.op);
                        inputs.push_back(WorkerInput::Appended { set: *set, through });
                    }
                    WorkerEffect::Store(StoreEffect::Persist { set, number, .. })
                        if !self.never_persists =>
                    {
                        let (set, number) = (*set, *number);
                        inputs.push_back(WorkerInput::Persisted { set, number });
                    }
                    WorkerEffect::Read(StoreRead::Get { set, token, key }) if !self.never_reads => {
                        let (set, token, key) = (*set, *token, key.clone());
                        inputs.push_back(WorkerInput::ReadDone { set, token, key, found: None });
                    }
                    WorkerEffect::Read(StoreRead::Range { set, token, prefix, .. })
                        if prefix == RESIDENT_PREFIX && !self.never_reads
                            || prefix.starts_with(LEASE_INDEX_PREFIX) =>
                    {
                        let (set, token, records) = (*set, *token, Vec::new());
                        inputs.push_back(WorkerInput::RangeDone {
                            set,
                            token,
                            applied: Op(0),
                            records,
                            through: None,
                        });
                    }
                    _ => {}
                }
            }
            self.effects.extend(effects);
        }
    }

    pub fn settle(&mut self) {
        for _ in 0..3 {
            self.input(WorkerInput::Tick);
        }
    }

    pub fn learn(&mut self, configuration: Configuration, dead: &[u16]) {
        let update = ViewUpdate {
            sets: vec![SetEntry {
                set: SET,
                configuration: Some(configuration),
                state: SetState::Available,
            }],
            dead: dead.iter().map(|&it| member(it)).collect(),
            ..ViewUpdate::default()
        };
        self.input(WorkerInput::FromMeta(ToServer::Update(update)));
    }

    pub fn peer(&mut self, link: u64, message: PeerMessage) {
        self.input(WorkerInput::FromPeer { link: LinkId(link), message });
    }

    pub fn accept(&mut self, peer: u16, link: u64) {
        self.input(WorkerInput::PeerAccepted { peer: member(peer), link: LinkId(link) });
    }

    /// Becomes a secondary of the primary of `configuration`, whose log is empty, on link 20.
    pub fn join(&mut self, configuration: Configuration) {
        self.learn(configuration.clone(), &[]);
        self.accept(configuration.primary.server.0, 20);
        self.peer(20, self.new_epoch(configuration, 0, 0));
    }

    pub fn add_learner(&mut self, epoch: u64, learner: u16) {
        let sets = vec![(SET, Epoch(epoch))];
        let copy = ToServer::Copy { recovery: RecoveryId(1), learner: member(learner), sets };
        self.input(WorkerInput::FromMeta(copy));
    }

    /// Connects to a peer of this version.
    pub fn up(&mut self, peer: u16, link: u64) {
        self.input(WorkerInput::PeerFeatures { peer: member(peer), features: FEATURES });
        self.input(WorkerInput::PeerUp { peer: member(peer), link: LinkId(link) });
    }

    pub fn ask(&self) -> LeaseRequest {
        LeaseRequest { sent: self.now, lease: Timing::default().lease }
    }

    pub fn new_epoch(
        &self,
        configuration: Configuration,
        committed: u64,
        prepared: u64,
    ) -> PeerMessage {
        let committed = Op(committed);
        let prepared = Op(prepared);
        let lease_request = self.ask();
        PeerMessage::NewEpoch { set: SET, configuration, committed, prepared, lease_request }
    }

    /// The first message of a resync.
    pub fn run_start(&self, run: u64, configuration: Configuration, committed: u64) -> PeerMessage {
        PeerMessage::RunStart {
            set: SET,
            run: CopyRunId(run),
            configuration,
            committed: Op(committed),
            dedup: Default::default(),
            lease_request: self.ask(),
        }
    }

    pub fn prepare(
        &self,
        epoch: u64,
        entries: Vec<Rc<ReplicationLogEntry>>,
        commit: u64,
    ) -> PeerMessage {
        let (epoch, commit) = (Epoch(epoch), Op(commit));
        PeerMessage::Prepare { set: SET, epoch, entries, commit, lease_request: self.ask() }
    }

    pub fn ack(&self, epoch: u64, accepted: u64) -> PeerMessage {
        let (epoch, accepted) = (Epoch(epoch), Op(accepted));
        PeerMessage::Ack { set: SET, epoch, accepted, sent: self.now }
    }

    pub fn is_open(&self) -> bool {
        self.worker.replica(SET).is_some_and(|it| it.base().is_some())
    }

    pub fn acks(&self) -> Vec<(Epoch, Op)> {
        self.sent()
            .filter_map(|message| match message {
                PeerMessage::Ack { epoch, accepted, .. } => Some((*epoch, *accepted)),
                _ => None,
            })
            .collect()
    }

    pub fn sent(&self) -> impl Iterator<Item = &PeerMessage> {
        self.effects.iter().filter_map(|effect| match effect {
            WorkerEffect::SendPeer { message, .. } => Some(message),
            _ => None,
        })
    }

    pub fn request(&mut self, operation: Command) -> u64 {
        self.request_with(operation, AckLevel::Every)
    }

    /// Sends a transaction.
    pub fn transact(&mut self, updates: Vec<KeyUpdate>) -> u64 {
        self.request(Command::Transaction { updates })
    }

    /// Sends a command with the given acknowledgement level.
    pub fn request_with(&mut self, operation: Command, ack_level: AckLevel) -> u64 {
        let origin = Origin {
            session: SessionId(7),
            number: RequestNumber(self.requests + 1),
            answered_below: RequestNumber(1),
            base: Revision::default(),
        };
        let request = Request { origin: Some(origin), ack_level, ..Request::new(operation) };
        let number = self.send(request);
        self.settle();
        number
    }

    /// Sends a request without flushing the worker.
    pub fn send(&mut self, request: Request) -> u64 {
        self.requests += 1;
        let handle = RequestHandle { link: CLIENT, request: self.requests };
        self.input(WorkerInput::Request { handle, request });
        self.requests
    }

    /// Sends a follower read for a session that has seen the op `seen`.
    pub fn follower_read(&mut self, age_ms: u64, seen: u64) -> u64 {
        let seen = Revision { loss_epoch: LossEpoch(0), op: Op(seen) };
        let number = self.send(Request {
            consistency: ReadConsistency::Follower {
                staleness_max: Span::from_millis(age_ms),
                seen,
            },
            ..Request::new(Command::Get { key: Bytes::from_static(b"k") })
        });
        self.settle();
        number
    }

    /// Sends a confirmed read without flushing the worker.
    pub fn read_confirmed(&mut self) -> u64 {
        let read = Request::new(Command::Get { key: Bytes::from_static(b"k") });
        self.send(Request { consistency: ReadConsistency::Confirmed, ..read })
    }

    pub fn answer(&self, request: u64) -> Option<&Reply> {
        self.effects.iter().find_map(|effect| match effect {
            WorkerEffect::Reply { handle, reply: answer } if handle.request == request => {
                Some(answer)
            }
            _ => None,
        })
    }

    /// Sets a `[[keys]]` rule with primary-only acknowledgement for all keys.
    pub fn rule_all_keys(&mut self, on_pending: OnPending) {
        let rules = KeyRules(vec![(Bytes::new(), Some(on_pending))]);
        self.input(WorkerInput::FromMeta(ToServer::Keys(rules)));
    }

    /// Sends a put with primary-only acknowledgement.
    pub fn put_primary_only(&mut self, value: &str) -> u64 {
        let (key, value) = (Bytes::from_static(b"k"), Bytes::from(value.to_owned()));
        self.request_with(Command::Put { key, value }, AckLevel::Primary)
    }

    pub fn put(&mut self, value: &str) -> u64 {
        let (key, value) = (Bytes::from_static(b"k"), Bytes::from(value.to_owned()));
        self.request(Command::Put { key, value })
    }
}

/// Server 1 as primary of epoch 1, open and with a lease from its secondary, server 2.
pub fn open_primary(limits: ServerLimits) -> WorkerHarness {
    open_primary_of(settings(limits, 1))
}

pub fn open_primary_of(settings: WorkerSettings) -> WorkerHarness {
    let mut harness = WorkerHarness::of(settings);
    harness.input(WorkerInput::MetaUp);
    harness.learn(configuration(1, 1, &[2]), &[]);
    harness.up(2, 10);
    let ack = harness.ack(1, 0);
    harness.peer(10, ack);
    assert!(harness.is_open());
    harness
}
