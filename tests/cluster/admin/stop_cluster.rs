//! Graceful shutdown of the whole cluster, followed by a restart.
//!
//! Goal: every process exits with code 0. No replica is promoted, removed or lost during the
//! shutdown, so every server recovers from its disk: no acknowledged write is lost, nothing is
//! copied, and an epoch advances once per recovered member. A shutdown that would lose all data
//! requires `--accept-loss`.
//! Method: run `admin stop-cluster` under load, and compare logs and status before and after.

use std::collections::BTreeMap;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tandem::client::{Client, Operation, block_on};
use tandem_local::{ADMIN, CLIENT, ClusterSpec, Load, Role, status};
use tandem_protocol::status::{SetStatus, Status};
use tandem_protocol::types::{KeySet, ServerId};

use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, client, until_healthy, until_progress, wait,
};

const KEYS: u32 = 2_000;

/// Runs `admin stop-cluster` with `-o json`; returns exit code, JSON document and error text.
fn stop(cluster: &TestCluster, arguments: &[&str]) -> (Option<i32>, Value, String) {
    let mut command = cluster.client(ADMIN);
    command.args(["-o", "json", "admin", "stop-cluster"]).args(arguments);
    let output = command.output().expect("the binary runs");
    let printed = serde_json::from_slice(&output.stdout).unwrap_or(Value::Null);
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    (output.status.code(), printed, errors)
}

fn fill(client: &Client) {
    let put = |number: u32| Operation::Put {
        key: format!("key {number}").into(),
        value: format!("value {number}").into(),
    };
    for answer in block_on(client.session().batch((0..KEYS).map(put).collect())) {
        answer.unwrap_or_else(|error| panic!("{error}"));
    }
}

fn is_filled(client: &Client) {
    let mut scan = client.session().scan("key ", Default::default());
    let mut found = 0;
    while let Some(record) = block_on(scan.next()).unwrap_or_else(|error| panic!("{error}")) {
        let number = String::from_utf8_lossy(&record.key).replace("key ", "");
        assert_eq!(String::from_utf8_lossy(&record.value), format!("value {number}"));
        found += 1;
    }
    assert_eq!(found, KEYS);
}

/// The epoch, primary and secondaries of each key set.
type Configurations = BTreeMap<KeySet, (u64, ServerId, Vec<ServerId>)>;

fn held(status: &Status) -> Configurations {
    let of_set = |it: &SetStatus| {
        let configuration = it.configuration.as_ref()?;
        assert_eq!(configuration.loss_epoch.0, 0, "{configuration:?}");
        let secondaries = configuration.secondaries.iter().map(|it| it.server).collect();
        Some((it.set, (configuration.epoch.0, configuration.primary.server, secondaries)))
    };
    status.sets.iter().filter_map(of_set).collect()
}

/// The logs of all processes.
fn logs(cluster: &TestCluster) -> String {
    let directories = cluster.logs().into_iter();
    let files = directories.flat_map(|it| std::fs::read_dir(it).into_iter().flatten().flatten());
    let logs = files.map(|it| it.path()).filter(|it| it.extension().is_some_and(|it| it == "log"));
    logs.filter_map(|it| std::fs::read_to_string(it).ok()).collect()
}

fn count(cluster: &TestCluster, arguments: &[&str]) -> usize {
    logs(cluster).lines().filter(|line| arguments.iter().any(|word| line.contains(word))).count()
}

/// Log messages for replica transfers, and for configuration changes other than the return of a
/// recovered server.
const CHANGES: [&str; 6] =
    ["finished copying", "aborted copying", "promoted", "removed", "LOST", "handed over"];

/// Counts the per-key-set debug lines, because summary lines are logged with a delay.
fn count_changes(cluster: &TestCluster) -> usize {
    let is_change = |line: &&str| CHANGES.iter().any(|word| line.contains(word));
    logs(cluster).lines().filter(is_change).filter(|line| line.contains(" set=")).count()
}

fn check_stop_and_restart(plan: &ClusterSpec) {
    let mut cluster = TestCluster::start(&ClusterSpec { logs_each_key_set: true, ..plan.clone() });
    let client = client(&cluster);
    until_healthy(&client);
    fill(&client);
    let mut load = Load::new();
    load.join(&client, "a", 4);
    until_progress(&load, 200);
    let (before, changes) = (held(&until_healthy(&client)), count_changes(&cluster));
    let (code, printed, errors) = stop(&cluster, &[]);
    assert_eq!(code, Some(0), "{printed} {errors}");
    assert_eq!(printed["stopped"], true, "{printed}");
    let servers = printed["servers"].as_array().expect("a list").clone();
    assert!(servers.iter().all(|it| it["state"] == "ended") && servers.len() == 3, "{printed}");
    assert_eq!(cluster.processes().expect("a list"), [], "a process is left");
    let own = if plan.spawn { 0 } else { 3 };
    let roles = (1..=own).map(|id| Role::Server(ServerId(id))).chain([Role::Meta]);
    for role in roles {
        wait::until("the child's exit", RECOVERY_TIMEOUT, || {
            let status = cluster.exit_status(role).ok_or_else(|| format!("{role:?} runs"))?;
            assert!(status.success(), "{role:?} exited with {status}");
            Ok(())
        });
    }
    let ended = count(&cluster, &["status=\"exit status: 0\""]);
    assert_eq!(ended, if plan.spawn { 3 } else { 0 }, "the metaserver saw other exits");
    assert_eq!(count_changes(&cluster), changes, "something was changed on the way down");
    cluster.start_all().expect("the binary starts");
    until_progress(&load, 100);
    let after = held(&until_healthy(&client));
    assert_eq!(count_changes(&cluster), changes, "something was changed on the way up");
    // Each of the two members of a key set returned once as a recovered server.
    let moved: Configurations = before
        .into_iter()
        .map(|(set, (epoch, first, all))| (set, (epoch + 2, first, all)))
        .collect();
    assert_eq!(after, moved);
    is_filled(&client);
    let tally = load.finish(&client).expect("no guarantee is violated");
    assert_eq!(tally.unknown, 0, "a client has to guess: {tally:?}");
}

#[test]
fn a_stopped_cluster_of_spawned_servers_restarts_unchanged() {
    check_stop_and_restart(&ClusterSpec::default());
}

#[test]
fn a_stopped_cluster_without_spawned_servers_restarts_unchanged() {
    check_stop_and_restart(&ClusterSpec { spawn: false, workers: 2, ..ClusterSpec::default() });
}

#[test]
fn a_cluster_that_would_lose_its_data_is_not_stopped_without_consent() {
    let cluster = TestCluster::start(&ClusterSpec::in_memory());
    let client = client(&cluster);
    until_healthy(&client);
    block_on(client.session().put("key", "value")).expect("the cluster serves");
    let (code, _, errors) = stop(&cluster, &[]);
    assert!(code == Some(5) && errors.contains("--accept-loss"), "{code:?}: {errors}");
    let mut command = cluster.client(CLIENT);
    let denied = command.args(["admin", "stop-cluster", "--accept-loss"]).output();
    let denied = denied.expect("the binary runs");
    let errors = String::from_utf8_lossy(&denied.stderr);
    assert!(denied.status.code() == Some(5) && errors.contains("administrator"), "{errors}");
    assert!(status::is_healthy(&block_on(status::fetch(&client)).expect("the cluster serves")));
    let read = block_on(client.session().get("key")).expect("the cluster serves");
    assert!(read.item.is_some());
    let mut command = cluster.client(ADMIN);
    let stopped = command.args(["admin", "stop-cluster", "--accept-loss"]).output();
    let stopped = stopped.expect("the binary runs");
    let message = |bytes| String::from_utf8_lossy(bytes).into_owned();
    let (printed, progress) = (message(&stopped.stdout), message(&stopped.stderr));
    assert_eq!(stopped.status.code(), Some(0), "{printed} {progress}");
    assert_eq!(printed, "cluster stopped: 3 servers and the metaserver\n");
    assert!(progress.contains("3 of 3 servers exited; stopping the metaserver"), "{progress}");
    assert_eq!(cluster.processes().expect("a list"), [], "a process is left");
}

/// A host shuts down: all servers get SIGTERM at once.
#[test]
fn servers_that_are_stopped_together_keep_their_data() {
    let plan = ClusterSpec { spawn: false, workers: 2, ..ClusterSpec::default() };
    let mut cluster = TestCluster::start(&plan);
    let client = client(&cluster);
    until_healthy(&client);
    fill(&client);
    let servers = [1, 2, 3].map(|id| Role::Server(ServerId(id)));
    for server in servers {
        let process = cluster.process(server).expect("the process runs");
        let pid = Pid::from_raw(process.pid).expect("a PID");
        kill_process(pid, Signal::TERM).expect("the process runs");
    }
    for server in servers {
        wait::until("the server's exit", RECOVERY_TIMEOUT, || {
            let status = cluster.exit_status(server).ok_or_else(|| format!("{server:?} runs"))?;
            assert!(status.success(), "{server:?} exited with {status}");
            Ok(())
        });
    }
    assert_eq!(count(&cluster, &["shutdown forced", "panicked"]), 0);
    for id in [1, 2, 3] {
        cluster.start_server(ServerId(id)).expect("the binary starts");
    }
    until_healthy(&client);
    is_filled(&client);
}
