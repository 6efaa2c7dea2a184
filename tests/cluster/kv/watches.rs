//! Watches: programs that follow the changes of keys.
//!
//! Goal: a watch tells every change exactly once and in order, also when servers die and key sets
//! move; one that was away for too long begins with the keys that are there.
//! Method: writers that count upwards in keys of their own. A watch has to see each number.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, spawn};
use std::time::Duration;

use tandem::client::{Client, Session, WatchEvent, WatchFrom, block_on};
use tandem_local::{ADMIN, CLIENT, Plan, Role};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{TestCluster, busiest, client, until_whole};

const WRITERS: usize = 8;
const PATIENCE: Duration = Duration::from_secs(60);

/// Counts in a key until `stop`; returns the numbers that were surely stored, and the last one that
/// was tried.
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

/// Follows all counts until each writer's last key `end/N` is seen.
fn follow(client: &Client) -> JoinHandle<BTreeMap<String, Vec<u64>>> {
    let mut watch = client.session().watch("count/", WatchFrom::Now);
    block_on(watch.ready()).expect("the cluster serves");
    spawn(move || {
        let mut seen: BTreeMap<String, Vec<u64>> = BTreeMap::new();
        let mut ended = 0;
        while ended < WRITERS {
            let event = block_on(watch.next()).expect("the watch goes on");
            let WatchEvent::Changed { key, value: Some(value), .. } = event else {
                panic!("only puts are expected: {event:?}");
            };
            let text = |it: &[u8]| String::from_utf8(it.to_vec()).expect("text");
            match text(&value).as_str() {
                "end" => ended += 1,
                number => {
                    let number = number.parse().expect("a number");
                    seen.entry(text(&key)).or_default().push(number);
                }
            }
        }
        seen
    })
}

#[test]
fn a_watch_tells_every_change_once_and_in_order() {
    let mut made = TestCluster::start(&Plan::default());
    let client = client(&made);
    until_whole(&client);
    let session = client.session().with_timeout(PATIENCE);
    let following = follow(&client);
    let stop = Arc::new(AtomicBool::new(false));
    let key = |writer: usize| format!("count/{writer}");
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer| count(client.session().with_timeout(PATIENCE), key(writer), stop.clone()))
        .collect();
    for _ in 0..2 {
        let victim = busiest(&until_whole(&client));
        made.cluster.kill(Role::Server(victim)).expect("a running server");
    }
    until_whole(&client);
    let move_away = |words: [&str; 2]| {
        let mut command = made.cluster.client(ADMIN);
        let output = command.arg("admin").args(words).output().expect("it runs");
        assert!(output.status.success(), "{output:?}");
    };
    move_away(["drain", "1"]);
    move_away(["undrain", "1"]);
    stop.store(true, Ordering::Relaxed);
    let written: Vec<_> = writers.into_iter().map(|it| it.join().expect("it counts")).collect();
    for writer in 0..WRITERS {
        block_on(session.put(key(writer), "end")).expect("the cluster serves");
    }
    let seen = following.join().expect("it follows");
    for (writer, (stored, last)) in written.iter().enumerate() {
        let seen = seen.get(&key(writer)).cloned().unwrap_or_default();
        assert!(seen.is_sorted_by(|a, b| a < b), "writer {writer}: a change came twice or late");
        let missing: Vec<_> = stored.iter().filter(|it| !seen.contains(it)).collect();
        assert!(missing.is_empty(), "writer {writer} of {last}: not told were {missing:?}");
        assert!(stored.len() > 20, "writer {writer} did little: {stored:?}");
    }
}

#[test]
fn a_watch_goes_on_from_a_position() {
    let plan = Plan { servers: 1, replicas: 1, key_sets: 4, durable: true, ..Plan::default() };
    let mut made = TestCluster::start(&plan);
    let client = client(&made);
    until_whole(&client);
    let session = client.session();
    let put = |key: &str, value: &str| {
        block_on(session.put(key.to_owned(), value.to_owned())).expect("the cluster serves");
    };
    let watch = |arguments: &[&str]| {
        let mut command = made.cluster.client(CLIENT);
        let output = command.arg("watch").args(arguments).output().expect("it runs");
        let words = String::from_utf8(output.stderr).expect("text");
        assert!(output.status.success(), "{words}");
        let (_, position) = words.split_once("--from ").expect("a position");
        (String::from_utf8(output.stdout).expect("text"), position.trim().to_owned())
    };
    put("config/a", "1");
    put("other", "x");
    let (told, position) = watch(&["--prefix", "config/", "--state", "--limit", "1"]);
    assert_eq!(told, "present\tconfig/a\t1\n");
    put("config/a", "2");
    put("other", "y");
    block_on(session.delete("config/a")).expect("the cluster serves");
    let (told, position) = watch(&["--prefix", "config/", "--from", &position, "--limit", "2"]);
    assert_eq!(told, "put\tconfig/a\t2\ndelete\tconfig/a\n");
    put("config/b", "3");
    let (told, _) = watch(&["config/b", "--state", "--limit", "1"]);
    assert_eq!(told, "present\tconfig/b\t3\n");
    let (told, _) = watch(&["--prefix", "config/", "--from", &position, "--limit", "1"]);
    assert_eq!(told, "put\tconfig/b\t3\n");

    // A watch that ends before it has told all of an answer.
    put("config/c", "0");
    let (_, mut next) = watch(&["config/c", "--state", "--limit", "1"]);
    (1..=3).for_each(|value| put("config/c", &value.to_string()));
    for value in 1..=3 {
        let (told, after) = watch(&["config/c", "--from", &next, "--limit", "1"]);
        assert_eq!(told, format!("put\tconfig/c\t{value}\n"));
        next = after;
    }

    // Servers that were all away know the last changes no more.
    made.cluster.kill_all().expect("they run");
    made.cluster.start_all().expect("they start");
    until_whole(&client);
    let mut command = made.cluster.client(CLIENT);
    let command = command.args(["watch", "--prefix", "config/", "--limit", "2"]);
    let output = command.args(["--from", &position]).output().expect("it runs");
    let told = String::from_utf8(output.stdout).expect("text");
    assert_eq!(told, "restart\npresent\tconfig/b\t3\n");
}

#[test]
fn a_watch_goes_on_after_every_server_has_restarted() {
    let mut made = TestCluster::start(&Plan { key_sets: 4, ..Plan::default() });
    let client = client(&made);
    until_whole(&client);
    let session = client.session();
    let put = |value: u64| block_on(session.put("a", value.to_string())).expect("it serves");
    let mut watch = session.watch("", WatchFrom::Now);
    block_on(watch.ready()).expect("it serves");
    let position = watch.position().clone();
    drop(watch);
    (1..=100).for_each(|value| {
        put(value);
    });
    for server in 1..=3 {
        made.cluster.terminate(Role::Server(ServerId(server)), PATIENCE).expect("it stops");
        until_whole(&client);
    }
    put(101);
    let mut watch = session.watch("", WatchFrom::Position(position));
    for expected in 1..=101_u64 {
        let event = block_on(watch.next()).expect("it serves");
        let WatchEvent::Changed { value: Some(value), .. } = event else {
            panic!("instead of {expected}: {event:?}");
        };
        assert_eq!(value, expected.to_string());
    }
}

#[test]
fn a_limit_ends_neither_a_listing_nor_a_transaction_early() {
    let made =
        TestCluster::start(&Plan { servers: 1, replicas: 1, key_sets: 1, ..Plan::default() });
    until_whole(&client(&made));
    let run = |arguments: &[&str]| {
        let output = made.cluster.client(CLIENT).args(arguments).output().expect("it runs");
        assert!(output.status.success(), "{output:?}");
        [output.stdout, output.stderr].map(|it| String::from_utf8(it).expect("text"))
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
    let mut command = made.cluster.client(CLIENT);
    command.args(["watch", "--prefix", "", "--from", &position]);
    let full = std::fs::File::options().write(true).open("/dev/full").expect("Linux has it");
    let notes = String::from_utf8(command.stdout(full).output().expect("it runs").stderr);
    assert!(notes.expect("text").contains(&position));
    assert_eq!(watch(&["--from", &position]).0, "put\ta\t2\nput\tb\t2\n");
}
