//! Goal: at format 1, commands are atomic within a key set and fail with `CROSSSLOT` beyond it, and
//! a running sidecar switches to format 2 by itself.
//! Method: clusters that start at format 1.

use redis_protocol::resp2::types::OwnedFrame::{Array, Integer};
use tandem_local::{ClusterSpec, key_in};
use tandem_protocol::types::KeySet;

use super::transactions::{ask_all, assert_multi_key_commands_are_atomic, with_keys};
use super::{Sidecar, TIMEOUT, assert_error, ok, text};
use crate::cluster::harness::{TestCluster, client, finalize_format, until_healthy, wait};

fn format_1_cluster(key_sets: u16) -> TestCluster {
    let plan = ClusterSpec { servers: 1, replicas: 1, key_sets, ..ClusterSpec::default() };
    let cluster = TestCluster::start(&plan.at_format_1());
    until_healthy(&client(&cluster));
    cluster
}

#[test]
fn commands_are_atomic_within_a_key_set() {
    let cluster = format_1_cluster(1);
    let sidecar = Sidecar::start(&cluster, &["--timeout", "30s"]);
    assert_multi_key_commands_are_atomic(&sidecar, ["a", "b", "c"]);
    let mut redis = sidecar.connect();
    let replies = redis.pipeline(&["SET a 1", "INCR a", "INCR a", "GETSET a 7", "RENAME a b"]);
    assert_eq!(replies, [ok(), Integer(2), Integer(3), text("3"), ok()]);

    // A large MSET is split, and a large MULTI fails.
    assert_eq!(ask_all(&mut redis, &with_keys("MSET", 3_000, 2)), ok());
    let large = "v".repeat(600_000);
    for (count, value) in [(1_025, "v"), (2, &large)] {
        redis.ask(&["MULTI"]);
        (0..count).for_each(|key| drop(redis.ask(&["SET", &key.to_string(), value])));
        assert_error(&redis.ask(&["EXEC"]), "ERR the transaction was not applied: it exceeds");
    }
}

#[test]
fn a_sidecar_switches_when_the_format_is_finalized() {
    let cluster = format_1_cluster(2);
    let [a, b] = [0, 1].map(|set| key_in(KeySet(set), 2, "k"));
    let transaction = ["MULTI", &format!("INCR {a}"), &format!("INCR {b}"), "EXEC"];
    let split = Sidecar::start(&cluster, &["--resp-split"]);
    assert_eq!(split.connect().pipeline(&transaction)[3], Array(vec![Integer(1), Integer(1)]));
    drop(split);

    let sidecar = Sidecar::start(&cluster, &["--timeout", "30s"]);
    let mut redis = sidecar.connect();
    assert_error(&redis.pipeline(&transaction)[3], "CROSSSLOT");
    assert_error(&redis.ask(&["RENAME", &a, &b]), "CROSSSLOT");
    finalize_format(&cluster);
    let replies =
        wait::until("format 2", TIMEOUT, || match redis.pipeline(&transaction).remove(3) {
            Array(replies) => Ok(replies),
            error => {
                assert_error(&error, "CROSSSLOT");
                Err(format!("{error:?}"))
            }
        });
    assert_eq!(replies, [Integer(2), Integer(2)]);
    assert_eq!(redis.ask(&["RENAME", &a, &b]), ok());
}
