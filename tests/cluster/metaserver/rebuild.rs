//! Rebuilding the metaserver's lost state from running servers and from the disks of restarted
//! servers.
//!
//! Goal: running servers tolerate a metaserver with an empty state. `rebuild` succeeds only if
//! every member is reachable and has its data; otherwise it names the missing servers and writes
//! nothing. Clients are unaffected, and later failovers work. A metaserver that restarts on the old
//! state makes no decision until it has caught up. An administrator can exclude a server whose disk
//! is also lost, and the other servers restore its replicas.
//! Method: under load, kill the metaserver and remove its state directory.

use std::path::PathBuf;

use serde_json::Value;
use tandem::client::block_on;
use tandem_local::{ClusterSpec, Role, status};
use tandem_metaserver::rebuild::JUMP;
use tandem_protocol::status::Status;
use tandem_protocol::types::ServerId;

use crate::cluster::failover::cluster_crash::assert_no_loss;
use crate::cluster::harness::{
    Finished, RECOVERY_TIMEOUT, TestCluster, busiest, finish_without_failures, start_load,
    until_healthy, until_progress, wait,
};

fn meta_state(cluster: &TestCluster) -> PathBuf {
    cluster.directory().join("state/meta")
}

/// Where the test keeps the lost state.
fn lost_state(cluster: &TestCluster) -> PathBuf {
    cluster.directory().join("state/meta-lost")
}

/// Kills the metaserver and moves its state away.
fn lose_meta(cluster: &mut TestCluster) {
    cluster.kill(Role::Meta).expect("a running metaserver");
    std::fs::rename(meta_state(cluster), lost_state(cluster)).expect("the state directory exists");
}

/// Runs the command; returns exit code and JSON document.
fn rebuild(cluster: &TestCluster, arguments: &[&str]) -> (Option<i32>, Value) {
    let output = Finished::run(&mut cluster.rebuild(&[&["-o", "json"], arguments].concat()));
    println!("{}", output.text());
    (output.code, output.json())
}

/// Waits until at least `count` lines of the logs contain all of `arguments`.
fn until_logged(cluster: &TestCluster, count: usize, arguments: &[&str]) {
    wait::until("a line of the log", RECOVERY_TIMEOUT, || {
        let logs = cluster.all_logs();
        let found = logs.lines().filter(|line| arguments.iter().all(|word| line.contains(word)));
        let found = found.count();
        if found >= count { Ok(()) } else { Err(format!("{found} lines with {arguments:?}")) }
    });
}

fn epochs(status: &Status) -> Vec<u64> {
    let known = status.sets.iter().filter_map(|it| it.configuration.as_ref());
    known.map(|it| it.epoch.0).collect()
}

/// The processes of the servers.
fn servers(cluster: &TestCluster) -> Vec<tandem_local::Process> {
    let mut all = cluster.processes().expect("a list");
    all.retain(|it| it.role != Role::Meta);
    all
}

/// Loses the state under load, starts a metaserver without it, rebuilds, and recovers.
fn check_rebuild(plan: &ClusterSpec) {
    let (mut cluster, client) = TestCluster::start_with_client(plan);
    let before = servers(&cluster);
    let load = start_load(&client, 4, 200);
    lose_meta(&mut cluster);
    // Servers keep their key sets when a metaserver has an empty state.
    cluster.start_meta().expect("the binary starts");
    until_logged(&cluster, 3, &["continuing without this metaserver", "rebuild"]);
    until_logged(&cluster, 1, &["this metaserver's state is empty", "rebuild"]);
    // No server would learn of a change, and the rebuild would discard it.
    let certificate = "ab".repeat(32);
    for change in [
        &["namespace", "create", "shop"][..],
        &["admin", "config", "apply"],
        &["admin", "revoke", "--id", &certificate],
        &["admin", "revoke", "--list"],
        &["admin", "drain", "2"],
        &["admin", "remove", "2"],
        &["admin", "set", "replicas=1"],
    ] {
        let refusal = cluster.run_json(change).assert_code(5).text();
        assert!(refusal.contains("has lost its state"), "{change:?}: {refusal}");
    }
    until_progress(&load, 200);
    cluster.kill(Role::Meta).expect("a running metaserver");
    let (code, printed) = rebuild(&cluster, &[]);
    assert_eq!((code, &printed["rebuilt"]), (Some(0), &Value::Bool(true)), "{printed}");
    assert_eq!(printed["servers"].as_array().map(Vec::len), Some(3), "{printed}");
    let (code, _) = rebuild(&cluster, &[]);
    assert_eq!(code, Some(5), "a rebuild does not overwrite existing state");
    until_progress(&load, 200);
    cluster.start_meta().expect("the binary starts");
    let status = until_healthy(&client);
    assert!(epochs(&status).iter().all(|&epoch| epoch > JUMP), "{status:?}");
    assert_eq!(servers(&cluster), before, "every server lives on");
    until_progress(&load, 200);
    // A later failover works as usual.
    let victim = busiest(&status);
    cluster.kill(Role::Server(victim)).expect("a running server");
    if !plan.spawn {
        cluster.start_server(victim).expect("the binary starts");
    }
    until_progress(&load, 200);
    let status = until_healthy(&client);
    let row = status.servers.iter().find(|it| it.id == victim).expect("it is listed");
    assert!(row.incarnation.0 > JUMP, "{row:?}");
    // A server that started since the rebuild knows that the lost state is older.
    cluster.kill(Role::Meta).expect("a running metaserver");
    let rebuilt = cluster.directory().join("state/meta-rebuilt");
    std::fs::rename(meta_state(&cluster), &rebuilt).expect("the state directory exists");
    std::fs::rename(lost_state(&cluster), meta_state(&cluster)).expect("the lost state");
    let before = servers(&cluster);
    cluster.start_meta().expect("the binary starts");
    until_logged(&cluster, 1, &["this metaserver's state is stale"]);
    until_progress(&load, 400);
    until_logged(&cluster, 1, &["this metaserver's state has caught up"]);
    until_healthy(&client);
    assert_eq!(servers(&cluster), before, "no server obeys the lost state");
    cluster.kill(Role::Meta).expect("a running metaserver");
    std::fs::remove_dir_all(meta_state(&cluster)).expect("the lost state");
    std::fs::rename(&rebuilt, meta_state(&cluster)).expect("the rebuilt state");
    cluster.start_meta().expect("the binary starts");
    until_progress(&load, 200);
    // The rebuilt state is older than the updated one, so it is brought up to date too.
    until_logged(&cluster, 2, &["this metaserver's state has caught up"]);
    until_healthy(&client);
    finish_without_failures(load, &client);
    assert_no_loss(&block_on(status::fetch(&client)).expect("the cluster is up"));
}

#[test]
fn a_lost_state_is_rebuilt_with_spawned_servers() {
    check_rebuild(&ClusterSpec::default());
}

#[test]
fn a_lost_state_is_rebuilt_without_spawned_or_durable_servers() {
    check_rebuild(&ClusterSpec { spawn: false, workers: 2, ..ClusterSpec::in_memory() });
}

#[test]
fn a_rebuild_writes_nothing_while_a_server_is_missing() {
    let plan = ClusterSpec { spawn: false, ..ClusterSpec::default() };
    let (mut cluster, client) = TestCluster::start_with_client(&plan);
    let load = start_load(&client, 2, 100);
    lose_meta(&mut cluster);
    let (away, sets) = (ServerId(2), plan.key_sets);
    cluster.kill(Role::Server(away)).expect("a running server");
    let names = |printed: &Value, reason: &str| {
        let missing = printed["missing"].as_array().cloned().unwrap_or_default();
        assert_eq!(missing.len(), 1, "{printed}");
        assert_eq!(missing[0]["reason"], reason, "{printed}");
        assert_eq!(missing[0]["server"], u64::from(away.0), "{printed}");
        let held_up = missing[0]["key_sets"].as_array().map_or(0, Vec::len);
        assert!(held_up > 0 && held_up < usize::from(sets), "{printed}");
    };
    let (code, printed) = rebuild(&cluster, &["--wait", "12s"]);
    assert_eq!(code, Some(3));
    names(&printed, "silent");
    // The server restarts without its disk.
    let state = cluster.directory().join("state/server-2");
    let kept = cluster.directory().join("state/server-2-kept");
    std::fs::rename(&state, &kept).expect("the state directory exists");
    cluster.start_server(away).expect("the binary starts");
    let (code, printed) = rebuild(&cluster, &[]);
    assert_eq!(code, Some(5));
    names(&printed, "started-anew");
    // With its disk back, the server reports all its replicas.
    cluster.kill(Role::Server(away)).expect("a running server");
    std::fs::remove_dir_all(&state).expect("an empty state");
    std::fs::rename(&kept, &state).expect("the state directory exists");
    cluster.start_server(away).expect("the binary starts");
    let (code, printed) = rebuild(&cluster, &[]);
    assert_eq!((code, &printed["rebuilt"]), (Some(0), &Value::Bool(true)), "{printed}");
    cluster.start_meta().expect("the binary starts");
    until_healthy(&client);
    load.finish(&client).expect("no guarantee is violated");
}

/// After a crash of all processes and the loss of the metaserver's disk, the command starts the
/// servers that the metaserver would spawn.
#[test]
fn a_rebuild_after_a_power_cut_needs_only_the_servers_disks() {
    let (mut cluster, client) =
        TestCluster::start_with_client(&ClusterSpec { workers: 2, ..ClusterSpec::default() });
    let load = start_load(&client, 4, 200);
    cluster.kill_all().expect("the processes run");
    std::fs::remove_dir_all(meta_state(&cluster)).expect("the state directory exists");
    let (code, printed) = rebuild(&cluster, &[]);
    assert_eq!((code, &printed["rebuilt"]), (Some(0), &Value::Bool(true)), "{printed}");
    let started = servers(&cluster);
    assert_eq!(started.len(), 3, "the command has started them");
    cluster.start_meta().expect("the binary starts");
    until_progress(&load, 200);
    until_healthy(&client);
    assert_eq!(servers(&cluster), started, "the metaserver takes them over");
    load.finish(&client).expect("no guarantee is violated");
}

#[test]
fn a_rebuild_can_exclude_a_server_and_restore_its_replicas() {
    let plan = ClusterSpec { spawn: false, servers: 2, ..ClusterSpec::default() };
    let (mut cluster, client) = TestCluster::start_with_client(&plan);
    let load = start_load(&client, 2, 100);
    cluster.kill_all().expect("the processes run");
    std::fs::remove_dir_all(meta_state(&cluster)).expect("the state directory exists");
    std::fs::remove_dir_all(cluster.directory().join("state/server-2"))
        .expect("the state directory exists");
    cluster.start_server(ServerId(1)).expect("the binary starts");
    let (code, printed) = rebuild(&cluster, &["--without", "2"]);
    let sets = usize::from(plan.key_sets);
    assert_eq!(code, Some(0), "{printed}");
    assert_eq!(printed["given_up"].as_array().map(Vec::len), Some(sets), "{printed}");
    cluster.start_meta().expect("the binary starts");
    cluster.start_server(ServerId(2)).expect("the binary starts");
    let arguments = ["admin", "recover", "--all", "--from", "1", "--accept-loss"];
    cluster.until_success("the replicas of server 1", &arguments);
    until_progress(&load, 100);
    until_healthy(&client);
    load.finish(&client).expect("server 1 had everything");
}
