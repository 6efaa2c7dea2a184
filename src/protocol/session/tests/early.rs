//! Goal: a write that its primary may answer alone says so, and teaches the session no position
//! that could be lost.
//! Method: as in the parent module.

use super::*;
use crate::message::AckLevel;

fn put() -> Command {
    Command::Put { key: Bytes::from_static(b"k"), value: Bytes::from_static(b"v") }
}

fn submit(bench: &mut Bench) -> Sent {
    bench.calls += 1;
    let (call, deadline) = (CallId(bench.calls), bench.now + Span::from_millis(5_000));
    let request = Request { ack_level: AckLevel::Primary, ..Request::new(put()) };
    only(sends(bench.input(SessionInput::Submit { call, request, deadline })))
}

#[test]
fn an_early_answer_is_no_base_for_later_writes() {
    let mut bench = Bench::connected();
    let early = submit(&mut bench);
    assert_eq!(early.request.ack_level, AckLevel::Primary);
    let position = Position { loss_epoch: LossEpoch(0), epoch: Epoch(1), op: Op(90) };
    let ended = bench.answer(&early, Reply::committed(position, Written::Stored));
    assert_eq!(outcomes(&ended).len(), 1);
    let (_, next) = bench.send(put());
    assert_eq!(next.origin().base, revision(5));
}

#[test]
fn an_earlier_version_is_asked_for_the_usual_answer() {
    let mut bench = Bench::connected();
    let early = submit(&mut bench);
    let again = only(sends(bench.refuse(&early, Refusal::Unsupported)));
    assert_eq!(again.request.ack_level, AckLevel::Every);
    assert_eq!(again.origin().number, early.origin().number);
}

#[test]
fn an_answer_that_a_rule_made_early_is_no_base_either() {
    let mut bench = Bench::connected();
    let (_, sent) = bench.send(put());
    let (written, ack_level) = (Written::Stored, AckLevel::Primary);
    let position = Position { loss_epoch: LossEpoch(0), epoch: Epoch(1), op: Op(90) };
    let ended = bench.answer(&sent, Reply::Written { position, written, ack_level });
    assert_eq!(outcomes(&ended).len(), 1);
    assert_eq!(bench.send(put()).1.origin().base, revision(5));
}
