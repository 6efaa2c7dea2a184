//! Goal: a server that stops together with all others exits in time, whatever the others start in
//! the meantime.
//! Method: a server that is a member of one key set and a learner of another. The resync is aborted
//! while the server waits for a successor.

use tandem_protocol::message::DiskIdentity;
use tandem_protocol::types::{DirectoryId, DiskGeneration, KeySet};
use tandem_protocol::view::{SetEntry, ViewUpdate};

use super::*;
use crate::worker::harness::settings;

const OTHER: KeySet = KeySet(1);

fn learn(stage: &mut WorkerHarness, set: KeySet, configuration: Configuration) {
    let (configuration, state) = (Some(configuration), SetState::Available);
    let sets = vec![SetEntry { set, configuration, state }];
    let update = ViewUpdate { sets, ..ViewUpdate::default() };
    stage.input(WorkerInput::FromMeta(ToServer::Update(update)));
}

#[test]
fn an_aborted_resync_does_not_delay_the_exit() {
    let disk =
        Some(DiskIdentity { directory_id: DirectoryId([7; 16]), generation: DiskGeneration(1) });
    let mut stage =
        WorkerHarness::of(WorkerSettings { disk, ..settings(ServerLimits::default(), 2) });
    stage.accept(9, 20);
    let first = stage.new_epoch(configuration(1, 9, &[1]), 0, 0);
    stage.peer(20, first);
    learn(&mut stage, OTHER, configuration(1, 9, &[3]));
    let start = PeerMessage::RunStart {
        set: OTHER,
        run: CopyRunId(1),
        configuration: configuration(1, 9, &[3]),
        committed: Op(0),
        dedup: Default::default(),
        lease_request: stage.ask(),
    };
    stage.peer(20, start);
    assert!(stage.worker.replica(OTHER).is_some_and(|it| it.is_learner()));
    stage.input(WorkerInput::Stop);
    let kept = |stage: &WorkerHarness| {
        let is_kept = |it: &&WorkerEffect| {
            matches!(it, WorkerEffect::Note { note: WorkerEvent::Kept { .. } })
        };
        stage.effects.iter().any(|it| is_kept(&it))
    };
    stage.now += Span::from_millis(4_900);
    stage.settle();
    assert!(!kept(&stage), "somebody may still take over");
    learn(&mut stage, OTHER, configuration(2, 3, &[]));
    stage.settle();
    stage.now += Span::from_millis(200);
    stage.settle();
    assert!(kept(&stage), "others stop as well, and this waits for a host that is going down");
}
