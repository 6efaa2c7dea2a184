//! Graceful shutdown of the whole cluster, followed by a restart.
//!
//! Goal: every process exits with code 0. No replica is promoted, removed or lost during the
//! shutdown, so every server recovers from its disk: no acknowledged write is lost, nothing is
//! copied, and an epoch advances once per recovered member. A shutdown that would lose all data
//! requires `--accept-loss`.
//! Method: run `admin stop-cluster` under load, and compare logs and status before and after.

use std::collections::BTreeMap;

use rustix::process::{Pid, Signal, kill_process};
use tandem::client::{Client, Operation, block_on};
use tandem_local::{ADMIN, CLIENT, ClusterSpec, Role, status};
use tandem_protocol::status::{SetStatus, Status};
use tandem_protocol::types::{KeySet, ServerId};

use crate::cluster::harness::{
    Finished, RECOVERY_TIMEOUT, TestCluster, run_batch, served, start_load, unspawned,
    until_healthy, until_progress, wait,
};

const KEYS: u32 = 2_000;

fn fill(client: &Client) {
    let put = |number: u32| Operation::Put {
        key: format!("key {number}").into(),
        value: format!("value {number}").into(),
    };
    run_batch(&client.session(), (0..KEYS).map(put).collect());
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

fn count(cluster: &TestCluster, arguments: &[&str]) -> usize {
    let logs = cluster.all_logs();
    logs.lines().filter(|line| arguments.iter().any(|word| line.contains(word))).count()
}

/// Log messages for replica transfers, and for configuration changes other than the return of a
/// recovered server.
const CHANGES: [&str; 6] =
    ["finished copying", "aborted copying", "promoted", "removed", "LOST", "handed over"];

/// Counts the per-key-set debug lines, because summary lines are logged with a delay.
fn count_changes(cluster: &TestCluster) -> usize {
    let is_change = |line: &&str| CHANGES.iter().any(|word| line.contains(word));
    cluster.all_logs().lines().filter(is_change).filter(|line| line.contains(" set=")).count()
}

fn check_stop_and_restart(plan: &ClusterSpec) {
    let (mut cluster, client) =
        TestCluster::start_with_client(&ClusterSpec { logs_each_key_set: true, ..plan.clone() });
    fill(&client);
    let load = start_load(&client, 4, 200);
    let (before, changes) = (held(&until_healthy(&client)), count_changes(&cluster));
    let printed = cluster.run_json(&["admin", "stop-cluster"]).assert_code(0).json();
    assert_eq!(printed["stopped"], true, "{printed}");
    let servers = printed["servers"].as_array().expect("a list").clone();
    assert!(servers.iter().all(|it| it["state"] == "ended") && servers.len() == 3, "{printed}");
    assert_eq!(cluster.processes().expect("a list"), [], "a process is left");
    let own = if plan.spawn { 0 } else { 3 };
    let roles = (1..=own).map(|id| Role::Server(ServerId(id))).chain([Role::Meta]);
    for role in roles {
        let status = cluster.until_exited(role);
        assert!(status.success(), "{role:?} exited with {status}");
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

/// A service manager would restart a metaserver that exits with another code.
#[test]
fn the_metaserver_exits_with_0_although_a_server_is_down() {
    let mut cluster = TestCluster::start_healthy(&unspawned(3, 4, &[]));
    cluster.kill(Role::Server(ServerId(3))).expect("the process runs");
    cluster.run(ADMIN, &["admin", "stop-cluster"]);
    let exit = || cluster.exit_status(Role::Meta).ok_or_else(|| "it runs".to_owned());
    assert!(wait::until("the metaserver's exit", RECOVERY_TIMEOUT, exit).success());
}

#[test]
fn a_cluster_that_would_lose_its_data_is_not_stopped_without_consent() {
    let (cluster, client) = TestCluster::start_with_client(&ClusterSpec::in_memory());
    served(client.session().put("key", "value"));
    let errors = cluster.run_json(&["admin", "stop-cluster"]).assert_code(5).stderr;
    assert!(errors.contains("--accept-loss"), "{errors}");
    let forced = ["admin", "stop-cluster", "--accept-loss"];
    let errors = cluster.run(CLIENT, &forced).assert_code(5).stderr;
    assert!(errors.contains("administrator"), "{errors}");
    assert!(status::is_healthy(&served(status::fetch(&client))));
    let read = served(client.session().get("key"));
    assert!(read.item.is_some());
    let Finished { stdout: printed, stderr: progress, .. } =
        cluster.run(ADMIN, &forced).assert_code(0);
    assert_eq!(printed, "cluster stopped: 3 servers and the metaserver\n");
    assert!(progress.contains("3 of 3 servers exited; stopping the metaserver"), "{progress}");
    assert_eq!(cluster.processes().expect("a list"), [], "a process is left");
}

/// A host shuts down: all servers get SIGTERM at once.
#[test]
fn servers_that_are_stopped_together_keep_their_data() {
    let plan = ClusterSpec { spawn: false, workers: 2, ..ClusterSpec::default() };
    let (mut cluster, client) = TestCluster::start_with_client(&plan);
    fill(&client);
    let servers = [1, 2, 3].map(|id| Role::Server(ServerId(id)));
    for server in servers {
        let process = cluster.process(server).expect("the process runs");
        let pid = Pid::from_raw(process.pid).expect("a PID");
        kill_process(pid, Signal::TERM).expect("the process runs");
    }
    for server in servers {
        let status = cluster.until_exited(server);
        assert!(status.success(), "{server:?} exited with {status}");
    }
    assert_eq!(count(&cluster, &["shutdown forced", "panicked"]), 0);
    cluster.start_each_server(1..=3);
    until_healthy(&client);
    is_filled(&client);
}
