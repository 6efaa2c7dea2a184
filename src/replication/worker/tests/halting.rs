//! Goal: a halting worker answers the requests that it has admitted, refuses all others, and exits
//! only when its data is durable.
//! Method: an open primary whose secondary acknowledges late.

use tandem_protocol::message::DiskIdentity;
use tandem_protocol::types::DiskGeneration;

use super::super::storage::StorageReports;
use super::*;

/// Long enough for the next housekeeping.
const HOUSEKEEPING_MS: u64 = 30;

#[test]
fn admitted_requests_finish_and_new_ones_are_refused() {
    let mut harness = open_primary(ServerLimits::default());
    let admitted = harness.put("in flight");
    harness.order(ToServer::Quiesce);
    let late = harness.put("too late");
    assert_eq!(harness.answer(late), Some(&Reply::Refused(Refusal::Busy)));
    harness.pass(HOUSEKEEPING_MS);
    assert_eq!(harness.answer(admitted), None);
    assert!(!harness.has_sent_to_meta(&ToMeta::Quiesced), "a write waits for its commit");
    harness.peer(10, harness.ack(1, 1));
    harness.pass(HOUSEKEEPING_MS);
    assert!(matches!(harness.answer(admitted), Some(Reply::Written { .. })));
    assert!(harness.has_sent_to_meta(&ToMeta::Quiesced));
}

#[test]
fn queued_requests_are_refused() {
    let mut harness = open_primary(ServerLimits::default());
    // The lease expires, so requests are queued.
    harness.now += Span::from_millis(1_000);
    let queued = harness.request(Command::Get { key: "k".into() });
    assert_eq!(harness.answer(queued), None);
    harness.order(ToServer::Quiesce);
    assert_eq!(harness.answer(queued), Some(&Reply::Refused(Refusal::Busy)));
    assert!(harness.has_sent_to_meta(&ToMeta::Quiesced));
}

#[test]
fn quiescence_is_reported_again_to_a_new_metaserver() {
    let mut harness = open_primary(ServerLimits::default());
    harness.order(ToServer::Quiesce);
    harness.effects.clear();
    harness.pass(HOUSEKEEPING_MS);
    assert!(!harness.has_sent_to_meta(&ToMeta::Quiesced), "it was reported");
    harness.order(ToServer::Quiesce);
    assert!(harness.has_sent_to_meta(&ToMeta::Quiesced));
}

#[test]
fn the_worker_exits_when_its_data_is_durable() {
    let mut harness = open_primary(ServerLimits::default());
    harness.put("in flight");
    harness.order(ToServer::Halt);
    assert!(harness.effects.contains(&WorkerEffect::Store(StoreEffect::Settle)));
    assert!(!harness.effects.contains(&WorkerEffect::MayExit));
    harness.order(ToServer::Halt);
    let asked = harness
        .effects
        .iter()
        .filter(|it| **it == WorkerEffect::Store(StoreEffect::Settle))
        .count();
    assert_eq!(asked, 1);
    harness.input(WorkerInput::Settled);
    assert!(harness.has_sent_to_meta(&ToMeta::Halted));
    assert!(harness.effects.contains(&WorkerEffect::MayExit));
    harness.effects.clear();
    harness.peer(10, harness.ack(1, 1));
    harness.pass(HOUSEKEEPING_MS);
    assert_eq!(
        harness.effects,
        [],
        "the worker has halted, and clients learn that when their link closes"
    );
}

#[test]
fn the_worker_waits_for_its_final_age() {
    let mut harness = open_primary(ServerLimits::default());
    harness.worker.storage = StorageReports::new(harness.worker.id, Some(DiskIdentity::default()));
    harness.order(ToServer::Halt);
    harness.input(WorkerInput::Settled);
    assert!(harness.effects.contains(&WorkerEffect::AdvanceDiskGeneration { last: true }));
    harness
        .input(WorkerInput::DiskGenerationSynced { generation: DiskGeneration(6), asked: false });
    assert!(harness.has_sent_to_meta(&ToMeta::DiskGeneration { generation: DiskGeneration(6) }));
    assert!(!harness.has_sent_to_meta(&ToMeta::Halted), "another worker asked for that one");
    harness.effects.clear();
    harness.input(WorkerInput::DiskGenerationSynced { generation: DiskGeneration(7), asked: true });
    let last = [ToMeta::DiskGeneration { generation: DiskGeneration(7) }, ToMeta::Halted];
    let last = last.map(|message| WorkerEffect::SendMeta { message });
    assert_eq!(harness.effects, [&last[..], &[WorkerEffect::MayExit]].concat());
}

#[test]
fn a_durable_server_halts_if_no_server_takes_over() {
    let mut harness = open_primary(ServerLimits::default());
    harness.worker.storage = StorageReports::new(harness.worker.id, Some(DiskIdentity::default()));
    harness.put("in flight");
    harness.input(WorkerInput::Stop);
    harness.pass(4_900);
    let late = harness.put("in time");
    assert_eq!(harness.answer(late), None, "it serves until then");
    harness.pass(200);
    assert!(
        !harness.effects.contains(&WorkerEffect::Store(StoreEffect::Settle)),
        "two writes are in flight"
    );
    harness.pass(1_000);
    assert!(harness.effects.contains(&WorkerEffect::Store(StoreEffect::Settle)));
    harness.input(WorkerInput::Settled);
    let asks = harness
        .effects
        .iter()
        .filter(|it| matches!(it, WorkerEffect::AdvanceDiskGeneration { .. }));
    for generation in 1..=asks.count() as u64 {
        assert!(!harness.effects.contains(&WorkerEffect::MayExit));
        harness.input(WorkerInput::DiskGenerationSynced {
            generation: DiskGeneration(generation),
            asked: true,
        });
    }
    assert!(harness.has_sent_to_meta(&ToMeta::Left));
    assert!(harness.effects.contains(&WorkerEffect::MayExit));
}

#[test]
fn an_in_memory_server_does_not_exit_with_the_last_replica() {
    let mut harness = open_primary(ServerLimits::default());
    harness.input(WorkerInput::Stop);
    for _ in 0..20 {
        harness.pass(1_000);
    }
    assert!(!harness.effects.contains(&WorkerEffect::Store(StoreEffect::Settle)));
    assert!(!harness.effects.contains(&WorkerEffect::MayExit));
}
