//! Archives: going back to any moment.
//!
//! Goal: what is restored is what every key set was at that moment, also if a server died then and
//! while a backup was being taken. A moment that the archive does not cover is refused.
//! Method: writers count upwards in two keys of one key set, always the first before the second,
//! and note when. States of random moments are restored and compared with that.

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
use tandem_local::{Plan, Role};
use tandem_os::clock;
use tandem_protocol::placement;
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{TestCluster, busiest, client, until_whole, wait};

const KEY_SETS: u16 = 16;
const WRITERS: u16 = 4;
const MOMENTS: u64 = 20;

/// How much later the archive may see a write, where its server has just died.
const LATE_MS: u64 = 1_000;

fn now_ms() -> u64 {
    let since = SystemTime::from(clock::wall_clock()).duration_since(UNIX_EPOCH);
    since.expect("it is after 1970").as_millis() as u64
}

/// Runs a command of an administrator; returns its lines as JSON, or its error.
pub fn run(made: &TestCluster, words: &[&str]) -> Result<Vec<Value>, String> {
    let mut command = made.cluster.client("ops");
    let output = command.args(["-o", "json", "--timeout", "60s"]).args(words).output();
    let output = output.expect("the binary runs");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let lines = text.lines().map(|it| serde_json::from_str(it).expect("JSON")).collect();
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    if output.status.success() { Ok(lines) } else { Err(errors) }
}

/// Two keys of one key set.
fn pair(writer: u16) -> [String; 2] {
    let mut keys = (0..).map(|number| format!("writer {writer}, {number}"));
    let is_here = |key: &String| placement::key_set(key.as_bytes(), KEY_SETS).0 == writer;
    [keys.find(is_here), keys.find(is_here)].map(|it| it.expect("numbers do not end"))
}

/// Counts in both keys until `stop`; returns when each number was begun and done in the first.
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

fn number(session: &Session, key: &str) -> u64 {
    let item = block_on(session.get(key.to_owned())).expect("it serves").item;
    item.map_or(0, |it| String::from_utf8_lossy(&it.value).parse().expect("a number"))
}

/// Restores a moment, and compares it with what the writers noted.
fn check(other: &TestCluster, archive: &Path, at: u64, written: &[Vec<[u64; 2]>]) {
    run(other, &["delete", "--prefix", ""]).expect("it serves");
    let folder = archive.to_str().expect("test folders have plain names");
    let moment = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(at));
    run(other, &["admin", "restore", folder, "--at", &moment.to_string()]).expect("it is known");
    let session = client(other).session();
    for (writer, times) in written.iter().enumerate() {
        let [first, second] = pair(writer as u16).map(|key| number(&session, &key));
        assert!(first == second || first == second + 1, "torn at {at}: {first} and {second}");
        let count =
            |is: &dyn Fn(&[u64; 2]) -> bool| times.iter().filter(|it| is(it)).count() as u64;
        let (done, begun) = (count(&|it| it[1] + LATE_MS < at), count(&|it| it[0] <= at + 1));
        assert!((done..=begun).contains(&first), "at {at}: {first} is not {done} to {begun}");
    }
    let left = block_on(session.measure("lasting an hour")).expect("it serves").expires_in;
    assert!(left.is_some_and(|it| it < Duration::from_secs(3_600)), "{left:?}");
}

fn archiving(made: &TestCluster, folder: &str) -> Child {
    let mut command = made.cluster.client("ops");
    command.args(["admin", "archive", folder, "--full-every", "3s"]);
    command.spawn().expect("the binary runs")
}

fn end(mut process: Child) {
    kill_process(Pid::from_child(&process), Signal::TERM).expect("it runs");
    assert!(process.wait().expect("it ends").success());
}

/// Waits for so many backups in the archive, and returns what moments each has.
fn until_backups(made: &TestCluster, folder: &str, wanted: usize) -> Vec<Value> {
    let mut spans = Vec::new();
    wait::until("backups in the archive", Duration::from_secs(60), || {
        spans = run(made, &["admin", "verify-backup", folder]).unwrap_or_default();
        if spans.len() >= wanted { Ok(()) } else { Err(format!("{spans:?}")) }
    });
    spans
}

#[test]
fn any_moment_can_be_restored() {
    let mut made = TestCluster::start(&Plan { key_sets: KEY_SETS, ..Plan::default() });
    let client_here = client(&made);
    until_whole(&client_here);
    let session = || client_here.session().with_timeout(Duration::from_secs(60));
    let hour = Duration::from_secs(3_600);
    block_on(session().put_for("lasting an hour", "1", hour)).expect("it serves");
    let archive = made.folder.join("archive");
    let folder = archive.to_str().expect("test folders have plain names");
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..WRITERS).map(|it| count(session(), it, stop.clone())).collect();
    let first = archiving(&made, folder);
    until_backups(&made, folder, 1);
    let refused = run(&made, &["admin", "archive", folder]).expect_err("it is in use");
    assert!(refused.contains("another process is writing to this archive"), "{refused}");
    let victim = busiest(&until_whole(&client_here));
    end(first);
    // The next process goes on where this one was.
    let second = archiving(&made, folder);
    made.cluster.kill(Role::Server(victim)).expect("a running server");
    until_backups(&made, folder, 3);
    stop.store(true, Ordering::Relaxed);
    let written: Vec<_> = writers.into_iter().map(|it| it.join().expect("it counts")).collect();
    end(second);

    let spans = until_backups(&made, folder, 3);
    let time = |value: &Value| {
        let at = humantime::parse_rfc3339(value.as_str().expect("a time")).expect("a time");
        at.duration_since(UNIX_EPOCH).expect("it is after 1970").as_millis() as u64
    };
    let (from, to) = (time(&spans[0]["from"]), time(&spans[spans.len() - 1]["to"]));
    let other = TestCluster::start(&Plan {
        servers: 1,
        replicas: 1,
        durable: false,
        name: "other".to_owned(),
        ..Plan::default()
    });
    until_whole(&client(&other));
    let chance = RandomState::new();
    for round in 0..MOMENTS {
        check(&other, &archive, from + chance.hash_one(round) % (to - from), &written);
    }
    check(&other, &archive, to, &written);
    let early = run(&other, &["admin", "restore", folder, "--over", "--at", "2001-01-01"]);
    assert!(early.is_err_and(|it| it.contains("the archive does not cover 2001-01-01")));
}

/// A cluster of one server, for tests that need no failover.
pub fn small_cluster() -> TestCluster {
    let plan = Plan { servers: 1, replicas: 1, key_sets: 4, durable: false, ..Plan::default() };
    let made = TestCluster::start(&plan);
    until_whole(&client(&made));
    made
}

fn text(path: &Path) -> &str {
    path.to_str().expect("test directories have plain names")
}

fn until_exists(path: &Path, exists: bool) {
    wait::until("a change in the archive's directory", Duration::from_secs(60), || {
        if path.exists() == exists { Ok(()) } else { Err(format!("{path:?}: not {exists}")) }
    });
}

#[test]
fn only_files_of_the_archive_are_deleted() {
    let made = small_cluster();
    let nightly = made.folder.join("nightly");
    run(&made, &["admin", "backup", text(&nightly.join("20261224"))]).expect("a backup");
    let refused = run(&made, &["admin", "archive", text(&nightly)]).expect_err("it has backups");
    assert!(refused.contains("is not an archive and is not empty"), "{refused}");
    assert_eq!(fs::read_dir(&nightly).expect("a directory").count(), 1, "it was changed");

    let archive = made.folder.join("archive");
    let first = archiving(&made, text(&archive));
    until_exists(&archive.join("000001/based.json"), true);
    end(first);
    let foreign = ["202611/invoices.txt", "000001/notes.txt", "000001/backup/notes.txt"];
    fs::create_dir(archive.join("202611")).expect("writable");
    foreign.iter().for_each(|name| fs::write(archive.join(name), "mine").expect("writable"));
    symlink(nightly.join("20261224"), archive.join("000000")).expect("writable");
    let mut command = made.cluster.client("ops");
    command.args(["admin", "archive", text(&archive), "--full-every", "1s", "--keep", "0s"]);
    let second = command.spawn().expect("the binary runs");
    until_exists(&archive.join("000001/changes.tandem"), false);
    end(second);
    for name in foreign.iter().chain(&["000000/manifest.json"]) {
        assert!(archive.join(name).exists(), "{name} was deleted");
    }
}

/// The keys that the archive restores into `target`, which is emptied first.
fn restored(target: &TestCluster, archive: &Path, options: &[&str]) -> Vec<String> {
    run(target, &["delete", "--prefix", ""]).expect("it serves");
    run(target, &[&["admin", "restore", text(archive)], options].concat()).expect("restorable");
    let records = run(target, &["scan", ""]).expect("it serves");
    records.iter().map(|it| it["key"].as_str().expect("a key").to_owned()).collect()
}

/// Starts an archiver that takes no periodic base backup, and waits until `segment` is restorable.
pub fn archiving_until(made: &TestCluster, archive: &Path, segment: &str) -> Child {
    let mut command = made.cluster.client("ops");
    command.args(["admin", "archive", text(archive), "--full-every", "100y", "--keep", "100y"]);
    let archiver = command.stderr(Stdio::piped()).spawn().expect("the binary runs");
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
    kill_process(Pid::from_child(&archiver), Signal::TERM).expect("it runs");
    let output = archiver.wait_with_output().expect("it ends");
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
fn another_cluster_begins_a_segment_and_a_stop_loses_no_write() {
    let (old, new) = (small_cluster(), small_cluster());
    let archive = old.folder.join("archive");
    let archiver = archiving_until(&old, &archive, "000001");
    block_on(client(&old).session().put("old", "1")).expect("it serves");
    assert_eq!(stop(archiver).0, Some(0));

    run(&new, &["put", "new", "1"]).expect("it serves");
    let (code, log) = stop(archiving_until(&new, &archive, "000002"));
    assert!(code == Some(0) && log.contains("was re-created"), "{log}");
    let ranges = run(&new, &["admin", "verify-backup", text(&archive)]).expect("intact");
    assert_ne!(ranges[0]["cluster"], ranges[1]["cluster"]);
    assert_eq!(ranges[1]["gap_from"], ranges[0]["to"]);
    assert_eq!(restored(&new, &archive, &[]), ["new"]);
    let last = ranges[0]["to"].as_str().expect("a time");
    assert_eq!(restored(&new, &archive, &["--at", last]), ["old"]);

    // Retention runs at startup, although no base backup is due.
    let mut command = new.cluster.client("ops");
    command.args(["admin", "archive", text(&archive), "--keep", "0s"]).stderr(Stdio::piped());
    let archiver = command.spawn().expect("the binary runs");
    until_exists(&archive.join("000001"), false);
    let log = stop(archiver).1;
    assert!(log.contains("the last segment of cluster"), "{log}");
}

#[test]
fn a_restarted_archiver_leaves_a_damaged_log_unchanged() {
    let made = small_cluster();
    let archive = made.folder.join("archive");
    assert_eq!(stop(archiving_until(&made, &archive, "000001")).0, Some(0));
    let log = archive.join("000001/changes.tandem");
    let mut bytes = fs::read(&log).expect("readable");
    let index = bytes.len() / 2;
    bytes[index] ^= 1;
    fs::write(&log, &bytes).expect("writable");
    for command in ["verify-backup", "restore"] {
        let error = run(&made, &["admin", command, text(&archive)]).expect_err("damaged");
        assert!(error.contains("changes.tandem is corrupt at byte"), "{error}");
    }
    let (code, said) = stop(archiving_until(&made, &archive, "000002"));
    assert!(code == Some(0) && said.contains("is corrupt at byte"), "{said}");
    assert_eq!(fs::read(&log).expect("readable"), bytes);
}

#[test]
fn an_incomplete_stop_and_a_gap_are_reported() {
    let plan = Plan { servers: 1, replicas: 1, key_sets: 4, spawn: false, ..Plan::default() };
    let mut made = TestCluster::start(&Plan { durable: true, ..plan });
    until_whole(&client(&made));
    let archive = made.folder.join("archive");
    let archiver = archiving_until(&made, &archive, "000001");
    made.cluster.kill(Role::Server(ServerId(1))).expect("a running server");
    let (code, log) = stop(archiver);
    let ranges = run(&made, &["admin", "verify-backup", text(&archive)]).expect("intact");
    let last = ranges[0]["to"].as_str().expect("a time");
    assert_eq!(code, Some(3), "{log}");
    assert!(log.contains(&format!("the last recovery point is {last}")), "{log}");

    // A restarted server has no history of the changes before its restart.
    made.cluster.start_server(ServerId(1)).expect("the binary starts");
    run(&made, &["put", "missed", "1"]).expect("it serves");
    made.cluster.kill(Role::Server(ServerId(1))).expect("a running server");
    made.cluster.start_server(ServerId(1)).expect("the binary starts");
    let (code, log) = stop(archiving_until(&made, &archive, "000002"));
    assert!(code == Some(0) && log.contains(&format!("has a gap from {last}")), "{log}");
    let ranges = run(&made, &["admin", "verify-backup", text(&archive)]).expect("intact");
    assert_eq!(ranges[1]["gap_from"], last);
    assert_eq!(restored(&made, &archive, &[]), ["missed"]);
}
