//! Goal: a confirmed read waits for a round trip that starts after its arrival, and delays no other
//! read.
//! Method: one primary whose lease is always valid.

use super::*;

fn grant(harness: &mut WorkerHarness, sent: Time) {
    harness.peer(10, PeerMessage::Grant { number: 1, sent, sets: vec![(SET, Epoch(1), Op(0))] });
}

#[test]
fn a_confirmed_read_waits_for_a_later_beacon() {
    let mut harness = open_primary(ServerLimits::default());
    let (came, later) = (harness.now, harness.now + Span(1));
    let read = harness.read_confirmed();
    harness.now = later;
    let usual = harness.request(Command::Get { key: Bytes::from_static(b"k") });
    assert!(harness.answer(usual).is_some());
    assert!(harness.sent().any(
        |it| matches!(it, PeerMessage::Beacon { lease_request: ask, .. } if ask.sent == later)
    ));
    grant(&mut harness, came);
    assert_eq!(harness.answer(read), None);
    grant(&mut harness, later);
    assert!(matches!(harness.answer(read), Some(Reply::Absent { .. })));
}

#[test]
fn a_deposed_primary_redirects_a_confirmed_read() {
    let mut harness = open_primary(ServerLimits::default());
    let read = harness.read_confirmed();
    harness.learn(configuration(2, 2, &[]), &[]);
    assert!(matches!(harness.answer(read), Some(Reply::Refused(Refusal::NotPrimary { .. }))));
}
