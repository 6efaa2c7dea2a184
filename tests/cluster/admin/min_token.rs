//! `admin set min-token`.
//!
//! Goal: afterwards every lock gets a higher fencing token, and keys and held locks are kept.
//! Method: acquire a lock in many key sets, before and after the command.

use std::time::Duration;

use serde_json::{Value, json};
use tandem::client::block_on;
use tandem_local::{ADMIN, ClusterSpec};

use crate::cluster::harness::{TestCluster, client, until_healthy};

const TTL: Duration = Duration::from_secs(600);

fn set(cluster: &TestCluster, token: u64, options: &[&str]) -> (Option<i32>, Value) {
    let mut command = cluster.client(ADMIN);
    command.args(["-o", "json", "admin", "set", &format!("min-token={token}")]).args(options);
    let output = command.output().expect("the binary starts");
    let document: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    (output.status.code(), document["changed"].clone())
}

#[test]
fn all_later_tokens_exceed_the_minimum() {
    let cluster = TestCluster::start(&ClusterSpec { key_sets: 4, ..ClusterSpec::default() });
    let client = client(&cluster);
    until_healthy(&client);
    let session = client.session();
    let acquire = |name: String| {
        let lock = block_on(session.try_lock(name, "holder", TTL)).expect("the cluster serves");
        lock.expect("the lock is free")
    };
    let lowest = |round: &str| (0..20).map(|it| acquire(format!("{round}/{it}")).token()).min();
    block_on(session.put("kept", "1")).expect("the cluster serves");
    let mut held = acquire("held".to_owned());

    // The first is a typical etcd revision, and the second a ZooKeeper zxid of a late epoch.
    for minimum in [5_000_000, 300_000 << 32] {
        assert_eq!(set(&cluster, minimum, &["--dry-run"]), (Some(0), json!(4)));
        assert!(lowest(&format!("before-{minimum}")) < Some(minimum));
        assert_eq!(set(&cluster, minimum, &[]), (Some(0), json!(4)));
        assert!(lowest(&format!("after-{minimum}")) > Some(minimum));
        assert_eq!(set(&cluster, minimum, &[]), (Some(0), json!(0)), "it is idempotent");
    }
    assert_eq!(set(&cluster, u64::MAX, &[]).0, Some(5));
    assert!(block_on(session.get("kept")).expect("the cluster serves").item.is_some());
    assert!(block_on(held.renew()).expect("the cluster serves"));
}
