//! `[elastic]` and `admin rebalance`.
//!
//! Goal: servers report their load, the section takes effect without a restart, a dry run moves
//! nothing, and no request fails while key sets move.
//! Method: a cluster under load scales in by one server, and `admin rebalance` refills that server.

use serde_json::Value;
use tandem_local::{ADMIN, ClusterSpec, Load};

use crate::cluster::harness::{RECOVERY_TIMEOUT, TestCluster, wait};

fn run_json(cluster: &TestCluster, arguments: &[&str]) -> Value {
    cluster.json_lines(arguments).expect("the command succeeds").remove(0)
}

/// Waits until the third server satisfies `wanted`, and returns the status.
fn until_third(cluster: &TestCluster, wanted: impl Fn(&Value) -> bool) -> Value {
    wait::until("the third server", RECOVERY_TIMEOUT, || {
        let status = run_json(cluster, &["status"]);
        let third = &status["servers"][2];
        if wanted(third) { Ok(status) } else { Err(third.to_string()) }
    })
}

#[test]
fn a_server_becomes_a_spare_and_is_refilled_by_rebalance() {
    let (mut cluster, client) = TestCluster::start_with_client(&ClusterSpec::default());
    let mut load = Load::new();
    load.join(&client, "a", 4);
    until_third(&cluster, |it| it["load"].as_u64() > Some(0));
    let possible = cluster.run(ADMIN, &["admin", "drain", "3", "--dry-run"]);
    assert!(possible.is_success() && possible.stderr.is_empty(), "{}", possible.stderr);
    let before = cluster.config_text();
    let is_empty = |it: &Value| it["primary_of"] == 0 && it["secondary_of"] == 0;

    let section = "[elastic]\nhigh = 100000000\nhold = \"1s\"";
    cluster.rewrite(&format!("{before}\n{section}\n")).expect("a valid configuration");
    let status = until_third(&cluster, |it| it["spare"] == true && is_empty(it));
    assert!(status["decisions"].to_string().contains("server 3 becomes a spare"), "{status}");

    let section = "[elastic]\nbalance = \"manual\"";
    run_json(&cluster, &["admin", "rebalance", "--cancel"]);
    cluster.rewrite(&format!("{before}\n{section}\n")).expect("a valid configuration");
    until_third(&cluster, |it| it["spare"] == false);
    assert!(
        run_json(&cluster, &["admin", "rebalance", "--dry-run"])["copies"].as_u64() >= Some(10)
    );
    assert_eq!(run_json(&cluster, &["admin", "set", "replicas=3", "--dry-run"])["copies"], 16);
    assert!(is_empty(&run_json(&cluster, &["status"])["servers"][2]));
    run_json(&cluster, &["admin", "rebalance"]);
    assert!(!is_empty(&run_json(&cluster, &["status"])["servers"][2]));
    assert_eq!(load.finish(&client).expect("no guarantee is violated").failed(), 0);
}
