//! The metaserver's state is lost, and is rebuilt from running servers and from the disks of
//! restarted ones.
//!
//! Goal: running servers tolerate a metaserver with an empty state. The command rebuilds the state
//! only while every member is there with its memory; otherwise it names the missing ones and writes
//! nothing. Clients notice nothing, and later failures are recovered from as usual. A metaserver
//! that starts with the lost state again decides nothing until it is up to date. An administrator
//! may give up a server whose disk is lost too: the copies of the others are restored.
//! Method: as in `power`; the metaserver is killed and its state directory removed, under load.

use std::path::PathBuf;
use std::process::Output;

use serde_json::Value;
use tandem::client::block_on;
use tandem_local::{ADMIN, Load, Plan, Role, status};
use tandem_metaserver::rebuild::JUMP;
use tandem_protocol::status::Status;
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{TestCluster, WHOLE, busiest, client, until_progress, until_whole, wait};

fn meta_state(made: &TestCluster) -> PathBuf {
    made.cluster.directory().join("state/meta")
}

/// Where the test keeps the lost state.
fn lost_state(made: &TestCluster) -> PathBuf {
    made.cluster.directory().join("state/meta-lost")
}

/// Kills the metaserver and moves its state away.
fn lose_meta(made: &mut TestCluster) {
    made.cluster.kill(Role::Meta).expect("a running metaserver");
    std::fs::rename(meta_state(made), lost_state(made)).expect("its state");
}

/// Runs the command; returns exit code and JSON document.
fn rebuild(made: &TestCluster, arguments: &[&str]) -> (Option<i32>, Value) {
    let arguments = [&["-o", "json"], arguments].concat();
    let Output { status, stdout, stderr } =
        made.cluster.rebuild(&arguments).output().expect("the binary starts");
    let said = serde_json::from_slice(&stdout).unwrap_or(Value::Null);
    println!("{said}\n{}", String::from_utf8_lossy(&stderr));
    (status.code(), said)
}

/// The logs of all processes of the cluster.
fn logs(made: &TestCluster) -> String {
    let files = made.cluster.logs().into_iter().filter_map(|it| std::fs::read_dir(it).ok());
    let logs = files.flatten().flatten().map(|it| it.path());
    let logs = logs.filter(|it| it.extension().is_some_and(|it| it == "log"));
    logs.map(|it| std::fs::read_to_string(it).unwrap_or_default()).collect()
}

/// Waits until at least `count` lines of the logs contain all of `words`.
fn until_logged(made: &TestCluster, count: usize, words: &[&str]) {
    wait::until("a line of the log", WHOLE, || {
        let logs = logs(made);
        let found = logs.lines().filter(|line| words.iter().all(|word| line.contains(word)));
        let found = found.count();
        if found >= count { Ok(()) } else { Err(format!("{found} lines with {words:?}")) }
    });
}

fn epochs(status: &Status) -> Vec<u64> {
    let known = status.sets.iter().filter_map(|it| it.configuration.as_ref());
    known.map(|it| it.epoch.0).collect()
}

/// The processes of the servers.
fn servers(made: &TestCluster) -> Vec<tandem_local::Process> {
    let mut all = made.cluster.processes().expect("a list");
    all.retain(|it| it.role != Role::Meta);
    all
}

/// Loses the state under load, starts a metaserver without it, rebuilds, and recovers.
fn comes_back(plan: &Plan) {
    let mut made = TestCluster::start(plan);
    let client = client(&made);
    until_whole(&client);
    let before = servers(&made);
    let mut load = Load::new();
    load.join(&client, "a", 4);
    until_progress(&load, 200);
    lose_meta(&mut made);
    // Servers keep their key sets when a metaserver has an empty state.
    made.cluster.start_meta().expect("the binary starts");
    until_logged(&made, 3, &["continuing without this metaserver", "rebuild"]);
    until_logged(&made, 1, &["this metaserver's state is empty", "rebuild"]);
    until_progress(&load, 200);
    made.cluster.kill(Role::Meta).expect("a running metaserver");
    let (code, said) = rebuild(&made, &[]);
    assert_eq!((code, &said["rebuilt"]), (Some(0), &Value::Bool(true)), "{said}");
    assert_eq!(said["servers"].as_array().map(Vec::len), Some(3), "{said}");
    let (code, _) = rebuild(&made, &[]);
    assert_eq!(code, Some(5), "what is there is not rebuilt over");
    until_progress(&load, 200);
    made.cluster.start_meta().expect("the binary starts");
    let status = until_whole(&client);
    assert!(epochs(&status).iter().all(|&epoch| epoch > JUMP), "{status:?}");
    assert_eq!(servers(&made), before, "every server lives on");
    until_progress(&load, 200);
    // A later failure is recovered from as usual.
    let victim = busiest(&status);
    made.cluster.kill(Role::Server(victim)).expect("a running server");
    if !plan.spawn {
        made.cluster.start_server(victim).expect("the binary starts");
    }
    until_progress(&load, 200);
    let status = until_whole(&client);
    let row = status.servers.iter().find(|it| it.id == victim).expect("it is listed");
    assert!(row.incarnation.0 > JUMP, "{row:?}");
    // A server that started since the rebuild knows that the lost state is older.
    made.cluster.kill(Role::Meta).expect("a running metaserver");
    let rebuilt = made.cluster.directory().join("state/meta-rebuilt");
    std::fs::rename(meta_state(&made), &rebuilt).expect("its state");
    std::fs::rename(lost_state(&made), meta_state(&made)).expect("the lost state");
    let before = servers(&made);
    made.cluster.start_meta().expect("the binary starts");
    until_logged(&made, 1, &["this metaserver's state is stale"]);
    until_progress(&load, 400);
    until_logged(&made, 1, &["this metaserver's state has caught up"]);
    until_whole(&client);
    assert_eq!(servers(&made), before, "no server obeys the lost state");
    made.cluster.kill(Role::Meta).expect("a running metaserver");
    std::fs::remove_dir_all(meta_state(&made)).expect("the lost state");
    std::fs::rename(&rebuilt, meta_state(&made)).expect("the rebuilt state");
    made.cluster.start_meta().expect("the binary starts");
    until_progress(&load, 200);
    // The rebuilt state is older than the updated one, so it is brought up to date too.
    until_logged(&made, 2, &["this metaserver's state has caught up"]);
    until_whole(&client);
    let tally = load.finish(&client).expect("no promise is broken");
    assert_eq!((tally.not_done, tally.unknown), (0, 0), "a request failed: {tally:?}");
    let status = block_on(status::ask(&client)).expect("the cluster is up");
    let lossless = |it: &tandem_protocol::types::Configuration| it.loss_epoch.0 == 0;
    assert!(
        status.sets.iter().all(|it| it.configuration.as_ref().is_some_and(lossless)),
        "{status:?}"
    );
}

#[test]
fn a_lost_state_is_rebuilt_with_spawned_servers() {
    comes_back(&Plan { durable: true, ..Plan::default() });
}

#[test]
fn a_lost_state_is_rebuilt_without_spawned_or_durable_servers() {
    comes_back(&Plan { spawn: false, workers: 2, ..Plan::default() });
}

#[test]
fn a_rebuild_writes_nothing_while_a_server_is_missing() {
    let plan = Plan { durable: true, spawn: false, ..Plan::default() };
    let mut made = TestCluster::start(&plan);
    let client = client(&made);
    until_whole(&client);
    let mut load = Load::new();
    load.join(&client, "a", 2);
    until_progress(&load, 100);
    lose_meta(&mut made);
    let (away, sets) = (ServerId(2), plan.key_sets);
    made.cluster.kill(Role::Server(away)).expect("a running server");
    let names = |said: &Value, reason: &str| {
        let missing = said["missing"].as_array().cloned().unwrap_or_default();
        assert_eq!(missing.len(), 1, "{said}");
        assert_eq!(missing[0]["reason"], reason, "{said}");
        assert_eq!(missing[0]["server"], u64::from(away.0), "{said}");
        let held_up = missing[0]["key_sets"].as_array().map_or(0, Vec::len);
        assert!(held_up > 0 && held_up < usize::from(sets), "{said}");
    };
    let (code, said) = rebuild(&made, &["--wait", "12s"]);
    assert_eq!(code, Some(3));
    names(&said, "silent");
    // The server restarts without its disk.
    let state = made.cluster.directory().join("state/server-2");
    let kept = made.cluster.directory().join("state/server-2-kept");
    std::fs::rename(&state, &kept).expect("its state");
    made.cluster.start_server(away).expect("the binary starts");
    let (code, said) = rebuild(&made, &[]);
    assert_eq!(code, Some(5));
    names(&said, "started-anew");
    // With its disk the server reports all that it had.
    made.cluster.kill(Role::Server(away)).expect("a running server");
    std::fs::remove_dir_all(&state).expect("an empty state");
    std::fs::rename(&kept, &state).expect("its state");
    made.cluster.start_server(away).expect("the binary starts");
    let (code, said) = rebuild(&made, &[]);
    assert_eq!((code, &said["rebuilt"]), (Some(0), &Value::Bool(true)), "{said}");
    made.cluster.start_meta().expect("the binary starts");
    until_whole(&client);
    load.finish(&client).expect("no promise is broken");
}

/// After a power cut and the loss of the metaserver's disk, the command starts the servers that the
/// metaserver otherwise starts.
#[test]
fn a_rebuild_after_a_power_cut_needs_only_the_servers_disks() {
    let mut made = TestCluster::start(&Plan { durable: true, workers: 2, ..Plan::default() });
    let client = client(&made);
    until_whole(&client);
    let mut load = Load::new();
    load.join(&client, "a", 4);
    until_progress(&load, 200);
    made.cluster.kill_all().expect("running processes");
    std::fs::remove_dir_all(meta_state(&made)).expect("its state");
    let (code, said) = rebuild(&made, &[]);
    assert_eq!((code, &said["rebuilt"]), (Some(0), &Value::Bool(true)), "{said}");
    let started = servers(&made);
    assert_eq!(started.len(), 3, "the command has started them");
    made.cluster.start_meta().expect("the binary starts");
    until_progress(&load, 200);
    until_whole(&client);
    assert_eq!(servers(&made), started, "the metaserver takes them over");
    load.finish(&client).expect("no promise is broken");
}

#[test]
fn a_rebuild_can_give_up_a_server_and_restore_copies_of_the_others() {
    let plan = Plan { durable: true, spawn: false, servers: 2, ..Plan::default() };
    let mut made = TestCluster::start(&plan);
    let client = client(&made);
    until_whole(&client);
    let mut load = Load::new();
    load.join(&client, "a", 2);
    until_progress(&load, 100);
    made.cluster.kill_all().expect("running processes");
    std::fs::remove_dir_all(meta_state(&made)).expect("its state");
    std::fs::remove_dir_all(made.cluster.directory().join("state/server-2")).expect("its state");
    made.cluster.start_server(ServerId(1)).expect("the binary starts");
    let (code, said) = rebuild(&made, &["--without", "2"]);
    let sets = usize::from(plan.key_sets);
    assert_eq!(code, Some(0), "{said}");
    assert_eq!(said["given_up"].as_array().map(Vec::len), Some(sets), "{said}");
    made.cluster.start_meta().expect("the binary starts");
    made.cluster.start_server(ServerId(2)).expect("the binary starts");
    let words = ["admin", "recover", "--all", "--from", "1", "--accept-loss"];
    wait::until("the copies of server 1", WHOLE, || {
        let ended = made.cluster.client(ADMIN).args(words).output().expect("the binary runs");
        if ended.status.success() { Ok(()) } else { Err(format!("{ended:?}")) }
    });
    until_progress(&load, 100);
    until_whole(&client);
    load.finish(&client).expect("server 1 had everything");
}
