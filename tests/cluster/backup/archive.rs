//! Point-in-time recovery from an archive.
//!
//! Goal: a restore reproduces each key set as of the requested time, even during a failover or a
//! base backup. A time that the archive does not cover is rejected.
//! Method: each writer increments two keys of one key set in a fixed order, and records the time of
//! each write. Restores of random times are compared with those records.

use std::collections::hash_map::RandomState;
use std::fs;
use std::hash::BuildHasher;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, spawn};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tandem::client::{Session, block_on};
use tandem_local::{ClusterSpec, Role};
use tandem_os::clock;
use tandem_protocol::types::ServerId;

use super::full_backups::flip;
use crate::cluster::harness::{
    TestCluster, busiest, client, keys_in_set, one_server, path_text, read_number, served,
    small_cluster, until_healthy, wait,
};

const KEY_SETS: u16 = 16;
const WRITERS: u16 = 4;
const RESTORE_POINTS: u64 = 20;

/// The longest delay with which the archive may observe a write during a failover.
const LATE_MS: u64 = 1_000;

fn now_ms() -> u64 {
    let since = SystemTime::from(clock::wall_clock()).duration_since(UNIX_EPOCH);
    since.expect("it is after 1970").as_millis() as u64
}

/// Restores the time `at`, or the earlier time that the command suggests if the archive does not
/// know the order of the writes at `at`. Returns the command's result.
pub fn restore_ordered(target: &TestCluster, archive: &Path, at: &str, options: &[&str]) -> Value {
    let restore = |at: &str| {
        target
            .json_lines(&[&["admin", "restore", path_text(archive), "--at", at], options].concat())
    };
    let restored = restore(at).or_else(|errors| {
        let suggestion = errors.split_once("; use --at ").map(|it| it.1.split([' ', ',']));
        restore(suggestion.and_then(|mut words| words.next()).ok_or(&errors)?)
    });
    restored.expect("the archive covers the time").remove(0)
}

/// Evenly spaced times of a segment, including its first and last.
pub fn times(range: &Value, count: u32) -> impl Iterator<Item = String> {
    let [from, to] = ["from", "to"].map(|field| {
        humantime::parse_rfc3339(range[field].as_str().expect("a time")).expect("a time")
    });
    let step = to.duration_since(from).expect("the range is ordered") / (count - 1);
    (0..count).map(move |index| humantime::format_rfc3339_millis(from + step * index).to_string())
}

fn unix_ms(time: &Value) -> u64 {
    let at = humantime::parse_rfc3339(time.as_str().expect("a time")).expect("a time");
    at.duration_since(UNIX_EPOCH).expect("it is after 1970").as_millis() as u64
}

/// Two keys of one key set.
fn pair(writer: u16) -> [String; 2] {
    let mut keys = keys_in_set(&format!("writer {writer}, "), writer, KEY_SETS);
    [keys.next(), keys.next()].map(|it| it.expect("the range is unbounded"))
}

/// Increments both keys until `stop`; returns the start and end time of each write to the first
/// key.
fn count(session: Session, writer: u16, stop: Arc<AtomicBool>) -> JoinHandle<Vec<[u64; 2]>> {
    spawn(move || {
        let [first, second] = pair(writer);
        let mut times = Vec::new();
        while !stop.load(Ordering::Relaxed) {
            let begun = now_ms();
            block_on(session.incr(first.clone(), 1)).expect("others take over");
            times.push([begun, now_ms()]);
            block_on(session.incr(second.clone(), 1)).expect("others take over");
        }
        times
    })
}

/// Restores the time `at`, and compares the result with the writers' records.
fn check(other: &TestCluster, archive: &Path, at: u64, written: &[Vec<[u64; 2]>]) {
    other.json_lines(&["delete", "--prefix", ""]).expect("the cluster serves");
    let moment = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(at));
    // Only a restore by timestamp is always of the requested time.
    let is_by_timestamp = at.is_multiple_of(2);
    let options: &[&str] = if is_by_timestamp { &["--by-timestamp"] } else { &[] };
    let result = restore_ordered(other, archive, &moment.to_string(), options);
    let restored = unix_ms(&result["at"]);
    assert!(restored == at || restored < at && !is_by_timestamp, "{restored} instead of {at}");
    let at = restored;
    let session = client(other).session();
    for (writer, times) in written.iter().enumerate() {
        let [first, second] = pair(writer as u16).map(|key| read_number(&session, &key));
        assert!(first == second || first == second + 1, "torn at {at}: {first} and {second}");
        let count =
            |is: &dyn Fn(&[u64; 2]) -> bool| times.iter().filter(|it| is(it)).count() as u64;
        let (done, begun) = (count(&|it| it[1] + LATE_MS < at), count(&|it| it[0] <= at + 1));
        assert!((done..=begun).contains(&first), "at {at}: {first} is not {done} to {begun}");
    }
    let left = served(session.measure("lasting an hour")).expires_in;
    assert!(left.is_some_and(|it| it < Duration::from_secs(3_600)), "{left:?}");

    let counters = || {
        let keys = (0..written.len()).flat_map(|writer| pair(writer as u16));
        Vec::from_iter(keys.map(|key| read_number(&session, &key)))
    };
    let (before, selected_by) = (counters(), result["selected_by"].as_str().expect("a time"));
    let again = restore_ordered(other, archive, selected_by, &[options, &["--over"]].concat());
    assert_eq!((&again["at"], counters()), (&result["at"], before), "--at {selected_by}");
}

pub fn archiving(cluster: &TestCluster, archive: &Path, options: &[&str]) -> Child {
    let mut command = cluster.client("ops");
    command.args(["admin", "archive"]).arg(archive).args(options);
    command.stderr(Stdio::piped()).spawn().expect("the binary runs")
}

/// Waits until the archive has `wanted` base backups, and returns their time ranges.
fn until_backups(cluster: &TestCluster, directory: &str, wanted: usize) -> Vec<Value> {
    wait::until("backups in the archive", Duration::from_secs(60), || {
        let spans = cluster.json_lines(&["admin", "verify-backup", directory]).unwrap_or_default();
        if spans.len() >= wanted { Ok(spans) } else { Err(format!("{spans:?}")) }
    })
}

#[test]
fn any_point_in_time_can_be_restored() {
    let plan = ClusterSpec { key_sets: KEY_SETS, ..ClusterSpec::default() };
    let (mut cluster, client_here) = TestCluster::start_with_client(&plan);
    let session = || client_here.session().with_timeout(Duration::from_secs(60));
    let hour = Duration::from_secs(3_600);
    served(session().put_for("lasting an hour", "1", hour));
    let archive = cluster.directory().join("archive");
    let directory = archive.to_str().expect("test directories have plain names");
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..WRITERS).map(|it| count(session(), it, stop.clone())).collect();
    let first = archiving(&cluster, &archive, &["--full-every", "3s"]);
    until_backups(&cluster, directory, 1);
    let refused = cluster.json_lines(&["admin", "archive", directory]).expect_err("it is in use");
    assert!(refused.contains("another process is writing to this archive"), "{refused}");
    let victim = busiest(&until_healthy(&client_here));
    stop_cleanly(first);
    // A second archiver resumes where the first one stopped.
    let second = archiving(&cluster, &archive, &["--full-every", "3s"]);
    cluster.kill(Role::Server(victim)).expect("a running server");
    until_backups(&cluster, directory, 3);
    stop.store(true, Ordering::Relaxed);
    let written: Vec<_> = writers.into_iter().map(|it| it.join().expect("it counts")).collect();
    stop_cleanly(second);

    let spans = until_backups(&cluster, directory, 3);
    let (from, to) = (unix_ms(&spans[0]["from"]), unix_ms(&spans[spans.len() - 1]["to"]));
    let other =
        TestCluster::start_healthy(&ClusterSpec { name: "other".to_owned(), ..one_server(16) });
    let chance = RandomState::new();
    for round in 0..RESTORE_POINTS {
        check(&other, &archive, from + chance.hash_one(round) % (to - from), &written);
    }
    check(&other, &archive, to, &written);
    let early = other.json_lines(&["admin", "restore", directory, "--over", "--at", "2001-01-01"]);
    assert!(early.is_err_and(|it| it.contains("the archive does not cover 2001-01-01")));
}

fn until_exists(path: &Path, exists: bool) {
    wait::until("a change in the archive's directory", Duration::from_secs(60), || {
        if path.exists() == exists { Ok(()) } else { Err(format!("{path:?}: not {exists}")) }
    });
}

#[test]
fn only_files_of_the_archive_are_deleted() {
    let cluster = small_cluster(4);
    let nightly = cluster.directory().join("nightly");
    let backup = nightly.join("20261224");
    cluster.json_lines(&["admin", "backup", path_text(&backup)]).expect("a backup");
    let refused =
        cluster.json_lines(&["admin", "archive", path_text(&nightly)]).expect_err("it has backups");
    assert!(refused.contains("is not an archive and is not empty"), "{refused}");
    assert_eq!(fs::read_dir(&nightly).expect("a directory").count(), 1, "it was changed");

    let archive = cluster.directory().join("archive");
    let first = archiving(&cluster, &archive, &["--full-every", "3s"]);
    until_exists(&archive.join("000001/based.json"), true);
    stop_cleanly(first);
    let foreign = ["202611/invoices.txt", "000001/notes.txt", "000001/backup/notes.txt"];
    fs::create_dir(archive.join("202611")).expect("writable");
    foreign.iter().for_each(|name| fs::write(archive.join(name), "mine").expect("writable"));
    symlink(backup, archive.join("000000")).expect("writable");
    let second = archiving(&cluster, &archive, &["--full-every", "1s", "--keep", "0s"]);
    until_exists(&archive.join("000001/changes.tandem"), false);
    stop_cleanly(second);
    for name in foreign.iter().chain(&["000000/manifest.json"]) {
        assert!(archive.join(name).exists(), "{name} was deleted");
    }
}

/// The keys that the archive restores into `target`, which is emptied first.
fn restored(target: &TestCluster, archive: &Path, options: &[&str]) -> Vec<String> {
    target.json_lines(&["delete", "--prefix", ""]).expect("the cluster serves");
    let restore = [&["admin", "restore", path_text(archive)], options].concat();
    target.json_lines(&restore).expect("restorable");
    let records = target.json_lines(&["scan", ""]).expect("the cluster serves");
    records.iter().map(|it| it["key"].as_str().expect("a key").to_owned()).collect()
}

/// Starts an archiver that takes no periodic base backup, and waits until `segment` is restorable.
pub fn archiving_until(cluster: &TestCluster, archive: &Path, segment: &str) -> Child {
    let archiver = archiving(cluster, archive, &["--full-every", "100y", "--keep", "100y"]);
    wait::until("a segment that is being written", Duration::from_secs(60), || {
        let metadata = fs::read(archive.join(segment).join("segment.json")).unwrap_or_default();
        let metadata: Value = serde_json::from_slice(&metadata).unwrap_or_default();
        let segment = &metadata["segment"];
        let is_open = segment["state"] == "open" && segment["taken_ms"].is_u64();
        if is_open { Ok(()) } else { Err(metadata.to_string()) }
    });
    archiver
}

/// Stops an archiver, and returns its exit code and its standard error.
pub fn stop(archiver: Child) -> (Option<i32>, String) {
    kill_process(Pid::from_child(&archiver), Signal::TERM).expect("the process runs");
    let output = archiver.wait_with_output().expect("the process exits");
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Stops an archiver that must exit with code 0, and returns its standard error.
#[track_caller]
pub fn stop_cleanly(archiver: Child) -> String {
    let (code, log) = stop(archiver);
    assert_eq!(code, Some(0), "{log}");
    log
}

/// Verifies an archive, and returns the time range of each segment.
pub fn verified_ranges(cluster: &TestCluster, archive: &Path) -> Vec<Value> {
    cluster.json_lines(&["admin", "verify-backup", path_text(archive)]).expect("intact")
}

#[test]
fn another_cluster_starts_a_new_segment_and_a_stop_loses_no_write() {
    let (old, new) = (small_cluster(4), small_cluster(4));
    let archive = old.directory().join("archive");
    let archiver = archiving_until(&old, &archive, "000001");
    served(client(&old).session().put("old", "1"));
    stop_cleanly(archiver);

    new.json_lines(&["put", "new", "1"]).expect("the cluster serves");
    let log = stop_cleanly(archiving_until(&new, &archive, "000002"));
    assert!(log.contains("was re-created"), "{log}");
    let ranges = verified_ranges(&new, &archive);
    assert_ne!(ranges[0]["cluster"], ranges[1]["cluster"]);
    assert_eq!(ranges[1]["gap_from"], ranges[0]["to"]);
    assert_eq!(restored(&new, &archive, &[]), ["new"]);
    let last = ranges[0]["to"].as_str().expect("a time");
    assert_eq!(restored(&new, &archive, &["--at", last]), ["old"]);

    // Retention runs at startup, although no base backup is due.
    let archiver = archiving(&new, &archive, &["--keep", "0s"]);
    until_exists(&archive.join("000001"), false);
    let log = stop(archiver).1;
    assert!(log.contains("the last segment of cluster"), "{log}");
}

#[test]
fn a_restarted_archiver_leaves_a_damaged_log_unchanged() {
    let cluster = small_cluster(4);
    let archive = cluster.directory().join("archive");
    stop_cleanly(archiving_until(&cluster, &archive, "000001"));
    let log = archive.join("000001/changes.tandem");
    flip(&log);
    let bytes = fs::read(&log).expect("readable");
    for command in ["verify-backup", "restore"] {
        let error =
            cluster.json_lines(&["admin", command, path_text(&archive)]).expect_err("damaged");
        assert!(error.contains("changes.tandem is corrupt at byte"), "{error}");
    }
    let printed = stop_cleanly(archiving_until(&cluster, &archive, "000002"));
    assert!(printed.contains("is corrupt at byte"), "{printed}");
    assert_eq!(fs::read(&log).expect("readable"), bytes);
}

#[test]
fn an_incomplete_stop_and_a_gap_are_reported() {
    let plan = ClusterSpec { spawn: false, ..one_server(4) };
    let mut cluster = TestCluster::start_healthy(&plan);
    let archive = cluster.directory().join("archive");
    let archiver = archiving_until(&cluster, &archive, "000001");
    cluster.kill(Role::Server(ServerId(1))).expect("a running server");
    let (code, log) = stop(archiver);
    let ranges = verified_ranges(&cluster, &archive);
    let last = ranges[0]["to"].as_str().expect("a time");
    assert_eq!(code, Some(3), "{log}");
    assert!(log.contains(&format!("the last recovery point is {last}")), "{log}");

    // A restarted server has no history of the changes before its restart.
    cluster.start_server(ServerId(1)).expect("the binary starts");
    cluster.json_lines(&["put", "missed", "1"]).expect("the cluster serves");
    cluster.crash_and_restart(ServerId(1));
    let log = stop_cleanly(archiving_until(&cluster, &archive, "000002"));
    assert!(log.contains(&format!("has a gap from {last}")), "{log}");
    let ranges = verified_ranges(&cluster, &archive);
    assert_eq!(ranges[1]["gap_from"], last);
    assert_eq!(restored(&cluster, &archive, &[]), ["missed"]);
}
