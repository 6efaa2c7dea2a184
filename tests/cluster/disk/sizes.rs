//! The sizes of key sets in `status`, in the metrics and in placement.
//!
//! Goal: the sizes follow writes, deletes, expiry, replica transfers and restarts with both
//! engines, and unrelated files on the disks do not prevent a repair. Deleted data leaves the
//! disk without further writes.
//! Method: real processes; the repair runs on a small tmpfs in a private mount namespace.

use std::time::Duration;

use bytes::Bytes;
use serde_json::json;
use tandem::client::block_on;
use tandem_disk::durable::files;
use tandem_local::{CLIENT, ClusterSpec, Role};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::disk::Disk;
use crate::cluster::harness::network::{isolated, run};
use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, busiest, client, metrics, unspawned, until_healthy, wait,
};

fn until_size(cluster: &TestCluster, keys: u64, bytes: u64) {
    let expected = json!({ "keys": keys, "bytes": bytes, "key_sets_unknown": 0 });
    cluster.until_json_status(CLIENT, "the size", |status| status["data"] == expected);
}

/// The row that records a key set's storage format. The first write with a TTL creates it.
const FORMAT_ROW_BYTES: u64 = 12;

/// The size of the data that `write_delete_and_expire` leaves: 30 keys of 100 bytes each.
const BYTES: u64 = 3_000 + FORMAT_ROW_BYTES;

fn write_delete_and_expire(cluster: &TestCluster) {
    let client = client(cluster);
    until_healthy(&client);
    let session = client.session();
    for (keys, bytes) in [(0..40, 10), (0..40, 94)] {
        for key in keys {
            block_on(session.put(format!("key {key:02}"), vec![1; bytes])).expect("a put");
        }
    }
    until_size(cluster, 40, 4_000);
    for key in 30..39 {
        block_on(session.delete(format!("key {key:02}"))).expect("a delete");
    }
    cluster.run_ok(CLIENT, &["put", "key 39", "v", "--ttl", "100ms"]);
    until_size(cluster, 30, BYTES);
}

#[test]
fn the_memory_engine_reports_sizes_to_a_restarted_metaserver() {
    let (mut cluster, port) =
        metrics::start(ClusterSpec { spawn: false, key_sets: 4, ..ClusterSpec::in_memory() });
    write_delete_and_expire(&cluster);
    cluster.kill(Role::Meta).expect("the process runs");
    cluster.start_meta().expect("the binary starts");
    until_size(&cluster, 30, BYTES);
    for (name, value) in [("keys", 30), ("data_bytes", BYTES), ("key_sets_size_unknown", 0)] {
        assert_eq!(metrics::metric(port, &format!("tandem_{name}")), Ok(value as f64));
    }
}

#[test]
fn the_durable_engine_recounts_its_store_after_a_restart() {
    let mut cluster = TestCluster::start(&unspawned(2, 4, &["checkpoint_log = \"1MiB\""]));
    write_delete_and_expire(&cluster);
    // Enough for several checkpoints, so that the restart finds most keys in the store alone.
    let (client, value) = (client(&cluster), Bytes::from(vec![7; 99_995]));
    let session = client.session();
    for _ in 0..60 {
        block_on(session.put("large", value.clone())).expect("a put");
    }
    cluster.kill_all().expect("the processes run");
    cluster.start_all().expect("the binary starts");
    until_size(&cluster, 31, BYTES + 100_000);
}

#[test]
fn a_replica_is_rebuilt_although_other_files_fill_most_of_the_disk() {
    isolated(|| {
        run("ip", "link set lo up");
        let plan = unspawned(3, 1, &["replace_after = \"1s\"", "checkpoint_log = \"1MiB\""]);
        let mut cluster = TestCluster::create(&plan);
        let state = &cluster.config().servers()[0].state;
        let mut disk = Disk::mount(state.parent().expect("the directory of all states"), "256m");
        disk.take(55);
        cluster.start_all().expect("the binary starts");
        let client = client(&cluster);
        let first: ServerId = busiest(&until_healthy(&client));
        let session = client.session().with_timeout(Duration::from_secs(20));
        block_on(session.put("key", "value")).expect("a put");
        cluster.kill(Role::Server(first)).expect("the process runs");
        block_on(session.put("key", "after")).expect("the secondary takes over");
        let status = until_healthy(&client);
        let configuration = status.sets[0].configuration.as_ref().expect("it is served");
        assert!(configuration.members().all(|it| it.server != first), "{configuration:?}");
        until_size(&cluster, 1, 8);
    });
}

/// The disk has no space for a second copy of the store, but it has for the remaining data.
#[test]
fn deleted_data_leaves_the_disk_without_further_writes() {
    isolated(|| delete_on_disk_at(70));
}

/// The second copy takes the usage above `space_high`.
#[test]
fn deleted_data_leaves_a_disk_that_is_just_below_space_high() {
    isolated(|| delete_on_disk_at(89));
}

/// Each worker's store lacks the key sets of the other, whose sizes it must know too.
#[test]
fn deleted_data_leaves_the_disk_of_a_restarted_server_with_two_workers() {
    let plan = unspawned(1, 4, &["checkpoint_log = \"1MiB\""]);
    let mut cluster = TestCluster::start(&ClusterSpec { replicas: 1, workers: 2, ..plan });
    let session = client(&cluster).session().with_timeout(RECOVERY_TIMEOUT);
    let value = Bytes::from(vec![7; 200_000]);
    for key in 0..240 {
        block_on(session.put(key.to_string(), value.clone())).expect("a put");
    }
    cluster.crash_and_restart(ServerId(1));
    until_size(&cluster, 240, 240 * 200_000 + 610);
    for key in 0..240 {
        block_on(session.delete(key.to_string())).expect("a delete");
    }
    let state = &cluster.config().servers()[0].state;
    for tables in ["worker-0/store/keyspaces", "worker-1/store/keyspaces"] {
        wait::until("a small store", Duration::from_secs(60), || {
            let held = files::held(&state.join(tables)).map_err(|error| error.to_string())?;
            (held < 10_000_000).then_some(()).ok_or_else(|| format!("{held} bytes"))
        });
    }
}

fn delete_on_disk_at(percent: u64) {
    run("ip", "link set lo up");
    let plan = unspawned(1, 4, &["checkpoint_log = \"4MiB\""]);
    let mut cluster = TestCluster::create(&ClusterSpec { replicas: 1, ..plan });
    let state = cluster.config().servers()[0].state.clone();
    let mut disk = Disk::mount(&state, "320m");
    let client = cluster.start_until_healthy();
    let session = client.session().with_timeout(RECOVERY_TIMEOUT);
    let store = state.join("worker-0/store");
    let until_stored = |megabytes: std::ops::Range<u64>| {
        wait::until("the size of the store", Duration::from_secs(60), || {
            let held = files::held(&store).map_err(|error| error.to_string())? / 1_000_000;
            megabytes.contains(&held).then_some(()).ok_or_else(|| format!("{held} MB"))
        });
    };
    let value = Bytes::from(vec![7; 500_000]);
    for key in 0..240 {
        block_on(session.put(key.to_string(), value.clone())).expect("a put");
    }
    until_stored(112..130);
    disk.take(percent);
    for key in 1..240 {
        block_on(session.delete(key.to_string())).expect("a delete");
    }
    // A compaction may start before the last deletes. Another one is due only at twice the
    // estimate of the live data, which includes 4 MiB of overhead.
    until_stored(0..10);
    until_size(&cluster, 1, 500_001);
}
