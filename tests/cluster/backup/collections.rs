//! Collections in backups, archives, imports and exports.
//!
//! Goal: collections of every type, with pages, arrive complete in another cluster, also after a
//! restore that was killed, and nothing is written from a file with unsupported data.
//! Method: import a file that Valkey wrote, move the data, and compare the exports of both sides.

use std::fs;
use std::process::Stdio;

use redis_protocol::resp2::types::OwnedFrame;
use serde_json::{Value, json};
use tandem_local::ClusterSpec;

use super::archive::{archiving_until, small_cluster, stop};
use super::full_backups::{done, run, text};
use crate::cluster::harness::sidecar::Sidecar;
use crate::cluster::harness::{RECOVERY_TIMEOUT, TestCluster, client, until_healthy, wait};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/cli/import/rdb/fixtures");

/// The number of keys in `paged.rdb`.
const FIXTURE_KEYS: usize = 7;

fn import_fixture(cluster: &TestCluster) {
    assert_eq!(done(cluster, &["import", &format!("{FIXTURES}/paged.rdb")])["done"], FIXTURE_KEYS);
}

/// Imports a sorted set with a TTL, which needs three writes.
fn import_large(cluster: &TestCluster) {
    let member = |number| json!([format!("{number:01000}"), number]);
    let elements: Vec<Value> = (0..300).map(member).collect();
    let path = cluster.directory().join("large.jsonl");
    let line = json!({ "key": "large", "type": "zset", "elements": elements, "ttl": 3_600 });
    fs::write(&path, line.to_string()).expect("the directory is writable");
    assert_eq!(done(cluster, &["import", text(&path)])["done"], 1);
}

fn export(cluster: &TestCluster) -> String {
    let arguments = ["-o", "json", "--timeout", "20s", "export"];
    let output = cluster.client("ops").args(arguments).output().expect("the binary runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("JSON is text")
}

/// The lines of an export, without their revisions.
fn content(cluster: &TestCluster) -> Vec<Value> {
    let parse = |line| {
        let mut line: Value = serde_json::from_str(line).expect("a line is JSON");
        line["revision"] = Value::Null;
        line
    };
    export(cluster).lines().map(parse).collect()
}

#[test]
fn collections_are_restored_into_other_key_sets() {
    let source = small_cluster();
    let [backup, archive, again] =
        ["backup", "archive", "again"].map(|it| source.directory().join(it));
    import_fixture(&source);
    let archiver = archiving_until(&source, &archive, "000001");
    import_large(&source);
    done(&source, &["admin", "backup", text(&backup)]);
    let backed_up = content(&source);
    let sidecar = Sidecar::start(&source, &[]);
    let changes = ["LTRIM list 90 150", "HSET hash f1 new", "DEL set", "XADD stream 300-1 a b"];
    let replies = sidecar.connect().pipeline(&changes);
    assert!(!replies.iter().any(|it| matches!(it, OwnedFrame::Error(_))), "{replies:?}");
    assert_eq!(stop(archiver).0, Some(0));

    let plan = ClusterSpec { servers: 1, replicas: 1, key_sets: 7, ..ClusterSpec::default() };
    let target = TestCluster::start(&plan);
    until_healthy(&client(&target));
    let restore = ["admin", "restore", text(&backup)];
    // The rate allows one write every five seconds.
    let mut slow = target.client("ops");
    slow.args(restore).args(["--prefix", "large", "--rate", "50KiB"]).stderr(Stdio::null());
    let mut slow = slow.spawn().expect("the binary runs");
    wait::until("an incomplete collection", RECOVERY_TIMEOUT, || {
        let count = done(&target, &["count"]);
        if count["keys"] == 1 { Ok(()) } else { Err(count.to_string()) }
    });
    slow.kill().and_then(|()| slow.wait()).expect("the process was running");
    assert_eq!(run(&target, &restore).0, 5);
    let over = [&restore[..], &["--over"]].concat();
    let counts = done(&target, &over);
    assert_eq!(
        (&counts["created"]["keys"], &counts["overwritten"]["keys"]),
        (&json!(FIXTURE_KEYS), &json!(1))
    );
    assert!(content(&target) == backed_up);
    // These two have their TTLs.
    assert_eq!(done(&target, &over)["unchanged"]["keys"], 2);

    done(&target, &["admin", "backup", text(&again)]);
    let digest = |path| done(&target, &["admin", "verify-backup", text(path)])["digest"].clone();
    assert_eq!(digest(&backup), digest(&again));

    done(&target, &["delete", "set"]);
    let counts = done(&target, &["admin", "restore", text(&archive), "--over"]);
    assert_eq!(counts["skipped_keys"], json!([{ "key": "hash", "reason": "has_ttl" }]));
    done(&target, &["admin", "restore", text(&archive), "--over-ttl"]);
    assert!(content(&target) == content(&source));

    // Database 1 is one key set. Its index rows, which precede its pages, fill a page of the scan.
    let line = |key: String, field: &str, value: Value| {
        let key = format!("\0tandem{{db1}}/{key}");
        json!({ "key": key, "type": "list", field: value, "ttl": 3_600 })
    };
    let expiring = (0..700).map(|number| line(format!("{number:0900}"), "value", json!("")));
    let lines = expiring.chain([line("paged".to_owned(), "elements", (0..100).collect())]);
    let (path, last) = (source.directory().join("more.jsonl"), source.directory().join("last"));
    fs::write(&path, lines.map(|it| it.to_string()).collect::<String>()).expect("it is writable");
    done(&source, &["import", text(&path)]);
    done(&source, &["admin", "backup", text(&last)]);
    assert_eq!(done(&source, &["admin", "verify-backup", text(&last)])["keys"], FIXTURE_KEYS + 701);
}

#[test]
fn an_rdb_file_is_imported_and_its_export_is_imported_again() {
    let cluster = small_cluster();
    let unsupported = format!("{FIXTURES}/unsupported.rdb");
    let (code, _, errors) = run(&cluster, &["import", &unsupported]);
    assert!(code == 2 && errors.contains("\"visitors\" in database 0"), "{errors}");
    assert_eq!(done(&cluster, &["count"])["keys"], 0);

    import_fixture(&cluster);
    import_large(&cluster);
    let sidecar = Sidecar::start(&cluster, &[]);
    let mut redis = sidecar.connect();
    let commands = [
        "LLEN list",
        "HLEN hash",
        "SCARD set",
        "ZRANK zset m200",
        "XLEN stream",
        "XACK stream group 50-1 51-1",
    ];
    assert_eq!(redis.pipeline(&commands), [200, 200, 200, 199, 200, 1].map(OwnedFrame::Integer));
    assert!(matches!(redis.ask(&["TTL", "hash"]), OwnedFrame::Integer(1_000_000..)));
    assert_eq!(redis.pipeline(&["SELECT 1", "LLEN queue"])[1], OwnedFrame::Integer(1));

    let (before, path) = (content(&cluster), cluster.directory().join("export.jsonl"));
    fs::write(&path, export(&cluster)).expect("the directory is writable");
    redis.pipeline(&["RPUSH queue more", "SELECT 0", "DEL stream large", "SET list string"]);
    assert_eq!(done(&cluster, &["import", text(&path)])["done"], FIXTURE_KEYS + 1);
    assert!(content(&cluster) == before);

    let as_text = |options: &[&str]| {
        cluster.client("ops").arg("export").args(options).output().expect("the binary runs")
    };
    let refused = as_text(&["h"]);
    assert!(
        refused.status.code() == Some(2)
            && String::from_utf8_lossy(&refused.stderr).contains("\"hash\"")
    );
    assert_eq!(String::from_utf8_lossy(&as_text(&["--strings-only"]).stdout).lines().count(), 1);
    assert_eq!(done(&cluster, &["import", &unsupported, "--skip-unsupported"])["done"], 3);
}
