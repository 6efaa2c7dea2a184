//! Goal: a message reaches the subscribers of every sidecar once and in order, also across a
//! failover, and keyspace notifications name their causes.
//! Method: one channel is published to alone, in pipelines, in transactions and in scripts.

use redis_protocol::resp2::types::OwnedFrame;
use tandem_local::{ClusterSpec, Role};
use tandem_protocol::placement::key_set;

use super::{confirmation, start_sidecar, texts, until_reply};
use crate::cluster::harness::sidecar::{Sidecar, ok};
use crate::cluster::harness::{TestCluster, client, until_healthy};

#[test]
fn messages_arrive_once_and_in_order_across_sidecars_and_a_failover() {
    // A wrongly suspected survivor would be a second failure, which can lose the watch history.
    let settings = vec!["suspect = \"5s\"".to_owned()];
    let mut cluster = TestCluster::start(&ClusterSpec { settings, ..ClusterSpec::default() });
    let sets = until_healthy(&client(&cluster)).sets;
    let set = &sets[usize::from(key_set(b"news", sets.len() as u16).0)];
    let victim = set.configuration.as_ref().expect("the key set is healthy").primary.server;
    let [near, far] =
        ["near", "far"].map(|name| Sidecar::start_named(&cluster, name, &["--timeout", "30s"]));
    let (mut publisher, mut own, mut other) = (near.connect(), near.connect(), far.connect());
    assert_eq!(publisher.ask(&["PUBLISH", "news", "early"]), OwnedFrame::Integer(0));
    assert_eq!(own.ask(&["SUBSCRIBE", "news"]), confirmation("subscribe", "news", 1));
    assert_eq!(other.ask(&["PSUBSCRIBE", "n*s"]), confirmation("psubscribe", "n*s", 1));
    until_reply(&mut publisher, "PUBSUB NUMPAT", &OwnedFrame::Integer(1));
    for round in 0..20 {
        if round == 10 {
            cluster.kill(Role::Server(victim)).expect("a running server");
        }
        let publish = |part| format!("PUBLISH news {round}.{part}");
        let script = "redis.call('incr', KEYS[1]) return redis.call('publish', 'news', ARGV[1])";
        let script = format!("EVAL \"{script}\" 1 count{round} {round}.2");
        let set = format!("SETEX result{round} 100 done");
        let replies = publisher.pipeline(&[
            &publish(0),
            "MULTI",
            &set,
            &publish(1),
            "EXEC",
            &script,
            &publish(3),
        ]);
        assert_eq!(replies[4], OwnedFrame::Array(vec![ok(), OwnedFrame::Integer(2)]));
        assert_eq!(replies[5..], [OwnedFrame::Integer(2), OwnedFrame::Integer(2)]);
    }
    assert_eq!(publisher.ask(&["EXISTS", "news"]), OwnedFrame::Integer(0));
    for message in (0..80).map(|it| format!("{}.{}", it / 4, it % 4)) {
        assert_eq!(own.receive(), texts(&["message", "news", &message]));
        assert_eq!(other.receive(), texts(&["pmessage", "n*s", "news", &message]));
    }
    assert_eq!(other.ask(&["PING"]), texts(&["pong", ""]));
}

#[test]
fn unsubscribe_drops_no_message_and_notifications_name_their_causes() {
    let (_cluster, sidecar) = start_sidecar(4, &["--timeout", "30s"]);
    let (mut writer, mut subscriber) = (sidecar.connect(), sidecar.connect());
    // Acknowledged messages precede the confirmation of UNSUBSCRIBE.
    for _ in 0..10 {
        assert_eq!(subscriber.ask(&["SUBSCRIBE", "news"]), confirmation("subscribe", "news", 1));
        assert_eq!(writer.ask(&["PUBLISH", "news", "last"]), OwnedFrame::Integer(1));
        assert_eq!(subscriber.ask(&["UNSUBSCRIBE"]), texts(&["message", "news", "last"]));
        assert_eq!(subscriber.receive(), confirmation("unsubscribe", "news", 0));
    }
    let pattern = "__keyevent@2__:*";
    assert_eq!(subscriber.ask(&["PSUBSCRIBE", pattern]), confirmation("psubscribe", pattern, 1));
    assert_eq!(writer.pipeline(&["SET ignored 1", "SELECT 2"]), [ok(), ok()]);
    for (command, expected) in [
        ("SET a 1", &["set a"][..]),
        ("INCR a", &["incrby a"]),
        ("RENAME a b", &["rename_from a", "rename_to b"]),
        ("PEXPIRE b 1", &["expire b", "expired b"]),
        ("RPUSH list x", &["rpush list"]),
        ("LPOP list", &["lpop list", "del list"]),
        ("CONFIG SET notify-keyspace-events Eg", &[]),
        ("SETEX c 100 1", &["expire c"]),
    ] {
        let reply = writer.pipeline(&[command]);
        assert!(!matches!(reply[0], OwnedFrame::Error(_)), "{command}: {reply:?}");
        for (event, key) in expected.iter().filter_map(|it| it.split_once(' ')) {
            let channel = format!("__keyevent@2__:{event}");
            assert_eq!(subscriber.receive(), texts(&["pmessage", pattern, &channel, key]));
        }
    }
}
