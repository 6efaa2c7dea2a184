//! Restores into a cluster that is in use.
//!
//! Goal: a restore writes only the requested keys, preserves held locks, fails before its first
//! write if it cannot succeed, and reports its progress when it is interrupted.
//! Method: run the command line against a small cluster, and read the keys afterwards.

use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tandem::client::Session;
use tandem_local::ClusterSpec;
use tandem_protocol::placement::key_set;
use tandem_protocol::types::KeySet;

use super::full_backups::{assert_fails, done, run};
use crate::cluster::harness::{BINARY, RECOVERY_TIMEOUT, TestCluster, path_text, served, wait};

const HOUR: Duration = Duration::from_secs(3_600);

fn start(settings: &[&str]) -> (TestCluster, Session) {
    let settings = settings.iter().map(|&it| it.to_owned()).collect();
    let plan = ClusterSpec { key_sets: 2, servers: 2, settings, ..ClusterSpec::default() };
    let (cluster, client) = TestCluster::start_with_client(&plan);
    (cluster, client.session().with_timeout(RECOVERY_TIMEOUT))
}

fn put(session: &Session, keys: &[&str], value: &str) {
    for &key in keys {
        served(session.put(key.to_owned(), value.to_owned()));
    }
}

/// The values of the keys, with `-` for an absent key.
fn values(session: &Session, keys: &[&str]) -> String {
    let value = |&key: &&str| {
        let item = served(session.get(key.to_owned())).item;
        item.map_or("-".to_owned(), |it| String::from_utf8_lossy(&it.value).into_owned())
    };
    keys.iter().map(value).collect::<Vec<_>>().join(" ")
}

fn back_up(cluster: &TestCluster) -> String {
    let directory = path_text(&cluster.directory().join("backup")).to_owned();
    done(cluster, &["admin", "backup", &directory]);
    directory
}

#[test]
fn one_key_set_is_restored_without_changing_the_others() {
    let (cluster, session) = start(&[]);
    let names = Vec::from_iter((0..32).map(|number| format!("key{number}")));
    let of_set = |set| {
        let keys = names.iter().filter(|name| key_set(name.as_bytes(), 2) == KeySet(set));
        Vec::from_iter(keys.map(String::as_str).take(2))
    };
    let keys = [of_set(0), of_set(1)].concat();
    put(&session, &keys, "old");
    let backup = back_up(&cluster);
    put(&session, &keys, "new");
    for key in [keys[0], keys[2]] {
        served(session.delete(key.to_owned()));
    }
    assert_fails(&cluster, &["admin", "restore", &backup], 5, "--key-sets");
    assert_fails(&cluster, &["admin", "restore", &backup, "--key-sets", "1,2"], 2, "no key set 2");
    let restored = cluster.run("ops", &["admin", "restore", &backup, "--key-sets", "1"]);
    let skipped = format!("skipped {}: it exists", keys[3]);
    assert!(restored.is_success() && restored.stderr.contains(&skipped), "{restored:?}");
    assert_eq!(values(&session, &keys), "- new old new");
    done(&cluster, &["admin", "restore", &backup, "--key-sets", "1", "--over"]);
    assert_eq!(values(&session, &keys), "- new old old");
}

#[test]
fn deleted_prefixes_are_restored_into_a_live_cluster() {
    let (cluster, session) = start(&[]);
    let keys = ["a/1", "a/2", "b/1", "c/1", "d/1"];
    put(&session, &keys, "old");
    let backup = back_up(&cluster);
    put(&session, &["c/1"], "new");
    for key in ["a/1", "a/2", "b/1", "d/1"] {
        served(session.delete(key));
    }
    let restore = |more: &[&str]| run(&cluster, &[&["admin", "restore", &backup], more].concat());

    let (code, _, errors) = restore(&["--prefix", "a/", "--prefix", "c/"]);
    assert!(code == 5 && errors.contains("keys with the prefix c/"), "{code}: {errors}");
    let (code, _, errors) = restore(&["--prefix", "a/", "--prefix", "typo/"]);
    assert!(code == 1 && errors.contains("no key with the prefix typo/"), "{code}: {errors}");
    for (flags, exit) in [(&["--dry-run", "--over"][..], 0), (&["--dry-run"][..], 5)] {
        let (code, counts, errors) = restore(flags);
        assert_eq!(code, exit, "{errors}");
        assert_eq!(counts["created"], json!({ "keys": 4, "bytes": 24 }));
        assert_eq!(counts["overwritten"], json!({ "keys": 1, "bytes": 6 }));
    }
    assert_eq!(values(&session, &keys), "- - - new -");

    let (code, counts, errors) = restore(&["--prefix", "a/", "--prefix", "b/"]);
    assert_eq!((code, &counts["keys"]), (0, &json!(3)), "{errors}");
    assert_eq!(values(&session, &keys), "old old old new -");
}

#[test]
fn a_held_lock_is_never_overwritten() {
    let (cluster, session) = start(&[]);
    put(&session, &["lock", "leased"], "old");
    let backup = back_up(&cluster);
    served(session.delete("lock"));
    let lock = served(session.try_lock("lock", "holder", HOUR));
    let lease = served(session.grant_lease("name", HOUR));
    let (mut lock, mut lease) = lock.zip(lease).expect("both are free");
    assert!(served(lease.put("leased", "new")));

    let counts = done(&cluster, &["admin", "restore", &backup, "--over"]);
    assert_eq!(counts["skipped"]["keys"], 2);
    let counts = done(&cluster, &["admin", "restore", &backup, "--over-ttl"]);
    assert_eq!(counts["skipped_keys"], json!([{ "key": "lock", "reason": "locked" }]));
    assert_eq!(values(&session, &["lock", "leased"]), "holder old");
    assert!(served(lock.renew()));
}

#[test]
fn a_key_with_a_ttl_is_overwritten_only_on_request() {
    let (cluster, session) = start(&[]);
    // Clients of version 0.1.1 keep a lock in such a key.
    let lock = |holder| served(session.put_for("lock", holder, HOUR));
    lock("one");
    put(&session, &["data"], "old");
    served(session.put_for("cache", "same", HOUR));
    let backup = back_up(&cluster);
    lock("two");
    put(&session, &["data"], "new");

    let counts = done(&cluster, &["admin", "restore", &backup, "--over"]);
    assert_eq!(counts["skipped_keys"], json!([{ "key": "lock", "reason": "has_ttl" }]));
    assert_eq!((&counts["keys"], &counts["unchanged"]["keys"]), (&json!(2), &json!(1)));
    assert_eq!(values(&session, &["lock", "data"]), "two old");

    done(&cluster, &["admin", "restore", &backup, "--over-ttl"]);
    assert_eq!(values(&session, &["lock"]), "one");
}

#[test]
fn keys_and_values_above_the_limits_are_refused_before_any_write() {
    let (cluster, session) = start(&[]);
    let long_key = "k".repeat(200);
    put(&session, &["a", "b", "z", &long_key], "small");
    put(&session, &["value"], &"x".repeat(5_000));
    let backup = back_up(&cluster);
    let (small, session) = start(&["[limits]", "key_bytes_max = 100", "value_bytes_max = 1000"]);
    for (prefix, setting) in [("k", "key_bytes_max"), ("v", "value_bytes_max")] {
        let restore = ["admin", "restore", &backup, "--prefix", "a", "--prefix", prefix];
        assert_fails(&small, &restore, 5, &format!("raise {setting}"));
    }
    assert_eq!(values(&session, &["a", "b", "z", "value"]), "- - - -");
    assert_eq!(done(&small, &["admin", "restore", &backup, "--prefix", "a"])["keys"], 1);
}

#[test]
fn an_interrupted_restore_reports_its_progress_and_can_be_finished() {
    let (cluster, session) = start(&[]);
    for number in 0..200 {
        put(&session, &[&format!("key/{number}")], "value");
    }
    let backup = back_up(&cluster);
    let count = || done(&cluster, &["count"])["keys"].as_u64().expect("a number");
    for (signal, code) in [(Signal::INT, 130), (Signal::TERM, 143), (Signal::HUP, 129)] {
        done(&cluster, &["delete", "--prefix", "key/"]);
        // The tests may run under `nohup`.
        let mut command = Command::new("env");
        command.args(["--default-signal=HUP", BINARY]).args(cluster.client("ops").get_args());
        // One key per second.
        command.args(["--timeout", "20s", "admin", "restore", &backup, "--rate", "1KiB"]);
        let child = command.stderr(Stdio::piped()).spawn().expect("the binary runs");
        wait::until("the first write", RECOVERY_TIMEOUT, || match count() {
            0 => Err("no keys".to_owned()),
            _ => Ok(()),
        });
        kill_process(Pid::from_child(&child), signal).expect("the restore is running");
        let output = child.wait_with_output().expect("the restore finishes");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{errors}");
        let (_, rest) = errors.split_once("incomplete: ").expect("the progress is reported");
        let (written, rest) = rest.split_once(" of 200 keys").expect("the total is reported");
        let (written, found) = (written.parse::<u64>().expect("a number"), count());
        let is_right = written == found || written < found && rest.contains("may have been");
        assert!(is_right && rest.contains("again with --over"), "{found} keys: {errors}");
    }
    assert_eq!(done(&cluster, &["admin", "restore", &backup, "--over"])["keys"], 200);
    assert_eq!(count(), 200);
}
