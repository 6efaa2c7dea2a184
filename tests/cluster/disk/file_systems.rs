//! File systems without preallocation or without free space.
//!
//! Goal: a server runs on a file system that cannot preallocate. On a completely full disk it can
//! restart repeatedly, serves its data, and recovers once there is space.
//! Method: one server runs on a ramfs, which has no `fallocate`, and on a small tmpfs that a filler
//! file fills again after each start. Both are mounted in a private namespace.

use std::time::Duration;

use tandem::client::{Client, Session, block_on};
use tandem_local::ClusterSpec;
use tandem_protocol::types::ServerId;

use crate::cluster::harness::disk::Disk;
use crate::cluster::harness::network::{isolated, run};
use crate::cluster::harness::{RECOVERY_TIMEOUT, TestCluster, unspawned, wait};

const SERVER: ServerId = ServerId(1);

fn create() -> TestCluster {
    run("ip", "link set lo up");
    let plan = unspawned(1, 16, &["checkpoint_log = \"1MiB\""]);
    TestCluster::create(&ClusterSpec { replicas: 1, ..plan })
}

/// Restarts the server, and reads its data.
fn restart(cluster: &mut TestCluster, session: &Session) {
    cluster.crash_and_restart(SERVER);
    wait::until("a value after a start", RECOVERY_TIMEOUT, || {
        let read = block_on(session.get("kept")).map_err(|error| error.to_string())?;
        let value = read.item.map(|it| it.value);
        (value.as_deref() == Some(b"value")).then_some(()).ok_or_else(|| format!("{value:?}"))
    });
}

fn put(client: &Client) -> Session {
    let session = client.session();
    block_on(session.put("kept", "value")).expect("there is free space");
    session
}

#[test]
fn a_server_runs_on_a_file_system_without_preallocation() {
    isolated(|| {
        let mut cluster = create();
        let state = cluster.config().servers()[0].state.clone();
        std::fs::create_dir_all(&state).expect("the cluster's directory can be written");
        run("mount", &format!("-t ramfs ramfs {}", state.display()));
        let client = cluster.start_until_healthy();
        let session = put(&client);
        restart(&mut cluster, &session);
        let log = state.join("worker-0/log/next.log.new");
        let bytes = std::fs::metadata(log).expect("space for the next file").len();
        assert!(bytes >= 512 << 10, "{bytes} bytes");
    });
}

#[test]
fn a_server_starts_on_a_completely_full_disk() {
    isolated(|| {
        let mut cluster = create();
        let mut disk = Disk::mount(&cluster.config().servers()[0].state, "48m");
        let client = cluster.start_until_healthy();
        let session = put(&client);
        for _ in 0..5 {
            disk.take(100);
            restart(&mut cluster, &session);
        }
        disk.give(u64::MAX);
        wait::until("a write that grows", Duration::from_secs(30), || {
            block_on(session.put("more", vec![1; 1_000])).map_err(|error| error.to_string())
        });
    });
}
