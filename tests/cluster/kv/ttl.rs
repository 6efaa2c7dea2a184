//! Values with a lifetime.
//!
//! Goal: a value with a lifetime expires by itself, even if the primary is killed, the whole
//! cluster is killed, or its copies are made again. A value stays if it was replaced or has no
//! lifetime. A lock taken by `cas` is free again when its holder is silent.
//! Method: real durable processes; lifetimes that end before and after the failures.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tandem::client::{CasAnswer, Client, Error, Expect, block_on};
use tandem_local::{ADMIN, Plan, Role};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{TestCluster, WHOLE, client, until_whole, wait};

/// Far longer than this test.
const LONG: Duration = Duration::from_secs(3_600);
/// Most likely ends after the kills; the tests also pass if it ends before them.
const SOON: Duration = Duration::from_millis(1_500);
const KEYS: u32 = 200;
const ATTEMPTS_MAX: u32 = 20;

fn is_there(client: &Client, key: &str) -> bool {
    let read = block_on(client.session().get(key.to_owned()));
    read.unwrap_or_else(|error| panic!("{error}")).item.is_some()
}

fn count(client: &Client, prefix: &str) -> u32 {
    let mut scan = client.session().scan(prefix.to_owned(), Default::default());
    let mut count = 0;
    while block_on(scan.next()).unwrap_or_else(|error| panic!("{error}")).is_some() {
        count += 1;
    }
    count
}

fn fill(client: &Client) {
    let session = client.session();
    block_on(async {
        for number in 0..KEYS {
            session.put_for(format!("soon {number}"), "x", SOON).await?;
            session.put_for(format!("long {number}"), "x", LONG).await?;
            session.put_for(format!("kept {number}"), "x", SOON).await?;
            session.put(format!("kept {number}"), "y").await?;
        }
        // An increment keeps the TTL. If the key expired first, it creates a key without one.
        for _ in 0..ATTEMPTS_MAX {
            session.put_for("counter", "5", SOON).await?;
            if session.incr("counter", 1).await?.value == 6 {
                return Ok(());
            }
        }
        panic!("the counter expired before each of {ATTEMPTS_MAX} increments")
    })
    .unwrap_or_else(|error: Error| panic!("{error}"));
}

fn until_gone(client: &Client) {
    wait::until("the end of what expires", WHOLE, || {
        let left = count(client, "soon ");
        if left == 0 { Ok(()) } else { Err(format!("{left} left")) }
    });
    wait::until("the end of the counter", WHOLE, || {
        if is_there(client, "counter") { Err(String::from("it is there")) } else { Ok(()) }
    });
    assert_eq!((count(client, "long "), count(client, "kept ")), (KEYS, KEYS));
}

#[test]
fn values_expire_in_spite_of_failed_servers() {
    let plan = Plan { durable: true, spawn: false, ..Plan::default() };
    let mut made = TestCluster::start(&plan);
    let client = client(&made);
    until_whole(&client);
    fill(&client);
    made.cluster.kill(Role::Server(ServerId(1))).expect("a running server");
    until_gone(&client);
    made.cluster.start_server(ServerId(1)).expect("the binary starts");
    until_whole(&client);

    fill(&client);
    made.cluster.kill(Role::Meta).expect("a running metaserver");
    for server in 1..=3 {
        made.cluster.kill(Role::Server(ServerId(server))).expect("a running server");
    }
    made.cluster.start_all().expect("the binary starts");
    until_whole(&client);
    until_gone(&client);

    // A copied value keeps its lifetime on the new server.
    fill(&client);
    made.cluster.kill(Role::Server(ServerId(2))).expect("a running server");
    let state = made.cluster.directory().join("state/server-2/worker-0");
    std::fs::remove_dir_all(state).expect("its state");
    made.cluster.start_server(ServerId(2)).expect("the binary starts");
    until_whole(&client);
    for other in [1, 3].map(ServerId) {
        made.cluster.terminate(Role::Server(other), WHOLE).expect("it stops in order");
    }
    until_gone(&client);
}

#[test]
fn a_silent_holder_loses_its_lock() {
    let made = TestCluster::start(&Plan::default());
    let client = client(&made);
    until_whole(&client);
    let session = client.session();
    let lock = |who: &'static str, lifetime| session.cas_for("lock", Expect::Absent, who, lifetime);
    let taken = block_on(lock("first", SOON)).unwrap_or_else(|error| panic!("{error}"));
    assert!(matches!(taken, CasAnswer::Swapped { .. }));
    wait::until("the lock", WHOLE, || match block_on(lock("second", LONG)) {
        Ok(CasAnswer::Swapped { .. }) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let third = block_on(lock("third", SOON)).unwrap_or_else(|error| panic!("{error}"));
    assert!(matches!(third, CasAnswer::Mismatch { .. }));
}

#[test]
fn a_restored_lock_expires() {
    let made = TestCluster::start(&Plan { key_sets: 1, ..Plan::default() });
    let client = client(&made);
    until_whole(&client);
    let session = client.session();
    let admin = |words: &[&str]| {
        let output = made.cluster.client(ADMIN).arg("admin").args(words).output();
        let output = output.expect("the binary runs");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let folder = made.folder.join("backup");
    let folder = folder.to_str().expect("test folders have plain names");
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            // In an idle key set no write would race with the reading of lifetimes.
            let session = client.session();
            while !stop.load(Ordering::Relaxed) {
                let renewed = block_on(session.put_for("renewed", "me", SOON));
                let counted = block_on(session.incr("count", 1));
                renewed.and(counted.map(drop)).unwrap_or_else(|error| panic!("{error}"));
            }
        });
        block_on(async {
            session.put_for("lock", "me", SOON).await?;
            session.put_for("long", "me", LONG).await?;
            session.put_for("freed", "me", SOON).await?;
            session.put("freed", "you").await
        })
        .unwrap_or_else(|error| panic!("{error}"));
        admin(&["backup", folder]);
        stop.store(true, Ordering::Relaxed);
    });
    let until_expired = || {
        wait::until("the end of the locks", WHOLE, || {
            let left = ["lock", "renewed"].iter().filter(|key| is_there(&client, key)).count();
            if left == 0 { Ok(()) } else { Err(format!("{left} left")) }
        });
    };
    until_expired();
    assert!(admin(&["restore", "--over", folder]).starts_with("5 keys restored"));
    until_expired();
    assert!(["long", "freed", "count"].iter().all(|key| is_there(&client, key)));
}
