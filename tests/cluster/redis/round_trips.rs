//! Goal: reads of several key sets take one round (rule 41), and a sidecar counts the writes that
//! take two.
//! Method: the counters of the server and of the sidecar.

use std::time::Duration;

use redis_protocol::resp2::types::OwnedFrame::{Array, BulkString, Integer};
use tandem_local::key_in;
use tandem_protocol::types::KeySet;

use super::{Sidecar, ok, small_cluster, small_spec, text};
use crate::cluster::harness::{client, metrics, until_healthy, wait};

#[test]
fn a_read_of_unchanged_keys_takes_one_request_for_each_key_set() {
    let (cluster, port) = metrics::start(small_spec(4));
    until_healthy(&client(&cluster));
    let sidecar = Sidecar::start(&cluster, &["--timeout", "60s"]);
    let mut redis = sidecar.connect();
    let [a, b, c, absent] = [0, 1, 2, 3].map(|set| key_in(KeySet(set), 4, "k"));
    assert_eq!(redis.ask(&["MSET", &a, "v", &b, "v", &c, "v"]), ok());
    let requests = || metrics::metric(port + 1, "tandem_requests_total{operation=\"batch\"}");
    // The first read learns the revisions, and a busy machine can cause a retry.
    wait::until("a read with four requests", Duration::from_secs(60), || {
        let before = requests()?;
        let Array(values) = redis.ask(&["MGET", &a, &b, &c, &absent]) else { panic!("no array") };
        assert_eq!(values[..3], vec![text("v"); 3]);
        let count = requests()? - before;
        if count == 4.0 { Ok(()) } else { Err(format!("{count} requests")) }
    });
}

#[test]
fn only_writes_of_several_key_sets_count_as_two_phase_commits() {
    let cluster = small_cluster(4);
    let sidecar = Sidecar::start(&cluster, &["--timeout", "60s"]);
    let mut redis = sidecar.connect();
    let [a, b] = [0, 3].map(|set| key_in(KeySet(set), 4, "k"));
    for (database, count) in [("0", 1), ("1", 0)] {
        assert_eq!(redis.ask(&["SELECT", database]), ok());
        // A count that nobody has read yet is reset too.
        assert_eq!(redis.ask(&["MSET", &a, "1", &b, "1"]), ok());
        assert_eq!(redis.ask(&["CONFIG", "RESETSTAT"]), ok());
        assert_eq!(redis.ask(&["MSET", &a, "2", &b, "2"]), ok());
        assert_eq!(redis.ask(&["EXISTS", &a, &b]), Integer(2));
        assert_eq!(redis.ask(&["INCR", &a]), Integer(3));
        let BulkString(stats) = redis.ask(&["INFO", "stats"]) else { panic!("no text") };
        let stats = String::from_utf8_lossy(&stats);
        assert!(stats.contains(&format!("two_phase_commits:{count}\r")), "{stats}");
    }
}
