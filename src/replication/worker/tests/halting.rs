//! Goal: a halting worker answers the requests that it has admitted, refuses all others, and ends
//! only when its data is durable.
//! Method: an open primary whose secondary acknowledges late.

use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::{DiskIdentity, Refusal, Reply, ToMeta, ToServer};
use tandem_protocol::time::Span;
use tandem_protocol::types::DiskGeneration;

use super::super::storage::StorageReports;
use crate::effect::{StoreEffect, WorkerEffect, WorkerInput};
use crate::worker::harness::{WorkerHarness, open_primary};

fn order(stage: &mut WorkerHarness, message: ToServer) {
    stage.input(WorkerInput::FromMeta(message));
}

fn has_sent(stage: &WorkerHarness, wanted: &ToMeta) -> bool {
    let said =
        |it: &WorkerEffect| matches!(it, WorkerEffect::SendMeta { message } if message == wanted);
    stage.effects.iter().any(said)
}

/// Advances the clock to the next housekeeping.
fn pass(stage: &mut WorkerHarness) {
    stage.now += Span::from_millis(30);
    stage.settle();
}

#[test]
fn admitted_requests_finish_and_new_ones_are_refused() {
    let mut stage = open_primary(ServerLimits::default());
    let admitted = stage.put("under way");
    order(&mut stage, ToServer::Quiesce);
    let late = stage.put("too late");
    assert_eq!(stage.answer(late), Some(&Reply::Refused(Refusal::Busy)));
    pass(&mut stage);
    assert_eq!(stage.answer(admitted), None);
    assert!(!has_sent(&stage, &ToMeta::Quiesced), "a write waits for its commit");
    let ack = stage.ack(1, 1);
    stage.peer(10, ack);
    pass(&mut stage);
    assert!(matches!(stage.answer(admitted), Some(Reply::Written { .. })));
    assert!(has_sent(&stage, &ToMeta::Quiesced));
}

#[test]
fn queued_requests_are_refused() {
    let mut stage = open_primary(ServerLimits::default());
    // The lease expires, so requests are queued.
    stage.now += Span::from_millis(1_000);
    let queued = stage.request(tandem_protocol::message::Command::Get { key: "k".into() });
    assert_eq!(stage.answer(queued), None);
    order(&mut stage, ToServer::Quiesce);
    assert_eq!(stage.answer(queued), Some(&Reply::Refused(Refusal::Busy)));
    assert!(has_sent(&stage, &ToMeta::Quiesced));
}

#[test]
fn quiescence_is_reported_again_to_a_new_metaserver() {
    let mut stage = open_primary(ServerLimits::default());
    order(&mut stage, ToServer::Quiesce);
    stage.effects.clear();
    pass(&mut stage);
    assert!(!has_sent(&stage, &ToMeta::Quiesced), "it was said");
    order(&mut stage, ToServer::Quiesce);
    assert!(has_sent(&stage, &ToMeta::Quiesced));
}

#[test]
fn the_worker_ends_when_its_data_is_durable() {
    let mut stage = open_primary(ServerLimits::default());
    stage.put("under way");
    order(&mut stage, ToServer::Halt);
    assert!(stage.effects.contains(&WorkerEffect::Store(StoreEffect::Settle)));
    assert!(!stage.effects.contains(&WorkerEffect::MayExit));
    order(&mut stage, ToServer::Halt);
    let asked =
        stage.effects.iter().filter(|it| **it == WorkerEffect::Store(StoreEffect::Settle)).count();
    assert_eq!(asked, 1);
    stage.input(WorkerInput::Settled);
    assert!(has_sent(&stage, &ToMeta::Halted));
    assert!(stage.effects.contains(&WorkerEffect::MayExit));
    stage.effects.clear();
    let ack = stage.ack(1, 1);
    stage.peer(10, ack);
    pass(&mut stage);
    assert_eq!(stage.effects, [], "it is over, and whoever asks is told so by the end of its link");
}

#[test]
fn the_worker_waits_for_its_final_age() {
    let mut stage = open_primary(ServerLimits::default());
    stage.worker.storage = StorageReports::new(stage.worker.id, Some(DiskIdentity::default()));
    order(&mut stage, ToServer::Halt);
    stage.input(WorkerInput::Settled);
    assert!(stage.effects.contains(&WorkerEffect::AdvanceDiskGeneration { last: true }));
    stage.input(WorkerInput::DiskGenerationSynced { age: DiskGeneration(6), asked: false });
    assert!(has_sent(&stage, &ToMeta::DiskGeneration { age: DiskGeneration(6) }));
    assert!(!has_sent(&stage, &ToMeta::Halted), "another worker asked for that one");
    stage.effects.clear();
    stage.input(WorkerInput::DiskGenerationSynced { age: DiskGeneration(7), asked: true });
    let last = [ToMeta::DiskGeneration { age: DiskGeneration(7) }, ToMeta::Halted];
    let last = last.map(|message| WorkerEffect::SendMeta { message });
    assert_eq!(stage.effects, [&last[..], &[WorkerEffect::MayExit]].concat());
}

#[test]
fn a_durable_server_halts_if_no_server_takes_over() {
    let mut stage = open_primary(ServerLimits::default());
    stage.worker.storage = StorageReports::new(stage.worker.id, Some(DiskIdentity::default()));
    stage.put("under way");
    stage.input(WorkerInput::Stop);
    let wait = |stage: &mut WorkerHarness, span| {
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
    let asks =
        stage.effects.iter().filter(|it| matches!(it, WorkerEffect::AdvanceDiskGeneration { .. }));
    for age in 1..=asks.count() as u64 {
        assert!(!stage.effects.contains(&WorkerEffect::MayExit));
        stage.input(WorkerInput::DiskGenerationSynced { age: DiskGeneration(age), asked: true });
    }
    assert!(has_sent(&stage, &ToMeta::Left));
    assert!(stage.effects.contains(&WorkerEffect::MayExit));
}

#[test]
fn an_in_memory_server_does_not_exit_with_the_last_replica() {
    let mut stage = open_primary(ServerLimits::default());
    stage.input(WorkerInput::Stop);
    for _ in 0..20 {
        stage.now += Span::from_millis(1_000);
        stage.settle();
    }
    assert!(!stage.effects.contains(&WorkerEffect::Store(StoreEffect::Settle)));
    assert!(!stage.effects.contains(&WorkerEffect::MayExit));
}
