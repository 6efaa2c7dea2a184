//! A server with a full disk rejects writes that increase its usage, with an error that names the
//! server. Other requests continue, and the server recovers as soon as there is space.
//!
//! Goal: a disk that is above the highest threshold, or completely full, costs no acknowledged
//! write, member or epoch, whether space runs out at a new log file, a checkpoint or a replica
//! transfer.
//! Method: one of two servers uses a small tmpfs in a private mount namespace. A ledger checks a
//! background load while large values and a filler file fill the disk.

use std::time::Duration;

use bytes::Bytes;
use tandem::client::NotDone;
use tandem::client::Refusal;
use tandem::client::{Client, Error, Operation, Session, block_on};
use tandem_local::{CLIENT, ClusterSpec, Load, Role, status};
use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_protocol::space::{SpaceLevel, SpaceUsage};
use tandem_protocol::types::{Incarnation, ServerId};

use crate::cluster::harness::disk::Disk;
use crate::cluster::harness::network::{isolated, run};
use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, client, until_healthy, until_progress, wait,
};

/// The server on the small disk.
const SMALL: ServerId = ServerId(2);

/// The value size and the key count.
const VALUE_BYTES: usize = 64 << 10;
const KEYS: u32 = 400;

/// The timeout of an operation that should not block.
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

fn space(client: &Client) -> Option<SpaceUsage> {
    match block_on(client.request(ClusterRequest::Space, SOON)) {
        Ok(ClusterAnswer::Space(spaces)) => {
            spaces.into_iter().find(|it| it.0 == SMALL).map(|(_, space)| space)
        }
        _ => None,
    }
}

fn until_level(client: &Client, wanted: impl Fn(SpaceLevel) -> bool) {
    wait::until("another level of space", RECOVERY_TIMEOUT, || match space(client) {
        Some(space) if wanted(space.level) => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

/// Whether a write of a new key is rejected because the small server is full.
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
    let status = until_healthy(client);
    let epoch =
        |it: &tandem_protocol::status::SetStatus| it.configuration.as_ref().map(|it| it.epoch.0);
    status.sets.iter().filter_map(epoch).collect()
}

/// The incarnation of every server, which changes only on a restart.
fn incarnations(client: &Client) -> Vec<(u32, Incarnation)> {
    let status = until_healthy(client);
    status.servers.iter().map(|it| (it.process, it.incarnation)).collect()
}

/// A cluster of two servers, the second on a disk of `size`, with a value under every large key.
fn filled(size: &str) -> (TestCluster, Disk, Client, Session) {
    run("ip", "link set lo up");
    // A false suspicion would change the epochs. `grace` keeps its default, because it sets the
    // limit for a stalled disk.
    let settings = vec!["suspect = \"2s\"".to_owned()];
    let plan = ClusterSpec { spawn: false, servers: 2, settings, ..ClusterSpec::default() };
    let mut cluster = TestCluster::create(&plan);
    let disk = Disk::mount(&cluster.config().servers()[1].state, size);
    cluster.start_all().expect("the binary starts");
    let client = client(&cluster);
    until_healthy(&client);
    let session = client.session().with_timeout(SOON);
    for number in 0..KEYS {
        let stored = block_on(session.put(key(number), value(number, VALUE_BYTES)));
        stored.unwrap_or_else(|error| panic!("while there is space: {error}"));
    }
    (cluster, disk, client, session)
}

fn log_of_small(cluster: &TestCluster) -> String {
    let path = cluster.directory().join("logs/server-2.log");
    std::fs::read_to_string(path).unwrap_or_default()
}

#[test]
fn above_the_highest_threshold_only_growing_writes_are_rejected() {
    isolated(|| {
        let (cluster, mut disk, client, session) = filled("320m");
        let before = epochs(&client);
        assert!(!is_refused(&session, "while there is space"));
        // A checkpoint may finish meanwhile and free the files that it replaced, so keep growing
        // the filler file.
        wait::until("the last threshold", RECOVERY_TIMEOUT, || {
            disk.take(96);
            match space(&client) {
                Some(space) if space.level == SpaceLevel::Hard => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        // Each attempt has new keys, because an overwrite of the same size is accepted.
        let mut round = 0;
        wait::until("a refusal", RECOVERY_TIMEOUT, || {
            // Compactions free space too.
            disk.take(96);
            round += 1;
            let refused = (0..16).all(|it| is_refused(&session, &format!("new-{round}-{it}")));
            refused.then_some(()).ok_or_else(|| "it is stored".to_owned())
        });
        let longer = value(1, VALUE_BYTES + 1);
        assert!(block_on(session.put(key(1), longer)).is_err(), "it grows");
        block_on(session.put(key(1), value(2, VALUE_BYTES))).expect("it does not grow");
        block_on(session.put(key(2), value(2, 10))).expect("it shrinks");
        let deleted = block_on(session.delete(key(3))).expect("deletes continue");
        assert!(deleted.existed);
        let read = block_on(session.get(key(2))).expect("reads continue");
        assert_eq!(read.item.map(|it| it.value), Some(value(2, 10)));
        let ask = |arguments: &[&str]| {
            let run = cluster.client(CLIENT).args(arguments).output();
            let run = run.expect("the binary runs");
            let printed = [run.stdout, run.stderr].concat();
            (run.status.code(), String::from_utf8_lossy(&printed).into_owned())
        };
        wait::until("a refusal that names the server", RECOVERY_TIMEOUT, || {
            disk.take(96);
            round += 1;
            let (code, printed) = ask(&["put", &format!("other-{round}"), "value"]);
            let refused = code == Some(5) && printed.contains("server 2 is full");
            refused.then_some(()).ok_or_else(|| format!("{code:?}: {printed}"))
        });
        wait::until("a full disk in the status", RECOVERY_TIMEOUT, || {
            disk.take(96);
            let (_, printed) = ask(&["status"]);
            printed.contains("disk, FULL").then_some(()).ok_or(printed)
        });
        disk.give(u64::MAX);
        wait::until("free space, without intervention", RECOVERY_TIMEOUT, || {
            let refused = is_refused(&session, "space is free again");
            (!refused).then_some(()).ok_or_else(|| "it is refused".to_owned())
        });
        assert_eq!(epochs(&client), before, "a full server is not a failed one");
    });
}

#[test]
fn a_burst_of_large_writes_leaves_the_reserve() {
    isolated(|| {
        run("ip", "link set lo up");
        let settings = vec!["suspect = \"2s\"".to_owned(), "grace = \"2s\"".to_owned()];
        let plan = ClusterSpec { spawn: false, servers: 2, settings, ..ClusterSpec::default() };
        let mut cluster = TestCluster::create(&plan);
        let mut disk = Disk::mount(&cluster.config().servers()[1].state, "200m");
        cluster.start_all().expect("the binary starts");
        let client = client(&cluster);
        until_healthy(&client);
        disk.take(86);
        until_level(&client, |level| level == SpaceLevel::Soft);

        let (session, large) =
            (client.session().with_timeout(RECOVERY_TIMEOUT), value(1, 1_000_000));
        let puts = (0..60).map(|number| session.put(key(number), large.clone()));
        for result in block_on(futures_util::future::join_all(puts)) {
            match result {
                Ok(_) | Err(Error::NotDone { why: NotDone::Refused(Refusal::Full { .. }), .. }) => {
                }
                Err(other) => panic!("{other}"),
            }
        }
        let found = rustix::fs::statvfs(&disk.at).expect("the small disk is mounted");
        let free_per_mille = found.f_bfree * 1_000 / found.f_blocks;
        assert!(free_per_mille >= 10, "{free_per_mille} thousandths of the disk are free");
        let log = log_of_small(&cluster);
        assert!(
            !log.contains("the disk is full") && !log.contains("checkpoint postponed"),
            "{log}"
        );
        block_on(session.delete(key(0))).expect("deletes continue");
    });
}

#[test]
fn a_completely_full_disk_loses_no_write() {
    isolated(|| {
        let (mut cluster, mut disk, client, session) = filled("320m");
        let before = epochs(&client);
        let mut load = Load::new();
        load.join(&client, "a", 2);
        until_progress(&load, 100);
        // Overwrites of small values are accepted until the log's space is used up.
        let put_small_values = |session: &Session| {
            let put = |seed| Operation::Put { key: value(seed, 1_000), value: value(seed, 1_000) };
            block_on(session.batch(Vec::from_iter((0..128).map(put)))).iter().all(Result::is_ok)
        };
        assert!(put_small_values(&session));
        disk.take(100);
        let impatient = client.session().with_timeout(Duration::from_secs(1));
        let overwrite = || put_small_values(&impatient);
        wait::until("a log without space for its next file", RECOVERY_TIMEOUT, || {
            let _ = overwrite();
            disk.take(100);
            let stalls = log_of_small(&cluster).contains("the disk is full: writes are blocked");
            stalls.then_some(()).ok_or_else(|| "writes go on".to_owned())
        });
        let read = block_on(session.get(key(KEYS - 1))).expect("reads continue");
        assert_eq!(read.item.map(|it| it.value.len()), Some(VALUE_BYTES));
        // Free enough space for two log files, but not for a checkpoint.
        wait::until("a deferred checkpoint", RECOVERY_TIMEOUT, || {
            // A checkpoint may have been postponed earlier, so also wait for the blocked writes.
            if !overwrite() {
                disk.give(21 << 20);
                return Err("writes are blocked".to_owned());
            }
            disk.take(100);
            let put_off = log_of_small(&cluster).contains("checkpoint postponed");
            put_off.then_some(()).ok_or_else(|| format!("{} bytes are foreign", disk.taken))
        });
        assert_eq!(epochs(&client), before, "a full server is not a failed one");
        // A new process finds the reserved space.
        let previous = incarnations(&client);
        disk.take(100);
        cluster.kill(Role::Server(SMALL)).expect("a running server");
        cluster.start_server(SMALL).expect("the binary starts");
        // If a failover precedes the restart, the server regains its replicas only with free space.
        wait::until("the new process, and no closed key set", RECOVERY_TIMEOUT, || {
            let status = block_on(status::fetch(&client)).map_err(|error| error.to_string())?;
            let is_back =
                status.servers.iter().any(|it| !previous.contains(&(it.process, it.incarnation)));
            let is_open = status.sets.iter().all(|it| it.open);
            (is_back && is_open).then_some(()).ok_or_else(|| format!("{status:?}"))
        });
        // The overdue checkpoint must not block writes that fit in the log.
        wait::until("a write on the full disk", RECOVERY_TIMEOUT, || {
            overwrite().then_some(()).ok_or_else(|| "writes are blocked".to_owned())
        });
        disk.give(u64::MAX);
        wait::until("free space, without intervention", RECOVERY_TIMEOUT, || {
            let stored = block_on(session.put(key(KEYS), value(KEYS, VALUE_BYTES)));
            stored.map_err(|error| error.to_string())
        });
        until_healthy(&client);
        until_progress(&load, 100);
        // Everything is durable: check the only remaining server, and then the restarted cluster.
        for server in [1, 2] {
            cluster.kill(Role::Server(ServerId(server))).expect("a running server");
        }
        cluster.start_server(ServerId(1)).expect("the binary starts");
        cluster.start_server(SMALL).expect("the binary starts");
        until_healthy(&client);
        for number in 0..KEYS {
            let read = block_on(session.get(key(number))).expect("a read");
            let found = read.item.map(|it| it.value).unwrap_or_default();
            assert!(found == value(number, VALUE_BYTES), "key {number} has {} bytes", found.len());
        }
        load.finish(&client).expect("no guarantee is violated");
    });
}

#[test]
fn a_replica_transfer_to_a_full_disk_resumes_once_there_is_space() {
    isolated(|| {
        let (mut cluster, disk, client, session) = filled("320m");
        cluster.kill(Role::Server(SMALL)).expect("a running server");
        std::fs::remove_dir_all(disk.at.join("worker-0")).expect("the small disk can be written");
        // Less space than the copied records and their log need.
        disk.resize("28m");
        cluster.start_server(SMALL).expect("the binary starts");
        until_level(&client, |level| level == SpaceLevel::Hard);
        let read = block_on(session.get(key(0))).expect("reads continue");
        assert_eq!(read.item.map(|it| it.value), Some(value(0, VALUE_BYTES)));
        assert!(!status::is_healthy(&block_on(status::fetch(&client)).expect("a status")));
        disk.resize("320m");
        until_healthy(&client);
        cluster.kill(Role::Server(ServerId(1))).expect("a running server");
        for number in 0..KEYS {
            let read = wait::until("the copy, as the only one", RECOVERY_TIMEOUT, || {
                block_on(session.get(key(number))).map_err(|error| error.to_string())
            });
            assert_eq!(read.item.map(|it| it.value), Some(value(number, VALUE_BYTES)));
        }
    });
}

#[test]
fn deletes_alone_free_enough_space() {
    let of_servers = vec![(SMALL.0, "disk_capacity = \"64MiB\"".to_owned())];
    let plan = ClusterSpec {
        spawn: false,
        servers: 2,
        server_settings: of_servers,
        ..ClusterSpec::default()
    };
    let cluster = TestCluster::start(&plan);
    let client = client(&cluster);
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
    // A few values remain, in addition to the log and its reserve.
    let kept = 40;
    for number in kept..stored {
        let deleted = block_on(session.delete(key(number))).expect("deletes continue");
        assert!(deleted.existed);
    }
    wait::until("free space, without intervention", RECOVERY_TIMEOUT, || {
        let refused = (0..16).any(|it| is_refused(&session, &format!("new-{it}")));
        (!refused).then_some(()).ok_or_else(|| format!("{:?}", space(&client)))
    });
    until_level(&client, |level| level < SpaceLevel::Soft);
    // Epochs may grow: on a shared disk a sync may take longer than the limit for a stalled disk.
    assert_eq!(incarnations(&client), before, "no server had to start again");
    for number in 0..kept {
        let read = block_on(session.get(key(number))).expect("a read");
        assert_eq!(read.item.map(|it| it.value), Some(value(number, VALUE_BYTES)));
    }
}
