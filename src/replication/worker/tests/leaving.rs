//! Goal: a stopping server exits in time, unless another one is taking over.
//! Method: a durable server is asked to stop during a resync to or from it, which then stalls.

use tandem_protocol::message::{DiskIdentity, ResyncFlowState};
use tandem_protocol::types::{DiskGeneration, Key, KeySet, StateDirectoryId};

use super::*;

const OTHER: KeySet = KeySet(1);

fn durable_worker(key_sets: u16) -> WorkerHarness {
    let disk = Some(DiskIdentity {
        directory_id: StateDirectoryId([7; 16]),
        generation: DiskGeneration(1),
    });
    WorkerHarness::of(WorkerSettings { disk, ..settings(ServerLimits::default(), key_sets) })
}

/// Whether the worker has given up waiting, and exits with its roles.
fn kept(harness: &WorkerHarness) -> bool {
    let mut effects = harness.effects.iter();
    effects.any(|it| matches!(it, WorkerEffect::Log { note: WorkerEvent::Kept { .. } }))
}

#[test]
fn an_aborted_resync_does_not_delay_the_exit() {
    let mut harness = durable_worker(2);
    harness.accept(9, 20);
    harness.peer(20, harness.new_epoch(configuration(1, 9, &[1]), 0, 0));
    harness.learn_for([OTHER], configuration(1, 9, &[3]));
    let start = PeerMessage::RunStart {
        set: OTHER,
        run: CopyRunId(1),
        configuration: configuration(1, 9, &[3]),
        committed: Op(0),
        dedup: Default::default(),
        lease_request: harness.ask(),
    };
    harness.peer(20, start);
    assert!(harness.worker.replica(OTHER).is_some_and(|it| it.is_learner()));
    harness.input(WorkerInput::Stop);
    harness.pass(4_900);
    assert!(!kept(&harness), "another server may still take over");
    harness.learn_for([OTHER], configuration(2, 3, &[]));
    harness.settle();
    harness.pass(200);
    assert!(kept(&harness), "others stop as well, and this waits for a host that is going down");
}

/// `learner` pauses the latest resync, and keeps answering.
fn pause_resync(harness: &mut WorkerHarness, learner: u16, seconds: u64) {
    let runs = harness.sent().filter_map(|message| match message {
        PeerMessage::RunStart { run, .. } => Some(*run),
        _ => None,
    });
    let (run, flow) = (runs.last().expect("a resync has started"), ResyncFlowState::Paused);
    let link = 10 * u64::from(learner);
    harness.peer(link, PeerMessage::ResyncFlow { set: SET, run, flow });
    for _ in 0..10 * seconds {
        harness.learn(configuration(1, 1, &[]), &[]);
        harness.peer(link, harness.ack(1, 0));
        harness.pass(100);
    }
}

#[test]
fn only_a_resync_that_advances_delays_the_exit() {
    let mut harness = durable_worker(1);
    harness.learn(configuration(1, 1, &[]), &[]);
    harness.settle();
    harness.add_learner(1, 3);
    harness.up(3, 30);
    harness.peer(30, harness.ack(1, 0));
    harness.input(WorkerInput::Stop);
    let run = harness.first_run();
    for key in ["a", "b", "c"] {
        let token = harness.range_read_tokens().last().expect("a chunk is being read");
        let (applied, through) = (Op(0), Some(Key::from(key)));
        let done =
            WorkerInput::RangeDone { set: SET, token, applied, records: Vec::new(), through };
        harness.input(done);
        harness.peer(30, PeerMessage::ChunkStored { set: SET, run, through: Some(Key::from(key)) });
        pause_resync(&mut harness, 3, 70);
        assert!(!kept(&harness), "the learner has stored a chunk 70 s ago");
        let flow = ResyncFlowState::Running;
        harness.peer(30, PeerMessage::ResyncFlow { set: SET, run, flow });
    }
    pause_resync(&mut harness, 3, 11);
    assert!(kept(&harness), "the learner has stored nothing for 81 s");
}

#[test]
fn a_stopping_server_waits_for_each_receiver_once() {
    let mut harness = durable_worker(1);
    harness.learn(configuration(1, 1, &[]), &[]);
    harness.settle();
    harness.input(WorkerInput::Stop);
    for (learner, seconds, is_kept) in
        [(2, 62, false), (3, 62, false), (4, 62, false), (2, 20, true)]
    {
        let link = 10 * u64::from(learner);
        harness.add_learner(1, learner);
        harness.up(learner, link);
        harness.peer(link, harness.ack(1, 0));
        pause_resync(&mut harness, learner, seconds);
        assert_eq!(kept(&harness), is_kept, "after {seconds} s with server {learner}");
        let (learner, sets) = (member(learner), vec![SET]);
        harness.input(WorkerInput::FromMeta(ToServer::CancelCopy { learner, sets }));
    }
}

/// A stopping primary without secondaries, whose only learner has a link but never answers, or has
/// no link.
fn stop_with_failed_learner(has_link: bool) -> WorkerHarness {
    let mut harness = durable_worker(1);
    harness.learn(configuration(1, 1, &[]), &[]);
    harness.settle();
    harness.input(WorkerInput::MetaUp);
    harness.put("value");
    harness.input(WorkerInput::Stop);
    harness.add_learner(1, 3);
    if has_link {
        harness.up(3, 30);
    }
    harness
}

fn pass_as_sole_member(harness: &mut WorkerHarness, seconds: u64) {
    for _ in 0..10 * seconds {
        harness.learn(configuration(1, 1, &[]), &[]);
        harness.pass(100);
    }
}

#[test]
fn a_stopping_server_waits_for_the_successor_of_a_hung_or_unreachable_receiver() {
    for has_link in [true, false] {
        let mut harness = stop_with_failed_learner(has_link);
        pass_as_sole_member(&mut harness, 70);
        assert!(!kept(&harness), "the metaserver may take 60 s to choose another receiver");
        pass_as_sole_member(&mut harness, 11);
        assert!(kept(&harness), "it has not chosen one");
    }
}

#[test]
fn without_a_metaserver_an_unreachable_receiver_does_not_delay_the_exit() {
    let mut harness = stop_with_failed_learner(false);
    pass_as_sole_member(&mut harness, 1);
    harness.input(WorkerInput::MetaDown);
    harness.pass(5_100);
    assert!(kept(&harness));
}
