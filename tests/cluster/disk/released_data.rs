//! Data that released versions stored.
//!
//! Goal: every later version opens it without loss, although a server is down at the first start.
//! Method: start a cluster on the files of a released version, and read all data. `tests/kept` has
//! the state of the metaservers and three durable servers after a graceful stop, a backup, and
//! since 0.1.1 an archive. `tests/kept/VERSION.json.xz` lists the keys as that version printed
//! them.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};
use tandem::client::{Commit, Ttl, block_on};
use tandem_local::resp::OwnedFrame;
use tandem_local::{ADMIN, CLIENT, ClusterSpec};
use tandem_protocol::types::ServerId;

use crate::cluster::backup::archive::{archiving, archiving_until, stop_cleanly, verified_ranges};
use crate::cluster::harness::sidecar::Sidecar;
use crate::cluster::harness::{
    TestCluster, client, one_server, path_text, served, small_cluster, unspawned, until_healthy,
    wait,
};

const D42ED80_SETTINGS: &[&str] = &["checkpoint_log = \"256KiB\"", "hash_tags = true"];

fn kept(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/kept").join(name)
}

fn output(command: &mut Command) -> Vec<u8> {
    let run = command.stdin(Stdio::null()).output();
    let run = run.unwrap_or_else(|error| panic!("{command:?} cannot be run: {error}"));
    let printed = String::from_utf8_lossy(&run.stderr);
    assert!(run.status.success(), "{command:?}: {printed}");
    run.stdout
}

fn json_lines(text: &[u8]) -> Vec<Value> {
    let lines = String::from_utf8_lossy(text);
    lines.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

fn assert_same(found: &[Value], expected: &[Value]) {
    let other = found.iter().zip(expected).find(|(found, expected)| found != expected);
    assert_eq!(other, None, "the first that differs");
    assert_eq!(found.len(), expected.len());
}

/// The output of the released version before it stopped.
fn expected(version: &str) -> Vec<Value> {
    json_lines(&output(Command::new("xz").arg("-dc").arg(kept(&format!("{version}.json.xz")))))
}

fn unpack(version: &str, directory: &Path, members: &[&str]) {
    let tar = kept(&format!("{version}.tar.xz"));
    output(Command::new("tar").arg("-xJf").arg(tar).arg("-C").arg(directory).args(members));
}

fn scan(cluster: &TestCluster) -> Vec<Value> {
    json_lines(&output(cluster.client(CLIENT).args(["scan", "", "-o", "json"])))
}

/// Starts server 3 only after the others serve.
fn start_with_a_server_down(cluster: &mut TestCluster) {
    cluster.start_meta().expect("the binary starts");
    cluster.start_each_server([1, 2]);
    cluster.run_ok(CLIENT, &["--timeout", "2m", "count", ""]);
    cluster.start_server(ServerId(3)).expect("the binary starts");
}

/// Starts a cluster on the state of `version`, and verifies the version's backup.
fn open(version: &str, settings: &[&str]) -> TestCluster {
    let plan = ClusterSpec { name: "kept".to_owned(), ..unspawned(3, 16, settings) };
    let mut cluster = TestCluster::create(&plan);
    let directory = cluster.directory().to_owned();
    unpack(version, &directory, &["state", "backup"]);
    start_with_a_server_down(&mut cluster);
    until_healthy(&client(&cluster));
    output(cluster.client(ADMIN).args(["admin", "verify-backup"]).arg(directory.join("backup")));
    cluster
}

/// Like `open`, and checks all keys of a version of format 1.
fn open_and_verify(version: &str, settings: &[&str]) -> TestCluster {
    let cluster = open(version, settings);
    assert_same(&scan(&cluster), &expected(version));
    cluster
}

/// The remaining TTL of each of `keys`, in whole days.
fn ttl_days(cluster: &TestCluster, keys: &[&str]) -> Vec<Option<u64>> {
    let session = client(cluster).session();
    let days = |key: &&str| {
        let stat = served(session.stat(key.to_string()));
        stat.expires_in.map(|it| it.as_secs() / 86_400)
    };
    keys.iter().map(days).collect()
}

/// Writes to every key set, and restarts the cluster. All keys keep their revisions, and
/// `expiring` their TTLs.
fn write_and_verify(cluster: &mut TestCluster, expiring: &[&str]) {
    let (keys, before) = (scan(cluster), ttl_days(cluster, expiring));
    assert!(before.iter().all(Option::is_some), "{before:?}");
    let status = json_lines(&output(cluster.client(CLIENT).args(["status", "-o", "json"])));
    assert_eq!(status[0]["format"]["version"], 3);
    // These are the first system rows next to the released version's keys.
    let session = client(cluster).session();
    let mut transaction = session.transaction();
    for number in 0..200 {
        let put = transaction.put(format!("~new/{number}"), "1", Ttl::Milliseconds(3_600_000));
        served(put);
    }
    let commit = served(transaction.commit());
    assert!(matches!(commit, Commit::Done { .. }), "{commit:?}");

    cluster.kill_all().expect("the processes run");
    cluster.start_until_healthy();
    let is_new = |it: &Value| it["key"].as_str().is_some_and(|key| key.starts_with("~new/"));
    let (new, old): (Vec<Value>, Vec<Value>) = scan(cluster).into_iter().partition(is_new);
    assert_same(&old, &keys);
    assert_eq!(new.len(), 200);
    for (after, before) in ttl_days(cluster, expiring).into_iter().zip(before) {
        let is_kept = after.zip(before).is_some_and(|(after, before)| before.abs_diff(after) <= 1);
        assert!(is_kept, "{after:?}");
    }
}

/// Restores `source` into an empty cluster, and compares its keys and values with `expected`.
fn assert_restores(source: &Path, options: &[&str], expected: &[Value]) {
    let target = small_cluster(4);
    output(target.client(ADMIN).args(["admin", "restore"]).arg(source).args(options));
    let content = |records: &[Value]| -> Vec<Value> {
        records.iter().map(|it| json!([it["key"], it["value"]])).collect()
    };
    assert_same(&content(&scan(&target)), &content(expected));
    let session = client(&target).session();
    for key in ["year/1", "lease/worker", "leased/a"] {
        assert!(served(session.measure(key)).expires_in.is_some(), "{key}");
    }
}

#[test]
fn state_stored_by_5dd34ea_takes_new_writes_without_loss() {
    let mut cluster = open_and_verify("5dd34ea", &["checkpoint_log = \"1MiB\""]);
    write_and_verify(&mut cluster, &["forever-lock"]);
    let session = client(&cluster).session();
    let lock = block_on(session.try_lock("forever-lock", "another", Duration::from_secs(60)));
    assert!(lock.expect("the cluster serves").is_none(), "the lock is still held");
}

#[test]
fn state_stored_by_d42ed80_takes_new_writes_without_loss() {
    let mut cluster = open_and_verify("d42ed80", D42ED80_SETTINGS);
    write_and_verify(&mut cluster, &["year/1", "lease/worker", "leased/a", "leased/b"]);
    let session = client(&cluster).session();
    let lease = served(session.lease("worker"));
    let mut lease = lease.expect("the lease exists");
    assert!(lease.keys().eq(["leased/a", "leased/b"]));
    assert!(served(lease.keep_alive()));
    served(lease.revoke());
    assert!(output(cluster.client(CLIENT).args(["scan", "lease"])).is_empty());
}

#[test]
fn the_backup_and_the_archive_of_d42ed80_restore_completely() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    unpack("d42ed80", directory.path(), &["backup", "archive"]);
    for source in ["backup", "archive"] {
        assert_restores(&directory.path().join(source), &[], &expected("d42ed80"));
    }
}

#[test]
fn state_stored_by_d42ed80_opens_without_loss_and_its_archive_continues() {
    const LAST_MOMENT: &str = "2026-12-26T06:08:56.272Z";
    let cluster = open_and_verify("d42ed80", D42ED80_SETTINGS);
    unpack("d42ed80", cluster.directory(), &["archive"]);
    let archive = cluster.directory().join("archive");
    // A segment of format 1 has no room for system rows, so a new one starts.
    let archiver = archiving_until(&cluster, &archive, "000002");
    let verify = || verified_ranges(&cluster, &archive);
    cluster.run_ok(CLIENT, &["put", "after the upgrade", "1"]);
    stop_cleanly(archiver);
    let [old, new] = &verify()[..] else { panic!("two ranges") };
    assert_eq!(old["from"], "2026-12-26T06:08:32.146Z");
    assert_eq!((&old["changes"], &old["to"]), (&json!(891), &json!(LAST_MOMENT)));
    assert_eq!(new["end"], "closed");
    assert_restores(&archive, &[], &scan(&cluster));
    assert_restores(&archive, &["--at", LAST_MOMENT], &expected("d42ed80"));
}

/// All keys and collections of all databases, with the fields that 0.1.2 exported.
fn export(cluster: &TestCluster) -> Vec<Value> {
    const FIELDS: [&str; 9] =
        ["key", "key_hex", "value", "value_hex", "type", "elements", "part", "more", "revision"];
    let mut records = json_lines(
        cluster.run_ok(CLIENT, &["--timeout", "60s", "export", "-o", "json"]).as_bytes(),
    );
    let objects = records.iter_mut().filter_map(Value::as_object_mut);
    objects.for_each(|it| it.retain(|field, _| FIELDS.contains(&field.as_str())));
    records
}

/// Removes what a restore changes: revisions, the order within hashes and sets, and the division
/// of a large collection into records.
fn content(parts: Vec<Value>) -> Vec<Value> {
    let mut records: Vec<Value> = Vec::new();
    for mut part in parts {
        if let Some(mut start) = records.pop_if(|it| it["more"] == true) {
            let elements = start["elements"].as_array_mut().expect("a collection has elements");
            elements.append(part["elements"].as_array_mut().expect("so has its next part"));
            part["elements"] = start["elements"].take();
        }
        records.push(part);
    }
    for record in &mut records {
        record["revision"] = Value::Null;
        record["part"] = Value::Null;
        if record["type"] == "hash" || record["type"] == "set" {
            let elements = record["elements"].as_array_mut().expect("a collection has elements");
            elements.sort_by_cached_key(Value::to_string);
        }
    }
    records
}

/// The keys with a TTL have it, and the lease has its key.
fn assert_expirations_of_43ec37f3(cluster: &TestCluster) {
    assert!(ttl_days(cluster, &["ttl:0", "ttl:16"]).iter().all(|it| it > &Some(365)));
    let lease = served(client(cluster).session().lease("worker"));
    assert!(lease.expect("the lease exists").keys().eq(["svc/1"]));
}

fn assert_restores_43ec37f3(source: &Path, options: &[&str], expected: Vec<Value>) {
    let target = small_cluster(4);
    output(target.client(ADMIN).args(["admin", "restore"]).arg(source).args(options));
    assert_same(&content(export(&target)), &content(expected));
    assert_expirations_of_43ec37f3(&target);
}

#[test]
fn the_backup_and_the_archive_of_43ec37f3_restore_completely() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    unpack("43ec37f3", directory.path(), &["backup", "archive"]);
    for source in ["backup", "archive"] {
        assert_restores_43ec37f3(&directory.path().join(source), &[], expected("43ec37f3"));
    }
}

#[test]
fn state_stored_by_43ec37f3_opens_without_loss_and_its_archive_continues() {
    let cluster = open("43ec37f3", D42ED80_SETTINGS);
    assert_same(&export(&cluster), &expected("43ec37f3"));
    assert_expirations_of_43ec37f3(&cluster);
    unpack("43ec37f3", cluster.directory(), &["archive"]);
    let archive = cluster.directory().join("archive");
    let verify = || verified_ranges(&cluster, &archive);
    let before = verify().remove(0);
    // Nothing was written since its last checkpoint, so the segment continues without a gap.
    let archiver = archiving_until(&cluster, &archive, "000001");
    wait::until("a new checkpoint", Duration::from_secs(60), || {
        let ranges = verify();
        if ranges[0]["to"] != before["to"] { Ok(()) } else { Err(format!("{ranges:?}")) }
    });
    cluster.run_ok(CLIENT, &["put", "after the upgrade", "1"]);
    stop_cleanly(archiver);
    let ranges = verify();
    assert_eq!((ranges.len(), &ranges[0]["from"]), (1, &before["from"]));
    assert_restores_43ec37f3(&archive, &[], export(&cluster));
    let last_moment = ["--at", before["to"].as_str().expect("a time")];
    assert_restores_43ec37f3(&archive, &last_moment, expected("43ec37f3"));
}

/// The data of 86ef5544 has long keys and paged values.
const LIMITS_OF_86EF5544: &str =
    "[limits]\nkey_bytes_max = '63KiB'\nvalue_bytes_max = '64MiB'\ninline_bytes_max = '1MiB'";

/// Compares all records, with their TTLs, and uses the lease and the function library.
fn assert_has_86ef5544(cluster: &TestCluster, normalize: fn(Vec<Value>) -> Vec<Value>) {
    let without_time = |mut records: Vec<Value>| {
        let ttls = records.iter_mut().filter_map(|record| record.get_mut("ttl_ms"));
        ttls.for_each(|ttl| *ttl = json!(ttl.as_u64() > Some(365 * 86_400_000)));
        normalize(records)
    };
    let mut export = cluster.client(CLIENT);
    let found = json_lines(&output(export.args(["--timeout", "120s", "export", "-o", "json"])));
    assert_same(&without_time(found), &without_time(expected("86ef5544")));
    let lease = served(client(cluster).session().lease("worker"));
    assert!(lease.expect("the lease exists").keys().eq(["svc/1"]));
    let sidecar = Sidecar::start(cluster, &["--timeout", "60s"]);
    assert_eq!(sidecar.connect().ask(&["FCALL", "twice", "0", "21"]), OwnedFrame::Integer(42));
}

#[test]
fn state_stored_by_86ef5544_opens_without_loss_and_its_archive_continues() {
    let rules = "[[keys]]\nprefix = 'cache/'\nack = 'primary'\n\
                 [access]\napp = { write = [''], stored = '1GiB' }\n\
                 [[cache]]\nprefix = 'page:'\nsize = '100MiB'";
    let settings = [D42ED80_SETTINGS, &[LIMITS_OF_86EF5544, rules]].concat();
    let plan = ClusterSpec { name: "kept".to_owned(), standbys: 2, ..unspawned(3, 16, &settings) };
    let mut cluster = TestCluster::create(&plan);
    unpack("86ef5544", cluster.directory(), &["state", "archive"]);
    cluster.start_all().expect("the binary starts");
    for standby in [2, 3] {
        cluster.start_metaserver(standby, None).expect("the binary starts");
    }
    until_healthy(&client(&cluster));
    assert_has_86ef5544(&cluster, |records| records);

    // The segment continues, unless the servers no longer have the changes since its checkpoint.
    let archive = cluster.directory().join("archive");
    let before = verified_ranges(&cluster, &archive).pop().expect("a segment");
    let archiver = archiving(&cluster, &archive, &["--full-every", "100y", "--keep", "100y"]);
    cluster.run_ok(CLIENT, &["put", "after the upgrade", &"compressible".repeat(100)]);
    wait::until("a new checkpoint", Duration::from_secs(120), || {
        let ranges = verified_ranges(&cluster, &archive);
        if ranges.last().is_some_and(|it| it["to"] != before["to"]) {
            Ok(())
        } else {
            Err(format!("{ranges:?}"))
        }
    });
    stop_cleanly(archiver);
    assert!(verified_ranges(&cluster, &archive).iter().any(|it| it["from"] == before["from"]));
    let restore = ["admin", "restore", path_text(&archive), "--prefix", "after the upgrade"];
    cluster.run_ok(CLIENT, &["delete", "after the upgrade"]);
    cluster.run_ok(ADMIN, &restore);
    assert!(cluster.run_ok(CLIENT, &["get", "after the upgrade"]).contains("compressible"));
}

fn assert_restores_86ef5544(source: &str) {
    let settings = vec![LIMITS_OF_86EF5544.to_owned()];
    let plan = ClusterSpec { settings, ..one_server(4) };
    let target = TestCluster::start(&plan);
    unpack("86ef5544", target.directory(), &[source]);
    until_healthy(&client(&target));
    let source = target.directory().join(source);
    target.run_ok(ADMIN, &["--timeout", "120s", "admin", "restore", path_text(&source)]);
    assert_has_86ef5544(&target, content);
}

#[test]
fn the_backup_of_86ef5544_restores_completely() {
    assert_restores_86ef5544("backup");
}

#[test]
fn the_archive_of_86ef5544_restores_completely() {
    assert_restores_86ef5544("archive");
}
