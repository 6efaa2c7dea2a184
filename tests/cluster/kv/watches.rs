//! Watches.
//!
//! Goal: a watch delivers each change exactly once and in order, even when servers crash and key
//! sets move. A watch whose position is too old restarts with a listing of the current keys.
//! Method: each writer stores increasing numbers in its own key, and a watch must see each number.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{JoinHandle, spawn};
use std::time::Duration;

use tandem::client::{Client, Session, WatchEvent, WatchFrom, block_on};
use tandem_local::{ADMIN, CLIENT, ClusterSpec, Role};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{
    TestCluster, busiest, one_server, read_number, small_cluster, until_healthy, wait,
};

const WRITERS: usize = 8;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Stores increasing numbers in `key` until `stop`; returns the acknowledged numbers and the last
/// number attempted.
fn count(session: Session, key: String, stop: Arc<AtomicBool>) -> JoinHandle<(Vec<u64>, u64)> {
    spawn(move || {
        let (mut stored, mut number) = (Vec::new(), 0);
        while !stop.load(Ordering::Relaxed) {
            number += 1;
            if block_on(session.put(key.clone(), number.to_string())).is_ok() {
                stored.push(number);
            }
        }
        (stored, number)
    })
}

/// The numbers that a watch has delivered for each key.
type DeliveredNumbers = Mutex<BTreeMap<String, Vec<u64>>>;

/// Collects the numbers of all writers, until it has seen each writer's final value `end`.
fn follow(client: &Client, seen: Arc<DeliveredNumbers>) -> JoinHandle<()> {
    let mut watch = client.session().watch("count/", WatchFrom::Now);
    block_on(watch.ready()).expect("the cluster serves");
    spawn(move || {
        let mut ended = 0;
        while ended < WRITERS {
            let event = block_on(watch.next()).expect("the watch continues");
            let WatchEvent::Changed { key, value: Some(value), .. } = event else {
                panic!("only puts are expected: {event:?}");
            };
            let text = |it: &[u8]| String::from_utf8(it.to_vec()).expect("valid UTF-8");
            match text(&value).as_str() {
                "end" => ended += 1,
                number => {
                    let number = number.parse().expect("a number");
                    seen.lock().expect("no panic").entry(text(&key)).or_default().push(number);
                }
            }
        }
    })
}

/// Waits until the watch has delivered ten numbers of `key` that were written after this call. A
/// new replica gets the older watch history only in the background, so a watch that lags behind at
/// a second failure may be restarted (rule 24).
fn until_caught_up(session: &Session, seen: &DeliveredNumbers, key: &str) {
    let stored = read_number(session, key);
    wait::until("the watch to catch up", TIMEOUT, || {
        let seen = seen.lock().expect("no panic");
        let later = seen.get(key).into_iter().flatten().filter(|it| **it > stored).count();
        if later >= 10 { Ok(()) } else { Err(format!("{later} numbers of {key} after {stored}")) }
    });
}

#[test]
fn a_watch_delivers_every_change_once_and_in_order() {
    let (mut cluster, client) = TestCluster::start_with_client(&ClusterSpec::default());
    let session = client.session().with_timeout(TIMEOUT);
    let seen = Arc::new(DeliveredNumbers::default());
    let following = follow(&client, seen.clone());
    let stop = Arc::new(AtomicBool::new(false));
    let key = |writer: usize| format!("count/{writer}");
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer| count(client.session().with_timeout(TIMEOUT), key(writer), stop.clone()))
        .collect();
    let until_steady = || {
        let status = until_healthy(&client);
        (0..WRITERS).for_each(|writer| until_caught_up(&session, &seen, &key(writer)));
        status
    };
    for _ in 0..2 {
        cluster.kill(Role::Server(busiest(&until_steady()))).expect("a running server");
    }
    until_steady();
    cluster.run_ok(ADMIN, &["admin", "drain", "1"]);
    cluster.run_ok(ADMIN, &["admin", "undrain", "1"]);
    stop.store(true, Ordering::Relaxed);
    let written: Vec<_> = writers.into_iter().map(|it| it.join().expect("it counts")).collect();
    for writer in 0..WRITERS {
        block_on(session.put(key(writer), "end")).expect("the cluster serves");
    }
    following.join().expect("it follows");
    let seen = seen.lock().expect("no panic");
    for (writer, (stored, last)) in written.iter().enumerate() {
        let seen = seen.get(&key(writer)).cloned().unwrap_or_default();
        assert!(seen.is_sorted_by(|a, b| a < b), "writer {writer}: a change arrived twice or late");
        let missing: Vec<_> = stored.iter().filter(|it| !seen.contains(it)).collect();
        assert!(missing.is_empty(), "writer {writer} of {last}: never delivered: {missing:?}");
        assert!(stored.len() > 20, "writer {writer} did little: {stored:?}");
    }
}

#[test]
fn a_watch_resumes_from_a_position() {
    let (mut cluster, client) = TestCluster::start_with_client(&one_server(4));
    let session = client.session();
    let put = |key: &str, value: &str| {
        block_on(session.put(key.to_owned(), value.to_owned())).expect("the cluster serves");
    };
    let watch = |arguments: &[&str]| {
        let output = cluster.run(CLIENT, &[&["watch"], arguments].concat()).assert_code(0);
        let (_, position) = output.stderr.split_once("--from ").expect("a position");
        (output.stdout, position.trim().to_owned())
    };
    put("config/a", "1");
    put("other", "x");
    let (reported, position) = watch(&["--prefix", "config/", "--state", "--limit", "1"]);
    assert_eq!(reported, "present\tconfig/a\t1\n");
    put("config/a", "2");
    put("other", "y");
    block_on(session.delete("config/a")).expect("the cluster serves");
    let (reported, position) = watch(&["--prefix", "config/", "--from", &position, "--limit", "2"]);
    assert_eq!(reported, "put\tconfig/a\t2\ndelete\tconfig/a\n");
    put("config/b", "3");
    let (reported, _) = watch(&["config/b", "--state", "--limit", "1"]);
    assert_eq!(reported, "present\tconfig/b\t3\n");
    let (reported, _) = watch(&["--prefix", "config/", "--from", &position, "--limit", "1"]);
    assert_eq!(reported, "put\tconfig/b\t3\n");

    // This watch is dropped before it has delivered all events of a response.
    put("config/c", "0");
    let (_, mut next) = watch(&["config/c", "--state", "--limit", "1"]);
    (1..=3).for_each(|value| put("config/c", &value.to_string()));
    for value in 1..=3 {
        let (reported, after) = watch(&["config/c", "--from", &next, "--limit", "1"]);
        assert_eq!(reported, format!("put\tconfig/c\t{value}\n"));
        next = after;
    }

    // A restart of all servers discards the watch history.
    cluster.kill_all().expect("the processes run");
    cluster.start_all().expect("the processes start");
    until_healthy(&client);
    let watch = ["watch", "--prefix", "config/", "--limit", "2", "--from", &position];
    let reported = cluster.run(CLIENT, &watch).stdout;
    assert_eq!(reported, "restart\npresent\tconfig/b\t3\n");
}

#[test]
fn a_watch_resumes_after_every_server_has_restarted() {
    let (mut cluster, client) =
        TestCluster::start_with_client(&ClusterSpec { key_sets: 4, ..ClusterSpec::default() });
    let session = client.session();
    let put =
        |value: u64| block_on(session.put("a", value.to_string())).expect("the cluster serves");
    let mut watch = session.watch("", WatchFrom::Now);
    block_on(watch.ready()).expect("the cluster serves");
    let position = watch.position().clone();
    drop(watch);
    (1..=100).for_each(|value| {
        put(value);
    });
    for server in 1..=3 {
        cluster.terminate(Role::Server(ServerId(server)), TIMEOUT).expect("the process stops");
        until_healthy(&client);
    }
    put(101);
    let mut watch = session.watch("", WatchFrom::Position(position));
    for expected in 1..=101_u64 {
        let event = block_on(watch.next()).expect("the cluster serves");
        let WatchEvent::Changed { value: Some(value), .. } = event else {
            panic!("instead of {expected}: {event:?}");
        };
        assert_eq!(value, expected.to_string());
    }
}

#[test]
fn a_limit_truncates_neither_a_listing_nor_a_transaction() {
    let cluster = small_cluster(1);
    let run = |arguments: &[&str]| {
        let output = cluster.run(CLIENT, arguments).assert_code(0);
        [output.stdout, output.stderr]
    };
    let watch = |start: &[&str]| {
        let [events, notes] = run(&[&["watch", "--prefix", "", "--limit", "1"], start].concat());
        (events, notes.split_once("--from ").expect("a position").1.trim().to_owned())
    };
    run(&["txn", "put a 1", "put b 1"]);
    let (first, position) = watch(&["--state"]);
    let (second, position) = watch(&["--from", &position]);
    assert_eq!([first, second], ["present\ta\t1\n", "present\tb\t1\n"]);
    run(&["txn", "put a 2", "put b 2"]);
    // An event that cannot be printed does not count as delivered.
    let mut command = cluster.client(CLIENT);
    command.args(["watch", "--prefix", "", "--from", &position]);
    let full = std::fs::File::options().write(true).open("/dev/full").expect("Linux has it");
    let notes = String::from_utf8(command.stdout(full).output().expect("the process runs").stderr);
    assert!(notes.expect("valid UTF-8").contains(&position));
    assert_eq!(watch(&["--from", &position]).0, "put\ta\t2\nput\tb\t2\n");
}
