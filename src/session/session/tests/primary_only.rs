//! Goal: a primary-only write requests that level, and its position never becomes a base, because a
//! failover can lose it.
//! Method: as in the parent module.

use tandem_protocol::message::AckLevel;

use super::*;

fn submit(harness: &mut Harness) -> Sent {
    let request = Request { ack_level: AckLevel::Primary, ..Request::new(put()) };
    only(sends(harness.submit_request(request)))
}

#[test]
fn a_primary_only_ack_does_not_advance_the_base() {
    let mut harness = Harness::connected();
    let early = submit(&mut harness);
    assert_eq!(early.request.ack_level, AckLevel::Primary);
    let ended = harness.answer(&early, stored(1, 90));
    assert_eq!(outcomes(&ended).len(), 1);
    let next = harness.send(put());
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
    let sent = harness.send(put());
    let ack_level = AckLevel::Primary;
    let reply = Reply::Written { position: position(1, 90), written: Written::Stored, ack_level };
    let ended = harness.answer(&sent, reply);
    assert_eq!(outcomes(&ended).len(), 1);
    assert_eq!(harness.send(put()).origin().base, revision(5));
}
