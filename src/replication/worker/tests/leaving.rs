//! Goal: a server that stops together with all others exits in time, whatever the others start in
//! the meantime.
//! Method: a server that is a member of one key set and a learner of another. The resync is aborted
//! while the server waits for a successor.

use tandem_protocol::message::DiskIdentity;
use tandem_protocol::types::{DiskGeneration, KeySet, StateDirectoryId};

use super::*;

const OTHER: KeySet = KeySet(1);

#[test]
fn an_aborted_resync_does_not_delay_the_exit() {
    let disk = Some(DiskIdentity {
        directory_id: StateDirectoryId([7; 16]),
        generation: DiskGeneration(1),
    });
    let mut harness =
        WorkerHarness::of(WorkerSettings { disk, ..settings(ServerLimits::default(), 2) });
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
    let kept = |harness: &WorkerHarness| {
        harness
            .effects
            .iter()
            .any(|it| matches!(it, WorkerEffect::Log { note: WorkerEvent::Kept { .. } }))
    };
    harness.pass(4_900);
    assert!(!kept(&harness), "another server may still take over");
    harness.learn_for([OTHER], configuration(2, 3, &[]));
    harness.settle();
    harness.pass(200);
    assert!(kept(&harness), "others stop as well, and this waits for a host that is going down");
}
