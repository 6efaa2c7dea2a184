//! Goal: a client that tracks its reads learns of every change, whoever makes it.
//! Method: writes through another sidecar, and the loss of all servers.

use redis_protocol::resp2::types::OwnedFrame;
use tandem_local::Role;

use super::{assert_error, client_id, start_sidecar, text, texts};
use crate::cluster::harness::sidecar::{Redis, Sidecar, ok};
use crate::cluster::harness::small_cluster;

const CHANNEL: &str = "__redis__:invalidate";

/// A connection that tracks with `options`, and the one that gets its invalidations.
fn tracking(sidecar: &Sidecar, options: &str) -> (Redis, Redis) {
    let (mut reader, mut subscriber) = (sidecar.connect(), sidecar.connect());
    let id = client_id(&mut subscriber);
    subscriber.ask(&["SUBSCRIBE", CHANNEL]);
    assert_eq!(reader.pipeline(&[&format!("CLIENT TRACKING ON REDIRECT {id} {options}")]), [ok()]);
    (reader, subscriber)
}

fn invalidation(keys: OwnedFrame) -> OwnedFrame {
    OwnedFrame::Array(vec![text("message"), text(CHANNEL), keys])
}

/// A slow machine can cause the invalidation of all keys instead.
#[track_caller]
fn assert_invalidated(subscriber: &mut Redis, key: &str) {
    let message = subscriber.receive();
    assert!([texts(&[key]), OwnedFrame::Null].map(invalidation).contains(&message), "{message:?}");
}

#[test]
fn the_writes_of_other_sidecars_invalidate_what_was_read() {
    let cluster = small_cluster(4);
    let [near, far] = ["near", "far"].map(|name| Sidecar::start_named(&cluster, name, &[]));
    let ((mut reader, mut subscriber), mut writer) = (tracking(&near, ""), far.connect());
    assert_eq!(reader.ask(&["GET", "read"]), OwnedFrame::Null);
    assert_eq!(writer.pipeline(&["SET unread 1", "SET read 1"]), [ok(), ok()]);
    assert_invalidated(&mut subscriber, "read");
    assert_eq!(reader.ask(&["GET", "read"]), text("1"));
    assert_eq!(writer.ask(&["PEXPIRE", "read", "1"]), OwnedFrame::Integer(1));
    assert_invalidated(&mut subscriber, "read");
    assert_error(&reader.ask(&["CLIENT", "CACHING", "YES"]), "ERR CLIENT CACHING YES is only");
}

#[test]
fn a_cache_is_cleared_while_the_cluster_does_not_answer() {
    let (mut cluster, sidecar) = start_sidecar(1, &[]);
    let (_reader, mut subscriber) = tracking(&sidecar, "BCAST PREFIX user:");
    cluster.kill_matching(|role| role != Role::Client).expect("running processes");
    for _ in 0..3 {
        assert_eq!(subscriber.receive(), invalidation(OwnedFrame::Null));
    }
}

#[test]
fn noloop_and_transactions_hide_no_change() {
    let (_cluster, sidecar) = start_sidecar(1, &[]);
    let mut writer = sidecar.connect();
    assert_eq!(writer.ask(&["SET", "key", "0"]), ok());
    for (options, commands) in [
        ("NOLOOP", &["GET key", "SET key 1 NX"][..]),
        ("OPTIN", &["MULTI", "CLIENT CACHING YES", "GET key", "EXEC"]),
    ] {
        let (mut reader, mut subscriber) = tracking(&sidecar, options);
        reader.pipeline(commands);
        writer.ask(&["INCR", "key"]);
        assert_invalidated(&mut subscriber, "key");
    }
}
