//! Goal: transactions, TTLs and leases are correct in orders that random worlds rarely reach.
//! Method: the test acts as the coordinator. The simulator's invariants check each step.

use tandem_protocol::limits::{INTENT_TIMEOUT_MAX, INTENT_TIMEOUT_MIN, ServerLimits};
use tandem_protocol::message::{
    Action, Batch, BatchCommand, BatchRole, Command, Condition, Decision, LeaseAction,
    LeaseCommand, LeaseKind, Only, Outcome, Reply, Requirement, Resolution, ResolveCommand,
    SetRevision, Step, StepAction, TransactionId, TransactionNonce, Ttl, Update,
};
use tandem_protocol::row::LeaseId;
use tandem_protocol::time::Span;
use tandem_protocol::types::{Key, KeySet, Op, Revision, ServerId, Value};
use tandem_replication::worker::harness::open_primary;
use tandem_sim::clients::workload::key_in;
use tandem_sim::faults::Fault;
use tandem_sim::invariants::quiescent;
use tandem_sim::oracle::OperationId;
use tandem_sim::{ClientId, World, WorldSettings};

use crate::world::{SET, Scripted, TIMEOUT, start_healthy};

const KEY_SETS: u16 = 3;

/// Long enough for recovery to resolve an intent, and to delete its record.
const CLEANUP: Span = Span::from_millis(3_000);

/// A quiet cluster, and a client that is connected to every primary.
struct Script {
    world: World,
    client: ClientId,
}

impl Script {
    fn new() -> Script {
        let mut world = start_healthy(WorldSettings::quiet(3, 2, KEY_SETS));
        let mut script = Script { client: world.add_client(None, None), world };
        for set in 0..KEY_SETS {
            script.call(Command::Get { key: key(set, "a") });
        }
        script
    }

    fn begin(&mut self, command: Command) -> OperationId {
        self.world.submit(self.client, command, TIMEOUT)
    }

    /// Executes a command that must succeed, and returns the revision of its reply.
    fn call(&mut self, command: Command) -> Revision {
        let reply = self.world.call(self.client, command);
        assert!(!matches!(&reply, Reply::Executed { outcome, .. } if outcome.is_conflict()));
        reply.position().expect("the command was executed").revision()
    }

    fn prepare(&mut self, id: TransactionId, timeout: Span, step: Step) -> SetRevision {
        let (set, timeout_ms) = (self.world.truth.key_set(&step.key), timeout.as_millis() as u32);
        let role = BatchRole::Prepare { id, may_wait: true, timeout_ms };
        SetRevision { set, revision: self.call(batch(Vec::new(), vec![step], role)) }
    }

    fn primary(&self, set: u16) -> ServerId {
        self.world.truth.configurations[&KeySet(set)].primary.server
    }

    /// Lets recovery run, and checks that it leaves nothing behind.
    fn finish(mut self) {
        self.world.run(CLEANUP);
        self.world.assert_sound();
        assert_eq!(quiescent::obstacle(&self.world), None);
    }
}

fn key(set: u16, name: &str) -> Key {
    key_in(KeySet(set), KEY_SETS, name)
}

fn attempt(nonce: u128, record_set: u16) -> TransactionId {
    let (nonce, record_set) = (TransactionNonce(nonce), KeySet(record_set));
    TransactionId { nonce, record_set, start: Revision::default() }
}

fn put(key: Key, ttl: Ttl) -> Step {
    Step::update(key, Update { only: Only::Always, action: Action::Put(ttl) }, "x".into())
}

fn batch(conditions: Vec<Condition>, steps: Vec<Step>, role: BatchRole) -> Command {
    Command::Batch(Box::new(BatchCommand { batch: Batch { conditions, steps }, role }))
}

fn commit(id: TransactionId, intent: SetRevision, step: Step) -> Command {
    batch(Vec::new(), vec![step], BatchRole::Commit { id, intents: vec![intent] })
}

fn resolve(set: KeySet, id: TransactionId, decision: Decision) -> Command {
    let resolutions = vec![Resolution { nonce: id.nonce, decision }];
    Command::Resolve(Box::new(ResolveCommand { set, resolutions }))
}

fn lease(key: Key, nonce: u64, action: LeaseAction) -> Command {
    Command::Lease(Box::new(LeaseCommand { key, nonce, action }))
}

fn acquire(key: Key, nonce: u64) -> Command {
    let (kind, value) = (LeaseKind::Lock, Value::from("holder"));
    lease(key, nonce, LeaseAction::Acquire { kind, value, ttl_ms: 60_000, waits: true })
}

/// A server is asked to stop while a write waits for a lock.
#[test]
fn a_waiter_for_a_lock_does_not_block_a_handover() {
    let mut script = Script::new();
    script.prepare(attempt(1, 1), INTENT_TIMEOUT_MAX, put(key(0, "a"), Ttl::Endless));
    script.begin(Command::Put { key: key(0, "a"), value: "y".into() });
    script.world.run(Span::from_millis(10));
    let primary = script.primary(0);
    script.world.ask_to_stop(primary);
    script.world.run(INTENT_TIMEOUT_MIN);
    assert!(script.primary(0) != primary, "a handover waits for a lock");
}

/// A coordinator gives up while its prepare waits for a lock.
#[test]
fn an_abort_cancels_a_waiting_prepare() {
    let mut script = Script::new();
    let (holder, waiter, write) = (attempt(1, 1), attempt(2, 1), put(key(0, "a"), Ttl::Endless));
    script.prepare(holder, INTENT_TIMEOUT_MAX, write.clone());
    let timeout_ms = INTENT_TIMEOUT_MAX.as_millis() as u32;
    let role = BatchRole::Prepare { id: waiter, may_wait: true, timeout_ms };
    script.begin(batch(Vec::new(), vec![write], role));
    script.world.run(Span::from_millis(10));
    for id in [waiter, holder] {
        script.call(resolve(KeySet(0), id, Decision::Abort));
    }
    script.world.run(INTENT_TIMEOUT_MIN);
    let is_unlocked = script.world.truth.state(KeySet(0)).intents.is_empty();
    assert!(is_unlocked, "an aborted transaction locks its key");
}

/// A commit waits for a lock for longer than its intent's timeout.
#[test]
fn a_commit_that_waits_past_its_timeout_aborts() {
    let mut script = Script::new();
    let (blocker, id) = (attempt(1, 2), attempt(2, 1));
    script.prepare(blocker, INTENT_TIMEOUT_MAX, put(key(1, "a"), Ttl::Endless));
    let intent = script.prepare(id, INTENT_TIMEOUT_MIN, put(key(0, "a"), Ttl::Endless));
    script.begin(commit(id, intent, put(key(1, "a"), Ttl::Endless)));
    script.world.run(INTENT_TIMEOUT_MIN.scaled(2, 1));
    script.call(resolve(KeySet(1), blocker, Decision::Abort));
    script.finish()
}

/// A deposed primary is asked to confirm an intent that only its successor has.
#[test]
fn an_intent_beyond_the_log_is_not_confirmed() {
    let mut harness = open_primary(ServerLimits::default());
    let beyond = Revision { op: Op(1_000_000), ..Revision::default() };
    let decision = Decision::Commit { record: beyond, intent: beyond };
    let request = harness.request(resolve(SET, attempt(1, 1), decision));
    let is_confirmed =
        matches!(harness.answer(request), Some(Reply::Executed { outcome: Outcome::Resolved, .. }));
    assert!(!is_confirmed, "confirms an intent that it has never had, without its secondary");
}

/// A query arrives while the transaction record is only in the primary's window.
#[test]
fn a_query_waits_for_the_commit_of_the_record() {
    let mut script = Script::new();
    let id = attempt(1, 1);
    let intent = script.prepare(id, INTENT_TIMEOUT_MAX, put(key(0, "a"), Ttl::Endless));
    let secondary = script.world.truth.configurations[&KeySet(1)].secondaries[0].server;
    script.world.inject(Fault::Stall(secondary, Span::from_millis(50)));
    script.begin(commit(id, intent, put(key(1, "a"), Ttl::Endless)));
    script.world.run(Span::from_millis(5));
    script.call(Command::QueryTransaction { id: Box::new(id), may_abort: false });
    script.finish()
}

/// A renewal directly follows the overwrite of its lock's key with the same value.
#[test]
fn a_renewal_fails_after_an_overwrite_with_the_same_value() {
    let mut script = Script::new();
    let lock = key(0, "lock");
    script.call(acquire(lock.clone(), 1));
    script.world.inject(Fault::Stall(script.primary(0), Span::from_millis(10)));
    script.begin(Command::PutWithTtl { key: lock.clone(), value: "holder".into(), ttl_ms: 100 });
    let renewal = script.begin(lease(lock, 1, LeaseAction::Renew));
    script.world.complete(script.client, renewal);
    assert_eq!(script.world.invariants.linearizable.finish(&script.world.truth), Ok(()));
}

/// An intent with a short TTL is resolved after keys with later deadlines have expired.
#[test]
fn a_late_resolution_still_expires() {
    let mut script = Script::new();
    let id = attempt(1, 1);
    let intent = script.prepare(id, INTENT_TIMEOUT_MAX, put(key(0, "a"), Ttl::Milliseconds(50)));
    script.call(Command::PutWithTtl { key: key(0, "b"), value: "x".into(), ttl_ms: 100 });
    script.world.run(Span::from_millis(300));
    script.call(commit(id, intent, put(key(1, "a"), Ttl::Endless)));
    script.finish()
}

/// A lease is revoked after an attach has committed, and before its intent is resolved.
#[test]
fn a_revocation_deletes_the_key_of_an_unresolved_intent() {
    let mut script = Script::new();
    let (id, name, nonce) = (attempt(1, 1), key(1, "lease"), 7);
    script.call(acquire(name.clone(), nonce));
    let action =
        StepAction::PutWithLease { value: "x".into(), lease: LeaseId { set: KeySet(1), nonce } };
    let intent = script.prepare(id, INTENT_TIMEOUT_MAX, Step { key: key(0, "a"), action });
    let is_held = Condition {
        key: name.clone(),
        requires: Requirement::Lease { nonce, attaches: KeySet(0) },
    };
    script.call(batch(vec![is_held], Vec::new(), BatchRole::Commit { id, intents: vec![intent] }));
    script.call(lease(name, nonce, LeaseAction::Revoke));
    script.finish()
}

/// A new contender arrives between the release of a lock and its grant to a waiter.
#[test]
fn a_new_contender_does_not_pass_the_queue() {
    let mut script = Script::new();
    let lock = key(0, "lock");
    script.call(acquire(lock.clone(), 1));
    script.call(acquire(lock.clone(), 2));
    script.world.inject(Fault::Stall(script.primary(0), Span::from_millis(10)));
    script.begin(lease(lock.clone(), 1, LeaseAction::Revoke));
    script.call(acquire(lock, 3));
    script.finish()
}

/// A coordinator dies while the primaries of its key sets cannot reach each other.
#[test]
fn a_cut_between_two_primaries_keeps_no_key_locked() {
    let mut script = Script::new();
    let other = (1..KEY_SETS).find(|set| script.primary(*set) != script.primary(0));
    let other = other.expect("the primaries are spread");
    let [one, two] = [0, other].map(|set| tandem_sim::Node::Server(script.primary(set)));
    script.world.inject(tandem_sim::faults::Fault::CutBoth(one, two));
    script.world.run(CLEANUP.scaled(5, 1));
    let is_cut = |set: &u16, node| tandem_sim::Node::Server(script.primary(*set)) == node;
    let [participant, record] = [one, two].map(|node| {
        (0..KEY_SETS).find(|set| is_cut(set, node)).expect("both servers are still primaries")
    });
    script.prepare(
        attempt(1, record),
        INTENT_TIMEOUT_MIN,
        put(key(participant, "a"), Ttl::Endless),
    );
    let is_unlocked = |world: &World| world.truth.state(KeySet(participant)).intents.is_empty();
    assert!(script.world.run_until(CLEANUP, is_unlocked));
    script.world.assert_sound();
}
