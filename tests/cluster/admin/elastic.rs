//! `[elastic]` and `admin rebalance`, with real processes.
//!
//! Goal: servers report their load, the section counts without a restart, a dry run moves nothing,
//! and no request fails while key sets move.
//! Method: a cluster under load gives up a server, and takes it back by command.

use serde_json::Value;
use tandem_local::{Load, Plan};

use crate::cluster::backup::archive::run;
use crate::cluster::harness::{TestCluster, WHOLE, client, until_whole, wait};

fn ask(made: &TestCluster, words: &[&str]) -> Value {
    run(made, words).expect("the command succeeds").remove(0)
}

/// Waits until the third server is as `wanted`, and returns the status.
fn until_third(made: &TestCluster, wanted: impl Fn(&Value) -> bool) -> Value {
    wait::until("the third server", WHOLE, || {
        let status = ask(made, &["status"]);
        let third = &status["servers"][2];
        if wanted(third) { Ok(status) } else { Err(third.to_string()) }
    })
}

#[test]
fn a_server_becomes_a_spare_and_gets_its_share_by_command() {
    let mut made = TestCluster::start(&Plan::default());
    let client = client(&made);
    until_whole(&client);
    let mut load = Load::new();
    load.join(&client, "a", 4);
    until_third(&made, |it| it["load"].as_u64() > Some(0));
    let before = std::fs::read_to_string(made.cluster.config().path()).expect("the file");
    let is_empty = |it: &Value| it["primary_of"] == 0 && it["secondary_of"] == 0;

    let section = "[elastic]\nhigh = 100000000\nhold = \"1s\"";
    made.cluster.rewrite(&format!("{before}\n{section}\n")).expect("a good file");
    let status = until_third(&made, |it| it["spare"] == true && is_empty(it));
    assert!(status["decisions"].to_string().contains("server 3 becomes a spare"), "{status}");

    let section = "[elastic]\nbalance = \"manual\"";
    ask(&made, &["admin", "rebalance", "--cancel"]);
    made.cluster.rewrite(&format!("{before}\n{section}\n")).expect("a good file");
    until_third(&made, |it| it["spare"] == false);
    assert!(ask(&made, &["admin", "rebalance", "--dry-run"])["copies"].as_u64() >= Some(10));
    assert_eq!(ask(&made, &["admin", "set", "replicas=3", "--dry-run"])["copies"], 16);
    assert!(is_empty(&ask(&made, &["status"])["servers"][2]));
    ask(&made, &["admin", "rebalance"]);
    assert!(!is_empty(&ask(&made, &["status"])["servers"][2]));
    assert_eq!(load.finish(&client).expect("no promise is broken").failed(), 0);
}
