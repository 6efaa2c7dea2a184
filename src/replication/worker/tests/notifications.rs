//! Goal: messages and key events reach only the watches that ask for them, in order, and messages
//! cannot evict the changes of keys (rule 56).
//! Method: a primary commits batches, and watches read its history.

use tandem_protocol::collections::KeyEvent;
use tandem_protocol::keyspace::{NamespaceId, NamespacePrefix};
use tandem_protocol::message::{Rejection, Step};
use tandem_protocol::system::{NotificationKind, is_notification, key_events_row};

use super::*;

/// A primary whose key set is watched with `prefix`.
fn watched_primary(watch_history_bytes_max: usize, prefix: Bytes) -> WorkerHarness {
    let mut harness = open_primary(ServerLimits { watch_history_bytes_max, ..Default::default() });
    harness.request(Command::Watch { set: SET, prefix, after: None, bytes_max: 1 });
    harness
}

fn commit(harness: &mut WorkerHarness, op: u64, command: Command) {
    harness.request(command);
    harness.settle();
    harness.acknowledge(op);
}

fn publish(messages: &[(&'static str, &str)]) -> Command {
    let step = |&(channel, message): &(&'static str, &str)| {
        Step::publish(channel.into(), message.to_owned().into())
    };
    standalone(Vec::new(), messages.iter().map(step).collect())
}

fn watch(prefix: Bytes, op: u64) -> Command {
    Command::Watch { set: SET, prefix, after: Some(position(op)), bytes_max: u32::MAX }
}

/// The keys and values that a watch gets at once, or `None` if it is rejected.
fn read(harness: &mut WorkerHarness, watch: Command) -> Option<Vec<(Bytes, Bytes)>> {
    let request = harness.request(watch);
    match harness.answer(request) {
        Some(Reply::Events { events, .. }) => Some(
            events
                .iter()
                .map(|it| (it.key.clone(), it.value.clone().unwrap_or_default()))
                .collect(),
        ),
        Some(Reply::Rejected { reason: Rejection::ChangesForgotten, .. }) => None,
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_a_subscription_sees_messages() {
    let row = |channel: &str| NotificationKind::Message.row_key(channel.as_bytes());
    let mut harness = watched_primary(1 << 20, Bytes::new());
    let waiting = harness.request(watch(row("b"), 0));
    commit(&mut harness, 1, publish(&[("b", "2"), ("a", "1"), ("b", "1")]));
    assert!(
        matches!(harness.answer(waiting), Some(Reply::Events { events, .. }) if events.len() == 2)
    );
    let expected = [("b", "2"), ("a", "1"), ("b", "1")].map(|it| (row(it.0), Bytes::from(it.1)));
    assert_eq!(read(&mut harness, watch(row(""), 0)), Some(expected.into()));
    assert_eq!(read(&mut harness, watch(Bytes::new(), 0)), Some(Vec::new()));
    let backup = Command::WatchRows { set: SET, after: Some(position(0)), bytes_max: u32::MAX };
    assert!(
        read(&mut harness, backup).is_some_and(|it| !it.iter().any(|it| is_notification(&it.0)))
    );
}

#[test]
fn a_flood_of_messages_evicts_only_messages() {
    let subscription = NotificationKind::Message.row_key(b"");
    let mut harness = watched_primary(10_000, Bytes::new());
    commit(&mut harness, 1, Command::Put { key: "key".into(), value: "value".into() });
    for op in 2..=300 {
        commit(&mut harness, op, publish(&[("channel", &"m".repeat(500))]));
    }
    let keys = read(&mut harness, watch(Bytes::new(), 0));
    assert_eq!(keys, Some(vec![("key".into(), "value".into())]));
    assert_eq!(read(&mut harness, watch(subscription.clone(), 1)), None);
    assert_eq!(read(&mut harness, watch(subscription, 295)).map(|it| it.len()), Some(5));
}

#[test]
fn a_flood_in_one_namespace_evicts_no_message_of_another() {
    let [loud, quiet, idle] = [1, 2, 3].map(|id| NamespacePrefix::new(NamespaceId([id; 6]), None));
    let name = |namespace: NamespacePrefix| Bytes::from([namespace.as_bytes(), b"a"].concat());
    let feed = |it: NamespacePrefix| NotificationKind::AllEvents.row_key(it.as_bytes());
    let message = |to, bytes| Step::publish(name(to), vec![0; bytes].into());
    let mut harness = watched_primary(40_000, feed(quiet));
    commit(&mut harness, 1, standalone(Vec::new(), vec![message(quiet, 1)]));
    commit(&mut harness, 2, Command::Put { key: name(quiet), value: "value".into() });
    for op in 3..=300 {
        let flood = match op % 2 {
            0 => standalone(Vec::new(), vec![message(loud, 1_000)]),
            _ => Command::Put { key: name(loud), value: vec![0; 1_000].into() },
        };
        commit(&mut harness, op, flood);
    }
    let published = (NotificationKind::Message.row_key(&name(quiet)), Bytes::from(vec![0]));
    let changed = (name(quiet), Bytes::new());
    assert_eq!(read(&mut harness, watch(feed(quiet), 0)), Some(vec![published, changed]));
    let waiting = harness.request(watch(feed(idle), 0));
    assert_eq!(harness.answer(waiting), None, "it has missed nothing");
    assert_eq!(read(&mut harness, watch(feed(loud), 0)), None);
    assert_eq!(read(&mut harness, watch(feed(loud), 280)).map(|it| it.len()), Some(20));
    assert!(harness.worker.replicas.memory().namespace_history <= 5_000);
}

#[test]
fn causes_are_recorded_once_they_are_watched() {
    let events = NotificationKind::KeyEvents.row_key(b"");
    let mut harness = watched_primary(1 << 20, Bytes::new());
    commit(&mut harness, 1, Command::Incr { key: "n".into(), by: 1 });
    let first = (Bytes::from("n"), Bytes::from("1"));
    assert_eq!(read(&mut harness, watch(events.clone(), 0)), Some(vec![first]));
    commit(&mut harness, 2, Command::Incr { key: "n".into(), by: 1 });
    let cause = key_events_row(b"n", &[KeyEvent::Increment]);
    let second = read(&mut harness, watch(events, 1)).and_then(|mut it| it.pop());
    assert_eq!(second, Some((cause.key, cause.value.unwrap_or_default())));
}
