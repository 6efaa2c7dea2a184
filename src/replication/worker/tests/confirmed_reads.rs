//! Goal: a confirmed read waits for a round trip that starts after its arrival, and delays no other
//! read.
//! Method: one primary whose lease is always valid.

use super::*;

fn grant(stage: &mut WorkerHarness, sent: Time) {
    stage.peer(10, PeerMessage::Grant { number: 1, sent, sets: vec![(SET, Epoch(1), Op(0))] });
}

#[test]
fn a_confirmed_read_waits_for_a_later_beacon() {
    let mut stage = open_primary(ServerLimits::default());
    let (came, later) = (stage.now, stage.now + Span(1));
    let read = stage.read_confirmed();
    stage.now = later;
    let usual = stage.request(Command::Get { key: Bytes::from_static(b"k") });
    assert!(stage.answer(usual).is_some());
    assert!(stage.sent().any(
        |it| matches!(it, PeerMessage::Beacon { lease_request: ask, .. } if ask.sent == later)
    ));
    grant(&mut stage, came);
    assert_eq!(stage.answer(read), None);
    grant(&mut stage, later);
    assert!(matches!(stage.answer(read), Some(Reply::Absent { .. })));
}

#[test]
fn a_deposed_primary_redirects_a_confirmed_read() {
    let mut stage = open_primary(ServerLimits::default());
    let read = stage.read_confirmed();
    stage.learn(configuration(2, 2, &[]), &[]);
    assert!(matches!(stage.answer(read), Some(Reply::Refused(Refusal::NotPrimary { .. }))));
}
