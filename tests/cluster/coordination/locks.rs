//! Locks, and commands on several keys.
//!
//! Goal: mutual exclusion holds under any failure, and fencing tokens increase.
//! Method: many threads contend for one lock while servers are killed and paused, links are cut and
//! wall clocks jump. The protected resource records the token of each holder.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{JoinHandle, spawn};
use std::time::Duration;

use rustix::process::Signal;
use tandem::client::{Client, Commit, Lock, Ttl, block_on};
use tandem_local::{CLIENT, ClusterSpec, Hosts, Role};
use tandem_protocol::types::ServerId;

use super::{HOUR, TIMEOUT, entries, start, until_absent, until_entries_exceed, until_unanswered};
use crate::cluster::harness::background::Background;
use crate::cluster::harness::network::{Network, Node, isolated};
use crate::cluster::harness::{
    TestCluster, busiest, client, one_server, pause, preload, served, stored_value, until_healthy,
    wait,
};

const CONTENDERS: u64 = 20;
const TTL: Duration = Duration::from_secs(1);

/// The contenders for one lock, and the resource that the lock protects.
#[derive(Clone, Default)]
struct Contest {
    stop: Arc<AtomicBool>,
    /// The contender that currently uses the resource.
    inside: Arc<AtomicU64>,
    /// The fencing tokens of all holders, in order of access.
    tokens: Arc<Mutex<Vec<u64>>>,
}

impl Contest {
    fn join(&self, client: &Client, number: u64) -> JoinHandle<()> {
        let session = client.session().with_timeout(TIMEOUT);
        let Contest { stop, inside, tokens } = self.clone();
        spawn(move || {
            let mut turn = 0;
            while !stop.load(Ordering::Relaxed) {
                turn += 1;
                let holder = format!("{number}.{turn}");
                let mut lock = block_on(session.lock("the lock", holder, TTL)).expect("in time");
                if lock.is_held() {
                    let before = inside.swap(number, Ordering::SeqCst);
                    assert_eq!(before, 0, "{number} and {before} both hold the lock");
                    tokens.lock().expect("no holder fails").push(lock.token());
                    inside.store(0, Ordering::SeqCst);
                }
                if turn % 4 == 0 {
                    assert!(block_on(lock.renew()).expect("in time") || !lock.is_held());
                }
                // Some holders crash without releasing the lock.
                if turn % 8 != 1 || number > 8 {
                    block_on(lock.release()).expect("in time");
                }
            }
        })
    }

    /// Waits for twenty more holders.
    fn until_used(&self) {
        let count = || self.tokens.lock().expect("no holder fails").len();
        let before = count();
        wait::until("more holders", TIMEOUT, || {
            let now = count() - before;
            if now >= 20 { Ok(()) } else { Err(format!("{now} of 20")) }
        });
    }

    fn end(self, contenders: Vec<JoinHandle<()>>) {
        self.stop.store(true, Ordering::Relaxed);
        contenders.into_iter().for_each(|it| it.join().expect("it held the lock alone"));
        let tokens = self.tokens.lock().expect("no holder fails");
        assert!(tokens.is_sorted_by(|a, b| a < b), "a later holder has no higher token");
    }
}

#[test]
fn a_lock_has_one_holder_at_a_time() {
    let (mut cluster, client) = TestCluster::start_with_client(&ClusterSpec::default());
    let contest = Contest::default();
    let contenders = (1..=CONTENDERS).map(|it| contest.join(&client, it)).collect();
    contest.until_used();
    for _ in 0..2 {
        let victim = busiest(&until_healthy(&client));
        cluster.kill(Role::Server(victim)).expect("a running server");
        contest.until_used();
    }
    let config = cluster.config().path().to_owned();
    let paused = cluster.process(Role::Server(busiest(&until_healthy(&client))));
    let paused = paused.expect("the process runs");
    pause(paused, &config);
    contest.until_used();
    paused.resume(&config).expect("it is paused");
    contest.until_used();
    contest.end(contenders);
}

/// Node 1 has the metaserver, nodes 2 to 4 have servers, and nodes 5 and 6 clients.
#[test]
fn a_lock_has_one_holder_despite_partitions_and_clock_jumps() {
    isolated(|| {
        let network = Network::new(6);
        let hosts = (1..=4).map(|it| network.address(it)).collect();
        let plan =
            ClusterSpec { spawn: false, hosts: Hosts::Each(hosts), ..ClusterSpec::default() };
        let mut cluster = TestCluster::create(&plan);
        let wall_clock = cluster.directory().join("wall-clock");
        let set_clocks =
            |ahead: &str| std::fs::write(&wall_clock, ahead).expect("the write succeeds");
        set_clocks("0 0");
        let library = preload::library(cluster.directory(), "clock");
        cluster.set_environment(vec![
            ("LD_PRELOAD".to_owned(), library.into()),
            ("CLOCK_FILE".to_owned(), wall_clock.clone().into()),
        ]);
        let node = |server: ServerId| 1 + Node::try_from(server.0).expect("three servers");
        network.on(1, || cluster.start_meta()).expect("the binary starts");
        for server in (1..=3).map(ServerId) {
            network.on(node(server), || cluster.start_server(server)).expect("the process starts");
        }
        let clients = [5, 6].map(|it| network.on(it, || client(&cluster)));
        until_healthy(&clients[0]);
        let contest = Contest::default();
        let contend = |it: u64| contest.join(&clients[it as usize % 2], it);
        let contenders = (1..=CONTENDERS).map(contend).collect();
        contest.until_used();
        // Move the wall clock an hour ahead for some processes, then for all, then for the others.
        for (round, ahead) in ["3600 0", "3600 3600", "0 3600"].into_iter().enumerate() {
            let primary = busiest(&until_healthy(&clients[0]));
            let other = node(ServerId(primary.0 % 3 + 1));
            match round {
                0 => network.cut(node(primary), other),
                1 => network.cut_one_way(node(primary), other),
                _ => network.cut(5, node(primary)),
            }
            contest.until_used();
            set_clocks(ahead);
            contest.until_used();
            network.heal();
            until_healthy(&clients[0]);
            // A process reads the wall clock at startup.
            cluster.kill(Role::Server(primary)).expect("a running server");
            network
                .on(node(primary), || cluster.start_server(primary))
                .expect("the process starts");
            contest.until_used();
        }
        contest.end(contenders);
    });
}

#[test]
fn commands_run_one_at_a_time() {
    let (cluster, client) = TestCluster::start_with_client(&one_server(16));
    let run = |arguments: &[&str]| {
        let output = cluster.run(CLIENT, arguments);
        (output.code, output.stdout)
    };
    let script = "echo $TANDEM_LOCK $TANDEM_LOCK_TOKEN; exit 7";
    let (code, first) = run(&["lock", "deploy", "--", "sh", "-c", script]);
    let (_, second) = run(&["lock", "deploy", "--", "sh", "-c", script]);
    let token = |reported: &str| -> u64 {
        let (name, token) = reported.trim().split_once(' ').expect("two words");
        assert_eq!(name, "deploy");
        token.parse().expect("a number")
    };
    assert!(code == Some(7) && token(&first) < token(&second), "{code:?}: {first}, {second}");

    let mut elected = Background::start(cluster.client(CLIENT).args(["elect", "leader", "node-1"]));
    wait::until("an election", TIMEOUT, || {
        let item = block_on(client.session().get("leader")).map_err(|it| it.to_string())?.item;
        item.map(drop).ok_or_else(|| "there is no leader".to_owned())
    });
    assert_eq!(run(&["lock", "leader", "--wait", "100ms", "--", "true"]), (Some(1), String::new()));
    elected.signal(Signal::KILL);
    elected.exit_code();
}

#[test]
fn a_former_holder_cannot_renew_or_release_a_lock_with_the_same_value() {
    let (_made, session) = start();
    let take = || {
        served(session.delete("leader"));
        served(session.try_lock("leader", "primary", HOUR)).expect("free")
    };
    let (mut first, second, mut third) = (take(), take(), take());
    assert!(first.token() < second.token() && second.token() < third.token());
    assert_eq!(block_on(first.renew()), Ok(false));
    assert!(!first.is_held());
    served(second.release());
    assert_eq!(block_on(third.renew()), Ok(true));
    served(third.release());
    assert_eq!(served(session.get("leader")).item, None);
}

/// The paused server applies each renewal after its caller has timed out.
#[test]
fn a_renewal_with_an_unknown_outcome_does_not_lose_the_lock() {
    let (cluster, session) = start();
    let hasty = session.with_timeout(Duration::from_millis(200));
    let mut lock = wait::until("the lock", TIMEOUT, || {
        served(session.delete("job"));
        let taken = block_on(hasty.try_lock("job", "me", HOUR)).map_err(|it| it.to_string())?;
        taken.ok_or_else(|| "an earlier attempt holds it".to_owned())
    });
    let token = lock.token();
    let renew_unanswered = |lock: &mut Lock| {
        let before = entries(&session, "job");
        until_unanswered(&cluster, || block_on(lock.renew()).err());
        until_entries_exceed(&session, "job", before);
    };
    renew_unanswered(&mut lock);
    assert!(
        wait::until("a renewal", TIMEOUT, || block_on(lock.renew()).map_err(|it| it.to_string()))
    );
    assert_eq!(lock.token(), token);
    renew_unanswered(&mut lock);
    // The delete is sent even if the release times out.
    let _ = block_on(lock.release());
    until_absent(&session, "job");
}

#[test]
fn a_fenced_transaction_commits_only_while_its_lock_is_held() {
    let (_made, session) = start();
    let mut lock = served(session.lock("job", "me", HOUR));
    let begin = |lock: &Lock, value: &'static str| {
        let mut transaction = session.transaction();
        let is_held = served(lock.fence(&mut transaction));
        transaction.put_blind("result", value, Ttl::Endless);
        (is_held, transaction)
    };
    let (is_held, transaction) = begin(&lock, "held");
    assert!(is_held && block_on(lock.renew()) == Ok(true));
    assert!(matches!(block_on(transaction.commit()), Ok(Commit::Done { .. })));

    let (is_held, transaction) = begin(&lock, "lost before the commit");
    served(session.delete("job"));
    let _next = served(session.lock("job", "me", HOUR));
    assert_eq!((is_held, block_on(transaction.commit())), (true, Ok(Commit::Conflict)));
    let (is_held, transaction) = begin(&lock, "lost before the transaction");
    assert_eq!((is_held, block_on(transaction.commit())), (false, Ok(Commit::Conflict)));
    let retried = session.transact(async |it| lock.fence(it).await);
    assert_eq!((block_on(retried), lock.is_held()), (Ok(false), false));
    assert_eq!(stored_value(&session, "result").expect("it was written"), "held");
}

#[test]
fn commands_take_several_keys() {
    let (cluster, client) = TestCluster::start_with_client(&one_server(16));
    for key in ["a/1", "a/2", "b"] {
        served(client.session().put(key, format!("value {key}")));
    }
    let run = |arguments: &[&str]| {
        let output = cluster.run(CLIENT, arguments);
        let mut lines: Vec<&str> = output.stdout.lines().collect();
        lines.sort_unstable();
        (output.code.expect("a code"), lines.join("|"))
    };
    let reported = |code, message: &str| (code, message.to_owned());
    assert_eq!(run(&["get", "b", "a/1"]), reported(0, "a/1\tvalue a/1|b\tvalue b"));
    assert_eq!(run(&["get", "b", "c"]), reported(1, "b\tvalue b"));
    assert_eq!(run(&["count"]), reported(0, "3"));
    assert_eq!(run(&["ttl", "b"]), reported(0, "no TTL"));
    assert_eq!(run(&["put", "brief", "x", "--ttl", "1h"]).0, 0);
    let (code, left) = run(&["ttl", "brief"]);
    let is_remaining = |left: Duration| left > HOUR - TIMEOUT && left <= HOUR;
    assert!(code == 0 && humantime::parse_duration(&left).is_ok_and(is_remaining), "{left}");
    let (_, json) = run(&["get", "brief", "-o", "json"]);
    let item: serde_json::Value = serde_json::from_str(&json).expect("JSON");
    assert!(item["expires_in_ms"].as_u64().map(Duration::from_millis).is_some_and(is_remaining));
    assert_eq!(run(&["delete", "brief"]).0, 0);
    assert_eq!(run(&["count", "a/"]), reported(0, "2"));
    assert_eq!(run(&["delete", "--prefix", "a/", "--dry-run"]), reported(0, "a/1|a/2"));
    assert_eq!(run(&["delete", "--prefix", "a/"]), reported(0, "2 keys deleted"));
    assert_eq!(run(&["delete", "b", "c"]), reported(1, "1 key deleted"));
    assert_eq!(run(&["count"]), reported(0, "0"));
}
