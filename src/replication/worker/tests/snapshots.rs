//! Goal: a learner keeps a snapshot of its stale replica exactly as long as that may be needed and
//! there is space, and restores it when the key set is lost (rule 12).
//! Method: a recovered server with three writes becomes a learner. The test acts as its store.

use tandem_protocol::message::{LogEnd, StaleReplica};
use tandem_protocol::space::{SpaceLevel, SpaceUsage};
use tandem_protocol::types::Key;

use super::recovered::{come_back, points, recovered_replica};
use super::*;
use crate::effect::{ResyncCapacity, ResyncSnapshotPage};

const RUN: CopyRunId = CopyRunId(1);
const TAKE: StoreEffect = StoreEffect::TakeSnapshot { set: SET };
const RELEASE: StoreEffect = StoreEffect::ReleaseSnapshot { set: SET };

fn newest() -> Configuration {
    configuration(2, 2, &[])
}

fn has(harness: &WorkerHarness, effect: StoreEffect) -> bool {
    harness.effects.contains(&WorkerEffect::Store(effect))
}

fn space(used: u64) -> WorkerInput {
    let level = SpaceLevel::Ok;
    WorkerInput::from(SpaceUsage { level, used, capacity: 100, ..SpaceUsage::default() })
}

fn learner() -> WorkerHarness {
    let mut harness = come_back(recovered_replica(Some(Op(0))), newest());
    harness.accept(2, 20);
    harness.peer(20, harness.run_start(RUN.0, newest(), 9));
    assert!(has(&harness, TAKE));
    harness.effects.clear();
    harness
}

fn lose(harness: &mut WorkerHarness) {
    let entry = SetEntry { set: SET, configuration: Some(newest()), state: SetState::Lost };
    let update = ViewUpdate { sets: vec![entry], dead: vec![member(2)], ..ViewUpdate::default() };
    harness.order(ToServer::Update(update));
    harness.pass(100);
}

fn last_read(harness: &WorkerHarness) -> Option<(CopyRunId, Option<Key>)> {
    harness.effects.iter().rev().find_map(|effect| match effect {
        WorkerEffect::Store(StoreEffect::ReadSnapshot { run, after, .. }) => {
            Some((*run, after.clone()))
        }
        _ => None,
    })
}

/// Completes the read of the page after `after`.
fn finish_read(harness: &mut WorkerHarness, after: Option<&str>, through: Option<&'static str>) {
    let (run, start) = last_read(harness).expect("a page is being read");
    assert_eq!(start.as_deref(), after.map(str::as_bytes));
    let page = Some(ResyncSnapshotPage { records: Vec::new(), through: through.map(Key::from) });
    harness.input(WorkerInput::SnapshotRead { set: SET, run, page });
    harness.settle();
}

fn stale_end(harness: &WorkerHarness) -> Option<LogEnd> {
    harness.worker.replica(SET).expect("the only key set").stale_log_end()
}

#[test]
fn a_learner_of_a_lost_key_set_becomes_a_stale_replica_again() {
    let mut harness = learner();
    harness.peer(20, harness.run_start(RUN.0 + 1, newest(), 9));
    assert!(!has(&harness, TAKE) && !has(&harness, RELEASE), "the first snapshot stays");
    lose(&mut harness);
    assert!(harness.has_sent_to_meta(&ToMeta::Restoring { set: SET, is_running: true }));
    finish_read(&mut harness, None, Some("k"));
    assert_eq!(stale_end(&harness), None);
    harness.input(space(80));
    harness.peer(20, harness.run_start(RUN.0 + 2, newest(), 9));
    finish_read(&mut harness, Some("k"), None);

    assert_eq!(points(&harness), (Op(1), Op(3)));
    assert!(has(
        &harness,
        StoreEffect::Append { set: SET, entries: vec![entry(1, 2), entry(1, 3)] }
    ));
    let end = LogEnd { set: SET, epoch: Epoch(1), op: Op(3) };
    let copies = vec![StaleReplica { end, written: None }];
    assert!(harness.has_sent_to_meta(&ToMeta::StaleReplicas { copies }));
    assert!(has(&harness, RELEASE));
}

#[test]
fn a_restore_waits_for_an_overdue_checkpoint() {
    let mut harness = learner();
    harness.input(WorkerInput::ResyncCapacity(ResyncCapacity::Exhausted));
    lose(&mut harness);
    assert_eq!(last_read(&harness), None);
    harness.input(WorkerInput::ResyncCapacity(ResyncCapacity::Available(1)));
    harness.pass(100);
    finish_read(&mut harness, None, None);
    assert!(stale_end(&harness).is_some());
}

#[test]
fn a_restore_waits_only_on_a_full_server() {
    let level = |level| WorkerInput::from(SpaceUsage { level, ..SpaceUsage::default() });
    let mut harness = learner();
    harness.input(WorkerInput::PeerDown { link: LinkId(20) });
    harness.input(level(SpaceLevel::Hard));
    lose(&mut harness);
    assert_eq!(last_read(&harness), None);
    harness.input(level(SpaceLevel::High));
    harness.pass(100);
    finish_read(&mut harness, None, None);
    assert!(stale_end(&harness).is_some());
}

#[test]
fn a_snapshot_outlasts_an_abandoned_copy_and_a_shortage_while_the_primary_is_unreachable() {
    let mut harness = learner();
    harness.order(ToServer::DropCopy { last_run: RUN, sets: vec![(SET, Epoch(2))] });
    harness.input(WorkerInput::PeerDown { link: LinkId(20) });
    harness.input(space(77));
    assert!(!has(&harness, RELEASE));
    lose(&mut harness);
    finish_read(&mut harness, None, None);
    assert_eq!(stale_end(&harness), Some(LogEnd { set: SET, epoch: Epoch(1), op: Op(3) }));
}

#[test]
fn a_shortage_releases_the_snapshot_once_the_primary_is_back() {
    let mut harness = learner();
    harness.input(WorkerInput::PeerDown { link: LinkId(20) });
    harness.input(space(77));
    assert!(!has(&harness, RELEASE));
    harness.accept(2, 21);
    harness.input(space(78));
    assert!(has(&harness, RELEASE));
}

#[test]
fn an_unreadable_snapshot_is_not_reported() {
    let mut harness = learner();
    lose(&mut harness);
    finish_read(&mut harness, None, Some("k"));
    let (run, _) = last_read(&harness).expect("the second page is being read");
    let ended = ToMeta::Restoring { set: SET, is_running: false };
    assert!(!harness.has_sent_to_meta(&ended));
    harness.input(WorkerInput::SnapshotRead { set: SET, run, page: None });
    assert!(harness.has_sent_to_meta(&ended));
    assert!(has(&harness, RELEASE));
    assert_eq!(stale_end(&harness), None);
}

#[test]
fn a_snapshot_is_released_when_it_is_useless_or_space_is_short() {
    let events: [fn(&mut WorkerHarness); 5] = [
        |harness| harness.input(WorkerInput::ChunkStored { set: SET, run: RUN, through: None }),
        |harness| harness.order(ToServer::NotInTarget { sets: vec![(SET, Epoch(2))] }),
        |harness| {
            let raised = Configuration { loss_epoch: LossEpoch(1), ..configuration(3, 2, &[]) };
            harness.learn(raised, &[]);
        },
        |harness| harness.input(space(75)),
        |harness| harness.input(WorkerInput::ResyncCapacity(ResyncCapacity::Overloaded)),
    ];
    for (index, event) in events.into_iter().enumerate() {
        let mut harness = learner();
        harness.input(space(74));
        assert!(!has(&harness, RELEASE));
        event(&mut harness);
        assert!(has(&harness, RELEASE), "event {index}");
    }
}
