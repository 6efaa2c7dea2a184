//! Incremental resync of a server that was down.
//!
//! Goal: after a restart the server's replicas equal the others, deletes included, and the transfer
//! is a small fraction of a full resync. A server that lost its log gets a full resync.
//! Method: the primaries' logs show the amount transferred. Finally all other servers stop, and
//! every key is read from the server that rejoined.

use std::collections::BTreeMap;

use bytes::Bytes;
use tandem::client::{Client, Operation, block_on};
use tandem_local::{ClusterSpec, Role};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, key_sets_of, run_batch, until_healthy, until_status,
};

const KEYS: u32 = 6_000;
const VICTIM: ServerId = ServerId(1);

type Expected = BTreeMap<Bytes, Bytes>;

/// Runs writes and records their results in `held`.
fn write(client: &Client, held: &mut Expected, operations: Vec<Operation>) {
    for operation in &operations {
        match operation {
            Operation::Put { key, value } => held.insert(key.clone(), value.clone()),
            Operation::Delete { key } => held.remove(key),
            other => panic!("{other:?} is not a write of this test"),
        };
    }
    run_batch(&client.session(), operations);
}

fn put(number: u32, text: &str) -> Operation {
    let value = format!("{text} {number} {}", "x".repeat(200));
    Operation::Put { key: format!("key {number}").into(), value: value.into() }
}

fn read_all(client: &Client) -> Expected {
    let mut scan = client.session().scan("", Default::default());
    let mut held = Expected::new();
    while let Some(record) = block_on(scan.next()).unwrap_or_else(|error| panic!("{error}")) {
        held.insert(record.key, record.value);
    }
    held
}

/// The completed transfers to the server: the incremental count, the full count, and the total
/// bytes.
fn copied(cluster: &TestCluster) -> (u32, u32, u64) {
    let mut sum = (0, 0, 0);
    let logs = std::fs::read_dir(cluster.directory().join("logs"));
    for log in logs.expect("the servers log").flatten() {
        let text = std::fs::read_to_string(log.path()).unwrap_or_default();
        let to = format!("finished copying key sets to s{}.", VICTIM.0);
        for line in text.lines().filter(|it| it.contains(&to) && it.contains(" set=")) {
            let number = |name: &str| {
                let word = line.split_whitespace().find_map(|word| word.strip_prefix(name))?;
                word.parse::<u64>().ok()
            };
            // The learner logs its transfers too, without these numbers.
            let (keys, bytes) = (number("keys="), number("bytes="));
            let by_difference = number("since=").is_some();
            if by_difference {
                sum.0 += 1;
            } else if keys > Some(0) {
                sum.1 += 1;
            }
            sum.2 += bytes.unwrap_or(0);
        }
    }
    sum
}

/// Kills the server, writes while it is down, restarts it, and returns the amount of data copied.
fn miss_writes(
    cluster: &mut TestCluster,
    client: &Client,
    held: &mut Expected,
    forget: bool,
) -> (u32, u32, u64) {
    // After a false suspicion, the server may still lack earlier writes.
    until_healthy(client);
    let before = copied(cluster);
    cluster.kill(Role::Server(VICTIM)).expect("a running server");
    let missed = (0..40).map(|it| put(it * 7, "missed"));
    let gone = (0..20).map(|it| Operation::Delete { key: format!("key {}", it * 11 + 5).into() });
    write(client, held, missed.chain(gone).collect());
    // Only a removed server is resynced. A server that returns earlier recovers from its disk.
    until_status(client, "the removal of the dead server", |status| {
        key_sets_of(status, VICTIM).is_empty()
    });
    if forget {
        let state = cluster.directory().join(format!("state/server-{}", VICTIM.0));
        std::fs::remove_dir_all(state.join("worker-0")).expect("the state directory exists");
    }
    cluster.start_server(VICTIM).expect("the binary starts");
    until_healthy(client);
    let after = copied(cluster);
    (after.0 - before.0, after.1 - before.1, after.2 - before.2)
}

#[test]
fn a_returning_server_receives_only_the_missed_writes() {
    let plan = ClusterSpec { spawn: false, logs_each_key_set: true, ..ClusterSpec::default() };
    let (mut cluster, client) = TestCluster::start_with_client(&plan);
    let mut held = Expected::new();
    for part in 0..KEYS / 500 {
        let keys = part * 500..(part + 1) * 500;
        write(&client, &mut held, keys.map(|it| put(it, "first")).collect());
    }
    let all: u64 = held.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum();
    let (incremental, full, bytes) = miss_writes(&mut cluster, &client, &mut held, false);
    assert!(incremental > 0 && full == 0, "{incremental} incremental, {full} full");
    // The commits of the last batch are not in the server's log, so those records are sent too.
    assert!(bytes * 10 < all, "{bytes} bytes copied, {all} held");
    assert_eq!(read_all(&client), held);
    // The only remaining server returns the same data.
    for other in [2, 3].map(ServerId) {
        cluster
            .terminate(Role::Server(other), RECOVERY_TIMEOUT)
            .expect("the process stops gracefully");
    }
    assert_eq!(read_all(&client), held);
}

#[test]
fn a_server_without_data_gets_a_full_resync() {
    let plan = ClusterSpec { spawn: false, logs_each_key_set: true, ..ClusterSpec::default() };
    let (mut cluster, client) = TestCluster::start_with_client(&plan);
    let mut held = Expected::new();
    write(&client, &mut held, (0..500).map(|it| put(it, "first")).collect());
    let (incremental, full, _) = miss_writes(&mut cluster, &client, &mut held, true);
    assert!(incremental == 0 && full > 0, "{incremental} incremental, {full} full");
    assert_eq!(read_all(&client), held);
}
