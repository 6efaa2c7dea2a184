//! Goal: damaged keys fail only if no replica has them, and all other keys keep working.
//! Method: scripted faults in a quiet world with one key set on two durable servers.

use tandem_protocol::message::{Command, Refusal, Reply};
use tandem_protocol::system::TTL_INDEX_PREFIX;
use tandem_protocol::time::Span;
use tandem_protocol::types::Value;
use tandem_session::session::{NotDoneReason, SessionCallOutcome};

use super::*;
use crate::faults::Fault;
use crate::invariants::healed;
use crate::trace::Trace;
use crate::{ClientId, WorldSettings};

const SET: KeySet = KeySet(0);
const TIMEOUT: Span = Span::from_millis(20_000);
const TTL: Span = Span::from_millis(3_000);

/// Longer than a few round trips, and shorter than failure detection.
const STALL: Span = Span::from_millis(20);

/// A cluster with the keys `a`, `b` and `c`.
struct Pair {
    world: World,
    client: ClientId,
    primary: ServerId,
    secondary: ServerId,
}

fn only_b() -> KeyRange {
    KeyRange { after: Some("a".into()), through: Some("b".into()) }
}

fn get(key: &'static str) -> Command {
    Command::Get { key: key.into() }
}

fn put(key: &'static str) -> Command {
    Command::Put { key: key.into(), value: key.into() }
}

fn expiring(key: &'static str) -> Command {
    Command::PutWithTtl { key: key.into(), value: key.into(), ttl_ms: TTL.as_millis() }
}

fn count() -> Command {
    Command::Count { set: SET, database: None }
}

fn scan(after: Option<Key>) -> Command {
    Command::Scan {
        set: SET,
        prefix: Key::new(),
        after,
        items_max: 9,
        bytes_max: 999,
        keys_only: false,
        may_skip: false,
    }
}

fn damaged(resume_after: Option<Key>) -> SessionCallOutcome {
    SessionCallOutcome::NotDone(NotDoneReason::Refused(Refusal::Damaged { resume_after }))
}

fn value_of(outcome: SessionCallOutcome) -> Value {
    match outcome {
        SessionCallOutcome::Done(Reply::Found { value, .. }) => value,
        other => panic!("no value: {other:?}"),
    }
}

impl Pair {
    fn new() -> Pair {
        Pair::among(2)
    }

    fn among(servers: u16) -> Pair {
        let mut settings = WorldSettings { durable: true, ..WorldSettings::quiet(servers, 2, 1) };
        settings.limits.queue_requests_max = 4;
        let mut world = World::new(settings, 1, Trace::default());
        world.use_damage();
        world.start_all();
        let client = world.add_client(None, None);
        let mut pair = Pair { world, client, primary: ServerId(0), secondary: ServerId(0) };
        pair.until(|world| healed::obstacle(world).is_none());
        for key in ["a", "b", "c"] {
            pair.call(put(key));
        }
        let configuration = &pair.world.truth.configurations[&SET];
        pair.primary = configuration.primary.server;
        pair.secondary = configuration.secondaries[0].server;
        // The secondary learns the commit point, and syncs it.
        pair.world.run(Span::from_millis(2_000));
        pair
    }

    #[track_caller]
    fn until(&mut self, done: impl FnMut(&World) -> bool) {
        let is_done = self.world.run_until(TIMEOUT, done);
        assert_eq!(self.world.violation, None);
        assert!(is_done, "timed out: {:?}", healed::obstacle(&self.world));
    }

    /// Submits the commands at once, and returns their outcomes.
    fn call_all(&mut self, commands: Vec<Command>) -> Vec<SessionCallOutcome> {
        let client = self.client;
        let submit = |command| self.world.submit(client, command, TIMEOUT.scaled(1, 2));
        let calls: Vec<_> = commands.into_iter().map(submit).collect();
        self.until(|world| world.clients[&client].running.in_flight.is_empty());
        calls
            .iter()
            .map(|call| self.world.clients[&client].running.outcomes[call].clone())
            .collect()
    }

    fn call(&mut self, command: Command) -> SessionCallOutcome {
        self.call_all(vec![command]).remove(0)
    }

    fn lose_b_everywhere(&mut self) {
        for server in [self.primary, self.secondary] {
            self.world.lose_rows(server, SET, only_b(), Vec::new());
        }
    }

    fn await_members(&mut self, members: usize) {
        self.until(|world| {
            let configuration = &world.truth.configurations[&SET];
            configuration.copies() == members
                && configuration.members().all(|member| world.truth.is_alive(member))
                && world.members_agree(SET, configuration)
        });
    }
}

#[test]
fn only_the_keys_that_no_member_has_fail() {
    let mut pair = Pair::new();
    pair.lose_b_everywhere();
    assert_eq!(pair.call(get("b")), damaged(None));
    assert_eq!(pair.call(Command::Incr { key: "b".into(), by: 1 }), damaged(None));
    assert_eq!(pair.call(count()), damaged(None));
    assert_eq!(pair.call(scan(Some("a".into()))), damaged(Some("b".into())));
    assert!(matches!(pair.call(scan(Some("b".into()))), SessionCallOutcome::Done(_)));
    assert_eq!(value_of(pair.call(get("a"))), "a");
    assert_eq!(value_of(pair.call(get("c"))), "c");
    // A new row is newer than the damage.
    pair.call(put("b"));
    assert_eq!(value_of(pair.call(get("b"))), "b");
}

#[test]
fn resyncs_and_restarts_keep_the_damage() {
    let mut pair = Pair::new();
    pair.lose_b_everywhere();
    for server in [pair.secondary, pair.primary] {
        pair.world.wipe(server);
        pair.world.start(Node::Server(server));
        pair.await_members(2);
        assert_eq!(pair.call(get("b")), damaged(None));
    }
    pair.world.inject(Fault::Power);
    pair.world.start_all();
    pair.await_members(2);
    assert_eq!(pair.call(get("b")), damaged(None));
    assert_eq!(value_of(pair.call(get("c"))), "c");
}

#[test]
fn discarding_ends_the_damage_on_all_members() {
    let mut pair = Pair::new();
    pair.lose_b_everywhere();
    assert_eq!(pair.call(get("b")), damaged(None));
    // The oracle does not know deletes outside of the log.
    pair.world.is_checked = false;
    pair.world.handle_worker(pair.primary, WorkerInput::DiscardDamaged { set: SET });
    pair.until(|world| healed::obstacle(world).is_none());
    assert!(matches!(pair.call(get("b")), SessionCallOutcome::Done(Reply::Absent { .. })));
    assert_eq!(pair.world.rows_of(pair.primary, SET), pair.world.rows_of(pair.secondary, SET));
}

#[test]
fn many_reads_during_a_repair_do_not_fail() {
    let mut pair = Pair::new();
    pair.world.inject(Fault::Stall(pair.secondary, STALL));
    pair.world.lose_rows(pair.primary, SET, only_b(), Vec::new());
    for outcome in pair.call_all(vec![get("b"); 10]) {
        assert_eq!(value_of(outcome), "b");
    }
}

#[test]
fn a_count_during_a_repair_matches_its_position() {
    let mut pair = Pair::new();
    let before = pair.world.replica_at(pair.primary, SET).map(|replica| replica.position());
    // The secondary logs the write before it reads the page.
    pair.world.inject(Fault::Stall(pair.secondary, STALL));
    pair.world.submit(pair.client, put("d"), TIMEOUT);
    pair.world.run(STALL.scaled(1, 4));
    pair.world.lose_rows(pair.primary, SET, only_b(), Vec::new());
    pair.world.inject(Fault::Stall(pair.secondary, STALL + STALL));
    let SessionCallOutcome::Done(Reply::Count { position, keys }) = pair.call(count()) else {
        panic!("the count has failed");
    };
    assert_eq!(keys, if Some(position) == before { 3 } else { 4 });
}

#[test]
fn a_key_that_expiry_has_skipped_expires_after_its_repair() {
    let mut pair = Pair::new();
    pair.call(expiring("b"));
    // The secondary syncs its commit of `b` with this write, so its resync does not need that key.
    pair.world.run(STALL);
    pair.call(put("c"));
    pair.world.kill(Node::Server(pair.secondary));
    pair.await_members(1);
    pair.world.lose_rows(pair.primary, SET, only_b(), Vec::new());
    pair.world.run(TTL);
    pair.world.start(Node::Server(pair.secondary));
    pair.until(|world| !world.truth.state(SET).keys.contains_key(&b"b"[..]));
}

#[test]
fn expiry_continues_after_a_damaged_part_of_its_index() {
    let mut pair = Pair::new();
    pair.call(expiring("b"));
    pair.call(expiring("c"));
    pair.world.run(STALL);
    let rows = pair.world.rows_of(pair.primary, SET);
    let first = rows.iter().find(|row| row.key.starts_with(TTL_INDEX_PREFIX)).expect("an index");
    // Neither end of the range is an index row.
    let end = |length| Some(first.key.slice(..TTL_INDEX_PREFIX.len() + length));
    for server in [pair.primary, pair.secondary] {
        pair.world.lose_rows(server, SET, KeyRange { after: end(3), through: end(4) }, Vec::new());
    }
    // A new primary reads the index from its start.
    pair.world.kill(Node::Server(pair.primary));
    pair.until(|world| !world.truth.state(SET).keys.contains_key(&b"c"[..]));
}

#[test]
fn a_primary_that_cannot_open_is_repaired_from_its_learner() {
    let mut pair = Pair::new();
    pair.world.kill(Node::Server(pair.secondary));
    pair.await_members(1);
    pair.world.kill(Node::Server(pair.primary));
    // This includes the resident rows.
    pair.world.lose_rows(pair.primary, SET, KeyRange::ALL, Vec::new());
    pair.world.start_all();
    pair.until(|world| healed::obstacle(world).is_none());
    assert_eq!(value_of(pair.call(get("b"))), "b");
}

#[test]
fn a_returning_replica_repairs_all_keys_but_those_whose_last_change_is_lost() {
    let mut pair = Pair::new();
    pair.call(put("d"));
    let old_rows = pair.world.rows_of(pair.primary, SET);
    pair.world.kill(Node::Server(pair.secondary));
    pair.await_members(1);
    for key in ["b", "c", "e"] {
        pair.call(Command::Put { key: key.into(), value: "new".into() });
    }
    for key in ["d", "e"] {
        pair.call(Command::Delete { key: key.into() });
    }
    // The change of `c` remains, and the old rows of `b` and `d` show through.
    let mut remains = pair.world.rows_of(pair.primary, SET);
    remains.retain(|row| row.key == "c");
    remains.extend(old_rows.into_iter().filter(|row| row.key == "b" || row.key == "d"));
    let keys = KeyRange { after: Some("0".into()), through: None };
    pair.world.lose_rows(pair.primary, SET, keys, remains);
    pair.world.start(Node::Server(pair.secondary));
    let (primary, only_b) = (pair.primary, KeyRange::ending_with("b".into()));
    pair.until(|world| world.damage_of(primary, SET).iter().map(|it| &it.keys).eq([&only_b]));
    assert_eq!(value_of(pair.call(get("a"))), "a");
    assert_eq!(pair.call(get("b")), damaged(None));
    assert_eq!(value_of(pair.call(get("c"))), "new");
    for key in ["d", "e"] {
        assert!(matches!(pair.call(get(key)), SessionCallOutcome::Done(Reply::Absent { .. })));
    }
}

#[test]
fn a_replaced_replica_repairs_a_range_when_it_returns() {
    for is_primary in [false, true] {
        let mut pair = Pair::among(3);
        let (failed, damaged_server) = match is_primary {
            true => (pair.primary, pair.secondary),
            false => (pair.secondary, pair.primary),
        };
        pair.world.kill(Node::Server(failed));
        pair.await_members(1);
        pair.call(put("c"));
        pair.world.lose_rows(damaged_server, SET, only_b(), Vec::new());
        pair.await_members(2);
        pair.world.run(TIMEOUT);
        assert_eq!(pair.call(get("b")), damaged(None));
        pair.world.start(Node::Server(failed));
        pair.until(|world| healed::obstacle(world).is_none());
        assert_eq!(value_of(pair.call(get("b"))), "b");
    }
}
