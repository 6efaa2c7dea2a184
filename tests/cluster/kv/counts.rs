//! The key counts that servers maintain.
//!
//! Goal: a count equals a scan after every kind of write, and on replicas that were promoted,
//! restarted or resynced.
//! Method: rounds of writes that each leave a known number of keys, between server failures.

use std::time::Duration;

use tandem::client::{Result, ScanOptions, Session, block_on};
use tandem_local::{CLIENT, ClusterSpec, Role};
use tandem_protocol::database::Database;
use tandem_protocol::key_counts::KeyCounts;
use tandem_protocol::types::{Key, ServerId};

use crate::cluster::harness::{RECOVERY_TIMEOUT, TestCluster, until_healthy, wait};

const STRINGS: u64 = 12;

/// What `write_round` leaves: two strings per index, a list, a set and a key of database 3.
const KEYS_PER_ROUND: u64 = 2 * STRINGS + 3;

async fn write_strings(session: &Session, round: u64) -> Result<()> {
    for index in 0..STRINGS {
        let key = |name: &str| format!("{round}/{name}/{index}");
        session.put(key("overwritten"), "old").await?;
        session.put(key("overwritten"), "new").await?;
        session.put(key("deleted"), "x").await?;
        session.delete(key("deleted")).await?;
        session.delete(key("absent")).await?;
        session.put_for(key("expired"), "x", Duration::from_millis(20)).await?;
        session.put_for(key("with a TTL"), "x", Duration::from_secs(3_600)).await?;
    }
    Ok(())
}

async fn write_round(session: &Session, round: u64) -> Result<()> {
    write_strings(session, round).await?;
    let key = |name: &str| Key::from(format!("{round}/{name}"));
    // This list has pages, which are not keys.
    session.list(key("list")).push_back((0..2_000).map(|it| format!("element {it}"))).await?;
    session.list(key("emptied")).push_back(["last"]).await?;
    let moved = session.transact(async |transaction| {
        let element = transaction.list(key("emptied")).pop_front().await?;
        transaction.set(key("set")).add(element).await
    });
    moved.await?;
    session.put(Database::ALL[3].key(&key("numbered")), "x").await?;
    // Replicas that are down must learn of deletes too.
    if let Some(previous) = round.checked_sub(1) {
        session.delete(format!("{previous}/overwritten/0")).await?;
        session.put(key("replacement"), "x").await?;
    }
    Ok(())
}

async fn scan(session: &Session) -> Result<KeyCounts> {
    let mut scan = session.scan_keys("", ScanOptions::default());
    let mut counts = KeyCounts::default();
    while let Some(found) = scan.next_key().await? {
        counts.add(&found.key);
    }
    Ok(counts)
}

/// Waits until the short TTLs have passed, and then compares every count with a scan.
fn assert_counts(session: &Session, expected: u64) {
    let scanned = wait::until("the expiry of the keys", RECOVERY_TIMEOUT, || {
        let counts = block_on(scan(session)).map_err(|error| error.to_string())?;
        if counts.total() == expected { Ok(counts) } else { Err(format!("{counts:?}")) }
    });
    assert_eq!(block_on(session.count_keys()).expect("a count"), expected);
    for database in Database::ALL {
        let counted = block_on(session.engine().count_keys_in(Some(database))).expect("a count");
        assert_eq!(counted, scanned.get(database), "database {database}");
    }
}

fn count_despite_failures(durable: bool) {
    let spec = ClusterSpec { spawn: false, durable, ..ClusterSpec::default() };
    let (mut cluster, client) = TestCluster::start_with_client(&spec);
    let session = client.session().with_timeout(RECOVERY_TIMEOUT);
    block_on(write_round(&session, 0)).expect("the writes succeed");
    assert_counts(&session, KEYS_PER_ROUND);

    // Each failover promotes replicas that the earlier rounds have resynced.
    let mut expected = KEYS_PER_ROUND;
    for number in 1..=3 {
        let server = ServerId(number);
        until_healthy(&client);
        cluster.kill(Role::Server(server)).expect("a running server");
        assert_counts(&session, expected);
        block_on(write_round(&session, number.into())).expect("the writes succeed");
        expected += KEYS_PER_ROUND;
        if durable && number == 2 {
            // Without its data, the server needs a full resync instead of an incremental one.
            let state = cluster.directory().join("state/server-2/worker-0");
            std::fs::remove_dir_all(state).expect("the state directory exists");
        }
        cluster.start_server(server).expect("the binary starts");
        until_healthy(&client);
        assert_counts(&session, expected);
    }

    if durable {
        cluster.kill(Role::Meta).expect("a running metaserver");
        for server in 1..=3 {
            cluster.kill(Role::Server(ServerId(server))).expect("a running server");
        }
        cluster.start_all().expect("the binary starts");
        until_healthy(&client);
        assert_counts(&session, expected);
    }
    assert_eq!(cluster.run(CLIENT, &["count"]).stdout, format!("{expected}\n"));
}

#[test]
fn counts_equal_scans_in_memory() {
    count_despite_failures(false);
}

#[test]
fn counts_equal_scans_on_disk() {
    count_despite_failures(true);
}
