//! `admin set min-token`.
//!
//! Goal: afterwards every lock gets a higher fencing token, and keys and held locks are kept.
//! Method: acquire a lock in many key sets, before and after the command.

use std::time::Duration;

use serde_json::{Value, json};
use tandem_local::ClusterSpec;

use crate::cluster::harness::{TestCluster, served};

const TTL: Duration = Duration::from_secs(600);

fn set(cluster: &TestCluster, token: u64, options: &[&str]) -> (Option<i32>, Value) {
    let setting = format!("min-token={token}");
    let output = cluster.run_json(&[&["admin", "set", &setting], options].concat());
    (output.code, output.json()["changed"].clone())
}

#[test]
fn all_later_tokens_exceed_the_minimum() {
    let (cluster, client) =
        TestCluster::start_with_client(&ClusterSpec { key_sets: 4, ..ClusterSpec::default() });
    let session = client.session();
    let acquire = |name: String| {
        let lock = served(session.try_lock(name, "holder", TTL));
        lock.expect("the lock is free")
    };
    let lowest = |round: &str| (0..20).map(|it| acquire(format!("{round}/{it}")).token()).min();
    served(session.put("kept", "1"));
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
    assert!(served(session.get("kept")).item.is_some());
    assert!(served(held.renew()));
}
