//! Goal: a watch has one event for each acknowledged write, whatever the sidecar merges, and each
//! event has a revision of its own.
//! Method: pipelines of each kind on one key, under a watch that resumes after every event.

use redis_protocol::resp2::types::OwnedFrame;
use tandem::client::{WatchEvent, WatchFrom, block_on};
use tandem_local::key_in;
use tandem_protocol::types::KeySet;

use super::Sidecar;
use crate::cluster::harness::{client, small_cluster};

const WRITES: usize = 20;

#[test]
fn each_acknowledged_write_is_an_event() {
    let cluster = small_cluster(2);
    let session = client(&cluster).session();
    let ordered = Sidecar::start(&cluster, &["--timeout", "30s"]);
    let unordered =
        Sidecar::start_named(&cluster, "unordered", &["--timeout", "30s", "--resp-unordered"]);
    let other = key_in(KeySet(1), 2, "other");
    let script = |body: &str| format!("EVAL {body} 1 KEY");
    let twice = script("redis.call([[SET]],KEYS[1],[[x]]);redis.call([[SET]],KEYS[1],#)");
    let expiring = script("redis.call([[INCR]],KEYS[1]);redis.call([[EXPIRE]],KEYS[1],999)");
    let pushing = script("redis.call([[RPUSH]],KEYS[1],#);redis.call([[RPUSH]],KEYS[1],#)");
    let set_other = format!("SET {other} #");
    // `#` is the number of the round. Each round changes the key once, to `#` or to a list.
    let cases: [(&Sidecar, &[&str]); 10] = [
        (&ordered, &["SET KEY #"]),
        (&ordered, &["INCR KEY", &set_other]),
        (&ordered, &["MULTI", "SET KEY x", "SET KEY #", "EXEC"]),
        (&ordered, &["SET KEY #", "SETNX KEY x"]),
        (&ordered, &["RPUSH KEY #", "LREM KEY 0 x"]),
        (&ordered, &[&twice]),
        (&ordered, &[&expiring]),
        (&ordered, &[&pushing]),
        (&unordered, &["SET KEY #"]),
        (&unordered, &["INCR KEY"]),
    ];
    for (case, (sidecar, round)) in cases.into_iter().enumerate() {
        let key = key_in(KeySet(0), 2, &format!("case-{case}-"));
        let mut watch = session.watch_key(key.clone(), WatchFrom::Now);
        block_on(watch.ready()).expect("the watch starts");
        let commands = Vec::from_iter((1..=WRITES).flat_map(|number| {
            let key = &key;
            let bind = move |it: &&str| it.replacen(" KEY", &format!(" {key}"), 1);
            round.iter().map(bind).map(move |it| it.replace('#', &number.to_string()))
        }));
        let mut redis = sidecar.connect();
        let replies = redis.pipeline(&Vec::from_iter(commands.iter().map(String::as_str)));
        assert!(!replies.iter().any(|it| matches!(it, OwnedFrame::Error(_))), "{replies:?}");
        redis.ask(&["DEL", &key]);

        let (mut values, mut revisions) = (Vec::new(), Vec::new());
        loop {
            let (value, revision) = match block_on(watch.next()).expect("an event") {
                WatchEvent::Changed { value: Some(value), revision, .. } => (value, revision),
                WatchEvent::CollectionChanged { revision, .. } => ("".into(), revision),
                _ => break,
            };
            values.push(String::from_utf8_lossy(&value).into_owned());
            revisions.push(revision);
            watch = session.watch_key(key.clone(), WatchFrom::Position(watch.position().clone()));
        }
        let is_list = round[0].contains("RPUSH");
        let expected = (1..=WRITES).map(|it| if is_list { String::new() } else { it.to_string() });
        assert_eq!(values, Vec::from_iter(expected), "{round:?}");
        assert!(revisions.is_sorted_by(|one, next| one < next), "{round:?}: {revisions:?}");
    }
}
