//! Damaged tables on both replicas of a key set, or on the only one that is left.
//!
//! Goal: while each key has an intact copy, every key stays readable, no process exits, and both
//! replicas become complete again. An unreadable sector is damage like a flipped bit.
//! Method: with the cluster stopped, one server gets a flipped bit in one key, and the other a bad
//! sector in another key. All keys are read, and then again from each server alone. Or one server
//! misses many writes, while the other gets a flipped bit.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use tandem::client::{ErrorKind, Operation, Session, block_on};
use tandem_local::Role;
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, fetch_status, preload, run_batch, stored_value, unspawned,
    until_healthy, wait,
};

const SERVERS: [ServerId; 2] = [ServerId(1), ServerId(2)];
const KEYS: usize = 150;

fn key(number: usize) -> String {
    format!("key-{number:04}")
}

fn value(number: usize) -> String {
    format!("value of {number};").repeat(80)
}

/// The only table with the value of this key. During a compaction, two tables have it.
fn find(
    cluster: &TestCluster,
    server: ServerId,
    number: usize,
) -> Result<(PathBuf, usize), String> {
    let mut found = cluster.tables_with(server.0, &value(number));
    if found.len() == 1 { Ok(found.remove(0)) } else { Err(format!("found in {found:?}")) }
}

fn flip_bit(cluster: &TestCluster, server: ServerId, number: usize) {
    let tables = cluster.tables_with(server.0, &value(number));
    assert!(!tables.is_empty(), "no table has the key");
    for (table, at) in tables {
        let mut bytes = std::fs::read(&table).expect("a table");
        bytes[at] ^= 1;
        std::fs::write(&table, bytes).expect("the table is writable");
    }
}

fn assert_all_readable(session: &Session) {
    for number in 0..KEYS {
        assert_eq!(stored_value(session, key(number)), Some(value(number).into()), "key {number}");
    }
}

#[test]
fn different_damage_on_both_replicas_loses_nothing() {
    let plan = unspawned(2, 1, &["checkpoint_log = \"16KiB\""]);
    let (mut cluster, client) = TestCluster::start_with_client(&plan);
    let session = client.session();
    for number in 0..KEYS {
        block_on(session.put(key(number), value(number))).expect("the write succeeds");
    }
    // A later checkpoint keeps the log from restoring the two keys.
    for server in SERVERS {
        wait::until("a checkpoint", RECOVERY_TIMEOUT, || find(&cluster, server, KEYS / 2));
    }
    cluster.kill_all().expect("the processes end");

    flip_bit(&cluster, SERVERS[0], 5);
    let (unreadable, at) = find(&cluster, SERVERS[1], 40).expect("one table has the key");
    // The link keeps the inode in use, so that no later file gets the bad sector.
    std::fs::hard_link(&unreadable, cluster.directory().join("bad-table")).expect("a link");
    let file = std::fs::metadata(&unreadable).expect("a table");
    let library = preload::library(cluster.directory(), "bad_sector");
    cluster.set_environment(vec![
        ("LD_PRELOAD".to_owned(), library.into()),
        ("BAD_SECTOR".to_owned(), format!("{} {} {}", file.dev(), file.ino(), at + 600).into()),
    ]);
    cluster.start_all().expect("the processes start");
    until_healthy(&client);
    assert_all_readable(&session);

    // The secondary finds its damage when it measures its size.
    for server in SERVERS {
        cluster.until_logged(&format!("server-{}", server.0), &["repaired a range of keys"]);
    }
    for server in SERVERS {
        assert!(!cluster.has_exited(Role::Server(server)));
        cluster.kill(Role::Server(server)).expect("the server ends");
        assert_all_readable(&session);
        cluster.start_server(server).expect("the server starts");
        until_healthy(&client);
    }
}

#[test]
fn a_replica_that_has_missed_many_writes_repairs_the_members() {
    for servers in [2, 3] {
        let plan = unspawned(servers, 1, &["checkpoint_log = \"16KiB\"", "replace_after = \"1s\""]);
        let (mut cluster, client) = TestCluster::start_with_client(&plan);
        let session = client.session();
        for number in 0..KEYS {
            block_on(session.put(key(number), value(number))).expect("the write succeeds");
        }
        let members = || {
            let status = fetch_status(&client)?;
            let members = status.sets[0].configuration.iter().flat_map(|it| it.members());
            Ok::<_, String>(Vec::from_iter(members.map(|it| it.server)))
        };
        let [stale, damaged] = members().expect("the status")[..] else { panic!("two members") };
        let spares = (1..=servers).map(ServerId).filter(|it| ![stale, damaged].contains(it));
        let spares: Vec<_> = spares.collect();
        for &server in spares.iter().chain([&stale]) {
            cluster.kill(Role::Server(server)).expect("the server ends");
        }

        // These keys are several times the part of the change log that is in memory.
        let missed = |number| format!("missed-{number:0400}");
        let puts =
            (0..1_500).map(|it| Operation::Put { key: missed(it).into(), value: "v".into() });
        run_batch(&session, puts.collect());
        wait::until("a checkpoint", RECOVERY_TIMEOUT, || find(&cluster, damaged, KEYS / 2));
        cluster.kill(Role::Server(damaged)).expect("the server ends");
        flip_bit(&cluster, damaged, 5);
        for &server in spares.iter().chain([&damaged]) {
            cluster.start_server(server).expect("the server starts");
        }
        wait::until("the damage", RECOVERY_TIMEOUT, || match block_on(session.get(key(5))) {
            Err(error) if error.kind() == ErrorKind::DataLost => Ok(()),
            other => Err(format!("{other:?}")),
        });
        wait::until("the replacement", RECOVERY_TIMEOUT, || match members()? {
            members if members.len() == 1 + spares.len() => Ok(()),
            members => Err(format!("{members:?}")),
        });

        cluster.start_server(stale).expect("the server starts");
        wait::until("the repair", RECOVERY_TIMEOUT, || {
            block_on(session.get(key(5))).map_err(|it| it.to_string())
        });
        assert_all_readable(&session);
        until_healthy(&client);
        assert!(block_on(session.get(missed(0))).expect("a read").item.is_some());
    }
}
