//! Goal: the cluster knows its sidecars, and they know each other's subscribers (rule 73).
//! Method: two sidecars, of which one keeps old certificates or is killed.

use std::fs;

use redis_protocol::resp2::types::OwnedFrame::{Array, Integer};
use serde_json::Value;
use tandem_local::{ADMIN, CLIENT, Role};

use super::{TIMEOUT, text, until_reply};
use crate::cluster::harness::sidecar::Sidecar;
use crate::cluster::harness::{TestCluster, small_cluster, wait};

fn until_listed(cluster: &TestCluster, is_expected: impl Fn(&[Value]) -> bool) {
    wait::until("the sidecars in the status", TIMEOUT, || {
        let status = cluster.run_json(&["status"]).json();
        let is_listed = status["sidecars"].as_array().is_some_and(|all| is_expected(all));
        if is_listed { Ok(()) } else { Err(status["sidecars"].to_string()) }
    });
}

#[test]
fn subscriber_counts_cover_all_sidecars() {
    let mut cluster = small_cluster(2);
    let [near, far] = ["near", "far"].map(|name| Sidecar::start_named(&cluster, name, &[]));
    let (mut publisher, mut own) = (near.connect(), near.connect());
    let (mut other, mut pattern) = (far.connect(), far.connect());
    own.ask(&["SUBSCRIBE", "news"]);
    other.ask(&["SUBSCRIBE", "news"]);
    pattern.ask(&["PSUBSCRIBE", "n*"]);
    let count = |count| Array(vec![text("news"), Integer(count)]);
    until_reply(&mut publisher, "PUBLISH news 1", &Integer(3));
    let replies = publisher.pipeline(&["PUBSUB NUMSUB news", "PUBSUB NUMPAT", "PUBSUB CHANNELS"]);
    assert_eq!(replies, [count(2), Integer(1), Array(vec![text("news")])]);

    cluster.kill(Role::Meta).expect("a running metaserver");
    let mut late = far.connect();
    late.ask(&["SUBSCRIBE", "news"]);
    cluster.start_meta().expect("the binary starts");
    until_reply(&mut publisher, "PUBSUB NUMSUB news", &count(3));
    drop(far);
    until_reply(&mut publisher, "PUBLISH news 2", &Integer(1));
    until_listed(&cluster, |all| all.iter().any(|sidecar| sidecar["state"] == "up"));
}

#[test]
fn status_names_sidecars_whose_channel_databases_differ() {
    let mut cluster = small_cluster(1);
    let until_reported = |cluster: &TestCluster, sidecars: usize, is_expected: bool| {
        cluster.until_json_status(ADMIN, "the risk of lost messages", |status| {
            let mut risks = status["risks"].as_array().into_iter().flatten();
            status["sidecars"].as_array().is_some_and(|all| all.len() == sidecars)
                && risks.any(|it| it["risk"] == "channel-databases-differ") == is_expected
        });
    };
    let option = ["--resp-channel-database", "1"];
    let _same = ["one", "two"].map(|name| Sidecar::start_named(&cluster, name, &option));
    until_reported(&cluster, 2, false);
    let _forgotten = Sidecar::start_named(&cluster, "forgotten", &[]);
    until_reported(&cluster, 3, true);
    cluster.kill(Role::Meta).expect("a running metaserver");
    cluster.start_meta().expect("the binary starts");
    until_reported(&cluster, 3, true);
}

#[test]
fn a_ca_rotation_waits_for_a_forgotten_sidecar() {
    let cluster = small_cluster(1);
    let copies = cluster.directory().join("copies");
    fs::create_dir(&copies).expect("the directory is writable");
    let names =
        ["ca.pem".to_owned(), format!("client-{CLIENT}.pem"), format!("client-{CLIENT}.key")];
    let distribute = || {
        for name in &names {
            fs::copy(cluster.config().certs().join(name), copies.join(name)).expect("a copy");
        }
    };
    distribute();
    let [ca, cert, key] = names.each_ref().map(|name| copies.join(name).display().to_string());
    let sidecar = Sidecar::start(&cluster, &["--cacert", &ca, "--cert", &cert, "--key", &key]);
    let mut redis = sidecar.connect();
    redis.ask(&["LPUSH"]);
    until_listed(&cluster, |all| {
        let [it] = all else { return false };
        it["connections"] == 1
            && it["errors"] == 1
            && it["version"] == env!("CARGO_PKG_VERSION")
            && it["certificate"]["days_left"].is_u64()
    });

    cluster.add_ca().expect("a new CA");
    let wait_for = |timeout| {
        let output = cluster.run(ADMIN, &["--timeout", timeout, "wait", "--certificates"]);
        (output.is_success(), output.stderr)
    };
    wait::until("all processes but the sidecar", TIMEOUT, || match wait_for("1s") {
        (false, message) if message.contains("certificates of: client/app@") => Ok(()),
        other => Err(format!("{other:?}")),
    });
    distribute();
    assert_eq!(wait_for("60s"), (true, String::new()));
}
