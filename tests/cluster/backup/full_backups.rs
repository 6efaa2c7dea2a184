//! Full backups, taken and restored with the command line.
//!
//! Goal: a backup taken during writes has a consistent snapshot of each key set. A restore into a
//! cluster with different key sets and servers reproduces the content exactly. A corrupt or
//! incomplete backup is rejected and changes nothing.
//! Method: writers update two keys of one key set in a fixed order. The tests compare the digests
//! that `verify-backup` prints, and flip bytes of the backup.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::Value;
use tandem::client::{Client, Commit, Lifetime, Operation, Session, block_on};
use tandem_local::ClusterSpec;

use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, keys_in_set, one_server, path_text, run_batch, served,
    stored_value,
};

const KEY_SETS: u16 = 16;

/// Runs `tandem --role client -o json`; returns exit code, JSON document and error text.
pub(super) fn run(cluster: &TestCluster, arguments: &[&str]) -> (i32, Value, String) {
    let output = cluster.run_json(&[&["--timeout", "20s"], arguments].concat());
    (output.code.unwrap_or(-1), output.json(), output.stderr)
}

pub(super) fn done(cluster: &TestCluster, arguments: &[&str]) -> Value {
    let (code, printed, errors) = run(cluster, arguments);
    assert_eq!(code, 0, "{arguments:?}: {errors}");
    printed
}

/// Asserts that a command exits with `code`, and that its error contains `part`.
#[track_caller]
pub(super) fn assert_fails(cluster: &TestCluster, arguments: &[&str], code: i32, part: &str) {
    let (found, _, errors) = run(cluster, arguments);
    assert!(found == code && errors.contains(part), "{found}: {errors}");
}

/// Two keys for each key set. Writers always update them in this order.
fn pairs() -> Vec<[String; 2]> {
    let in_set = |set: u16| {
        let mut keys = keys_in_set("pair ", set, KEY_SETS);
        [keys.next(), keys.next()].map(|key| key.expect("the range is unbounded"))
    };
    (0..KEY_SETS).map(in_set).collect()
}

fn fill(client: &Client) {
    let keys = (0..3_000_u32).map(|number| Operation::Put {
        key: format!("key {number}").into(),
        value: vec![number as u8; (number % 700) as usize].into(),
    });
    run_batch(&client.session().with_timeout(RECOVERY_TIMEOUT), keys.collect());
}

/// Repeatedly increments both keys of every pair, and counts the rounds.
fn count_up(client: &Client, stop: &AtomicBool, rounds: &AtomicU64) {
    let session = client.session().with_timeout(RECOVERY_TIMEOUT);
    let pairs = pairs();
    while !stop.load(Ordering::Relaxed) {
        for place in 0..2 {
            let step =
                |pair: &[String; 2]| Operation::Incr { key: pair[place].clone().into(), by: 1 };
            run_batch(&session, pairs.iter().map(step).collect());
        }
        rounds.fetch_add(1, Ordering::Relaxed);
    }
}

fn number(client: &Client, key: &str) -> u64 {
    let value = stored_value(&client.session(), key.to_owned()).expect("the pair was written");
    String::from_utf8_lossy(&value).parse().expect("a number")
}

#[test]
fn a_backup_taken_under_writes_is_restored_in_another_cluster() {
    let plan = ClusterSpec { key_sets: KEY_SETS, ..ClusterSpec::default() };
    let (cluster, client_here) = TestCluster::start_with_client(&plan);
    fill(&client_here);
    let (first, second) = (cluster.directory().join("backup"), cluster.directory().join("again"));
    let (stop, rounds) = (AtomicBool::new(false), AtomicU64::new(0));
    thread::scope(|scope| {
        scope.spawn(|| count_up(&client_here, &stop, &rounds));
        crate::cluster::harness::wait::until("writes", RECOVERY_TIMEOUT, || {
            let rounds = rounds.load(Ordering::Relaxed);
            if rounds > 3 { Ok(()) } else { Err(rounds.to_string()) }
        });
        let before = rounds.load(Ordering::Relaxed);
        done(&cluster, &["admin", "backup", path_text(&first)]);
        let during = rounds.load(Ordering::Relaxed) - before;
        stop.store(true, Ordering::Relaxed);
        assert!(during > 0, "nothing was written during the backup");
    });
    let reported = done(&cluster, &["admin", "verify-backup", path_text(&first)]);
    assert_eq!(reported["keys"], 3_000 + 2 * u64::from(KEY_SETS));

    let plan =
        ClusterSpec { key_sets: 7, servers: 2, name: "other".to_owned(), ..ClusterSpec::default() };
    let (other, client_there) = TestCluster::start_with_client(&plan);
    done(&other, &["admin", "restore", path_text(&first)]);
    for [before, after] in pairs() {
        let (before, after) = (number(&client_there, &before), number(&client_there, &after));
        assert!(before == after || before == after + 1, "torn: {before} and {after}");
    }
    done(&other, &["admin", "backup", path_text(&second)]);
    let again = done(&other, &["admin", "verify-backup", path_text(&second)]);
    assert_eq!((&again["digest"], &again["bytes"]), (&reported["digest"], &reported["bytes"]));
    assert_eq!(again["key_sets"], 7);
}

/// Flips a bit in the middle of a file.
pub(super) fn flip(path: &Path) {
    let mut bytes = std::fs::read(path).expect("a file of the backup");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 4;
    std::fs::write(path, bytes).expect("a file of the backup");
}

#[test]
fn a_corrupt_or_incomplete_backup_is_rejected() {
    let (cluster, client) =
        TestCluster::start_with_client(&ClusterSpec { key_sets: 4, ..ClusterSpec::default() });
    fill(&client);
    let directory = cluster.directory().join("backup");
    done(&cluster, &["admin", "backup", path_text(&directory)]);
    assert_fails(&cluster, &["admin", "backup", path_text(&directory)], 2, "not empty");
    assert_fails(&cluster, &["admin", "restore", path_text(&directory)], 5, "--over");
    done(&cluster, &["admin", "restore", "--over", "--rate", "100 MiB/s", path_text(&directory)]);
    let file = directory.join("set-00002.tandem");
    flip(&file);
    for arguments in [&["admin", "verify-backup"][..], &["admin", "restore", "--over"][..]] {
        let arguments = [arguments, &[path_text(&directory)]].concat();
        assert_fails(&cluster, &arguments, 5, "set-00002.tandem");
    }
    flip(&file);
    let verify = ["admin", "verify-backup", path_text(&directory)];
    done(&cluster, &verify);
    std::fs::rename(directory.join("manifest.json"), directory.join("other")).expect("it exists");
    assert_fails(&cluster, &verify, 5, "not a complete backup");
}

/// Takes backups of one key set while threads repeat `write(session, thread, round)`. Restores each
/// backup into an empty cluster, and calls `check` with a session on that cluster.
fn restored_under_writes(
    threads: u64,
    rounds_max: u64,
    write: impl Fn(&Session, u64, u64) + Sync,
    check: impl Fn(&Session),
) {
    let (source, writer) = TestCluster::start_with_client(&one_server(1));
    let (target, reader) = TestCluster::start_with_client(&one_server(1));
    // Several pages, so that writes commit during the scan.
    for number in 0..4 {
        let written = writer.session().with_timeout(RECOVERY_TIMEOUT);
        served(written.put(format!("cold/{number}"), vec![0; 200_000]));
    }
    let backups = [0, 1, 2].map(|number| source.directory().join(format!("backup-{number}")));
    let results = backups.each_ref().map(|backup| {
        let stop = AtomicBool::new(false);
        thread::scope(|scope| {
            for thread in 0..threads {
                let session = writer.session().with_timeout(RECOVERY_TIMEOUT);
                write(&session, thread, 0);
                let (write, stop) = (&write, &stop);
                scope.spawn(move || {
                    let rounds = (1..=rounds_max).take_while(|_| !stop.load(Ordering::Relaxed));
                    rounds.for_each(|round| write(&session, thread, round));
                });
            }
            let result = run(&source, &["admin", "backup", path_text(backup)]);
            stop.store(true, Ordering::Relaxed);
            result
        })
    });
    for (backup, (code, _, errors)) in backups.iter().zip(results) {
        assert_eq!(code, 0, "{errors}");
        done(&target, &["admin", "restore", path_text(backup), "--over-ttl", "--prefix", "hot/"]);
        check(&reader.session().with_timeout(RECOVERY_TIMEOUT));
    }
}

#[test]
fn a_key_whose_ttl_changes_during_a_backup_has_the_ttl_of_its_value() {
    let write = |session: &Session, thread, round: u64| {
        let key = format!("hot/{thread}");
        let written = match round % 2 {
            0 => block_on(session.put_for(key, "expires", Duration::from_secs(3_600))),
            _ => block_on(session.put(key, "persists")),
        };
        written.expect("the cluster serves");
    };
    restored_under_writes(8, u64::MAX, write, |session| {
        for thread in 0..8 {
            let found = served(session.look(format!("hot/{thread}")));
            let value = found.item.as_ref().expect("the key was written").value.clone();
            assert_eq!(found.expires_in.is_some(), value == "expires", "{found:?}");
        }
    });
}

#[test]
fn large_transactions_during_a_backup_are_restored_atomically() {
    // Large values; more keys than fit in one page of changes; more key bytes than the trail
    // retains.
    let shapes = [(3, 10, 300_000), (100, 10, 8), (200, 900, 8)];
    let key = |shape: usize, number: u32| {
        format!("hot/{shape}/{number:0width$}", width = shapes[shape].1)
    };
    let write = |session: &Session, thread: u64, round: u64| {
        let (count, _, value_bytes) = shapes[thread as usize];
        let value = round.to_le_bytes().repeat(value_bytes / 8);
        let mut transaction = session.transaction();
        for number in 0..count {
            let put =
                transaction.put(key(thread as usize, number), value.clone(), Lifetime::Endless);
            served(put);
        }
        let commit = served(transaction.commit());
        assert!(matches!(commit, Commit::Done { .. }), "no other client writes these keys");
    };
    // These rounds fit in the watch history, so the result does not depend on timing.
    restored_under_writes(3, 20, write, |session| {
        for (shape, (count, ..)) in shapes.into_iter().enumerate() {
            let value = |number| stored_value(session, key(shape, number)).expect("it was written");
            let values: BTreeSet<_> = (0..count).map(value).collect();
            assert_eq!(values.len(), 1, "transaction {shape} is torn");
        }
    });
}
