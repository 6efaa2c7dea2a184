//! Servers that restart with a wrong wall clock.
//!
//! Goal: no TTL changes while the metaserver or any server keeps running (rule 30).
//! Method: real processes with two workers; a preloaded library shifts the wall clock of restarted
//! ones by two hours. Each key set has one replica, so servers never talk to each other.

use std::time::Duration;

use tandem::client::{Client, block_on};
use tandem_local::{ClusterSpec, Role};
use tandem_protocol::types::ServerId;

use super::ttl::until_prefix_expired;
use crate::cluster::harness::{TestCluster, count_keys, preload, until_healthy};

const KEYS: usize = 32;
const HOUR: Duration = Duration::from_secs(3_600);

fn put_all(client: &Client, prefix: &str, ttl: Duration) {
    for number in 0..KEYS {
        block_on(client.session().put_for(format!("{prefix}{number}"), "x", ttl)).expect("a put");
    }
}

#[test]
fn a_restart_with_a_fast_wall_clock_expires_nothing() {
    let plan = ClusterSpec {
        spawn: false,
        servers: 2,
        workers: 2,
        replicas: 1,
        key_sets: 4,
        // The restarted metaserver waits `grace` and a little more for the surviving server.
        settings: vec![r#"grace = "5s""#.to_owned()],
        ..ClusterSpec::default()
    };
    let (mut cluster, client) = TestCluster::start_with_client(&plan);
    put_all(&client, "lock/", HOUR);
    let shift = cluster.directory().join("shift");
    std::fs::write(&shift, "7200 7200").expect("the write succeeds");
    let library = preload::library(cluster.directory(), "clock");
    cluster.set_environment(vec![
        ("LD_PRELOAD".to_owned(), library.into()),
        ("CLOCK_FILE".to_owned(), shift.into()),
    ]);
    let [first, second] = [1, 2].map(|id| Role::Server(ServerId(id)));
    // First only the metaserver survives, then only server 2.
    for victims in [[first, second], [Role::Meta, first]] {
        for victim in victims {
            cluster.kill(victim).expect("the process runs");
        }
        for victim in victims {
            match victim {
                Role::Server(id) => cluster.start_server(id),
                _ => cluster.start_meta(),
            }
            .expect("the binary starts");
        }
        until_healthy(&client);
        // Once these have expired, every primary has deleted all keys that it considers due.
        put_all(&client, "probe/", Duration::from_millis(1));
        until_prefix_expired(&client, "probe/");
        assert_eq!(count_keys(&client, "lock/"), KEYS, "after a restart of {victims:?}");
    }
}
