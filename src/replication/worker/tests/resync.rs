//! Goal: a resync is incremental only if the learner has the same history. Equal ops are not
//! enough.
//! Method: one worker becomes a learner. Its messages are passed to a primary that has the same
//! writes, or different writes at the same ops.

use tandem_protocol::types::{LogId, RecoveryId};

use super::*;

const RUN: CopyRunId = CopyRunId(1 << 32 | 1);

/// A server that was a member in `epoch` up to its second write, and is not a member in epoch 5.
fn former_member(epoch: u64) -> WorkerHarness {
    let mut stage = WorkerHarness::new(ServerLimits::default());
    stage.accept(9, 20);
    let first = stage.new_epoch(configuration(epoch, 9, &[1]), 0, 0);
    stage.peer(20, first);
    let writes = stage.prepare(epoch, vec![entry(epoch, 1), entry(epoch, 2)], 2);
    stage.peer(20, writes);
    stage.settle();
    stage.learn(configuration(5, 9, &[3]), &[]);
    stage
}

/// The messages of a former member when a primary with two committed writes starts its resync.
fn learner_messages(epoch: u64) -> Vec<PeerMessage> {
    let mut stage = former_member(epoch);
    start_run(&mut stage, RUN, 2);
    stage.sent().filter(|it| !matches!(it, PeerMessage::Ack { .. })).cloned().collect()
}

fn start_run(stage: &mut WorkerHarness, run: CopyRunId, committed: u64) {
    stage.effects.clear();
    let start = PeerMessage::RunStart {
        set: SET,
        run,
        configuration: configuration(5, 9, &[3]),
        committed: Op(committed),
        dedup: Default::default(),
        lease_request: stage.ask(),
    };
    stage.peer(20, start);
    stage.settle();
}

/// Whether a primary with two writes of epoch 2 starts an incremental resync after `messages`.
fn is_incremental(messages: Vec<PeerMessage>) -> bool {
    let mut stage = open_primary(ServerLimits::default());
    stage.learn(configuration(2, 1, &[2]), &[]);
    stage.put("first");
    stage.put("second");
    let ack = stage.ack(2, 2);
    stage.peer(10, ack);
    let (recovery, sets) = (RecoveryId(1), vec![(SET, Epoch(2))]);
    let copy = ToServer::Copy { recovery, learner: member(3), sets };
    stage.input(WorkerInput::FromMeta(copy));
    stage.up(3, 30);
    let started = PeerMessage::RunStart {
        set: SET,
        run: RUN,
        configuration: configuration(2, 1, &[2]),
        committed: Op(2),
        dedup: stage.worker.replica(SET).expect("the only set").dedup().snapshot(),
        lease_request: stage.ask(),
    };
    assert!(stage.sent().any(|it| *it == started), "the run that the learner knows");
    for message in messages {
        stage.peer(30, message);
    }
    let ack = stage.ack(2, 2);
    stage.peer(30, ack);
    let reads = |wanted: fn(&WorkerEffect) -> bool| stage.effects.iter().any(wanted);
    let changes = reads(|it| matches!(it, WorkerEffect::Read(StoreRead::Changes { .. })));
    let everything = reads(|it| matches!(it, WorkerEffect::Read(StoreRead::Range { .. })));
    assert_ne!(changes, everything, "one or the other");
    changes
}

#[test]
fn the_same_history_allows_an_incremental_resync() {
    assert!(is_incremental(learner_messages(2)));
}

#[test]
fn a_diverged_history_needs_a_full_resync() {
    assert!(!is_incremental(learner_messages(1)), "it would be called whole, and differ");
}

/// The writes that the learner reports as its base.
fn reported_base(stage: &WorkerHarness) -> Option<Vec<LogId>> {
    stage.sent().find_map(|message| match message {
        PeerMessage::RunHolds { writes, .. } => Some(writes.clone()),
        _ => None,
    })
}

#[test]
fn the_base_includes_the_writes_of_an_unfinished_resync() {
    let id = |epoch, op| LogId { epoch: Epoch(epoch), op: Op(op) };
    let mut stage = former_member(1);
    start_run(&mut stage, RUN, 2);
    assert_eq!(reported_base(&stage), Some(vec![id(1, 2)]));
    let feed = stage.prepare(5, vec![entry(5, 3), entry(5, 4)], 3);
    stage.peer(20, feed);
    start_run(&mut stage, CopyRunId(RUN.0 + 1), 3);
    assert_eq!(reported_base(&stage), Some(vec![id(1, 2), id(5, 3)]));
    let feed = stage.prepare(5, vec![entry(5, 4)], 4);
    stage.peer(20, feed);
    start_run(&mut stage, CopyRunId(RUN.0 + 2), 3);
    assert_eq!(reported_base(&stage), None, "no chunk of this run would replace what op 4 wrote");
    assert!(
        stage.effects.iter().any(|it| matches!(it, WorkerEffect::Store(StoreEffect::Clear { .. })))
    );
}
