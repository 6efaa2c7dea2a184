//! Transactions on several key sets, through the library and the CLI.
//!
//! Goal: a transaction is atomic for readers and watchers, also across a failover. It respects
//! access rules and size limits as a whole, and makes progress under contention.
//! Method: transactions on keys that are chosen for their key sets.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread;

use futures_util::future::join_all;
use tandem::client::{
    Client, Commit, Error, ErrorKind, Key, KeySet, Only, Session, Ttl, Value, WatchEvent,
    WatchFrom, WriteBatch, WriteBatchAnswer, block_on,
};
use tandem_local::{CLIENT, ClusterSpec, Role};
use tandem_protocol::message::{ClusterAnswer, ClusterRequest, Command, SetRevision};
use tandem_protocol::row::LeaseId;
use tandem_protocol::types::Revision;

use crate::cluster::harness::{
    Finished, RECOVERY_TIMEOUT, StopOnDrop, TestCluster, busiest, until_healthy, wait,
};

fn start() -> (TestCluster, Client, Session) {
    start_with(ClusterSpec::default())
}

fn start_with(spec: ClusterSpec) -> (TestCluster, Client, Session) {
    let (cluster, client) = TestCluster::start_with_client(&ClusterSpec { durable: false, ..spec });
    let session = client.session().with_timeout(RECOVERY_TIMEOUT);
    (cluster, client, session)
}

/// The keys of `set` that start with `prefix`.
pub(super) fn keys_in(session: &Session, prefix: &str, set: KeySet) -> impl Iterator<Item = Key> {
    let partitioner = block_on(session.engine().spread()).expect("the cluster is up");
    let keys = (0_u64..).map(move |number| Key::from(format!("{prefix}{number}")));
    keys.filter(move |it| partitioner.key_set(it) == set)
}

/// One key in each of the first `N` key sets.
fn keys<const N: usize>(session: &Session, prefix: &str) -> [Key; N] {
    let key = |set| keys_in(session, prefix, KeySet(set as u16)).next().expect("there is no end");
    std::array::from_fn(key)
}

pub(super) fn puts(keys: &[Key], value: impl Into<Value>) -> WriteBatch {
    let value = value.into();
    keys.iter().fold(WriteBatch::new(), |it, key| it.put(key.clone(), value.clone(), Ttl::Endless))
}

pub(super) fn values(session: &Session, keys: &[Key]) -> Vec<Option<Value>> {
    let items = block_on(session.get_many(keys.to_vec())).expect("the keys are readable");
    items.into_iter().map(|it| it.map(|it| it.value)).collect()
}

fn number(value: Option<Value>) -> i64 {
    value.map_or(0, |it| String::from_utf8_lossy(&it).parse().expect("a number"))
}

async fn transfer(session: &Session, from: &Key, to: &Key) -> Result<(), Error> {
    let transfer = session.transact(async |transaction| {
        for (key, amount) in [(from, -1), (to, 1)] {
            let balance = number(transaction.get(key.clone()).await?) + amount;
            transaction.put(key.clone(), balance.to_string(), Ttl::Endless).await?;
        }
        Ok(())
    });
    transfer.await
}

/// Sums the keys one by one, and fails unless the sum is zero.
async fn audit(session: &Session, accounts: &[Key]) -> anyhow::Result<()> {
    let audit = session.transact(async |transaction| {
        let mut total = 0;
        for key in accounts {
            total += number(transaction.get(key.clone()).await?);
        }
        anyhow::ensure!(total == 0, "the total is {total}");
        Ok(())
    });
    audit.await
}

/// Applications spawn these futures on multi-threaded runtimes.
fn sendable<F: Future + Send>(future: F) -> F {
    future
}

#[test]
fn readers_see_whole_transfers_across_a_failover() {
    let (mut cluster, client, session) = start();
    let accounts: [Key; 6] = keys(&session, "account/");
    let (stop, counts) = (AtomicBool::new(false), [const { AtomicUsize::new(0) }; 5]);
    let work = |worker: usize, turn: usize| match worker {
        0 => assert_eq!(values(&session, &accounts).into_iter().map(number).sum::<i64>(), 0),
        1 => block_on(sendable(audit(&session, &accounts))).expect("the total is zero"),
        _ => {
            let (from, to) = (&accounts[turn % 6], &accounts[(turn + worker) % 6]);
            match block_on(sendable(transfer(&session, from, to))) {
                Err(error) if error.kind() == ErrorKind::ResponseLost => {}
                result => result.expect("a transfer is retried until it commits"),
            }
        }
    };
    let until_progress = || {
        let before = counts.each_ref().map(|it| it.load(Relaxed));
        wait::until("progress of all workers", RECOVERY_TIMEOUT, || {
            let now = counts.each_ref().map(|it| it.load(Relaxed));
            let has_progress = now.iter().zip(before).all(|(now, before)| *now >= before + 20);
            has_progress.then_some(()).ok_or(format!("{before:?}, and now {now:?}"))
        });
    };
    thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        for (worker, count) in counts.iter().enumerate() {
            let (stop, work) = (&stop, &work);
            scope.spawn(move || {
                while !stop.load(Relaxed) {
                    work(worker, count.load(Relaxed));
                    count.fetch_add(1, Relaxed);
                }
            });
        }
        until_progress();
        cluster.kill(Role::Server(busiest(&until_healthy(&client)))).expect("the server runs");
        until_progress();
    });
}

#[test]
fn contenders_for_a_hot_key_all_commit_exactly_once() {
    const CLIENTS: usize = 40;
    let (_cluster, client, session) = start();
    let [below, hot, above] = keys(&session, "hot/");
    let contend = async |number: usize| {
        // The hot key is in a participant for some, and in the record key set for the others.
        let prefix = format!("own/{number}/");
        let own = keys_in(&session, &prefix, KeySet(number as u16 % 2 * 2)).next();
        transfer(&client.session().with_timeout(RECOVERY_TIMEOUT), &own.expect("a key"), &hot).await
    };
    block_on(join_all((0..CLIENTS).map(contend)))
        .into_iter()
        .for_each(|it| it.expect("it commits"));
    assert_eq!(number(values(&session, std::slice::from_ref(&hot)).remove(0)), CLIENTS as i64);

    let all = [below, hot, above];
    let writes = (0..CLIENTS).map(|number| session.write_many(puts(&all, number.to_string())));
    block_on(join_all(writes))
        .into_iter()
        .for_each(|it| assert_eq!(it, Ok(WriteBatchAnswer::Done)));
    assert_eq!(BTreeSet::from_iter(values(&session, &all)).len(), 1, "one writer was the last");
}

#[test]
fn every_read_is_validated_and_blind_writes_are_not() {
    let (_cluster, _client, session) = start();
    let [a, b, c] = keys(&session, "key/");
    let checks = async {
        // Each key is absent when it is read and when it is validated, but never at the same time.
        let mut reader = session.transaction();
        assert_eq!(reader.get(a.clone()).await?, None);
        session.put(a.clone(), "1").await?;
        assert_eq!(reader.get(b.clone()).await?, None);
        session.delete(a.clone()).await?;
        assert_eq!(reader.commit().await?, Commit::Conflict);

        // Write skew: each transaction writes the key that the other has read.
        let (mut one, mut other) = (session.transaction(), session.transaction());
        for (transaction, read, written) in [(&mut one, &a, &b), (&mut other, &b, &a)] {
            assert_eq!(transaction.get(read.clone()).await?, None);
            transaction.put_blind(written.clone(), "mine", Ttl::Endless);
        }
        assert!(matches!(one.commit().await?, Commit::Done { position: Some(_) }));
        assert_eq!(other.commit().await?, Commit::Conflict);

        let mut blind = session.transaction();
        blind.put_blind(c.clone(), "blind", Ttl::Milliseconds(3_600_000));
        blind.delete_blind(b.clone());
        session.put(c.clone(), "concurrent").await?;
        assert!(matches!(blind.commit().await?, Commit::Done { .. }));
        assert!(session.stat(c.clone()).await?.expires_in.is_some());

        // The first error comes from a stale read, and the second from the current state.
        let attempts = AtomicUsize::new(0);
        let failed = session.transact(async |transaction| -> anyhow::Result<()> {
            transaction.prefetch(&[a.clone(), b.clone(), c.clone()]).await?;
            transaction.put_blind(a.clone(), "discarded", Ttl::Endless);
            let attempt = attempts.fetch_add(1, Relaxed) + 1;
            if attempt == 1 {
                session.put(c.clone(), "changed").await?;
            }
            anyhow::bail!("attempt {attempt}")
        });
        assert_eq!(failed.await.map_err(|it| it.to_string()), Err("attempt 2".to_owned()));

        let batch = puts(&[a.clone(), b.clone()], "unmet").require(a.clone(), Only::Absent);
        let answer = session.write_many(batch.require(c.clone(), Only::Absent)).await?;
        assert_eq!(answer, WriteBatchAnswer::Unmet { condition: 1 });
        anyhow::Ok(())
    };
    block_on(checks).expect("the cluster is up");
    assert_eq!(values(&session, &[a, b, c]), [None, None, Some("changed".into())]);
}

#[test]
fn watchers_see_the_writes_of_committed_transactions_only() {
    let (_cluster, _client, session) = start();
    let watched: [Key; 3] = keys(&session, "watched/");
    let mut watch = session.watch("", WatchFrom::Now);
    block_on(watch.ready()).expect("the cluster is up");
    // The condition is in the record key set, so both participants have intents to abort.
    let aborted = puts(&watched, "aborted").require(watched[2].clone(), Only::Present);
    assert_eq!(block_on(session.write_many(aborted)), Ok(WriteBatchAnswer::Unmet { condition: 0 }));
    assert_eq!(block_on(session.write_many(puts(&watched, "new"))), Ok(WriteBatchAnswer::Done));
    let seen = watched.each_ref().map(|_| match block_on(watch.next()) {
        Ok(WatchEvent::Changed { key, value: Some(value), .. }) if value == "new" => key,
        other => panic!("only the committed writes are expected: {other:?}"),
    });
    assert_eq!(BTreeSet::from(seen), BTreeSet::from(watched));
}

#[test]
fn a_watch_delivers_a_large_transaction_as_a_whole() {
    let (_cluster, _client, session) = start();
    let large: Vec<Key> = keys_in(&session, "large/", KeySet(1)).take(6).collect();
    let mut watch = session.watch("large/", WatchFrom::Now);
    block_on(watch.ready()).expect("the cluster is up");
    let batch = puts(&large, vec![b'v'; 800_000]);
    assert_eq!(block_on(session.write_many(batch)), Ok(WriteBatchAnswer::Done));
    let continues = large.iter().map(|_| {
        block_on(watch.next()).expect("each key has an event");
        watch.is_in_transaction()
    });
    assert_eq!(Vec::from_iter(continues), [true, true, true, true, true, false]);
}

#[test]
fn a_large_transaction_needs_space_on_every_replica() {
    let server_settings = vec![(2, "memory_capacity = \"16MiB\"".to_owned())];
    let (_cluster, client, session) =
        start_with(ClusterSpec { servers: 2, server_settings, ..ClusterSpec::default() });
    // The server has its budget before it reports its space.
    wait::until("a measurement", RECOVERY_TIMEOUT, || {
        match block_on(client.request(ClusterRequest::Space, RECOVERY_TIMEOUT)) {
            Ok(ClusterAnswer::Space(spaces)) if !spaces.is_empty() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    // The small server is the primary of some key sets, and a secondary of the others.
    for set in (0..4).map(KeySet) {
        let large: Vec<Key> = keys_in(&session, "large/", set).take(12).collect();
        let refused = block_on(session.write_many(puts(&large, vec![b'v'; 800_000])));
        assert_eq!(refused.map_err(|error| error.kind()), Err(ErrorKind::StorageFull), "{set}");
        assert_eq!(block_on(session.write_many(puts(&large, "v"))), Ok(WriteBatchAnswer::Done));
    }
}

#[test]
fn access_rules_apply_to_every_key_of_a_transaction() {
    let (mut cluster, _client, session) = start();
    let lease = LeaseId { set: KeySet(0), nonce: 1 };
    let cause = SetRevision { set: lease.set, revision: Revision::default() };
    let internal = Command::DeleteLeaseKeys { set: lease.set, lease, cause, after: None };
    let refused = block_on(session.engine().execute(internal));
    assert!(refused.is_err_and(|it| it.is_forbidden()), "even without [access]");

    let (own, shared): ([Key; 16], [Key; 16]) = (keys(&session, "app/"), keys(&session, "shared/"));
    let rules = format!("[access]\n{CLIENT} = {{ read = [\"shared/\"], write = [\"app/\"] }}");
    cluster.append_config(&rules);
    let others: [Key; 16] = keys(&session, "other/");
    wait::until("the rules on all servers", RECOVERY_TIMEOUT, || {
        let allowed = others.iter().find(|it| block_on(session.get((*it).clone())).is_ok());
        allowed.map_or(Ok(()), |it| Err(format!("{it:?} is readable")))
    });
    // The refused key is first in a participant, and then in the record key set.
    for refused in [&shared[0], &shared[2]] {
        let error = block_on(session.write_many(puts(&[own[1].clone(), refused.clone()], "1")));
        assert!(error.is_err_and(|it| it.is_forbidden() && it.is_surely_not_done()));
        assert_eq!(values(&session, &[own[1].clone(), refused.clone()]), [None, None]);
    }
    let unreadable = block_on(session.get_many([own[0].clone(), others[1].clone()]));
    assert!(unreadable.is_err_and(|it| it.is_forbidden()));
    let conditional = puts(&own[1..2], "1").require(shared[0].clone(), Only::Absent);
    assert_eq!(block_on(session.write_many(conditional)), Ok(WriteBatchAnswer::Done));
}

#[test]
fn the_cli_commits_one_branch_on_any_keys() {
    let (cluster, _client, session) = start();
    let keys: [Key; 3] = keys(&session, "key");
    let [a, b, c] = keys.each_ref().map(|it| String::from_utf8_lossy(it).into_owned());
    let txn = |steps: &str| {
        let output = Finished::run(cluster.client(CLIENT).arg("txn").args(steps.split(", ")));
        (output.code, output.stdout)
    };
    let steps = format!("incr {b} 5, absent {a}, put {a} x");
    let branches = format!("{steps}, else, get {a}, incr {c}");
    let failed = "the condition in step 2 failed\n";
    assert_eq!(txn(&branches), (Some(0), "5\ncommitted\n".to_owned()));
    assert_eq!(txn(&steps), (Some(1), format!("not committed: {failed}")));
    assert_eq!(txn(&branches), (Some(1), format!("x\n1\ncommitted the else branch: {failed}")));
    let (code, json) = txn(&format!("{branches}, -o, json"));
    let json: serde_json::Value = serde_json::from_str(&json).expect("valid JSON");
    let results = serde_json::json!([{ "value": "x" }, { "value": 2 }]);
    assert_eq!(json, serde_json::json!({ "done": false, "unmet": 2, "else_results": results }));
    assert_eq!(code, Some(1));
    assert_ne!(txn(&format!("incr {b}, incr {a}")).0, Some(0), "x is not a number");
    assert_eq!(values(&session, &keys), ["x", "5", "2"].map(|it| Some(Value::from(it))));
}
