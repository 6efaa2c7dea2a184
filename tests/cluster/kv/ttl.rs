//! Keys with a TTL.
//!
//! Goal: a key expires even if its primary or the whole cluster is killed, or its replicas are
//! rebuilt. A key that was overwritten without a TTL does not expire. A lock taken with `cas` is
//! released when its holder stops renewing it.
//! Method: use TTLs that elapse before and after the failures.

use std::sync::mpsc::{self, TryRecvError};
use std::time::Duration;

use tandem::client::{CasAnswer, Client, Error, Expect, block_on};
use tandem_local::{ADMIN, ClusterSpec, Role};
use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_protocol::types::{KeySet, ServerId};

use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, client, count_keys, until_healthy, wait,
};

/// A TTL that outlasts every test.
const LONG: Duration = Duration::from_secs(3_600);
/// A TTL that usually elapses after the kills. The tests also pass if it elapses before them.
const SHORT: Duration = Duration::from_millis(1_500);
const KEYS: usize = 200;
const ATTEMPTS_MAX: u32 = 20;

fn key_exists(client: &Client, key: &str) -> bool {
    let read = block_on(client.session().get(key.to_owned()));
    read.unwrap_or_else(|error| panic!("{error}")).item.is_some()
}

fn fill(client: &Client) {
    let session = client.session();
    block_on(async {
        for number in 0..KEYS {
            session.put_for(format!("soon {number}"), "x", SHORT).await?;
            session.put_for(format!("long {number}"), "x", LONG).await?;
            session.put_for(format!("kept {number}"), "x", SHORT).await?;
            session.put(format!("kept {number}"), "y").await?;
        }
        // An increment keeps the TTL. If the key expired first, it creates a key without one.
        for _ in 0..ATTEMPTS_MAX {
            session.put_for("counter", "5", SHORT).await?;
            if session.incr("counter", 1).await?.value == 6 {
                return Ok(());
            }
        }
        panic!("the counter expired before each of {ATTEMPTS_MAX} increments")
    })
    .unwrap_or_else(|error: Error| panic!("{error}"));
}

/// Waits until no key starts with `prefix`.
pub(super) fn until_prefix_expired(client: &Client, prefix: &str) {
    wait::until("the expiry of the keys", RECOVERY_TIMEOUT, || match count_keys(client, prefix) {
        0 => Ok(()),
        left => Err(format!("{left} left")),
    });
}

fn until_expired(client: &Client, keys: &[&str]) {
    wait::until("the expiry of the keys", RECOVERY_TIMEOUT, || {
        let left = keys.iter().find(|key| key_exists(client, key));
        left.map_or(Ok(()), |key| Err(format!("{key} still exists")))
    });
}

fn until_gone(client: &Client) {
    until_prefix_expired(client, "soon ");
    until_expired(client, &["counter"]);
    assert_eq!((count_keys(client, "long "), count_keys(client, "kept ")), (KEYS, KEYS));
}

#[test]
fn keys_expire_despite_server_failures() {
    let plan = ClusterSpec { spawn: false, ..ClusterSpec::default() };
    let (mut cluster, client) = TestCluster::start_with_client(&plan);
    fill(&client);
    // After a false suspicion, the victim may have the only replica of a key set.
    until_healthy(&client);
    cluster.kill(Role::Server(ServerId(1))).expect("a running server");
    until_gone(&client);
    cluster.start_server(ServerId(1)).expect("the binary starts");
    until_healthy(&client);

    fill(&client);
    cluster.kill(Role::Meta).expect("a running metaserver");
    for server in 1..=3 {
        cluster.kill(Role::Server(ServerId(server))).expect("a running server");
    }
    cluster.start_all().expect("the binary starts");
    until_healthy(&client);
    until_gone(&client);

    // A transferred key keeps its TTL on the new server.
    fill(&client);
    until_healthy(&client);
    cluster.kill(Role::Server(ServerId(2))).expect("a running server");
    let state = cluster.directory().join("state/server-2/worker-0");
    std::fs::remove_dir_all(state).expect("the state directory exists");
    cluster.start_server(ServerId(2)).expect("the binary starts");
    until_healthy(&client);
    for other in [1, 3].map(ServerId) {
        cluster
            .terminate(Role::Server(other), RECOVERY_TIMEOUT)
            .expect("the process stops gracefully");
    }
    until_gone(&client);
}

#[test]
fn a_lock_that_is_not_renewed_expires() {
    let (_cluster, client) = TestCluster::start_with_client(&ClusterSpec::default());
    let session = client.session();
    let lock = |who: &'static str, ttl| session.cas_for("lock", Expect::Absent, who, ttl);
    let taken = block_on(lock("first", SHORT)).unwrap_or_else(|error| panic!("{error}"));
    assert!(matches!(taken, CasAnswer::Swapped { .. }));
    wait::until("the lock", RECOVERY_TIMEOUT, || match block_on(lock("second", LONG)) {
        Ok(CasAnswer::Swapped { .. }) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let third = block_on(lock("third", SHORT)).unwrap_or_else(|error| panic!("{error}"));
    assert!(matches!(third, CasAnswer::Mismatch { .. }));
}

#[test]
fn a_restored_lock_expires() {
    // The lock must not expire before the backup has read it.
    const UNTIL_SAVED: Duration = Duration::from_secs(4);
    let (cluster, client) =
        TestCluster::start_with_client(&ClusterSpec { key_sets: 1, ..ClusterSpec::default() });
    let session = client.session();
    let directory = cluster.directory().join("backup");
    let directory = directory.to_str().expect("test directories have plain names");
    std::thread::scope(|scope| {
        // The writer stops when the sender is dropped, which also happens if the backup fails.
        let (_sender, stop) = mpsc::channel::<()>();
        let writer = client.session();
        scope.spawn(move || {
            // Keep writing, so that writes race with the backup.
            while stop.try_recv() == Err(TryRecvError::Empty) {
                let renewed = block_on(writer.put_for("renewed", "me", SHORT));
                let counted = block_on(writer.incr("count", 1));
                renewed.and(counted.map(drop)).unwrap_or_else(|error| panic!("{error}"));
            }
        });
        block_on(async {
            session.put_for("lock", "me", UNTIL_SAVED).await?;
            session.put_for("long", "me", LONG).await?;
            session.put_for("freed", "me", SHORT).await?;
            session.put("freed", "you").await
        })
        .unwrap_or_else(|error| panic!("{error}"));
        cluster.run_ok(ADMIN, &["admin", "backup", directory]);
    });
    until_expired(&client, &["lock", "renewed"]);
    let printed = cluster.run_ok(ADMIN, &["admin", "restore", "--over", directory]);
    assert!(printed.starts_with("5 keys restored"));
    until_expired(&client, &["lock", "renewed"]);
    assert!(["long", "freed", "count"].iter().all(|key| key_exists(&client, key)));
}

#[test]
fn the_released_list_of_ttls_works_at_format_2() {
    let cluster = TestCluster::start(&ClusterSpec { key_sets: 1, ..ClusterSpec::default() });
    let admin = client(&cluster);
    let session = admin.session();
    block_on(session.put_for("expires", "x", LONG)).expect("it is stored");
    let last = block_on(session.put("stays", "x")).expect("it is stored");
    let request = ClusterRequest::Lifetimes { set: KeySet(0) };
    let answer = block_on(admin.request(request, RECOVERY_TIMEOUT));
    let Ok(ClusterAnswer::Lifetimes(list)) = answer else { panic!("{answer:?}") };
    assert_eq!(list.as_of, last.revision());
    assert!(matches!(&list.keys[..], [(key, 3_000_000..=3_600_000)] if key == "expires"));
}
