//! `admin set replicas=all` and `admin set min_write_copies`.
//!
//! Goal: both take effect without a restart, and a server that restarts gets the floor again.
//! Method: two servers, of which one is stopped. The other then accepts or rejects writes.

use tandem_client::block_on;
use tandem_local::{ADMIN, ClusterSpec, Role};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{RECOVERY_TIMEOUT, TestCluster, until_healthy, wait};

#[test]
fn the_replica_count_and_the_write_floor_change_at_runtime() {
    let spec = ClusterSpec { servers: 2, replicas: 1, key_sets: 2, ..ClusterSpec::default() };
    let (mut cluster, client) =
        TestCluster::start_with_client(&ClusterSpec { spawn: false, ..spec });
    let set = |cluster: &TestCluster, setting| cluster.json_lines(&["admin", "set", setting]);
    let refused = set(&cluster, "min_write_copies=2").expect_err("there is one replica");
    assert!(format!("{refused:?}").contains("all writes would fail"), "{refused:?}");
    assert_eq!(set(&cluster, "replicas=all").expect("both servers are up")[0]["changed"], 2);
    set(&cluster, "min_write_copies=2").expect("there are two replicas");
    let status = cluster.json_lines(&["admin", "servers", "list"]).expect("the metaserver is up");
    assert_eq!(status[0]["min_write_copies"], 2);

    cluster.terminate(Role::Server(ServerId(1)), RECOVERY_TIMEOUT).expect("the server exits");
    cluster.start_server(ServerId(1)).expect("the server starts");
    until_healthy(&client);
    cluster.kill(Role::Server(ServerId(2))).expect("the server runs");
    let session = client.session();
    let put = || block_on(session.put("key", "value")).map(drop).map_err(|it| it.to_string());
    wait::until("a rejected write", RECOVERY_TIMEOUT, || match put() {
        Err(message) if message.contains("not enough replicas") => Ok(()),
        other => Err(format!("{other:?}")),
    });
    set(&cluster, "min_write_copies=1").expect("the metaserver is up");
    wait::until("an accepted write", RECOVERY_TIMEOUT, put);
}

#[test]
fn a_drain_warns_if_it_leaves_one_replica() {
    let spec = ClusterSpec { servers: 3, key_sets: 2, ..ClusterSpec::default() };
    let (cluster, client) = TestCluster::start_with_client(&spec);
    cluster.json_lines(&["admin", "set", "replicas=all"]).expect("all servers are up");
    for (server, warns) in [("3", false), ("2", true)] {
        for options in [&["--dry-run"][..], &[]] {
            until_healthy(&client);
            let mut command = cluster.client(ADMIN);
            let output = command.args(["admin", "drain", server]).args(options).output();
            let output = output.expect("the binary runs");
            let errors = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success(), "{errors}");
            assert_eq!(errors.contains("only one replica"), warns, "{options:?}: {errors}");
        }
    }
}
