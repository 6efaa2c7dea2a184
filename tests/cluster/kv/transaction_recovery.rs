//! Recovery of transactions whose coordinator has died.
//!
//! Goal: whatever step the coordinator has reached, its locks are released, and the transaction is
//! applied entirely if its commit was sent, and otherwise not at all. While the record key set is
//! unavailable, `status` and the metrics name it.
//! Method: the test runs a `Coordinator` by hand, and abandons it after some of its requests.

use std::collections::VecDeque;

use serde_json::json;
use tandem::client::{Action, Key, KeySet, Only, Session, Ttl, Update, Value, block_on};
use tandem_local::{CLIENT, ClusterSpec, Role};
use tandem_os::clock;
use tandem_protocol::Machine;
use tandem_protocol::message::{
    Batch, Command, Decision, Outcome, Reply, Resolution, ResolveCommand, SizeLimits, Step,
    TransactionNonce,
};
use tandem_protocol::status::Status;
use tandem_protocol::system::{Intent, ResidentKey, ResidentRow};
use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;
use tandem_session::coordinator::{
    Coordinator, CoordinatorEffect, CoordinatorInput, TransactionSettings,
};
use tandem_session::session::SessionCallOutcome;

use super::transactions::{keys_in, values};
use crate::cluster::harness::metrics::{self, metric};
use crate::cluster::harness::{RECOVERY_TIMEOUT, TestCluster, client, until_healthy, wait};

fn key_in(session: &Session, prefix: &str, set: KeySet) -> Key {
    keys_in(session, prefix, set).next().expect("there is no end")
}

fn primary(status: &Status, set: KeySet) -> ServerId {
    status.sets[usize::from(set.0)].configuration.as_ref().expect("it is healthy").primary.server
}

/// Sends the first `requests` requests of a transaction that sets `keys` to "new". Returns the next
/// request, and whether the transaction has committed.
fn abandon_after(session: &Session, keys: &[Key], requests: usize) -> (Option<Command>, bool) {
    let put = Update { only: Only::Always, action: Action::Put(Ttl::Endless) };
    let steps = keys.iter().map(|it| Step::update(it.clone(), put.clone(), "new".into())).collect();
    let settings = TransactionSettings {
        nonce: TransactionNonce(clock::now().0.into()),
        partitioner: block_on(session.engine().spread()).expect("the cluster is up"),
        sizes: SizeLimits { key_bytes_max: 100, value_bytes_max: 100 },
        deadline: clock::now() + Span::from(RECOVERY_TIMEOUT),
    };
    let start = block_on(session.get(keys[keys.len() - 1].clone())).expect("it is up").position;
    let batch = Batch { conditions: Vec::new(), steps };
    let mut coordinator = Coordinator::new(batch, settings, |_| start.revision());
    let (mut effects, mut unsent) = (Vec::new(), VecDeque::new());
    let (mut input, mut is_committed) = (CoordinatorInput::Tick, false);
    for sent in 0.. {
        coordinator.handle(clock::now(), input, &mut effects);
        unsent.extend(effects.drain(..).filter_map(|effect| match effect {
            CoordinatorEffect::Submit { call, command, .. } => Some((Some(call), command)),
            CoordinatorEffect::Resolve { command, .. } => Some((None, command)),
            CoordinatorEffect::Complete(_) => None,
        }));
        let Some((call, command)) = unsent.pop_front_if(|_| sent < requests) else { break };
        let is_commit = command.name() == "commit";
        let reply = block_on(session.engine().execute(command)).expect("the cluster is up");
        // On a slow machine, recovery may abort the transaction first.
        is_committed |=
            is_commit && matches!(reply, Reply::Executed { outcome: Outcome::Results(_), .. });
        let outcome = SessionCallOutcome::Done(reply);
        input = call
            .map_or(CoordinatorInput::Tick, |call| CoordinatorInput::Completed { call, outcome });
    }
    (unsent.pop_front().map(|(_, command)| command), is_committed)
}

fn stored_intent(session: &Session, set: KeySet) -> Option<Intent> {
    let scan =
        Command::ScanRows { set, after: None, items_max: 100, bytes_max: 100_000, may_skip: false };
    let reply = block_on(session.engine().execute(scan));
    let Ok(Reply::Rows { rows, .. }) = reply else { panic!("no rows: {reply:?}") };
    rows.iter().find_map(|row| {
        match ResidentRow::decode(ResidentKey::decode(&row.key)?, row.value.as_ref()?)? {
            ResidentRow::Intent(intent) => Some(intent),
            _ => None,
        }
    })
}

/// Reads and overwrites the keys, which waits for their locks.
fn assert_resolved(session: &Session, keys: &[Key], is_committed: bool) {
    let expected = is_committed.then(|| Value::from("new"));
    assert_eq!(values(session, keys), vec![expected; keys.len()], "{keys:?}");
    for key in keys {
        block_on(session.put(key.clone(), "later")).expect("the key is not locked");
    }
}

#[test]
fn a_coordinator_that_dies_at_any_step_leaves_no_lock() {
    let plan = ClusterSpec { workers: 2, durable: false, ..ClusterSpec::default() };
    let (_cluster, client) = TestCluster::start_with_client(&plan);
    let session = client.session().with_timeout(RECOVERY_TIMEOUT);
    // With a participant in every key set, calls go to the same worker, to another worker of the
    // same server, and to other servers. The requests are 15 prepares, the commit, and resolutions.
    for requests in [1, 15, 16, 17] {
        let key = |set| key_in(&session, &format!("{requests}/"), KeySet(set));
        let keys: Vec<Key> = (0..16).map(key).collect();
        let (next, is_committed) = abandon_after(&session, &keys, requests);
        assert_resolved(&session, &keys, is_committed);
        if let Some(commit) = next.filter(|it| it.name() == "commit") {
            let late = block_on(session.engine().execute(commit)).expect("the cluster is up");
            assert!(matches!(late, Reply::Executed { outcome: Outcome::Aborted, .. }), "{late:?}");
        }
    }
}

#[test]
fn the_new_primary_of_the_record_key_set_knows_the_outcomes() {
    let mut cluster = TestCluster::start(&ClusterSpec::default());
    let client = client(&cluster);
    let status = until_healthy(&client);
    let session = client.session().with_timeout(RECOVERY_TIMEOUT);
    let failed = primary(&status, KeySet(15));
    let participant = (0..15).map(KeySet).find(|it| primary(&status, *it) != failed);
    let sets = [participant.expect("there are three servers"), KeySet(15)];
    let transactions = [1, 2].map(|requests| {
        let keys = sets.map(|set| key_in(&session, &format!("{requests}/"), set));
        (abandon_after(&session, &keys, requests).1, keys)
    });
    cluster.kill(Role::Server(failed)).expect("the server runs");
    for (is_committed, keys) in transactions {
        assert_resolved(&session, &keys, is_committed);
    }
}

#[test]
fn the_status_names_the_key_set_that_blocks_a_transaction() {
    let plan = ClusterSpec { servers: 2, replicas: 1, spawn: false, ..ClusterSpec::default() };
    let (mut cluster, port) = metrics::start(plan);
    let client = client(&cluster);
    let status = until_healthy(&client);
    let session = client.session().with_timeout(RECOVERY_TIMEOUT);
    let failed = primary(&status, KeySet(15));
    let participant = (0..15).map(KeySet).find(|it| primary(&status, *it) != failed);
    let sets = [participant.expect("there are two servers"), KeySet(15)];
    let keys = sets.map(|set| key_in(&session, "key/", set));
    let port = port + primary(&status, sets[0]).0;
    let (prepare, _) = abandon_after(&session, &keys, 0);
    cluster.kill(Role::Server(failed)).expect("the server runs");
    block_on(session.engine().execute(prepare.expect("the first request")))
        .expect("the participant is up");

    let until = |cluster: &TestCluster, field: &str, expected: serde_json::Value| {
        cluster
            .until_json_status(CLIENT, field, |status| status["transactions"][field] == expected);
    };
    until(&cluster, "blocked", json!([{ "key_set": 15, "intents": 1 }]));
    let table = cluster.run(CLIENT, &["status", "-o", "table"]).stdout;
    assert!(table.contains("BLOCKED: 1 intent with locks, waiting for key set 15"), "{table}");
    assert_eq!(metric(port, "tandem_transaction_intents_blocked{key_set=\"15\"}"), Ok(1.0));
    // The intent is visible to a backup, but that does not authorize its resolution.
    let nonce = stored_intent(&session, sets[0]).expect("it is blocked").id.nonce;
    let resolutions = vec![Resolution { nonce, decision: Decision::Abort }];
    let resolve = Command::Resolve(Box::new(ResolveCommand { set: sets[0], resolutions }));
    block_on(session.engine().execute(resolve)).expect("the participant is up");
    assert!(stored_intent(&session, sets[0]).is_some());
    let read = session.engine().execute(Command::Get { key: keys[0].clone() });
    until(&cluster, "lock_waits", json!(1));

    cluster.start_server(failed).expect("the server starts");
    assert!(matches!(block_on(read), Ok(Reply::Absent { .. })));
    until(&cluster, "aborts", json!({ "conflict": 0, "recovery": 1 }));
    until(&cluster, "blocked", json!([]));
    assert_eq!(metric(port, "tandem_transaction_intents"), Ok(0.0));
}

#[test]
fn a_large_transaction_that_waits_for_an_outage_releases_its_keys_and_commits_later() {
    let plan = ClusterSpec { servers: 2, replicas: 1, spawn: false, ..ClusterSpec::default() };
    let (mut cluster, port) = metrics::start(plan);
    let client = client(&cluster);
    let status = until_healthy(&client);
    let session = client.session().with_timeout(RECOVERY_TIMEOUT);
    let healthy = primary(&status, KeySet(15));
    let led_by_healthy = |set: &KeySet| primary(&status, *set) == healthy;
    let first = (0..15).map(KeySet).find(led_by_healthy).expect("it leads half of the key sets");
    let down = (first.0..15).map(KeySet).find(|set| !led_by_healthy(set)).expect("two servers");
    let [locked, last] = [first, KeySet(15)].map(|set| key_in(&session, "key/", set));
    let bulk = Vec::from_iter(keys_in(&session, "bulk/", down).take(40));
    cluster.kill(Role::Server(primary(&status, down))).expect("the server runs");

    std::thread::scope(|threads| {
        let holder = threads.spawn(|| {
            let mut transaction = client.session().with_timeout(4 * RECOVERY_TIMEOUT).transaction();
            for key in bulk.iter().chain([&locked, &last]) {
                transaction.put_blind(key.clone(), vec![7; 500_000], Ttl::Endless);
            }
            block_on(transaction.commit()).is_ok()
        });
        wait::until("the intent", RECOVERY_TIMEOUT, || {
            let intents = metric(port + healthy.0, "tandem_transaction_intents")?;
            if intents > 0.0 { Ok(()) } else { Err("there is none".to_owned()) }
        });
        block_on(session.put(locked.clone(), "earlier")).expect("the lock is released");
        cluster.start_server(primary(&status, down)).expect("the server starts");
        assert!(holder.join().expect("no panic"));
    });
    assert_eq!(values(&session, &[locked, last]), vec![Some(Value::from(vec![7; 500_000])); 2]);
}
