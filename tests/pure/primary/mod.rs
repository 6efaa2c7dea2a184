//! Directed tests of transactions, TTLs, leases and collections, for the limits and orders that
//! random worlds rarely reach. One worker is the only member of all key sets, with an in-memory
//! store.

mod collections;
mod counts;
mod damage;
mod eviction;
mod field_ttls;
mod key_polls;
mod leases;
mod limits;
mod locking;
mod namespaces;
mod reserved_keys;
mod slices;
mod ttls;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tandem_protocol::Machine;
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::{
    Action, Batch, BatchCommand, BatchRole, Command, Decision, FromExecutor, Only, Outcome, Reply,
    Request, Resolution, ResolveCommand, SetRevision, Step, StepResult, ToExecutor, ToServer,
    TransactionId, TransactionNonce, Ttl, Update,
};
use tandem_protocol::placement::key_set;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{
    Configuration, Epoch, Key, KeySet, LossEpoch, Member, Origin, RequestHandle, RequestNumber,
    Revision, SessionId, Value,
};
use tandem_protocol::view::{ServerEntry, SetEntry, SetState, ViewUpdate};
use tandem_replication::effect::{
    CallToken, PageLimits, ScriptRun, StoreRead, WorkerEffect, WorkerInput,
};
use tandem_replication::worker::Worker;
use tandem_replication::worker::harness::{CLIENT, member, settings};
use tandem_session::coordinator::{
    Coordinator, CoordinatorEffect, CoordinatorInput, TransactionOutcome, TransactionSettings,
};
use tandem_session::session::{NotDoneReason, SessionCallOutcome};
use tandem_store::MemoryEngine;

pub const SETS: u16 = 3;

/// A request that was sent, and may not have its reply yet.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub struct Sent(u64);

pub struct Node {
    pub worker: Worker,
    store: MemoryEngine,
    pub now: Time,
    requests: u64,
    replies: BTreeMap<Sent, Reply>,
    calls: BTreeMap<Sent, (KeySet, CallToken)>,
    /// Calls to these key sets are lost.
    unreachable: BTreeSet<KeySet>,
    /// If this is set, store reads wait here instead of completing.
    held_reads: Option<Vec<StoreRead>>,
    pub to_executors: Vec<(ScriptRun, ToExecutor)>,
    /// No timer fires while this is set.
    pub are_timers_paused: bool,
}

/// The `index`-th key of a key set.
pub fn key(set: u16, index: usize) -> Key {
    keys(set).nth(index).expect("there are infinitely many")
}

pub fn keys(set: u16) -> impl Iterator<Item = Key> {
    (0..).map(|it| Key::from(format!("k{it}"))).filter(move |it| key_set(it, SETS) == KeySet(set))
}

pub fn update(key: &Key, action: Action, operand: impl Into<Value>) -> Step {
    Step::update(key.clone(), Update { only: Only::Always, action }, operand.into())
}

pub fn put(key: &Key, value: impl Into<Value>) -> Step {
    update(key, Action::Put(Ttl::Endless), value)
}

pub fn batch(steps: impl IntoIterator<Item = Step>) -> Batch {
    Batch { conditions: Vec::new(), steps: steps.into_iter().collect() }
}

pub fn in_role(batch: Batch, role: BatchRole) -> Command {
    Command::Batch(Box::new(BatchCommand { batch, role }))
}

/// A prepare that conflicts instead of waiting for a lock.
fn prepare_at_once(id: TransactionId, batch: Batch) -> Command {
    in_role(batch, BatchRole::Prepare { id, may_wait: false, timeout_ms: 0 })
}

pub fn results(reply: Reply) -> Vec<StepResult> {
    let Outcome::Results(results) = outcome(reply) else { panic!("it has no results") };
    results
}

pub fn outcome(reply: Reply) -> Outcome {
    let Reply::Executed { outcome, .. } = reply else { panic!("unexpected {reply:?}") };
    outcome
}

impl Node {
    pub fn new() -> Node {
        Node::with(ServerLimits::default())
    }

    pub fn with(limits: ServerLimits) -> Node {
        let mut node = Node::without_key_sets(limits);
        (0..SETS).for_each(|set| node.configure(set, 0));
        node
    }

    fn without_key_sets(limits: ServerLimits) -> Node {
        let now = Time(1_000_000_000);
        let mut node = Node {
            worker: Worker::new(settings(limits, SETS), now),
            store: MemoryEngine::new(SETS),
            now,
            requests: 0,
            replies: BTreeMap::new(),
            calls: BTreeMap::new(),
            unreachable: BTreeSet::new(),
            held_reads: None,
            to_executors: Vec::new(),
            are_timers_paused: false,
        };
        node.input(WorkerInput::WallClock { ahead_ms: 1 << 40 });
        node
    }

    /// Opens a key set, or reopens it empty in a later loss epoch.
    fn configure(&mut self, set: u16, loss_epoch: u32) {
        let (primary, epoch) = (member(1), Epoch(u64::from(loss_epoch) + 1));
        let configuration = Configuration {
            loss_epoch: LossEpoch(loss_epoch),
            epoch,
            primary,
            secondaries: Vec::new(),
        };
        self.learn(KeySet(set), configuration, Vec::new());
    }

    fn learn(&mut self, set: KeySet, configuration: Configuration, dead: Vec<Member>) {
        let workers = vec![([127, 0, 0, 1], 1).into()];
        self.input(WorkerInput::FromMeta(ToServer::Update(ViewUpdate {
            dead,
            servers: vec![ServerEntry {
                id: member(1).server,
                incarnation: member(1).incarnation,
                workers,
            }],
            sets: vec![SetEntry {
                set,
                configuration: Some(configuration),
                state: SetState::Available,
            }],
            ..ViewUpdate::default()
        })));
    }

    /// Handles an input, and everything that follows from it without time passing.
    pub fn input(&mut self, input: WorkerInput) {
        let (mut inputs, mut effects) = (VecDeque::from([input]), Vec::new());
        let is_due = |node: &Node| {
            !node.are_timers_paused && node.worker.deadline().is_some_and(|it| it <= node.now)
        };
        while let Some(input) =
            inputs.pop_front().or_else(|| is_due(self).then_some(WorkerInput::Tick))
        {
            self.worker.handle(self.now, input, &mut effects);
            inputs.extend(effects.drain(..).filter_map(|effect| self.perform(effect)));
        }
    }

    fn perform(&mut self, effect: WorkerEffect) -> Option<WorkerInput> {
        match effect {
            WorkerEffect::Read(read) => {
                let Some(held) = &mut self.held_reads else { return Some(self.store.read(read)) };
                held.push(read);
                None
            }
            WorkerEffect::Store(effect) => self.store.perform(effect),
            WorkerEffect::Call { from, token, command, .. }
                if !self.unreachable.contains(&command.key_set(SETS)) =>
            {
                let input = self.request(command);
                self.calls.insert(Sent(self.requests), (from, token));
                Some(input)
            }
            WorkerEffect::ToExecutor { run, message } => {
                self.to_executors.push((run, message));
                None
            }
            WorkerEffect::Reply { handle, reply } => {
                let sent = Sent(handle.request);
                if let Some((set, token)) = self.calls.remove(&sent) {
                    return Some(WorkerInput::CallDone { set, token, reply });
                }
                assert_eq!(self.replies.insert(sent, reply), None, "a request has one reply");
                None
            }
            _ => None,
        }
    }

    /// Sends all commands before the store has completed the read of the first one.
    pub fn send_during_read<const N: usize>(&mut self, commands: [Command; N]) -> [Sent; N] {
        let mut effects = Vec::new();
        let sent = commands.map(|command| {
            let request = self.request(command);
            self.worker.handle(self.now, request, &mut effects);
            Sent(self.requests)
        });
        let inputs = Vec::from_iter(effects.into_iter().filter_map(|it| self.perform(it)));
        let [done] = <[WorkerInput; 1]>::try_from(inputs).expect("only the first one reads");
        self.input(done);
        sent
    }

    fn request(&mut self, command: Command) -> WorkerInput {
        self.requests += 1;
        let (session, number) = (SessionId(self.requests.into()), RequestNumber(1));
        let base = self.revision(command.key_set(SETS).0);
        let origin =
            command.is_write().then_some(Origin { session, number, answered_below: number, base });
        let handle = RequestHandle { link: CLIENT, request: self.requests };
        WorkerInput::Request { handle, request: Request { origin, ..Request::new(command) } }
    }

    pub fn send(&mut self, command: Command) -> Sent {
        let (input, sent) = (self.request(command), Sent(self.requests));
        self.input(input);
        sent
    }

    pub fn answer_as_executor(&mut self, run: ScriptRun, message: FromExecutor) {
        self.input(WorkerInput::FromExecutor { run, message });
    }

    pub fn is_answered(&self, sent: Sent) -> bool {
        self.replies.contains_key(&sent)
    }

    pub fn reply(&mut self, sent: Sent) -> Option<Reply> {
        self.replies.remove(&sent)
    }

    /// Sends a request, and lets time pass until it is answered.
    pub fn call(&mut self, command: Command) -> Reply {
        let sent = self.send(command);
        self.run_until(|node| node.is_answered(sent));
        self.reply(sent).expect("it has arrived")
    }

    /// Lets time pass until `condition` holds, and returns how much.
    pub fn run_until(&mut self, condition: impl Fn(&Node) -> bool) -> Span {
        let start = self.now;
        while !condition(self) {
            self.now = self.worker.deadline().expect("a worker always has a timer");
            assert!(self.now.since(start) < Span::from_millis(60_000), "the condition never holds");
            self.input(WorkerInput::Tick);
        }
        self.now.since(start)
    }

    pub fn run_for(&mut self, milliseconds: u64) {
        let until = self.now + Span::from_millis(milliseconds);
        self.run_until(|node| node.worker.deadline() > Some(until));
        self.now = until;
    }

    pub fn revision(&self, set: u16) -> Revision {
        self.worker.replica(KeySet(set)).expect("it exists").position().revision()
    }

    /// The committed value of a key, regardless of locks.
    pub fn stored(&self, key: &Key) -> Option<Value> {
        self.store.get(key_set(key, SETS), key).map(|it| it.value)
    }

    pub fn count_rows(&self, set: u16, prefix: &[u8]) -> usize {
        self.store.range(KeySet(set), prefix, None, PageLimits::ALL).records.len()
    }

    /// A new transaction whose record key set is the last one.
    pub fn begin(&mut self) -> TransactionId {
        self.requests += 1;
        let (nonce, start) = (TransactionNonce(self.requests.into()), self.revision(SETS - 1));
        TransactionId { nonce, record_set: KeySet(SETS - 1), start }
    }

    fn prepare(&mut self, id: TransactionId, batch: Batch) -> SetRevision {
        let command = prepare_at_once(id, batch);
        let (set, reply) = (command.key_set(SETS), self.call(command));
        let revision = reply.position().expect("it was executed").revision();
        assert!(matches!(outcome(reply), Outcome::Results(_)));
        SetRevision { set, revision }
    }

    /// Sends the prepare of a new transaction, which may not wait, and returns its reply.
    pub fn try_prepare(&mut self, batch: Batch) -> Reply {
        let id = self.begin();
        self.call(prepare_at_once(id, batch))
    }

    fn commit(&mut self, id: TransactionId, intent: SetRevision) -> Outcome {
        let role = BatchRole::Commit { id, intents: vec![intent] };
        outcome(self.call(in_role(batch([put(&key(SETS - 1, 0), "committed")]), role)))
    }

    pub fn abort(&mut self, id: TransactionId, set: KeySet) {
        let resolutions = vec![Resolution { nonce: id.nonce, decision: Decision::Abort }];
        let reply = self.call(Command::Resolve(Box::new(ResolveCommand { set, resolutions })));
        assert_eq!(outcome(reply), Outcome::Resolved);
    }

    /// Runs a transaction with the production coordinator, one call at a time.
    fn transact(&mut self, transaction: Batch) -> TransactionOutcome {
        let (nonce, deadline) = (self.begin().nonce, self.now + Span::from_millis(10_000));
        let settings = TransactionSettings {
            nonce,
            partitioner: SETS.into(),
            sizes: self.worker.accepts(),
            deadline,
        };
        let mut coordinator = Coordinator::new(transaction, settings, |set| self.revision(set.0));
        let (mut inputs, mut effects, mut result) = (VecDeque::new(), Vec::new(), None);
        while !coordinator.is_finished() {
            if let Some(start) = coordinator.deadline() {
                self.run_for(start.since(self.now).as_millis() + 1);
            }
            coordinator.handle(
                self.now,
                inputs.pop_front().unwrap_or(CoordinatorInput::Tick),
                &mut effects,
            );
            for effect in effects.drain(..) {
                match effect {
                    CoordinatorEffect::Submit { call, command, .. } => {
                        let outcome = match self.call(command) {
                            Reply::Refused(it) => {
                                SessionCallOutcome::NotDone(NotDoneReason::Refused(it))
                            }
                            reply => SessionCallOutcome::Done(reply),
                        };
                        inputs.push_back(CoordinatorInput::Completed { call, outcome });
                    }
                    CoordinatorEffect::Resolve { command, .. } => drop(self.call(command)),
                    CoordinatorEffect::Complete(outcome) => result = Some(outcome),
                }
            }
        }
        result.expect("a finished coordinator has reported its outcome")
    }

    /// Runs a transaction that must commit, and returns the results of its steps.
    fn commit_transaction(&mut self, transaction: Batch) -> Vec<StepResult> {
        match self.transact(transaction) {
            TransactionOutcome::Committed { results, .. } => results,
            outcome => panic!("{outcome:?}"),
        }
    }
}
