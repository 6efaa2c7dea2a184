//! Goal: a primary-only write requests that level, and its position never becomes a base, because a
//! failover can lose it.
//! Method: as in the parent module.

use tandem_protocol::message::AckLevel;

use super::*;

fn put() -> Command {
    Command::Put { key: Bytes::from_static(b"k"), value: Bytes::from_static(b"v") }
}

fn submit(harness: &mut Harness) -> Sent {
    harness.calls += 1;
    let (call, deadline) = (CallId(harness.calls), harness.now + Span::from_millis(5_000));
    let request = Request { ack_level: AckLevel::Primary, ..Request::new(put()) };
    only(sends(harness.input(SessionInput::Submit { call, request, deadline })))
}

#[test]
fn a_primary_only_ack_does_not_advance_the_base() {
    let mut harness = Harness::connected();
    let early = submit(&mut harness);
    assert_eq!(early.request.ack_level, AckLevel::Primary);
    let position = Position { loss_epoch: LossEpoch(0), epoch: Epoch(1), op: Op(90) };
    let ended = harness.answer(&early, Reply::committed(position, Written::Stored));
    assert_eq!(outcomes(&ended).len(), 1);
    let (_, next) = harness.send(put());
    assert_eq!(next.origin().base, revision(5));
}

#[test]
fn an_older_server_gets_a_fully_replicated_write() {
    let mut harness = Harness::connected();
    let early = submit(&mut harness);
    let again = only(sends(harness.refuse(&early, Refusal::Unsupported)));
    assert_eq!(again.request.ack_level, AckLevel::Every);
    assert_eq!(again.origin().number, early.origin().number);
}

#[test]
fn a_primary_only_ack_by_rule_does_not_advance_the_base() {
    let mut harness = Harness::connected();
    let (_, sent) = harness.send(put());
    let (written, ack_level) = (Written::Stored, AckLevel::Primary);
    let position = Position { loss_epoch: LossEpoch(0), epoch: Epoch(1), op: Op(90) };
    let ended = harness.answer(&sent, Reply::Written { position, written, ack_level });
    assert_eq!(outcomes(&ended).len(), 1);
    assert_eq!(harness.send(put()).1.origin().base, revision(5));
}
