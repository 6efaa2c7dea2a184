//! Goal: nothing of an earlier epoch or resync counts in a later one, except for its promises.
//! Method: one worker. The test acts as its peers.

use tandem_protocol::damage::{DamagedRange, DamagedRanges, KeyRange};
use tandem_protocol::message::ReconfigurationKind;

use super::*;

/// Server 1 follows server 2, on its link 20, in epoch 1.
fn follower_of_2(secondaries: &[u16]) -> WorkerHarness {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.accept(2, 20);
    let first = harness.new_epoch(configuration(1, 2, secondaries), 0, 0);
    harness.peer(20, first);
    harness.settle();
    harness
}

/// The same follower with the uncommitted ops 1 and 2.
fn follower_with_two_writes(secondaries: &[u16]) -> WorkerHarness {
    let mut harness = follower_of_2(secondaries);
    harness.peer(20, harness.prepare(1, vec![entry(1, 1), entry(1, 2)], 0));
    harness
}

fn prepared(harness: &WorkerHarness) -> Op {
    harness.worker.replica(SET).map_or(Op(0), |it| it.log().prepared())
}

/// Shortly before the promise ends. The lease is over by this server's clock, but not by the
/// slowest allowed clock of the old primary.
#[test]
fn a_promise_has_a_margin_for_a_slower_clock() {
    let mut harness = follower_of_2(&[1]);
    harness.learn(configuration(2, 1, &[]), &[]);
    harness.now += Timing::grace_floor(Timing::default().lease);
    harness.now = harness.now - Span(1);
    harness.settle();
    assert!(!harness.is_open(), "opened while a slower clock still reads a lease");
}

/// The lease of a proposed learner counts, and it may be promoted before it acknowledges again.
#[test]
fn a_promoted_learner_waits_for_the_promise_that_it_gave_as_a_learner() {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.learn(configuration(1, 2, &[]), &[]);
    harness.accept(2, 20);
    harness.peer(20, harness.run_start(1, configuration(1, 2, &[]), 0));
    harness.peer(20, only_chunk(CopyRunId(1), 0, Vec::new()));
    harness.input(WorkerInput::ChunkStored { set: SET, run: CopyRunId(1), through: None });
    harness.settle();
    harness.learn(configuration(2, 2, &[1]), &[]);
    harness.learn(configuration(3, 1, &[]), &[]);
    harness.settle();
    assert!(!harness.is_open(), "opened while the old primary may still serve");
    harness.now += Timing::default().grace + Span(1);
    harness.settle();
    assert!(harness.is_open());
}

/// The report lets the metaserver declare the old primary dead, which would end the promise early.
#[test]
fn a_primary_reports_damage_only_after_its_promises() {
    let mut harness = follower_of_2(&[1]);
    harness.learn(configuration(2, 1, &[]), &[]);
    let keys = KeyRange { after: None, through: None };
    let mut ranges = DamagedRanges::default();
    ranges.insert(DamagedRange { keys, newest: tandem_protocol::types::Revision::default() });
    harness.input(WorkerInput::Damaged { set: SET, ranges });
    harness.settle();
    assert!(!harness.has_sent_to_meta(&ToMeta::RepairImpossible(SET)));
    harness.now += Timing::default().grace + Span(1);
    harness.settle();
    assert!(harness.has_sent_to_meta(&ToMeta::RepairImpossible(SET)));
}

/// The older of two primaries holds the longer promise.
#[test]
fn a_primary_waits_for_every_earlier_one() {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.accept(2, 20);
    let ask = LeaseRequest { sent: harness.now, lease: Span::from_millis(1_000) };
    let (committed, prepared) = (Op(0), Op(0));
    let configuration_1 = configuration(1, 2, &[1, 3]);
    harness.peer(
        20,
        PeerMessage::NewEpoch {
            set: SET,
            configuration: configuration_1,
            committed,
            prepared,
            lease_request: ask,
        },
    );
    harness.settle();
    harness.accept(3, 30);
    let first = harness.new_epoch(configuration(2, 3, &[1]), 0, 0);
    harness.peer(30, first);
    harness.settle();
    harness.learn(configuration(3, 1, &[]), &[]);
    harness.now += Timing::default().grace + Span(1);
    harness.settle();
    assert!(!harness.is_open(), "opened while the first primary may still serve");
}

/// A secondary whose log is longer than its new primary's returns to that primary.
#[test]
fn a_secondary_truncates_what_its_primary_lacks() {
    let mut harness = follower_with_two_writes(&[1, 3]);
    harness.settle();
    harness.accept(3, 30);
    let first = harness.new_epoch(configuration(2, 3, &[1]), 0, 1);
    harness.peer(30, first);
    assert!(prepared(&harness) == Op(1), "kept a write that its primary never had");
}

/// A secondary has persisted a new epoch. Its disk stalls before the primary's first message, which
/// truncates its log.
#[test]
fn a_truncation_is_durable_before_it_is_acknowledged() {
    let mut harness = follower_with_two_writes(&[1, 3]);
    harness.accept(3, 30);
    harness.learn(configuration(2, 3, &[1]), &[]);
    harness.settle();
    harness.never_persists = true;
    harness.effects.clear();
    let first = harness.new_epoch(configuration(2, 3, &[1]), 0, 0);
    harness.peer(30, first);
    harness.settle();
    assert!(harness.acks().is_empty(), "joined although a crash would undo the cut");
}

/// The first message of an epoch arrives a second time, after writes of that epoch.
#[test]
fn a_repeated_first_message_truncates_nothing() {
    let mut harness = follower_with_two_writes(&[1]);
    harness.settle();
    let first = harness.new_epoch(configuration(1, 2, &[1]), 0, 0);
    harness.peer(20, first);
    harness.settle();
    assert!(prepared(&harness) == Op(2), "dropped writes that it had acknowledged");
}

/// An old primary still writes to a member of a newer epoch.
#[test]
fn writes_of_an_older_epoch_are_ignored() {
    let mut harness = follower_of_2(&[1, 3]);
    harness.accept(3, 30);
    let first = harness.new_epoch(configuration(2, 3, &[1]), 0, 0);
    harness.peer(30, first);
    harness.settle();
    let write = harness.prepare(1, vec![entry(1, 1)], 0);
    harness.peer(20, write);
    harness.settle();
    assert!(prepared(&harness) == Op(0), "took a write of an older epoch");
}

/// A copy was cancelled and another one started; a chunk of the first is still in flight.
#[test]
fn a_chunk_of_an_earlier_resync_is_ignored() {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.learn(configuration(1, 2, &[3]), &[]);
    harness.accept(2, 20);
    harness.peer(20, harness.run_start(2, configuration(1, 2, &[3]), 5));
    harness.peer(20, only_chunk(CopyRunId(1), 3, Vec::new()));
    assert!(!harness.has_stored_chunk(), "stored a chunk of a run that was given up");
}

/// A primary loses its role to another server and gets it back, but only learns of the second
/// change. A secondary had dropped a write for the other primary, and its acknowledgement of that
/// write arrives late.
#[test]
fn an_acknowledgement_of_an_older_epoch_does_not_count() {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.input(WorkerInput::MetaUp);
    harness.learn(configuration(1, 1, &[2, 3]), &[]);
    for (peer, link) in [(2, 20), (3, 30)] {
        harness.up(peer, link);
        let ack = harness.ack(1, 0);
        harness.peer(link, ack);
    }
    let request = harness.put("x");
    let late = harness.ack(1, 1);
    harness.learn(configuration(3, 1, &[2, 3]), &[]);
    let ack = harness.ack(3, 1);
    harness.peer(20, ack);
    harness.peer(30, late);
    harness.settle();
    assert!(harness.answer(request).is_none(), "acknowledged what a secondary had dropped");
}

/// A primary that has copied its key set to server 3, but cannot propose it without a metaserver.
fn with_complete_learner() -> WorkerHarness {
    let mut harness = open_primary(ServerLimits::default());
    harness.add_learner(1, 3);
    harness.input(WorkerInput::MetaDown);
    harness.up(3, 30);
    let ack = harness.ack(1, 0);
    harness.peer(30, ack);
    harness.finish_first_range_read();
    let run = harness.sent().find_map(|message| match message {
        PeerMessage::CopyChunk { run, .. } => Some(*run),
        _ => None,
    });
    let Some(run) = run else { panic!("no chunk is sent") };
    harness.peer(30, PeerMessage::ChunkStored { set: SET, run, through: None });
    harness
}

/// A primary loses its role to another server and gets it back, but only learns of the second
/// change. Its learner had discarded its data for the other primary.
#[test]
fn a_resync_ends_with_a_missed_epoch() {
    let mut harness = with_complete_learner();
    harness.learn(configuration(3, 1, &[2]), &[]);
    harness.input(WorkerInput::MetaUp);
    let ack = harness.ack(3, 0);
    harness.peer(10, ack);
    harness.settle();
    let proposes =
        |it: &ToMeta| matches!(it, ToMeta::Change { kind: ReconfigurationKind::Add { .. }, .. });
    assert!(!harness.sent_to_meta().any(proposes), "proposed a learner that holds nothing");
}

/// The lease ends while a page is being read.
#[test]
fn the_lease_is_checked_after_the_read() {
    let mut harness = open_primary(ServerLimits::default());
    let request = harness.request(Command::Scan {
        set: SET,
        prefix: Bytes::new(),
        after: None,
        items_max: 1,
        bytes_max: 1,
        keys_only: false,
        may_skip: false,
    });
    harness.now += Timing::default().lease;
    harness.finish_first_range_read();
    assert!(harness.answer(request).is_none(), "answered a read after its lease had run out");
}
