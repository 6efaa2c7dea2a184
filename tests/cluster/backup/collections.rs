//! Collections in backups, archives, imports and exports.
//!
//! Goal: collections of every type, with pages, arrive complete in another cluster, also after a
//! restore that was killed, or while they change. A failed or interrupted command leaves no
//! incomplete key, and nothing is written from a file with unsupported data.
//! Method: import a file that Valkey wrote, move the data, and compare the exports of both sides.

use std::fs::{self, File};
use std::process::Command;

use redis_protocol::resp2::types::OwnedFrame;
use rustix::process::Signal;
use serde_json::{Value, json};
use tandem_local::ADMIN;

use super::archive::{archiving_until, stop_cleanly};
use super::full_backups::{assert_fails, done, run};
use crate::cluster::harness::background::Background;
use crate::cluster::harness::sidecar::Sidecar;
use crate::cluster::harness::{
    BINARY, RECOVERY_TIMEOUT, TestCluster, client, one_server, path_text, served, small_cluster,
    stored_value, wait,
};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/backup/import/rdb/fixtures");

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
    assert_eq!(done(cluster, &["import", path_text(&path)])["done"], 1);
}

pub(super) fn export(cluster: &TestCluster) -> String {
    cluster.run_ok(ADMIN, &["-o", "json", "--timeout", "20s", "export"])
}

/// The lines of an export, without their revisions and the lengths of their TTLs.
pub(super) fn content(cluster: &TestCluster) -> Vec<Value> {
    let parse = |line| {
        let mut line: Value = serde_json::from_str(line).expect("a line is JSON");
        line["revision"] = Value::Null;
        line["ttl_ms"] = line["ttl_ms"].is_u64().into();
        line
    };
    export(cluster).lines().map(parse).collect()
}

#[test]
fn collections_are_restored_into_other_key_sets() {
    let source = small_cluster(4);
    let [backup, archive, again] =
        ["backup", "archive", "again"].map(|it| source.directory().join(it));
    import_fixture(&source);
    let archiver = archiving_until(&source, &archive, "000001");
    import_large(&source);
    done(&source, &["admin", "backup", path_text(&backup)]);
    let backed_up = content(&source);
    let sidecar = Sidecar::start(&source, &["--timeout", "30s"]);
    let changes = ["LTRIM list 90 150", "HSET hash f1 new", "DEL set", "XADD stream 300-1 a b"];
    let replies = sidecar.connect().pipeline(&changes);
    assert!(!replies.iter().any(|it| matches!(it, OwnedFrame::Error(_))), "{replies:?}");
    stop_cleanly(archiver);

    let (target, target_client) = TestCluster::start_with_client(&one_server(7));
    let restore = ["admin", "restore", path_text(&backup)];
    let session = target_client.session().with_timeout(RECOVERY_TIMEOUT);
    let large = || served(session.describe("large"));
    for signal in [Signal::TERM, Signal::KILL] {
        // The rate allows one write every four minutes.
        let mut slow = target.client("ops");
        slow.args(restore).args(["--timeout", "20s", "--prefix", "large", "--rate", "1KiB"]);
        let mut slow = Background::start(&mut slow);
        let found = wait::until("an incomplete collection", RECOVERY_TIMEOUT, || {
            large().ok_or_else(|| slow.stderr.text())
        });
        assert!(found.length < 300 && found.expires_in.is_some(), "{found:?}");
        slow.signal(signal);
        if slow.exit_code().is_some() {
            slow.stderr.until("\"large\" was incomplete, and has been deleted");
        }
        assert_eq!(large().is_some(), signal == Signal::KILL);
    }
    assert_eq!(run(&target, &restore).0, 5);
    let over = [&restore[..], &["--over"]].concat();
    let counts = done(&target, &over);
    assert_eq!(counts["created"]["keys"], FIXTURE_KEYS);
    assert_eq!(counts["overwritten"]["keys"], 1);
    assert!(content(&target) == backed_up);
    // These two have their TTLs.
    assert_eq!(done(&target, &over)["unchanged"]["keys"], 2);

    let in_database = [&over[..], &["--prefix", "queue"]].concat();
    assert_fails(&target, &in_database, 1, "use --database 1");
    assert_eq!(done(&target, &[&in_database[..], &["--database", "1"]].concat())["keys"], 1);

    done(&target, &["admin", "backup", path_text(&again)]);
    let digest =
        |path| done(&target, &["admin", "verify-backup", path_text(path)])["digest"].clone();
    assert_eq!(digest(&backup), digest(&again));

    done(&target, &["delete", "set"]);
    let counts = done(&target, &["admin", "restore", path_text(&archive), "--over"]);
    assert_eq!(counts["skipped_keys"], json!([{ "key": "hash", "reason": "has_ttl" }]));
    done(&target, &["admin", "restore", path_text(&archive), "--over-ttl"]);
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
    done(&source, &["import", path_text(&path)]);
    done(&source, &["admin", "backup", path_text(&last)]);
    let verified = done(&source, &["admin", "verify-backup", path_text(&last)]);
    assert_eq!(verified["keys"], FIXTURE_KEYS + 701);
}

#[test]
fn an_rdb_file_is_imported_and_its_export_is_imported_again() {
    let cluster = small_cluster(4);
    let unsupported = format!("{FIXTURES}/unsupported.rdb");
    assert_fails(&cluster, &["import", &unsupported], 2, "\"high\" in database 16");
    assert_eq!(done(&cluster, &["count"])["keys"], 0);

    import_fixture(&cluster);
    import_large(&cluster);
    let sidecar = Sidecar::start(&cluster, &["--timeout", "30s"]);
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
    assert_eq!(done(&cluster, &["import", path_text(&path)])["done"], FIXTURE_KEYS + 1);
    assert!(content(&cluster) == before);

    let as_text = |argument: &str| cluster.run(ADMIN, &["--timeout", "20s", "export", argument]);
    assert!(as_text("h").assert_code(2).stderr.contains("\"hash\""));
    assert_eq!(as_text("--strings-only").stdout.lines().count(), 1);
    let counts = done(&cluster, &["import", &unsupported, "--skip-unsupported"]);
    assert_eq!(counts, json!({ "done": 7, "not_done": 0, "unknown": 0, "skipped": 1 }));
    assert!(matches!(redis.ask(&["FUNCTION", "LIST"]), OwnedFrame::Array(all) if all.len() == 1));
    assert_eq!(
        redis.pipeline(&["PFADD visitors b", "PFCOUNT visitors"])[1],
        OwnedFrame::Integer(2)
    );
}

#[test]
fn ttls_are_exported_as_json_and_other_formats_warn() {
    const CENTURY_MS: u64 = 3_155_760_000_000;
    let cluster = small_cluster(4);
    import_large(&cluster);
    let sidecar = Sidecar::start(&cluster, &["--timeout", "30s"]);
    let mut redis = sidecar.connect();
    let long = format!("SET long v PX {CENTURY_MS}");
    redis.pipeline(&[
        "SET hour v EX 3600",
        &long,
        "SET kept v",
        "RPUSH list a",
        "EXPIRE list 3600",
    ]);
    let path = cluster.directory().join("export.jsonl");
    fs::write(&path, export(&cluster)).expect("the directory is writable");
    assert_eq!(redis.pipeline(&["DEL hour long kept list large"]), [OwnedFrame::Integer(5)]);
    assert_eq!(done(&cluster, &["import", path_text(&path)])["done"], 5);
    for key in ["hour", "list", "large"] {
        assert!(matches!(redis.ask(&["TTL", key]), OwnedFrame::Integer(3_000..=3_600)), "{key}");
    }
    assert!(matches!(redis.ask(&["TTL", "long"]), OwnedFrame::Integer(3_000_000_000..)));
    assert_eq!(redis.ask(&["TTL", "kept"]), OwnedFrame::Integer(-1));

    for (key, warns) in [("hour", true), ("kept", false)] {
        let output = cluster.run(ADMIN, &["--timeout", "20s", "export", key]);
        assert_eq!(output.stdout, format!("{key}\tv\n"));
        let errors = output.stderr;
        assert_eq!(errors.contains("only -o json includes TTLs"), warns, "{errors}");
    }
}

#[test]
fn a_failed_or_interrupted_import_leaves_no_incomplete_key() {
    const LIMIT: &str = "value_bytes_max = 2000";
    const LENGTH: usize = 3_000;
    let mut plan = one_server(1);
    plan.settings.extend(["[limits]", LIMIT].map(str::to_owned));
    let (cluster, client) = TestCluster::start_with_client(&plan);
    let session = client.session().with_timeout(RECOVERY_TIMEOUT);
    // The importing client has a higher limit than the server.
    let own = cluster.config_text();
    let config = cluster.config().path().with_file_name("generous.toml");
    fs::write(&config, own.replace(LIMIT, "value_bytes_max = 1048576")).expect("it is writable");
    let import = |length: usize, last_bytes: usize| {
        let mut elements = vec!["x".repeat(1_000); length - 1];
        elements.push("x".repeat(last_bytes));
        let line = json!({ "key": "list", "type": "list", "elements": elements, "ttl": 3_600 });
        let path = cluster.directory().join("list.jsonl");
        fs::write(&path, line.to_string()).expect("the directory is writable");
        let mut command = Command::new(BINARY);
        command.args(["--config", path_text(&config), "--as", "ops", "--timeout", "30s"]);
        Background::start(command.args(["import", path_text(&path)]))
    };

    served(session.put("list", "old"));
    // The long element is in the only write, and in the second write.
    for length in [1, 300] {
        let mut refused = import(length, 3_000);
        assert_eq!(refused.exit_code(), Some(5), "{}", refused.stderr.text());
        refused.stderr.until("too large");
        assert_eq!(stored_value(&session, "list"), Some("old".into()));
    }

    served(session.delete("list"));
    let list = || served(session.describe("list"));
    let mut interrupted = import(LENGTH, 1);
    let first = wait::until("the first write", 2 * RECOVERY_TIMEOUT, || {
        list().ok_or_else(|| interrupted.stderr.text())
    });
    assert!(first.expires_in.is_some(), "{first:?}");
    interrupted.signal(Signal::TERM);
    let code = interrupted.exit_code();
    // The signal may have arrived after the last write.
    if let Some(found) = list() {
        assert_eq!(found.length, LENGTH as u64);
    } else {
        assert_eq!(code, Some(143));
        interrupted.stderr.until("\"list\" was incomplete, and has been deleted");
    }
}

#[test]
fn a_busy_queue_is_exported_as_of_one_moment() {
    // Reading so many pages takes much longer than a write.
    const LENGTH: usize = 50_000;
    let job = |number: usize| format!("{number:0200}");
    let cluster = small_cluster(4);
    let client = client(&cluster);
    let queue = client.session().with_timeout(RECOVERY_TIMEOUT).list("queue");
    for first in (0..LENGTH).step_by(5_000) {
        served(queue.push_back((first..first + 5_000).map(job)));
    }
    let path = cluster.directory().join("export.jsonl");
    let mut command = cluster.client("ops");
    command.args(["-o", "json", "--timeout", "120s", "export"]);
    command.stdout(File::create(&path).expect("the directory is writable"));
    let mut export = command.spawn().expect("the binary runs");
    let mut next = LENGTH;
    while export.try_wait().expect("it is a child").is_none() {
        served(queue.push_back([job(next)]));
        served(queue.pop_front());
        next += 1;
    }
    assert!(export.wait().expect("it has exited").success());

    let mut jobs: Vec<usize> = Vec::new();
    for line in fs::read_to_string(&path).expect("it is text").lines() {
        let line: Value = serde_json::from_str(line).expect("a line is JSON");
        for job in line["elements"].as_array().expect("a list has elements") {
            jobs.push(job.as_str().and_then(|it| it.parse().ok()).expect("a job is a number"));
        }
    }
    assert!((LENGTH..=LENGTH + 1).contains(&jobs.len()), "{} jobs", jobs.len());
    assert!(jobs.is_sorted_by(|one, next| one + 1 == *next));
}
