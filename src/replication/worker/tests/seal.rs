//! Goal: a sealed member keeps every write in the new loss epoch, also across a restart, and
//! resumes in the old one if the attempt fails (rule 31).
//! Method: one worker; the test plays the metaserver and the other member.

use tandem_protocol::message::Seal;
use tandem_protocol::types::Revision;

use super::recovered::{RECOVERED, come_back};
use super::*;

const SEAL: Seal = Seal { set: SET, epoch: Epoch(1), loss_epoch: LossEpoch(16) };

fn seal(stage: &mut WorkerHarness, committed: Option<Op>) {
    stage.input(WorkerInput::FromMeta(ToServer::Seal { seal: SEAL, committed }));
}

fn sealed_at(stage: &WorkerHarness) -> Option<Op> {
    stage.effects.iter().find_map(|effect| match effect {
        WorkerEffect::SendMeta { message: ToMeta::Sealed { seal: SEAL, committed } } => {
            Some(*committed)
        }
        _ => None,
    })
}

fn in_loss_epoch(loss_epoch: u32, configuration: Configuration) -> Configuration {
    Configuration { loss_epoch: LossEpoch(loss_epoch), ..configuration }
}

fn committed(stage: &WorkerHarness) -> Revision {
    stage.worker.replica(SET).expect("the only key set").position().revision()
}

fn revision(loss_epoch: u32, op: u64) -> Revision {
    Revision { loss_epoch: LossEpoch(loss_epoch), op: Op(op) }
}

/// A secondary of server 2 that has accepted op 1, and does not know that it is committed.
fn secondary() -> WorkerHarness {
    let mut stage = WorkerHarness::new(ServerLimits::default());
    stage.accept(2, 20);
    let first = stage.new_epoch(configuration(1, 2, &[1]), 0, 0);
    stage.peer(20, first);
    let write = stage.prepare(1, vec![entry(1, 1)], 0);
    stage.peer(20, write);
    stage.settle();
    stage
}

#[test]
fn a_primary_finishes_its_writes_and_admits_no_more() {
    let mut stage = open_primary(ServerLimits::default());
    let first = stage.put("in the window");
    seal(&mut stage, None);
    let second = stage.put("held back");
    assert_eq!(sealed_at(&stage), None);
    let ack = stage.ack(1, 1);
    stage.peer(10, ack);
    seal(&mut stage, None);
    assert_eq!(sealed_at(&stage), Some(Op(1)));
    assert!(matches!(stage.answer(first), Some(Reply::Written { .. })));
    for refused in [second, stage.put("too late")] {
        assert!(matches!(stage.answer(refused), Some(Reply::Refused(Refusal::NotPrimary { .. }))));
    }
    stage.learn(in_loss_epoch(16, configuration(2, 1, &[2])), &[]);
    let ack = stage.ack(2, 1);
    stage.peer(10, ack);
    assert!(stage.is_open());
    assert_eq!(committed(&stage), revision(16, 1));
}

#[test]
fn a_secondary_commits_in_the_old_loss_epoch_before_it_is_sealed() {
    let mut stage = secondary();
    seal(&mut stage, Some(Op(2)));
    assert_eq!(sealed_at(&stage), None, "it lacks op 2");
    let mut stage = secondary();
    seal(&mut stage, Some(Op(1)));
    assert_eq!((sealed_at(&stage), committed(&stage)), (Some(Op(1)), revision(0, 1)));
}

#[test]
fn a_seal_is_reported_only_when_it_is_durable() {
    let mut stage = secondary();
    stage.never_persists = true;
    seal(&mut stage, Some(Op(1)));
    seal(&mut stage, Some(Op(1)));
    assert_eq!(sealed_at(&stage), None);
    stage.input(WorkerInput::Persisted { set: SET, number: u64::MAX });
    assert_eq!(sealed_at(&stage), Some(Op(1)));
}

#[test]
fn a_sealed_member_keeps_its_data_unless_the_key_set_is_reopened() {
    // The attempt fails, the attempt succeeds, the key set is lost and revived.
    for (loss_epoch, op) in [(0, 1), (16, 1), (17, 0)] {
        let mut stage = secondary();
        seal(&mut stage, Some(Op(1)));
        let next = in_loss_epoch(loss_epoch, configuration(2, 2, &[1]));
        let stored = stage.worker.replica(SET).expect("the only key set").recovered_replica();
        let restarted =
            come_back(stored, Configuration { secondaries: vec![RECOVERED], ..next.clone() });
        stage.learn(next, &[]);
        for stage in [stage, restarted] {
            assert_eq!(committed(&stage), revision(loss_epoch, op));
            assert!(stage.worker.replica(SET).is_some_and(|it| it.is_secondary()));
        }
    }
}

#[test]
fn a_sealed_member_drops_its_data_if_the_key_set_is_revived_below_the_seal() {
    let mut stage = secondary();
    seal(&mut stage, Some(Op(1)));
    stage.learn(in_loss_epoch(11, configuration(2, 2, &[1])), &[]);
    assert_eq!(committed(&stage), revision(11, 0));
}

#[test]
fn a_late_seal_of_an_earlier_epoch_is_ignored() {
    let mut stage = open_primary(ServerLimits::default());
    stage.learn(configuration(2, 1, &[]), &[]);
    seal(&mut stage, None);
    assert!(stage.is_open() && sealed_at(&stage).is_none());
}

#[test]
fn a_stopping_server_does_not_exit_with_a_sealed_replica() {
    let mut stage = open_primary(ServerLimits::default());
    stage.input(WorkerInput::Stop);
    seal(&mut stage, None);
    assert_eq!(sealed_at(&stage), Some(Op(0)));
    stage.now += Span::from_millis(100);
    stage.settle();
    assert!(!stage.effects.contains(&WorkerEffect::MayExit), "it may have the only replica");
}
