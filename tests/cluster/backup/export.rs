//! Offline export of a server's state directory.
//!
//! Goal: every acknowledged value is on one disk per replica, and `export` prints it in the format
//! of `scan`, with its TTL. The directory of a running server is rejected.
//! Method: kill all processes of a cluster with frequent checkpoints, and export each server.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use tandem::client::block_on;
use tandem_local::{CLIENT, ClusterSpec, Role};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{BINARY, Finished, TestCluster, one_server, path_text};

const KEYS: usize = 200;

fn export(state: &Path, arguments: &[&str]) -> Finished {
    let mut command = Command::new(BINARY);
    command.args(["--role", "server", "export", "--state"]).arg(state).args(arguments);
    Finished::run(command.stdin(Stdio::null()))
}

fn lines(output: &Finished) -> Vec<String> {
    assert!(output.is_success(), "{}", output.stderr);
    output.stdout.lines().map(str::to_owned).collect()
}

#[test]
fn a_state_directory_is_exported_offline() {
    let settings = vec!["checkpoint_log = \"1MiB\"".to_owned()];
    let plan = ClusterSpec { key_sets: 8, settings, ..ClusterSpec::default() };
    let mut cluster = TestCluster::start_healthy(&plan);
    let file = cluster.directory().join("import.tsv");
    let value = "x".repeat(20_000);
    let text: String = (0..KEYS).map(|it| format!("key-{it}\t{it}-{value}\n")).collect();
    std::fs::write(&file, text).expect("the directory is writable");
    cluster.run_ok(CLIENT, &["import", path_text(&file)]);
    let stored = lines(&cluster.run(CLIENT, &["-o", "json", "scan", ""]));
    assert_eq!(stored.len(), KEYS);

    let state = |id| cluster.config().server(id).expect("it is listed").state.clone();
    let disks = (1..=plan.servers).map(|id| state(ServerId(id))).collect::<Vec<_>>();
    let refused = export(&disks[0], &[]);
    assert!(!refused.is_success(), "{refused:?}");
    assert!(refused.stderr.contains("in use by a running server"), "{refused:?}");

    cluster.kill_all().expect("all are killed");
    let mut copies: BTreeMap<String, u16> = BTreeMap::new();
    for disk in &disks {
        for line in lines(&export(disk, &["-o", "json"])) {
            *copies.entry(line).or_default() += 1;
        }
    }
    let expected = stored.into_iter().map(|line| (line, plan.replicas)).collect();
    assert!(copies == expected, "{} lines", copies.len());
    let few = disks.iter().flat_map(|disk| lines(&export(disk, &["key-19"])));
    assert_eq!(few.count(), 11 * usize::from(plan.replicas), "key-19 and key-190 to key-199");
}

#[test]
fn an_export_of_several_directories_has_the_most_recent_replica_of_each_key_set() {
    let plan = ClusterSpec { key_sets: 4, spawn: false, ..ClusterSpec::default() };
    let (mut cluster, client) = TestCluster::start_with_client(&plan);
    let (session, keys) = (client.session(), Vec::from_iter((0..40).map(|it| format!("key-{it}"))));
    let put = |key: &String, value| block_on(session.put(key.clone(), value)).expect("stored");
    for key in &keys {
        put(key, "old");
    }
    cluster.kill(Role::Server(ServerId(2))).expect("it runs");
    for pair in keys.chunks(2) {
        put(&pair[0], "new");
        block_on(session.delete(pair[1].clone())).expect("deleted");
    }
    let stored = lines(&cluster.run(CLIENT, &["scan", ""]));
    cluster.kill_all().expect("all are killed");

    let state = |id| cluster.config().server(ServerId(id)).expect("it is listed").state.clone();
    assert!(lines(&export(&state(2), &[])).iter().any(|it| it.ends_with("old")));
    for order in [[1, 3, 2], [2, 1, 3]] {
        let [first, second, third] = order.map(state);
        let others = ["--state", path_text(&second), "--state", path_text(&third)];
        let output = export(&first, &others);
        assert!(output.stderr.contains("these directories have key sets 0 to 3"), "{output:?}");
        let mut exported = lines(&output);
        exported.sort();
        assert_eq!(exported, stored, "{order:?}");
    }
}

#[test]
fn an_offline_export_has_ttls_but_no_system_rows() {
    const TTL_MS: u64 = 3_600_000;
    let (mut cluster, client) = TestCluster::start_with_client(&one_server(2));
    let (session, ttl) = (client.session(), Duration::from_millis(TTL_MS));
    block_on(async {
        session.put_with_ttl("expiring", "1", ttl).await?;
        session.put_with_ttl("plain", "1", ttl).await?;
        session.put("plain", "2").await
    })
    .unwrap_or_else(|error| panic!("{error}"));
    cluster.kill_all().expect("all are killed");

    let state = &cluster.config().server(ServerId(1)).expect("it is listed").state;
    let ttl_of = |line: &String| {
        let object: serde_json::Value = serde_json::from_str(line).expect("a JSON line");
        (object["key"].as_str().expect("a key").to_owned(), object["ttl_ms"].as_u64())
    };
    let ttls: BTreeMap<_, _> = lines(&export(state, &["-o", "json"])).iter().map(ttl_of).collect();
    assert!(ttls.keys().eq(["expiring", "plain"]) && ttls["plain"].is_none(), "{ttls:?}");
    assert!(ttls["expiring"].is_some_and(|it| it.abs_diff(TTL_MS) < TTL_MS / 2), "{ttls:?}");
    let table = export(state, &["expiring"]);
    assert_eq!(lines(&table), ["expiring\t1"]);
    assert!(table.stderr.contains("omitted the TTLs of 1 keys"));
}
