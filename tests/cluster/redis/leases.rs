//! Goal: Redis commands see the TTL of a key's lease, whichever key set stores the lease.
//! Method: real processes, with one attached key in each key set.

use std::time::Duration;

use redis_protocol::resp2::types::OwnedFrame::{self, Array, Integer};
use tandem::client::block_on;
use tandem_local::key_in;
use tandem_protocol::types::KeySet;

use super::{Sidecar, ok};
use crate::cluster::harness::{client, small_cluster};

#[track_caller]
fn assert_is_lease_ttl(reply: &OwnedFrame) {
    let last = if let Array(replies) = reply { replies.last() } else { Some(reply) };
    assert!(matches!(last, Some(Integer(3_000..=3_600))), "{reply:?}");
}

#[test]
fn an_attached_key_has_the_ttl_of_its_lease() {
    let cluster = small_cluster(2);
    let session = client(&cluster).session();
    let sidecar = Sidecar::start(&cluster, &["--timeout", "30s"]);
    let mut redis = sidecar.connect();
    let granted = block_on(session.grant_lease("web", Duration::from_secs(3_600)));
    let mut lease = granted.expect("the cluster serves").expect("a new name");
    let keys = [0, 1].map(|set| key_in(KeySet(set), 2, "k"));
    for key in &keys {
        assert_eq!(block_on(lease.put(key.clone(), "1")), Ok(true));
        assert_is_lease_ttl(&redis.ask(&["TTL", key]));
        // Without `WATCH` the transaction is part of a pipeline, and with it a batch of its own.
        for first in [&["UNWATCH"][..], &["WATCH", "other"]] {
            for command in [first, &["MULTI"], &["INCR", key], &["TTL", key]] {
                redis.ask(command);
            }
            assert_is_lease_ttl(&redis.ask(&["EXEC"]));
        }
        let script = "redis.call('incr', ARGV[1]) return redis.call('ttl', ARGV[1])";
        assert_is_lease_ttl(&redis.ask(&["EVAL", script, "1", key, key]));
        assert_is_lease_ttl(&redis.ask(&["EVAL", script, "0", key]));
        assert_eq!(redis.ask(&["COPY", key, "copy", "REPLACE"]), Integer(1));
        assert_is_lease_ttl(&redis.ask(&["TTL", "copy"]));

        assert_eq!(block_on(lease.put(format!("{key}-old"), "1")), Ok(true));
        assert_eq!(redis.ask(&["RENAME", &format!("{key}-old"), "renamed"]), ok());
        assert_is_lease_ttl(&redis.ask(&["TTL", "renamed"]));
    }
    // The increments have kept the keys attached.
    block_on(lease.revoke()).expect("the cluster serves");
    assert_eq!(redis.ask(&["EXISTS", &keys[0], &keys[1]]), Integer(0));
}
