//! Data that released versions stored.
//!
//! Goal: every later version opens it without loss.
//! Method: start a cluster on the files of a released version, and read all data. `tests/kept` has
//! the state of a metaserver and three durable servers after a graceful stop, a backup, and for
//! d42ed80 an archive. `tests/kept/VERSION.json.xz` lists the keys as that version printed them.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};
use tandem::client::block_on;
use tandem_local::{ADMIN, CLIENT, ClusterSpec};

use crate::cluster::backup::archive::{archiving_until, small_cluster, stop};
use crate::cluster::harness::{TestCluster, client, until_healthy, wait};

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

/// Starts a cluster on the state of `version`, and checks all its keys and the version's backup.
fn open_and_verify(version: &str, settings: &[&str]) -> TestCluster {
    let settings = settings.iter().map(|&it| it.to_owned()).collect();
    let plan = ClusterSpec { name: "kept".to_owned(), settings, ..ClusterSpec::default() };
    let mut cluster = TestCluster::create(&plan);
    let directory = cluster.directory().to_owned();
    unpack(version, &directory, &["state", "backup"]);
    cluster.start_all().expect("the binary starts");
    until_healthy(&client(&cluster));
    assert_same(&scan(&cluster), &expected(version));
    output(cluster.client(ADMIN).args(["admin", "verify-backup"]).arg(directory.join("backup")));
    cluster
}

/// Restores `source` into an empty cluster, and compares its keys and values with `expected`.
fn assert_restores(source: &Path, options: &[&str], expected: &[Value]) {
    let target = small_cluster();
    output(target.client(ADMIN).args(["admin", "restore"]).arg(source).args(options));
    let content = |records: &[Value]| -> Vec<Value> {
        records.iter().map(|it| json!([it["key"], it["value"]])).collect()
    };
    assert_same(&content(&scan(&target)), &content(expected));
    let session = client(&target).session();
    for key in ["year/1", "lease/worker", "leased/a"] {
        assert!(
            block_on(session.measure(key)).expect("the cluster serves").expires_in.is_some(),
            "{key}"
        );
    }
}

#[test]
fn state_stored_by_5dd34ea_opens_without_loss() {
    open_and_verify("5dd34ea", &["checkpoint_log = \"1MiB\""]);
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
    let cluster = open_and_verify("d42ed80", &["checkpoint_log = \"256KiB\"", "hash_tags = true"]);
    unpack("d42ed80", cluster.directory(), &["archive"]);
    let archive = cluster.directory().join("archive");
    // Nothing was written since its last checkpoint, so the segment continues without a gap.
    let archiver = archiving_until(&cluster, &archive, "000001");
    let verify = || {
        let mut command = cluster.client(ADMIN);
        json_lines(&output(command.args(["admin", "verify-backup", "-o", "json"]).arg(&archive)))
    };
    wait::until("a new checkpoint", Duration::from_secs(60), || {
        let ranges = verify();
        if ranges[0]["to"] != LAST_MOMENT { Ok(()) } else { Err(format!("{ranges:?}")) }
    });
    output(cluster.client(CLIENT).args(["put", "after the upgrade", "1"]));
    let (code, log) = stop(archiver);
    assert_eq!(code, Some(0), "{log}");
    let first = &verify()[0];
    assert_eq!(first["from"], "2026-12-26T06:08:32.146Z");
    assert_eq!((&first["changes"], &first["end"]), (&json!(892), &json!("closed")));
    assert_restores(&archive, &[], &scan(&cluster));
}
