//! A server whose disk is full refuses writes that grow, with a refusal that names it. Everything
//! else continues, and the server recovers by itself as soon as there is space.
//!
//! Goal: a foreign file fills the disk up to the last threshold, and to the last byte. This costs
//! no acknowledged write, no member and no epoch, wherever the server runs out of space: at a new
//! file of the log, at a checkpoint, during a copy.
//! Method: two real servers, one of them on a small tmpfs that the test mounts in a namespace of
//! its own; a load with its ledger beside values that fill the disk.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use tandem::client::{Client, Error, Session, block_on};
use tandem_local::{CLIENT, Load, Plan, Role, status};
use tandem_protocol::message::{ClusterAnswer, ClusterRequest, Refusal};
use tandem_protocol::session::NotDone;
use tandem_protocol::space::{Level, Space};
use tandem_protocol::types::{Incarnation, ServerId};

use crate::cluster::harness::{TestCluster, WHOLE, client, until_progress, until_whole, wait};
use crate::cluster::harness::disk::Disk;
use crate::cluster::harness::network::{isolated, run};

/// The server on the small disk.
const SMALL: ServerId = ServerId(2);

/// Bytes of a value, and the number of keys.
const VALUE_BYTES: usize = 64 << 10;
const KEYS: u32 = 400;

/// Deadline of an operation that nothing delays.
const SOON: Duration = Duration::from_secs(5);

fn key(number: u32) -> Bytes {
    Bytes::from(format!("large-{number:04}"))
}

/// A value that does not compress.
fn value(seed: u32, bytes: usize) -> Bytes {
    let mut state = u64::from(seed) << 32 | 0x9e37_79b9;
    let words = (0..bytes.div_ceil(8)).flat_map(|_| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()
    });
    words.take(bytes).collect()
}

fn space(client: &Client) -> Option<Space> {
    match block_on(client.request(ClusterRequest::Space, SOON)) {
        Ok(ClusterAnswer::Space(spaces)) => {
            spaces.into_iter().find(|it| it.0 == SMALL).map(|(_, space)| space)
        }
        _ => None,
    }
}

fn until_level(client: &Client, wanted: impl Fn(Level) -> bool) {
    wait::until("another level of space", WHOLE, || match space(client) {
        Some(space) if wanted(space.level) => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

/// Whether a new key is refused because the small server is full.
fn is_refused(session: &Session, name: &str) -> bool {
    match block_on(session.put(Bytes::from(name.to_owned()), Bytes::from_static(b"value"))) {
        Ok(_) => false,
        Err(Error::NotDone { why: NotDone::Refused(Refusal::Full { server }), .. }) => {
            assert_eq!(server, SMALL);
            true
        }
        Err(other) => panic!("{other}"),
    }
}

fn epochs(client: &Client) -> Vec<u64> {
    let status = until_whole(client);
    let epoch =
        |it: &tandem_protocol::status::SetStatus| it.configuration.as_ref().map(|it| it.epoch.0);
    status.sets.iter().filter_map(epoch).collect()
}

/// The incarnation of every server: it stays the same while no server restarts.
fn incarnations(client: &Client) -> Vec<(u32, Incarnation)> {
    let status = until_whole(client);
    status.servers.iter().map(|it| (it.process, it.incarnation)).collect()
}

/// A cluster of two servers, the second on a disk of `size`, with a value under every large key.
fn filled(size: &str) -> (TestCluster, Disk, Client, Session) {
    run("ip", "link set lo up");
    let plan = Plan { durable: true, spawn: false, servers: 2, ..Plan::default() };
    let mut made = TestCluster::create(&plan);
    let disk = Disk::mount(&made.cluster.config().servers()[1].state, size);
    made.cluster.start_all().expect("the binary starts");
    let client = client(&made);
    until_whole(&client);
    let session = client.session().with_timeout(SOON);
    for number in 0..KEYS {
        let stored = block_on(session.put(key(number), value(number, VALUE_BYTES)));
        stored.unwrap_or_else(|error| panic!("while there is room: {error}"));
    }
    (made, disk, client, session)
}

fn log_of_small(made: &TestCluster) -> String {
    let path = made.cluster.directory().join("logs/server-2.log");
    std::fs::read_to_string(path).unwrap_or_default()
}

#[test]
fn above_the_last_threshold_only_growing_writes_are_refused() {
    isolated(|| {
        let (made, mut disk, client, session) = filled("320m");
        let before = epochs(&client);
        assert!(!is_refused(&session, "while there is room"));
        // A checkpoint may end meanwhile and free the files that it replaced: the foreign file
        // takes that space too.
        wait::until("the last threshold", WHOLE, || {
            disk.take(96);
            match space(&client) {
                Some(space) if space.level == Level::Hard => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        wait::until("a refusal", WHOLE, || {
            // Merges free space too.
            disk.take(96);
            let refused = (0..16).all(|it| is_refused(&session, &format!("new-{it}")));
            refused.then_some(()).ok_or_else(|| "it is stored".to_owned())
        });
        let longer = value(1, VALUE_BYTES + 1);
        assert!(block_on(session.put(key(1), longer)).is_err(), "it grows");
        block_on(session.put(key(1), value(2, VALUE_BYTES))).expect("it does not grow");
        block_on(session.put(key(2), value(2, 10))).expect("it shrinks");
        let deleted = block_on(session.delete(key(3))).expect("deletes go on");
        assert!(deleted.existed);
        let read = block_on(session.get(key(2))).expect("reads go on");
        assert_eq!(read.item.map(|it| it.value), Some(value(2, 10)));
        let ask = |arguments: &[&str]| {
            let run = made.cluster.client(CLIENT).args(arguments).output();
            let run = run.expect("the binary runs");
            let said = [run.stdout, run.stderr].concat();
            (run.status.code(), String::from_utf8_lossy(&said).into_owned())
        };
        wait::until("a refusal that names the server", WHOLE, || {
            disk.take(96);
            let (code, said) = ask(&["put", "new", "value"]);
            let refused = code == Some(5) && said.contains("server 2 is full");
            refused.then_some(()).ok_or_else(|| format!("{code:?}: {said}"))
        });
        wait::until("a full disk in the status", WHOLE, || {
            disk.take(96);
            let (_, said) = ask(&["status"]);
            said.contains("disk, FULL").then_some(()).ok_or(said)
        });
        disk.give(u64::MAX);
        wait::until("room, without an administrator", WHOLE, || {
            let refused = is_refused(&session, "there is room again");
            (!refused).then_some(()).ok_or_else(|| "it is refused".to_owned())
        });
        assert_eq!(epochs(&client), before, "a full server is not a failed one");
    });
}

#[test]
fn a_disk_that_is_full_to_the_last_byte_loses_no_write() {
    isolated(|| {
        let (mut made, mut disk, client, session) = filled("320m");
        let before = epochs(&client);
        let mut load = Load::new();
        load.join(&client, "a", 2);
        until_progress(&load, 100);
        disk.take(100);
        // Values of the same length are accepted until the log's space is used up.
        let impatient = client.session().with_timeout(Duration::from_secs(1));
        let mut number = 0;
        let mut overwrite = || {
            number = (number + 1) % KEYS;
            block_on(impatient.put(key(number), value(KEYS, VALUE_BYTES))).is_ok()
        };
        wait::until("a log without room for its next file", WHOLE, || {
            let _ = overwrite();
            disk.take(100);
            let stalls = log_of_small(&made).contains("the disk is full: writes are blocked");
            stalls.then_some(()).ok_or_else(|| "writes go on".to_owned())
        });
        let read = block_on(session.get(key(KEYS - 1))).expect("reads go on");
        assert_eq!(read.item.map(|it| it.value.len()), Some(VALUE_BYTES));
        // Frees enough space for the log, and not for a checkpoint.
        wait::until("a checkpoint that is put off", WHOLE, || {
            if !overwrite() {
                disk.give(11 << 20);
            }
            let put_off = log_of_small(&made).contains("checkpoint postponed");
            put_off.then_some(()).ok_or_else(|| format!("{} bytes are foreign", disk.taken))
        });
        assert_eq!(epochs(&client), before, "a full server is not a failed one");
        // A new process finds the reserved space.
        disk.take(100);
        made.cluster.kill(Role::Server(SMALL)).expect("a running server");
        made.cluster.start_server(SMALL).expect("the binary starts");
        until_whole(&client);
        disk.give(u64::MAX);
        wait::until("room, without an administrator", WHOLE, || {
            let stored = block_on(session.put(key(KEYS), value(KEYS, VALUE_BYTES)));
            stored.map_err(|error| error.to_string())
        });
        until_progress(&load, 100);
        // Everything is on the disk: first of the only server left, then of the whole restarted
        // cluster.
        for server in [1, 2] {
            made.cluster.kill(Role::Server(ServerId(server))).expect("a running server");
        }
        made.cluster.start_server(ServerId(1)).expect("the binary starts");
        made.cluster.start_server(SMALL).expect("the binary starts");
        until_whole(&client);
        for number in 0..KEYS {
            let read = block_on(session.get(key(number))).expect("a read");
            let found = read.item.map(|it| it.value).unwrap_or_default();
            let known = [value(number, VALUE_BYTES), value(KEYS, VALUE_BYTES)];
            assert!(known.contains(&found), "key {number} has {} bytes", found.len());
        }
        load.finish(&client).expect("no promise is broken");
    });
}

#[test]
fn a_copy_to_a_full_disk_continues_once_there_is_space() {
    isolated(|| {
        let (mut made, disk, client, session) = filled("320m");
        made.cluster.kill(Role::Server(SMALL)).expect("a running server");
        std::fs::remove_dir_all(disk.at.join("worker-0")).expect("the small disk can be written");
        // Less space than the copied records and their log need.
        disk.resize("28m");
        made.cluster.start_server(SMALL).expect("the binary starts");
        until_level(&client, |level| level == Level::Hard);
        let read = block_on(session.get(key(0))).expect("reads go on");
        assert_eq!(read.item.map(|it| it.value), Some(value(0, VALUE_BYTES)));
        assert!(!status::is_whole(&block_on(status::ask(&client)).expect("a status")));
        disk.resize("320m");
        until_whole(&client);
        made.cluster.kill(Role::Server(ServerId(1))).expect("a running server");
        for number in 0..KEYS {
            let read = wait::until("the copy, as the only one", WHOLE, || {
                block_on(session.get(key(number))).map_err(|error| error.to_string())
            });
            assert_eq!(read.item.map(|it| it.value), Some(value(number, VALUE_BYTES)));
        }
    });
}

#[test]
fn deletes_alone_make_room_again() {
    let of_servers = vec![(SMALL.0, "disk_capacity = \"64MiB\"".to_owned())];
    let plan = Plan { durable: true, spawn: false, servers: 2, of_servers, ..Plan::default() };
    let made = TestCluster::start(&plan);
    let client = client(&made);
    let before = incarnations(&client);
    let session = client.session().with_timeout(SOON);
    let full = (0..4_000).find(|&number| {
        match block_on(session.put(key(number), value(number, VALUE_BYTES))) {
            Ok(_) => false,
            Err(Error::NotDone { why: NotDone::Refused(Refusal::Full { server }), .. }) => {
                assert_eq!(server, SMALL);
                true
            }
            Err(other) => panic!("{other}"),
        }
    });
    let stored = full.expect("a server with a capacity fills up");
    // A few values stay, with the log and its reserve.
    let kept = 40;
    for number in kept..stored {
        let deleted = block_on(session.delete(key(number))).expect("deletes go on");
        assert!(deleted.existed);
    }
    wait::until("room, without an administrator", WHOLE, || {
        let refused = (0..16).any(|it| is_refused(&session, &format!("new-{it}")));
        (!refused).then_some(()).ok_or_else(|| format!("{:?}", space(&client)))
    });
    until_level(&client, |level| level < Level::Soft);
    // Epochs may grow: on a shared disk a sync may take longer than the limit for a stalled disk.
    assert_eq!(incarnations(&client), before, "no server had to start again");
    for number in 0..kept {
        let read = block_on(session.get(key(number))).expect("a read");
        assert_eq!(read.item.map(|it| it.value), Some(value(number, VALUE_BYTES)));
    }
}
