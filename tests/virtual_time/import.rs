//! An importer behind a slow link (rule 69).
//!
//! Goal: `import --follow` applies a snapshot, a backlog and a single large transaction exactly
//! once, although a batch of the usual size takes longer than its timeout. A slow commit does not
//! extend the TTLs of its keys.
//! Method: limit the rate of the importer's link, and feed the applier directly.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tandem::client::{Client, Session};
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use tandem_redis::follow::{
    FollowOptions, FollowScope, ReplicationStream, ShardPosition, SnapshotContent, SnapshotPart,
    StreamApplier, StreamPosition,
};
use tandem_sim::{ClientId, Node};

use super::until_healthy;
use super::world::{Settings, run};

const TIMEOUT: Duration = Duration::from_secs(5);
const BYTES_PER_SECOND: u64 = 100_000;

/// The link carries these values in 10 s.
const VALUES: usize = 250;
const VALUE_BYTES: usize = 4_000;
const IMPORT_TIME_MAX: Span = Span::from_millis(80_000);

const TTL: Duration = Duration::from_secs(3_600);
const TTL_DELAY_MAX: Duration = Duration::from_secs(2);

const START: StreamPosition = StreamPosition { offset: 0, database: 0 };

fn key(number: usize) -> String {
    format!("key-{number}")
}

fn value() -> String {
    "x".repeat(VALUE_BYTES)
}

fn deadline_ms() -> i64 {
    ((clock::wall_clock() + TTL).unix_timestamp_nanos() / 1_000_000) as i64
}

async fn take_over(client: Client, retries: Rc<Cell<u32>>) -> StreamApplier {
    let scope = FollowScope { source: String::new(), database: None, keyspace: Default::default() };
    let warn = Box::new(move |_: &str| retries.set(retries.get() + 1));
    let options = FollowOptions { scope, timeout: TIMEOUT, skips_unsupported: false, warn };
    let mut applier = StreamApplier::take_over(client, options, None).await.expect("it is alone");
    applier.discard_positions(&[]).await.expect("it is alone");
    applier
}

async fn check_values(session: &Session) {
    for number in 0..VALUES {
        let item = session.get(key(number)).await.expect("the cluster is healthy").item;
        assert_eq!(item.map(|item| item.value.len()), Some(VALUE_BYTES), "{}", key(number));
    }
}

fn check_import(seed: u64, import: impl AsyncFnOnce(&mut StreamApplier)) {
    check_import_with(seed, async |applier, _| import(applier).await);
}

/// `import` also gets a session with a fast link.
fn check_import_with(seed: u64, import: impl AsyncFnOnce(&mut StreamApplier, &Session)) {
    run(Settings::new(seed), async |world| {
        let reader = world.client(0);
        until_healthy(&reader).await;
        let retries = Rc::new(Cell::new(0));
        let mut applier = take_over(world.client(1), retries.clone()).await;
        world.net.limit_rate(Node::Client(ClientId(1)), BYTES_PER_SECOND);

        let started = clock::now();
        let session = reader.session();
        let import = import(&mut applier, &session);
        let imported = tokio::time::timeout(IMPORT_TIME_MAX.into(), import).await;
        println!("{} retries in {:?}", retries.get(), clock::now().since(started));
        imported.expect("the import finishes");
        assert!(retries.get() > 0, "the first batch must time out");
        check_values(&session).await;
    });
}

/// Applies an `APPEND` for each key, whose repetition would show, between `before` and `after`.
async fn apply_appends(applier: &mut StreamApplier, before: &str, after: &str) {
    let position = ShardPosition { slots: None, replication_id: "id".to_owned(), applied: START };
    applier.set_positions(vec![position]).await.expect("it is alone");
    let mut stream = ReplicationStream::new(START);
    let appends = (0..VALUES).map(|number| format!("APPEND {} {}\n", key(number), value()));
    for line in [before.to_owned()].into_iter().chain(appends).chain([after.to_owned()]) {
        stream.feed(line.as_bytes(), 0).expect("it is a command");
    }
    while stream.has_units() {
        applier.apply(0, &|_| true, &mut stream).await.expect("it is alone");
    }
}

#[test]
fn a_snapshot_is_loaded_over_a_slow_link() {
    check_import(1, async |applier| {
        let part = |number| SnapshotPart {
            key: Bytes::from(key(number)),
            content: SnapshotContent::String(value().into()),
            deadline_ms: None,
        };
        applier.load(&Vec::from_iter((0..VALUES).map(part)), 0).await.expect("it is alone");
    });
}

#[test]
fn a_backlog_is_applied_over_a_slow_link() {
    check_import(2, async |applier| apply_appends(applier, "", "").await);
}

#[test]
fn one_large_transaction_is_applied_over_a_slow_link() {
    check_import(3, async |applier| apply_appends(applier, "MULTI\n", "EXEC\n").await);
}

/// Requires that the key expires `TTL` after `since`, or up to `TTL_DELAY_MAX` later.
async fn check_ttl(session: &Session, key: &str, since: Time) {
    let read = session.get_with_ttl(key.to_owned()).await.expect("the cluster is healthy");
    let left = read.expires_in.expect("it has a TTL");
    let total = left + Duration::from(clock::now().since(since));
    let tolerance = Duration::from_millis(100);
    assert!((TTL - tolerance..TTL + TTL_DELAY_MAX).contains(&total), "{key} lives {total:?}");
}

#[test]
fn a_slow_snapshot_extends_no_ttl() {
    check_import_with(4, async |applier, session| {
        let (since, deadline_ms) = (clock::now(), deadline_ms());
        let part = |number| SnapshotPart {
            key: Bytes::from(key(number)),
            content: SnapshotContent::String(value().into()),
            deadline_ms: Some(deadline_ms),
        };
        applier.load(&Vec::from_iter((0..VALUES).map(part)), 0).await.expect("it is alone");
        for number in 0..VALUES {
            check_ttl(session, &key(number), since).await;
        }
    });
}

#[test]
fn a_slow_transaction_extends_no_ttl_and_adds_none() {
    check_import_with(5, async |applier, session| {
        let (since, at) = (clock::now(), deadline_ms());
        let commands = format!(
            "MULTI\nSET kept 1 PXAT {at}\nSET persisted 1 PXAT {at}\nPERSIST persisted\n\
             SET old 1 PXAT {at}\nRENAME old new\nAPPEND old 1\n"
        );
        apply_appends(applier, &commands, "EXEC\n").await;
        check_ttl(session, "kept", since).await;
        check_ttl(session, "new", since).await;
        for key in ["persisted", "old"] {
            let read = session.get_with_ttl(key).await.expect("the cluster is healthy");
            assert_eq!((read.item.is_some(), read.expires_in), (true, None), "{key}");
        }
    });
}
