//! Goal: a watch gets each transaction of a merged batch at a revision of its own, from any
//! position, and never a part of them without a restart (rule 24).
//! Method: a primary commits marked batches, and watches read its history.

use tandem_protocol::merged::mark_merged;
use tandem_protocol::message::{Action, Only, Step, Ttl, Update};

use super::*;

/// Sends the puts `a=1 b=2 a=3`, `a=4` and `a=5 b=6`, as three transactions in one batch.
fn send_merged(harness: &mut WorkerHarness) {
    let update = Update { only: Only::Always, action: Action::Put(Ttl::Endless) };
    let puts = [("a", "1"), ("b", "2"), ("a", "3"), ("a", "4"), ("a", "5"), ("b", "6")];
    let mut steps = puts.map(|it| Step::update(it.0.into(), update.clone(), it.1.into())).into();
    mark_merged(&mut steps, [0, 0, 0, 1, 2, 2]);
    harness.request(standalone(Vec::new(), steps));
    harness.settle();
}

fn watch(harness: &mut WorkerHarness, prefix: &'static str, after: Option<u64>) -> u64 {
    let (prefix, after) = (prefix.into(), after.map(position));
    harness.request(Command::Watch { set: SET, prefix, after, bytes_max: 1 })
}

/// The events of a reply, each as its key, value and op, and then the reply's op.
fn page(harness: &WorkerHarness, request: u64) -> String {
    let Some(Reply::Events { events, position, .. }) = harness.answer(request) else {
        return format!("{:?}", harness.answer(request));
    };
    let events = events.iter().map(|it| {
        let text = [&it.key[..], it.value.as_deref().unwrap_or_default()].concat();
        format!("{}@{} ", String::from_utf8_lossy(&text), it.revision.op.0)
    });
    format!("{}{}", String::from_iter(events), position.op.0)
}

fn read(harness: &mut WorkerHarness, prefix: &'static str, after: Option<u64>) -> String {
    let request = watch(harness, prefix, after);
    page(harness, request)
}

#[test]
fn each_transaction_is_a_change() {
    let harness = &mut open_primary(ServerLimits::default());
    let waiting = watch(harness, "a", Some(0));
    watch(harness, "b", None);
    send_merged(harness);
    harness.acknowledge(2);
    assert_eq!(read(harness, "", None), "0", "reserved ops commit only with their entry");
    harness.acknowledge(3);
    assert_eq!(page(harness, waiting), "a3@1 a4@2 a5@3 3");
    assert_eq!(read(harness, "", Some(0)), "a3@1 b2@1 a4@2 a5@3 b6@3 3");
    assert_eq!(read(harness, "", Some(1)), "a4@2 a5@3 b6@3 3");
    assert_eq!(read(harness, "b", Some(2)), "b6@3 3");
}

#[test]
fn a_watch_does_not_pass_omitted_versions() {
    let harness = &mut open_primary(ServerLimits::default());
    // An archive needs no versions.
    harness.request(Command::WatchRows { set: SET, after: None, bytes_max: 1 });
    send_merged(harness);
    assert_eq!(read(harness, "a", None), "Some(Refused(Busy))");
    assert_eq!(read(harness, "c", None), "0");
    harness.acknowledge(1);
    assert_eq!(read(harness, "a", None), "1");
    assert!(read(harness, "a", Some(0)).contains("ChangesForgotten"));
    let after = Some(position(0));
    let archive = harness.request(Command::WatchRows { set: SET, after, bytes_max: 1 });
    assert!(page(harness, archive).starts_with("a5@1 b6@1"));
}

#[test]
fn only_watched_keys_have_versions() {
    let harness = &mut open_primary(ServerLimits::default());
    watch(harness, "b", None);
    send_merged(harness);
    harness.acknowledge(2);
    assert_eq!(read(harness, "b", Some(0)), "b2@1 b6@2 2");
    assert!(read(harness, "a", Some(0)).contains("ChangesForgotten"));
}
