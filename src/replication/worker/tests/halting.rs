//! Goal: in a stop of the whole cluster a worker answers what it admitted, admits nothing more, and
//! ends only when all that it has is durable.
//! Method: an open primary whose secondary acknowledges late.

use tandem_protocol::limits::Limits;
use tandem_protocol::message::{Disk, Refusal, Reply, ToMeta, ToServer};
use tandem_protocol::time::Span;
use tandem_protocol::types::Age;

use super::super::age::Aging;
use super::super::stage::{Stage, open_primary};
use crate::effect::{StoreEffect, WorkerEffect, WorkerInput};

fn order(stage: &mut Stage, message: ToServer) {
    stage.input(WorkerInput::FromMeta(message));
}

fn says(stage: &Stage, wanted: &ToMeta) -> bool {
    let said =
        |it: &WorkerEffect| matches!(it, WorkerEffect::SendMeta { message } if message == wanted);
    stage.effects.iter().any(said)
}

/// Lets time pass until the next housekeeping.
fn pass(stage: &mut Stage) {
    stage.now += Span::from_millis(30);
    stage.settle();
}

#[test]
fn what_was_admitted_is_answered_and_nothing_else_is_admitted() {
    let mut stage = open_primary(Limits::default());
    let admitted = stage.put("under way");
    order(&mut stage, ToServer::Quiesce);
    let late = stage.put("too late");
    assert_eq!(stage.answer(late), Some(&Reply::Refused(Refusal::Busy)));
    pass(&mut stage);
    assert_eq!(stage.answer(admitted), None);
    assert!(!says(&stage, &ToMeta::Quiet), "a write waits for its commit");
    let ack = stage.ack(1, 1);
    stage.peer(10, ack);
    pass(&mut stage);
    assert!(matches!(stage.answer(admitted), Some(Reply::Written { .. })));
    assert!(says(&stage, &ToMeta::Quiet));
}

#[test]
fn what_waits_in_the_queue_is_refused() {
    let mut stage = open_primary(Limits::default());
    // The lease runs out: requests queue.
    stage.now += Span::from_millis(1_000);
    let queued = stage.request(tandem_protocol::message::Command::Get { key: "k".into() });
    assert_eq!(stage.answer(queued), None);
    order(&mut stage, ToServer::Quiesce);
    assert_eq!(stage.answer(queued), Some(&Reply::Refused(Refusal::Busy)));
    assert!(says(&stage, &ToMeta::Quiet));
}

#[test]
fn a_new_metaserver_hears_it_again() {
    let mut stage = open_primary(Limits::default());
    order(&mut stage, ToServer::Quiesce);
    stage.effects.clear();
    pass(&mut stage);
    assert!(!says(&stage, &ToMeta::Quiet), "it was said");
    order(&mut stage, ToServer::Quiesce);
    assert!(says(&stage, &ToMeta::Quiet));
}

#[test]
fn it_ends_when_all_is_durable() {
    let mut stage = open_primary(Limits::default());
    stage.put("under way");
    order(&mut stage, ToServer::Halt);
    assert!(stage.effects.contains(&WorkerEffect::Store(StoreEffect::Settle)));
    assert!(!stage.effects.contains(&WorkerEffect::MayExit));
    order(&mut stage, ToServer::Halt);
    let asked =
        stage.effects.iter().filter(|it| **it == WorkerEffect::Store(StoreEffect::Settle)).count();
    assert_eq!(asked, 1);
    stage.input(WorkerInput::Settled);
    assert!(says(&stage, &ToMeta::Halted));
    assert!(stage.effects.contains(&WorkerEffect::MayExit));
    stage.effects.clear();
    let ack = stage.ack(1, 1);
    stage.peer(10, ack);
    pass(&mut stage);
    assert_eq!(stage.effects, [], "it is over, and whoever asks is told so by the end of its link");
}

#[test]
fn it_ends_with_the_age_that_it_asked_for() {
    let mut stage = open_primary(Limits::default());
    stage.worker.aging = Some(Aging::of(Disk::default()));
    order(&mut stage, ToServer::Halt);
    stage.input(WorkerInput::Settled);
    assert!(stage.effects.contains(&WorkerEffect::GrowOlder { last: true }));
    stage.input(WorkerInput::Aged { age: Age(6), asked: false });
    assert!(says(&stage, &ToMeta::Aged { age: Age(6) }));
    assert!(!says(&stage, &ToMeta::Halted), "another worker asked for that one");
    stage.effects.clear();
    stage.input(WorkerInput::Aged { age: Age(7), asked: true });
    let last = [ToMeta::Aged { age: Age(7) }, ToMeta::Halted];
    let last = last.map(|message| WorkerEffect::SendMeta { message });
    assert_eq!(stage.effects, [&last[..], &[WorkerEffect::MayExit]].concat());
}

#[test]
fn a_server_ends_with_what_nobody_takes_over() {
    let mut stage = open_primary(Limits::default());
    stage.worker.aging = Some(Aging::of(Disk::default()));
    stage.put("under way");
    stage.input(WorkerInput::Stop);
    let wait = |stage: &mut Stage, span| {
        stage.now += Span::from_millis(span);
        stage.settle();
    };
    wait(&mut stage, 4_900);
    let late = stage.put("in time");
    assert_eq!(stage.answer(late), None, "it serves until then");
    wait(&mut stage, 200);
    assert!(
        !stage.effects.contains(&WorkerEffect::Store(StoreEffect::Settle)),
        "two writes are under way"
    );
    wait(&mut stage, 1_000);
    assert!(stage.effects.contains(&WorkerEffect::Store(StoreEffect::Settle)));
    stage.input(WorkerInput::Settled);
    let asks = stage.effects.iter().filter(|it| matches!(it, WorkerEffect::GrowOlder { .. }));
    for age in 1..=asks.count() as u64 {
        assert!(!stage.effects.contains(&WorkerEffect::MayExit));
        stage.input(WorkerInput::Aged { age: Age(age), asked: true });
    }
    assert!(says(&stage, &ToMeta::Left));
    assert!(stage.effects.contains(&WorkerEffect::MayExit));
}

#[test]
fn a_server_in_memory_does_not_end_with_the_last_copy() {
    let mut stage = open_primary(Limits::default());
    stage.input(WorkerInput::Stop);
    for _ in 0..20 {
        stage.now += Span::from_millis(1_000);
        stage.settle();
    }
    assert!(!stage.effects.contains(&WorkerEffect::Store(StoreEffect::Settle)));
    assert!(!stage.effects.contains(&WorkerEffect::MayExit));
}
