//! Goal: a namespace in one key set has one order of events (rule 85).
//! Method: one writer, whose subscriber and whose caching client must see its order.

use tandem_local::{ClusterSpec, Role};

use super::super::users::printed;
use super::super::{start_sidecar, start_with_spec};
use super::{create, log_in, primary_of};
use crate::cluster::harness::sidecar::Sidecar;

#[test]
fn messages_and_notifications_arrive_in_commit_order_across_a_failover() {
    let (mut cluster, sidecar) = start_with_spec(&ClusterSpec::default(), &["--timeout", "30s"]);
    let second = Sidecar::start_named(&cluster, "second", &["--timeout", "30s"]);
    let password = create(&cluster, "shop");
    let (mut subscriber, mut writer) = (log_in(&sidecar, &password), log_in(&second, &password));
    subscriber.ask(&["PSUBSCRIBE", "room:*"]);
    subscriber.ask(&["SSUBSCRIBE", "room:0"]);
    for round in 0..30 {
        if round == 10 {
            subscriber.ask(&["SUBSCRIBE", "__keyevent@0__:set"]);
        } else if round == 20 {
            let primary = primary_of(&cluster, "shop");
            cluster.kill(Role::Server(primary)).expect("a running server");
        }
        let publish = |it| {
            format!("{} room:{} {it}", if it == 4 { "SPUBLISH" } else { "PUBLISH" }, (8 - it) % 4)
        };
        writer.pipeline(
            &Vec::from_iter((0..8).map(publish)).iter().map(String::as_str).collect::<Vec<_>>(),
        );
        let mut expected = Vec::from_iter(0..8);
        for (line, number) in [("SET 8 x", 8), ("PUBLISH room:1 9", 9), ("SET 10 x", 10)] {
            writer.ask_line(line);
            expected.extend((round >= 10 || number == 9).then_some(number));
        }
        for number in expected {
            let received = printed(&subscriber.receive());
            assert!(
                received.ends_with(&format!(" {number}")),
                "round {round}: {received} for {number}"
            );
        }
    }
}

#[test]
fn an_invalidation_precedes_a_reply_that_reflects_a_later_write() {
    let (cluster, sidecar) = start_sidecar(4, &[]);
    let password = create(&cluster, "shop");
    let (mut worker, mut producer) = (log_in(&sidecar, &password), log_in(&sidecar, &password));
    worker.ask_raw(&["HELLO", "3"]);
    worker.ask_raw(&["CLIENT", "TRACKING", "ON"]);
    for round in 0..50 {
        let price = format!("price:{round}");
        worker.ask_raw(&["GET", &price]);
        worker.send(&["BLPOP", "jobs", "60"]);
        producer.pipeline(&["MULTI", &format!("SET {price} 2"), "RPUSH jobs job", "EXEC"]);
        let mut before = String::new();
        while !before.ends_with("job\r\n") {
            before += &String::from_utf8_lossy(&worker.receive_raw());
        }
        assert!(before.contains(&price), "round {round}: {before}");
    }
}
