//! Planned work is not reported as failures.
//!
//! Goal: a join, a drain and a rolling restart leave no failure in `status`, the page, the metrics
//! or the metaserver's log, and one kill then leaves exactly one.
//! Method: real processes, and the commands and endpoints that an operator uses.

use serde_json::Value;
use tandem_local::{ADMIN, ClusterSpec, Role, ports};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::metrics::{self, events, metric};
use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, client, unspawned, until_healthy, wait,
};

struct Operator {
    cluster: TestCluster,
    metrics_port: u16,
}

impl Operator {
    fn run(&self, arguments: &str) -> String {
        self.cluster.run_ok(ADMIN, &Vec::from_iter(arguments.split(' ')))
    }

    fn status(&self) -> Value {
        serde_json::from_str(&self.run("status -o json")).expect("JSON")
    }

    fn until(&self, what: &str, holds: impl Fn(&Value) -> bool) {
        wait::until(what, RECOVERY_TIMEOUT, || {
            let status = self.status();
            if holds(&status) { Ok(()) } else { Err(status.to_string()) }
        });
    }

    /// The data of the status page.
    fn page(&self) -> Value {
        let (_, text) = events(self.metrics_port, "}\n\n");
        let data = text.lines().find_map(|it| it.strip_prefix("data: ")).expect("an event");
        serde_json::from_str(data).expect("JSON")
    }

    fn metric(&self, name: &str) -> f64 {
        metric(self.metrics_port, name).expect("the metric exists")
    }

    /// The metaserver's warnings and errors, except those about this machine's socket buffers.
    fn warnings(&self) -> Vec<String> {
        let log = self.cluster.log("meta");
        let is_warning = |it: &&str| it.contains("WARN") || it.contains("ERROR");
        let lines = log.lines().filter(is_warning).filter(|it| !it.contains("socket buffers"));
        lines.map(str::to_owned).collect()
    }

    fn assert_failures(&self, expected: u8, cause: &str) {
        for shown in [self.status(), self.page()] {
            assert_eq!(shown["failures"], expected, "{shown}");
            assert_eq!(list(&shown, "recoveries").len(), usize::from(expected), "{shown}");
            assert!(list(&shown, "planned_work").iter().any(|it| it["cause"] == cause), "{shown}");
        }
        let table = self.run("status");
        assert_eq!(table.contains("\nrecovery "), expected > 0, "{table}");
        assert!(
            table.contains("\nplanned work ") && table.contains(&format!("\n{cause} ")),
            "{table}"
        );
        assert_eq!(self.metric("tandem_recoveries_total"), f64::from(expected));
        assert!(self.metric(&format!("tandem_planned_work_total{{cause=\"{cause}\"}}")) > 0.0);
        let warnings = self.warnings();
        assert_eq!(warnings.is_empty(), expected == 0, "{warnings:#?}");
    }
}

fn list<'a>(status: &'a Value, field: &str) -> &'a [Value] {
    status[field].as_array().expect("a list")
}

fn is_settled(status: &Value) -> bool {
    status["ready"] == true && list(status, "planned_work").iter().all(|it| it["done"] == true)
}

#[test]
fn only_a_kill_counts_as_a_failure_not_a_join_drain_or_rolling_restart() {
    let metrics_port = ports::consecutive(5).expect("free ports");
    // A test machine under load must not make a healthy server look silent.
    let timing = "suspect = \"3s\"".to_owned();
    let settings = vec![timing, format!("\n[metrics]\nlisten = \"127.0.0.1:{metrics_port}\"")];
    let plan = ClusterSpec { key_sets: 8, settings, ..ClusterSpec::default() };
    let cluster = TestCluster::start_healthy(&plan);
    let mut operator = Operator { cluster, metrics_port };

    let port = ports::free(1).expect("a free port")[0];
    let server = format!("[[server]]\nid = 4\nworkers = ['127.0.0.1:{port}']\nspawn = true");
    operator.cluster.append_config(&server);
    operator.until("server 4's share", |it| {
        is_settled(it) && it["servers"][3]["secondary_of"].as_u64() > Some(0)
    });
    operator.assert_failures(0, "rebalance");

    operator.run("admin drain 1");
    operator.until("the end of the drain", is_settled);
    operator.assert_failures(0, "drain");

    // This restarts the metaserver too, so the causes must be durable.
    operator.run("admin restart --rolling");
    operator.until("the end of the restart", is_settled);
    operator.assert_failures(0, "stop");

    let mut replace = |server: u16, end: fn(&mut TestCluster, Role)| {
        let index = usize::from(server) - 1;
        let incarnation = |status: &Value| status["servers"][index]["incarnation"].as_u64();
        let before = incarnation(&operator.status());
        end(&mut operator.cluster, Role::Server(ServerId(server)));
        operator.until("the server's return", |it| incarnation(it) > before && is_settled(it));
        operator.status()["failures"].clone()
    };
    assert_eq!(
        replace(3, |it, role| it.terminate(role, RECOVERY_TIMEOUT).expect("the process stops")),
        0
    );
    assert_eq!(replace(2, |it, role| it.kill(role).expect("the process runs")), 1);
    operator.assert_failures(1, "stop");
    assert_eq!(operator.status()["recoveries"][0]["failed"]["server"], 2);
}

#[test]
fn a_server_that_stops_and_does_not_return_is_visible() {
    let (cluster, metrics_port) =
        metrics::start(ClusterSpec { workers: 2, ..unspawned(3, 16, &[]) });
    until_healthy(&client(&cluster));
    let mut operator = Operator { cluster, metrics_port };
    let server = Role::Server(ServerId(2));
    operator.cluster.terminate(server, RECOVERY_TIMEOUT).expect("the process stops");
    operator.until("the stop", |it| it["servers"][1]["stopped"] == true);
    assert_eq!(operator.page()["servers"][1]["stopped"], true);
    assert!(operator.run("status").contains("server 2: stopped gracefully, and has not started"));
    assert_eq!(operator.metric("tandem_server_up{server=\"2\"}"), 0.0);
    assert_eq!(operator.metric("tandem_servers_stopped"), 1.0);
}
