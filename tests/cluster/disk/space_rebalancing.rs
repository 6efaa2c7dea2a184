//! A nearly full server moves key sets to other servers, and frees their space.
//!
//! Goal: with unequal capacities, the small server fills up and then drops below its threshold
//! without intervention. No replica or acknowledged value is lost. Only growing writes are
//! rejected, and only while a server is full. This holds for both engines.
//! Method: configure a capacity for each server, and write enough to fill the small one.

use std::time::Duration;

use tandem::client::{Client, Session, block_on};
use tandem_local::{ClusterSpec, status};
use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_protocol::space::{SpaceLevel, SpaceUsage};
use tandem_protocol::types::ServerId;

use super::full_disk::{SMALL, assert_large_values, is_large_refused};
use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, client, fetch_status, key_sets_of, unspawned, until_healthy,
    wait,
};

/// The timeout for a server to move its surplus key sets and free their space.
const MOVE_TIMEOUT: Duration = Duration::from_secs(120);

fn spaces(client: &Client) -> Vec<(ServerId, SpaceUsage)> {
    match block_on(client.request(ClusterRequest::Space, RECOVERY_TIMEOUT)) {
        Ok(ClusterAnswer::Space(spaces)) => spaces,
        other => panic!("no spaces: {other:?}"),
    }
}

/// Stores a value once the small server is not full.
fn store(session: &Session, number: u32) {
    wait::until("space for a value", MOVE_TIMEOUT, || {
        if is_large_refused(session, number) { Err("it is full".to_owned()) } else { Ok(()) }
    });
}

/// Writes `keys` values to four servers, and waits until no server is nearly full. One server has
/// the capacity `small`, and the others `large`.
fn fill(durable: bool, keys: u32, small: &str, large: &str) {
    let of = if durable { "disk_capacity" } else { "memory_capacity" };
    let capacity = |it: u16| if ServerId(it) == SMALL { small } else { large };
    let server_settings = (1..=4).map(|it| (it, format!("{of} = \"{}\"", capacity(it)))).collect();
    let plan = ClusterSpec { durable, server_settings, ..unspawned(4, 16, &[]) };
    let cluster = TestCluster::start(&ClusterSpec { logs_each_key_set: true, ..plan });
    let client = client(&cluster);
    let before = key_sets_of(&until_healthy(&client), SMALL);
    let session = client.session();
    for number in 0..keys {
        store(&session, number);
    }
    wait::until("free space on the small server, and all replicas", MOVE_TIMEOUT, || {
        let status = fetch_status(&client)?;
        let spaces = spaces(&client);
        let has_space = spaces.len() == 4 && spaces.iter().all(|it| it.1.level < SpaceLevel::High);
        let two = |it: &tandem_protocol::status::SetStatus| {
            it.configuration.as_ref().is_some_and(|it| it.copies() == 2)
        };
        let healthy = status::is_healthy(&status) && status.sets.iter().all(two);
        let fewer = key_sets_of(&status, SMALL).len() < before.len();
        let report = || format!("{spaces:?}, holds {:?}", key_sets_of(&status, SMALL));
        if has_space && healthy && fewer { Ok(()) } else { Err(report()) }
    });
    assert_large_values(&session, keys);
    let log = cluster.log("meta");
    let given = format!("moving replicas from {SMALL} ");
    let moved = log.lines().filter(|it| it.contains(&given) && it.contains(" set="));
    let moved = moved.count();
    let after = key_sets_of(&until_healthy(&client), SMALL);
    assert!(after.is_subset(&before), "nothing comes back: {before:?}, {after:?}");
    assert_eq!(moved, before.len() - after.len(), "as many as it takes, each once");
}

#[test]
fn a_server_nearly_out_of_memory_moves_key_sets_away() {
    fill(false, 400, "12MiB", "64MiB");
}

#[test]
fn a_server_nearly_out_of_disk_space_moves_key_sets_away() {
    fill(true, 1_000, "40MiB", "512MiB");
}
