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
use tandem::client::{Client, Error, NotDone, Operation, Refusal, Session, block_on};
use tandem_local::{CLIENT, ClusterSpec, Role, status};
use tandem_protocol::message::{Batch, ClusterAnswer, ClusterRequest, Step};
use tandem_protocol::space::{SpaceLevel, SpaceUsage};
use tandem_protocol::types::{Incarnation, ServerId};

use crate::cluster::harness::disk::Disk;
use crate::cluster::harness::network::{isolated, run};
use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, client, fetch_status, noise, start_load, stored_value,
    unspawned, until_healthy, until_progress, wait,
};

/// The server on the small disk.
pub(super) const SMALL: ServerId = ServerId(2);

/// The value size and the key count.
const VALUE_BYTES: usize = 64 << 10;
const KEYS: u32 = 400;

/// The timeout of an operation that should not block.
const SOON: Duration = Duration::from_secs(5);

fn key(number: u32) -> Bytes {
    Bytes::from(format!("large-{number:04}"))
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
    is_put_refused(session, Bytes::from(name.to_owned()), Bytes::from_static(b"value"))
}

/// Whether the large value with this number is rejected because the small server is full.
pub(super) fn is_large_refused(session: &Session, number: u32) -> bool {
    is_put_refused(session, key(number), noise(number, VALUE_BYTES))
}

/// Asserts that the first `count` large keys have their values.
pub(super) fn assert_large_values(session: &Session, count: u32) {
    for number in 0..count {
        let found = stored_value(session, key(number)).unwrap_or_default();
        assert!(found == noise(number, VALUE_BYTES), "key {number} has {} bytes", found.len());
    }
}

/// Panics if the write fails for any other reason than the small server being full.
fn is_put_refused(session: &Session, key: Bytes, value: Bytes) -> bool {
    match block_on(session.put(key, value)) {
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

/// A healthy cluster of two servers, the second on a disk of `size`.
fn start(size: &str, settings: &[&str]) -> (TestCluster, Disk, Client) {
    run("ip", "link set lo up");
    let mut cluster = TestCluster::create(&unspawned(2, 16, settings));
    let disk = Disk::mount(&cluster.config().servers()[1].state, size);
    let client = cluster.start_until_healthy();
    (cluster, disk, client)
}

/// Like `start`, with a value under every large key.
fn filled(size: &str) -> (TestCluster, Disk, Client, Session) {
    // A false suspicion would change the epochs. `grace` keeps its default, because it sets the
    // limit for a stalled disk.
    let (cluster, disk, client) = start(size, &["suspect = \"2s\""]);
    let session = client.session().with_timeout(SOON);
    for number in 0..KEYS {
        let stored = block_on(session.put(key(number), noise(number, VALUE_BYTES)));
        stored.unwrap_or_else(|error| panic!("while there is space: {error}"));
    }
    (cluster, disk, client, session)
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
        let longer = noise(1, VALUE_BYTES + 1);
        assert!(block_on(session.put(key(1), longer)).is_err(), "it grows");
        block_on(session.put(key(1), noise(2, VALUE_BYTES))).expect("it does not grow");
        block_on(session.put(key(2), noise(2, 10))).expect("it shrinks");
        let deleted = block_on(session.delete(key(3))).expect("deletes continue");
        assert!(deleted.existed);
        assert_eq!(stored_value(&session, key(2)), Some(noise(2, 10)), "reads continue");
        wait::until("a refusal that names the server", RECOVERY_TIMEOUT, || {
            disk.take(96);
            round += 1;
            let put = cluster.run(CLIENT, &["put", &format!("other-{round}"), "value"]);
            let refused = put.code == Some(5) && put.text().contains("server 2 is full");
            refused.then_some(()).ok_or_else(|| format!("{put:?}"))
        });
        for expected in ["disk, FULL", "0 hosts, because full key sets already reject writes"] {
            wait::until_contains(expected, || {
                disk.take(96);
                cluster.run(CLIENT, &["status"]).text()
            });
        }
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
        let (cluster, mut disk, client) = start("200m", &["suspect = \"2s\"", "grace = \"2s\""]);
        disk.take(86);
        until_level(&client, |level| level == SpaceLevel::Soft);

        let (session, large) =
            (client.session().with_timeout(RECOVERY_TIMEOUT), noise(1, 1_000_000));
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
        let log = cluster.log("server-2");
        assert!(
            !log.contains("the disk is full") && !log.contains("checkpoint postponed"),
            "{log}"
        );
        block_on(session.delete(key(0))).expect("deletes continue");
    });
}

#[test]
fn deletes_free_a_disk_on_which_no_compaction_fits() {
    isolated(|| {
        let settings = ["checkpoint_log = \"1MiB\"", "suspect = \"2s\"", "grace = \"2s\""];
        let (_cluster, _disk, client) = start("60m", &settings);
        let session = client.session().with_timeout(RECOVERY_TIMEOUT);
        // A compaction that fails causes a brief refusal too.
        let mut count = 600;
        for number in 0..count {
            wait::until("a stored value", RECOVERY_TIMEOUT, || {
                (!is_large_refused(&session, number)).then_some(()).ok_or_else(|| "full".to_owned())
            });
        }
        while !is_large_refused(&session, count) {
            count += 1;
        }
        for number in 10..count {
            block_on(session.delete(key(number))).expect("deletes continue");
        }
        until_level(&client, |level| level == SpaceLevel::Ok);
        assert_large_values(&session, 10);
    });
}

#[test]
fn deleting_a_part_of_the_keys_frees_their_space() {
    isolated(|| {
        let (mut cluster, _disk, client) = start("128m", &["suspect = \"2s\"", "grace = \"2s\""]);
        let session = client.session().with_timeout(RECOVERY_TIMEOUT);
        // A compaction that fails causes a brief refusal too.
        let mut count = 0;
        wait::until("a full disk", RECOVERY_TIMEOUT, || {
            while !is_large_refused(&session, count) {
                count += 1;
            }
            (count >= 1_100).then_some(()).ok_or_else(|| format!("{count} keys"))
        });
        for number in (0..count).step_by(3) {
            block_on(session.delete(key(number))).expect("deletes continue");
        }
        until_level(&client, |level| level == SpaceLevel::Ok);
        assert!(!is_refused(&session, "space is free again"));

        until_healthy(&client);
        cluster.kill(Role::Server(ServerId(1))).expect("a running server");
        for number in 0..count {
            let expected = (number % 3 > 0).then(|| noise(number, VALUE_BYTES));
            assert!(stored_value(&session, key(number)) == expected, "key {number}");
        }
    });
}

/// Fills the disk with values of `bytes`, overwrites the first `keys_max` keys with small values
/// until that is refused too, and requires that deletes free the disk.
fn check_overwrites_on_a_full_disk(settings: &[&str], bytes: usize, keys_max: u32) {
    let (_cluster, _disk, client) =
        start("48m", &[settings, &["suspect = \"2s\"", "grace = \"2s\""]].concat());
    let session = client.session().with_timeout(RECOVERY_TIMEOUT);
    let is_accepted = |result| match result {
        Ok(_) => true,
        Err(Error::NotDone { why: NotDone::Refused(Refusal::Full { .. }), .. }) => false,
        Err(other) => panic!("{other}"),
    };
    // Returns whether any of 16 writes was accepted.
    let write = |first: u32, modulus: u32, bytes| {
        let put = |it| Operation::Put { key: key(it % modulus), value: noise(it, bytes) };
        let results = block_on(session.batch(Vec::from_iter((first..first + 16).map(put))));
        results.into_iter().map(is_accepted).filter(|&it| it).count() > 0
    };
    // A compaction that fails causes a brief refusal too.
    let mut count = 0;
    wait::until("a full disk", RECOVERY_TIMEOUT, || {
        while write(count, u32::MAX, bytes) {
            count += 16;
        }
        (count as usize * bytes >= 24_000_000).then_some(()).ok_or_else(|| format!("{count} keys"))
    });
    let refused = (0..20_000).find(|round| !write(16 * round, count.min(keys_max), 1_000));
    assert!(refused.is_some(), "a compaction fits: {:?}", space(&client));
    for first in (0..=count).step_by(16) {
        let deletes = (first..first + 16).map(|number| Operation::Delete { key: key(number) });
        assert!(block_on(session.batch(Vec::from_iter(deletes))).into_iter().all(is_accepted));
    }
    until_level(&client, |level| level == SpaceLevel::Ok);
}

#[test]
fn overwrites_leave_the_space_that_deletes_need() {
    isolated(|| check_overwrites_on_a_full_disk(&[], 1_000, u32::MAX));
}

#[test]
fn overwrites_leave_the_runs_that_deletes_need() {
    isolated(|| check_overwrites_on_a_full_disk(&["checkpoint_log = \"512KiB\""], 8_000, 16));
}

#[test]
fn a_completely_full_disk_loses_no_write() {
    isolated(|| {
        let (mut cluster, mut disk, client, session) = filled("320m");
        let before = epochs(&client);
        let load = start_load(&client, 2, 100);
        disk.take(100);
        // Messages are accepted until the log's space is used up.
        let impatient = client.session().with_timeout(Duration::from_secs(1));
        let publish = || {
            let sent = (0..128).map(|seed| {
                let steps = vec![Step::publish(key(seed), noise(seed, 2_000))];
                impatient.engine().execute_batch(Batch { conditions: Vec::new(), steps })
            });
            block_on(futures_util::future::join_all(sent)).iter().all(Result::is_ok)
        };
        wait::until("a log without space for its next file", RECOVERY_TIMEOUT, || {
            let _ = publish();
            disk.take(100);
            let stalls = cluster.log("server-2").contains("the disk is full: writes are blocked");
            stalls.then_some(()).ok_or_else(|| "writes go on".to_owned())
        });
        let read = block_on(session.get(key(KEYS - 1))).expect("reads continue");
        assert_eq!(read.item.map(|it| it.value.len()), Some(VALUE_BYTES));
        // Free enough space for two log files, but not for a checkpoint.
        wait::until("a deferred checkpoint", RECOVERY_TIMEOUT, || {
            // A checkpoint may have been postponed earlier, so also wait for the blocked writes.
            if !publish() {
                disk.give(21 << 20);
                return Err("writes are blocked".to_owned());
            }
            disk.take(100);
            let put_off = cluster.log("server-2").contains("checkpoint postponed");
            put_off.then_some(()).ok_or_else(|| format!("{} bytes are foreign", disk.taken))
        });
        assert_eq!(epochs(&client), before, "a full server is not a failed one");
        // A new process finds the reserved space.
        let previous = incarnations(&client);
        disk.take(100);
        cluster.crash_and_restart(SMALL);
        // If a failover precedes the restart, the server regains its replicas only with free space.
        wait::until("the new process, and no closed key set", RECOVERY_TIMEOUT, || {
            let status = fetch_status(&client)?;
            let is_back =
                status.servers.iter().any(|it| !previous.contains(&(it.process, it.incarnation)));
            let is_open = status.sets.iter().all(|it| it.open);
            (is_back && is_open).then_some(()).ok_or_else(|| format!("{status:?}"))
        });
        // The overdue checkpoint must not block writes that fit in the log.
        wait::until("a write on the full disk", RECOVERY_TIMEOUT, || {
            publish().then_some(()).ok_or_else(|| "writes are blocked".to_owned())
        });
        disk.give(u64::MAX);
        wait::until("free space, without intervention", RECOVERY_TIMEOUT, || {
            let stored = block_on(session.put(key(KEYS), noise(KEYS, VALUE_BYTES)));
            stored.map_err(|error| error.to_string())
        });
        until_healthy(&client);
        until_progress(&load, 100);
        // Everything is durable: check the only remaining server, and then the restarted cluster.
        for server in [1, 2] {
            cluster.kill(Role::Server(ServerId(server))).expect("a running server");
        }
        cluster.start_each_server([1, 2]);
        until_healthy(&client);
        assert_large_values(&session, KEYS);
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
        assert_eq!(stored_value(&session, key(0)), Some(noise(0, VALUE_BYTES)), "reads continue");
        assert!(!status::is_healthy(&block_on(status::fetch(&client)).expect("a status")));
        disk.resize("320m");
        until_healthy(&client);
        cluster.kill(Role::Server(ServerId(1))).expect("a running server");
        for number in 0..KEYS {
            let read = wait::until("the copy, as the only one", RECOVERY_TIMEOUT, || {
                block_on(session.get(key(number))).map_err(|error| error.to_string())
            });
            assert_eq!(read.item.map(|it| it.value), Some(noise(number, VALUE_BYTES)));
        }
    });
}

#[test]
fn deletes_alone_free_enough_space() {
    let server_settings = vec![(SMALL.0, "disk_capacity = \"64MiB\"".to_owned())];
    let cluster = TestCluster::start(&ClusterSpec { server_settings, ..unspawned(2, 16, &[]) });
    let client = client(&cluster);
    let before = incarnations(&client);
    let session = client.session().with_timeout(SOON);
    let full = (0..4_000).find(|&number| is_large_refused(&session, number));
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
    assert_large_values(&session, kept);
}
