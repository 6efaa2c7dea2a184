//! The options and the probe for orchestrators whose processes share one template.
//!
//! Goal: `/rollout-ready` waits for the replicas of all servers, and `--stop-wait` keeps a server
//! serving until it can hand over its key sets. `tools/interop kubernetes` tests the Helm chart.
//! Method: processes are stopped and started in the orders that would harm a rolling update.

use std::fs;

use tandem::client::block_on;
use tandem_local::{ClusterSpec, Role, ports};
use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_protocol::types::{Member, ServerId};

use crate::cluster::harness::metrics::http;
use crate::cluster::harness::{RECOVERY_TIMEOUT, TestCluster, client, served, until_healthy, wait};

fn until_probe(port: u16, path: &str, status: u16, text: &str) {
    wait::until(path, RECOVERY_TIMEOUT, || match http(port, "GET", path)? {
        (found, body) if found == status && body.contains(text) => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

/// Starts server 1 with an environment variable, and then the other processes without it.
fn start(servers: u16, variable: &str, value: &str) -> TestCluster {
    let plan = ClusterSpec { servers, key_sets: 4, spawn: false, ..ClusterSpec::default() };
    let mut cluster = TestCluster::create(&plan);
    cluster.set_environment(vec![(variable.to_owned(), value.into())]);
    cluster.start_server(ServerId(1)).expect("the binary starts");
    cluster.set_environment(Vec::new());
    cluster.start_meta().expect("the binary starts");
    cluster.start_each_server(2..=servers);
    until_healthy(&client(&cluster));
    cluster
}

/// Sends SIGTERM to server 1, without waiting for its exit.
fn request_stop(cluster: &TestCluster) {
    let pid = cluster.process(Role::Server(ServerId(1))).expect("a running server").pid;
    let pid = rustix::process::Pid::from_raw(pid).expect("a process ID");
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).expect("it is our child");
}

fn until_exit(cluster: &mut TestCluster) {
    let status = cluster.until_exited(Role::Server(ServerId(1)));
    assert!(status.success(), "{status}");
}

#[test]
fn a_restarted_server_is_not_rollout_ready_while_another_is_down() {
    let port = ports::consecutive(1).expect("a free port");
    let address = format!("127.0.0.1:{port}");
    let mut cluster = start(2, "TANDEM_METRICS_LISTEN", &address);
    until_probe(port, "/rollout-ready", 200, "ok");
    cluster.terminate(Role::Server(ServerId(2)), RECOVERY_TIMEOUT).expect("a graceful stop");
    until_probe(port, "/rollout-ready", 200, "ok");

    cluster.kill(Role::Server(ServerId(1))).expect("a running server");
    cluster.set_environment(vec![("TANDEM_METRICS_LISTEN".to_owned(), address.into())]);
    cluster.start_server(ServerId(1)).expect("the binary starts");
    until_probe(port, "/readyz", 200, "ok");
    until_probe(port, "/rollout-ready", 503, "4 of 4 key sets");
    cluster.set_environment(Vec::new());
    cluster.start_server(ServerId(2)).expect("the binary starts");
    until_probe(port, "/rollout-ready", 200, "ok");
}

#[test]
fn the_probe_uses_the_replica_count_of_the_cluster() {
    let port = ports::consecutive(1).expect("a free port");
    let address = format!("127.0.0.1:{port}");
    let mut cluster = start(2, "TANDEM_METRICS_LISTEN", &address);
    cluster.json_lines(&["admin", "set", "replicas=1"]).expect("both servers are up");
    cluster.terminate(Role::Server(ServerId(1)), RECOVERY_TIMEOUT).expect("a graceful stop");
    cluster.set_environment(vec![("TANDEM_METRICS_LISTEN".to_owned(), address.into())]);
    cluster.start_server(ServerId(1)).expect("the binary starts");
    until_probe(port, "/rollout-ready", 200, "ok");
}

#[test]
fn a_metaserver_without_its_state_is_not_ready() {
    let port = ports::consecutive(1).expect("a free port");
    let mut cluster = start(2, "TANDEM_STOP_WAIT", "0s");
    cluster.kill(Role::Meta).expect("a running metaserver");
    fs::remove_dir_all(cluster.directory().join("state/meta")).expect("a state directory");
    let address = format!("127.0.0.1:{port}");
    cluster.set_environment(vec![("TANDEM_METRICS_LISTEN".to_owned(), address.into())]);
    cluster.start_meta().expect("the binary starts");
    until_probe(port, "/rollout-ready", 503, "rebuild");
    until_probe(port, "/console.json", 200, "rebuild");
}

#[test]
fn a_stop_waits_for_the_metaserver() {
    let mut cluster = start(3, "TANDEM_STOP_WAIT", "1h");
    let client = client(&cluster);
    until_healthy(&client);
    let session = client.session();
    served(session.put("key", "value"));
    // Unlike a graceful stop, a crash leaves the links open.
    cluster.kill(Role::Meta).expect("a running metaserver");
    request_stop(&cluster);
    cluster.until_logged("server-1", &["shutdown postponed"]);
    for key in 0..16 {
        block_on(session.put(format!("key {key}"), "value")).expect("the server still serves");
    }
    cluster.start_meta().expect("the binary starts");
    until_exit(&mut cluster);
    for key in 0..16 {
        block_on(session.put(format!("key {key}"), "value")).expect("the others have taken over");
    }
}

#[test]
fn a_restart_does_not_cancel_a_postponed_stop() {
    let mut cluster = start(3, "TANDEM_STOP_WAIT", "1h");
    let admin = cluster.connect_as_admin();
    let incarnation = until_healthy(&admin).servers[0].incarnation;
    let member = Member { server: ServerId(1), incarnation };
    request_stop(&cluster);
    cluster.until_logged("server-1", &["checking that the cluster can take over"]);
    let answer = block_on(admin.request(ClusterRequest::Restart { member }, RECOVERY_TIMEOUT));
    assert_eq!(answer.expect("the metaserver is up"), ClusterAnswer::Noted);
    until_exit(&mut cluster);
}

#[test]
fn a_timeout_or_a_second_signal_ends_the_wait() {
    for (limit, is_signalled_twice) in [("1s", false), ("1h", true)] {
        let mut cluster = start(2, "TANDEM_STOP_WAIT", limit);
        cluster.terminate(Role::Server(ServerId(2)), RECOVERY_TIMEOUT).expect("a graceful stop");
        request_stop(&cluster);
        if is_signalled_twice {
            cluster.until_logged("server-1", &["shutdown postponed"]);
            request_stop(&cluster);
        }
        cluster.until_logged("server-1", &["handing over key sets"]);
    }
}
