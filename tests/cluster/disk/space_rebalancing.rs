//! A nearly full server moves key sets to other servers, and frees their space.
//!
//! Goal: with unequal capacities, the small server fills up and then drops below its threshold
//! without intervention. No replica or acknowledged value is lost. Only growing writes are
//! rejected, and only while a server is full. This holds for both engines.
//! Method: configure a capacity for each server, and write enough to fill the small one.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use tandem::client::NotDone;
use tandem::client::Refusal;
use tandem::client::{Client, Error, Session, block_on};
use tandem_local::{ClusterSpec, status};
use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_protocol::space::{SpaceLevel, SpaceUsage};
use tandem_protocol::status::Status;
use tandem_protocol::types::{KeySet, ServerId};

use crate::cluster::harness::{RECOVERY_TIMEOUT, TestCluster, client, until_healthy, wait};

/// The server with the small capacity.
const SMALL: ServerId = ServerId(2);

const VALUE_BYTES: usize = 64 << 10;

/// The timeout for a server to move its surplus key sets and free their space.
const MOVE_TIMEOUT: Duration = Duration::from_secs(120);

fn key(number: u32) -> Bytes {
    Bytes::from(format!("large-{number:04}"))
}

/// A value that does not compress.
fn value(seed: u32) -> Bytes {
    let mut state = u64::from(seed) << 32 | 0x9e37_79b9;
    let words = (0..VALUE_BYTES / 8).flat_map(|_| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()
    });
    words.collect()
}

fn spaces(client: &Client) -> Vec<(ServerId, SpaceUsage)> {
    match block_on(client.request(ClusterRequest::Space, RECOVERY_TIMEOUT)) {
        Ok(ClusterAnswer::Space(spaces)) => spaces,
        other => panic!("no spaces: {other:?}"),
    }
}

/// Stores a value once the small server is not full.
fn store(session: &Session, number: u32) {
    wait::until("space for a value", MOVE_TIMEOUT, || {
        match block_on(session.put(key(number), value(number))) {
            Ok(_) => Ok(()),
            Err(Error::NotDone { why: NotDone::Refused(Refusal::Full { server }), .. }) => {
                assert_eq!(server, SMALL);
                Err("it is full".to_owned())
            }
            Err(other) => panic!("only writes that grow the data are refused: {other}"),
        }
    });
}

fn held(status: &Status, server: ServerId) -> BTreeSet<KeySet> {
    let named = |it: &&tandem_protocol::status::SetStatus| {
        let mut members = it.configuration.iter().flat_map(|it| it.members());
        members.any(|it| it.server == server)
    };
    status.sets.iter().filter(named).map(|it| it.set).collect()
}

/// Writes `keys` values to four servers, and waits until no server is nearly full. One server has
/// the capacity `small`, and the others `large`.
fn fill(durable: bool, keys: u32, small: &str, large: &str) {
    let of = if durable { "disk_capacity" } else { "memory_capacity" };
    let capacity = |it: u16| if ServerId(it) == SMALL { small } else { large };
    let of_servers = (1..=4).map(|it| (it, format!("{of} = \"{}\"", capacity(it)))).collect();
    let plan = ClusterSpec {
        durable,
        servers: 4,
        spawn: false,
        server_settings: of_servers,
        ..ClusterSpec::default()
    };
    let cluster = TestCluster::start(&ClusterSpec { logs_each_key_set: true, ..plan });
    let client = client(&cluster);
    let before = held(&until_healthy(&client), SMALL);
    let session = client.session();
    for number in 0..keys {
        store(&session, number);
    }
    wait::until("free space on the small server, and all replicas", MOVE_TIMEOUT, || {
        let status = block_on(status::fetch(&client)).map_err(|error| format!("{error:#}"))?;
        let spaces = spaces(&client);
        let has_space = spaces.len() == 4 && spaces.iter().all(|it| it.1.level < SpaceLevel::High);
        let two = |it: &tandem_protocol::status::SetStatus| {
            it.configuration.as_ref().is_some_and(|it| it.copies() == 2)
        };
        let healthy = status::is_healthy(&status) && status.sets.iter().all(two);
        let fewer = held(&status, SMALL).len() < before.len();
        let report = || format!("{spaces:?}, holds {:?}", held(&status, SMALL));
        if has_space && healthy && fewer { Ok(()) } else { Err(report()) }
    });
    for number in 0..keys {
        let read = block_on(session.get(key(number))).expect("a read");
        assert_eq!(read.item.map(|it| it.value), Some(value(number)), "key {number}");
    }
    let log = std::fs::read_to_string(cluster.directory().join("logs/meta.log"));
    let log = log.expect("the metaserver's log");
    let given = format!("moving replicas from {SMALL} ");
    let moved = log.lines().filter(|it| it.contains(&given) && it.contains(" set="));
    let moved = moved.count();
    let after = held(&until_healthy(&client), SMALL);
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
