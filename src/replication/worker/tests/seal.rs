//! Goal: a sealed member keeps every write in the new loss epoch, also across a restart, and
//! resumes in the old one if the attempt fails (rule 31).
//! Method: one worker; the test plays the metaserver and the other member.

use tandem_protocol::message::KeySetSeal;
use tandem_protocol::types::Revision;

use super::recovered::{RECOVERED, come_back};
use super::*;

const SEAL: KeySetSeal = KeySetSeal { set: SET, epoch: Epoch(1), loss_epoch: LossEpoch(16) };

fn seal(harness: &mut WorkerHarness, committed: Option<Op>) {
    harness.order(ToServer::Seal { seal: SEAL, committed });
}

fn sealed_at(harness: &WorkerHarness) -> Option<Op> {
    harness.sent_to_meta().find_map(|message| match message {
        ToMeta::Sealed { seal: SEAL, committed } => Some(*committed),
        _ => None,
    })
}

fn in_loss_epoch(loss_epoch: u32, configuration: Configuration) -> Configuration {
    Configuration { loss_epoch: LossEpoch(loss_epoch), ..configuration }
}

fn committed(harness: &WorkerHarness) -> Revision {
    harness.worker.replica(SET).expect("the only key set").position().revision()
}

fn revision(loss_epoch: u32, op: u64) -> Revision {
    Revision { loss_epoch: LossEpoch(loss_epoch), op: Op(op) }
}

/// A secondary of server 2 that has accepted op 1, and does not know that it is committed.
fn secondary() -> WorkerHarness {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.accept(2, 20);
    harness.peer(20, harness.new_epoch(configuration(1, 2, &[1]), 0, 0));
    harness.peer(20, harness.prepare(1, vec![entry(1, 1)], 0));
    harness.settle();
    harness
}

#[test]
fn a_primary_finishes_its_writes_and_admits_no_more() {
    let mut harness = open_primary(ServerLimits::default());
    let first = harness.put("in the window");
    seal(&mut harness, None);
    let second = harness.put("held back");
    assert_eq!(sealed_at(&harness), None);
    harness.peer(10, harness.ack(1, 1));
    seal(&mut harness, None);
    assert_eq!(sealed_at(&harness), Some(Op(1)));
    assert!(matches!(harness.answer(first), Some(Reply::Written { .. })));
    for refused in [second, harness.put("too late")] {
        assert!(matches!(
            harness.answer(refused),
            Some(Reply::Refused(Refusal::NotPrimary { .. }))
        ));
    }
    harness.learn(in_loss_epoch(16, configuration(2, 1, &[2])), &[]);
    harness.peer(10, harness.ack(2, 1));
    assert!(harness.is_open());
    assert_eq!(committed(&harness), revision(16, 1));
}

#[test]
fn a_secondary_commits_in_the_old_loss_epoch_before_it_is_sealed() {
    let mut harness = secondary();
    seal(&mut harness, Some(Op(2)));
    assert_eq!(sealed_at(&harness), None, "it lacks op 2");
    let mut harness = secondary();
    seal(&mut harness, Some(Op(1)));
    assert_eq!((sealed_at(&harness), committed(&harness)), (Some(Op(1)), revision(0, 1)));
}

#[test]
fn a_seal_is_reported_only_when_it_is_durable() {
    let mut harness = secondary();
    harness.never_persists = true;
    seal(&mut harness, Some(Op(1)));
    seal(&mut harness, Some(Op(1)));
    assert_eq!(sealed_at(&harness), None);
    harness.input(WorkerInput::Persisted { set: SET, number: u64::MAX });
    assert_eq!(sealed_at(&harness), Some(Op(1)));
}

#[test]
fn a_sealed_member_keeps_its_data_unless_the_key_set_is_reopened() {
    // The attempt fails, the attempt succeeds, the key set is lost and revived.
    for (loss_epoch, op) in [(0, 1), (16, 1), (17, 0)] {
        let mut harness = secondary();
        seal(&mut harness, Some(Op(1)));
        let next = in_loss_epoch(loss_epoch, configuration(2, 2, &[1]));
        let stored = harness.worker.replica(SET).expect("the only key set").recovered_replica();
        let restarted =
            come_back(stored, Configuration { secondaries: vec![RECOVERED], ..next.clone() });
        harness.learn(next, &[]);
        for harness in [harness, restarted] {
            assert_eq!(committed(&harness), revision(loss_epoch, op));
            assert!(harness.worker.replica(SET).is_some_and(|it| it.is_secondary()));
        }
    }
}

#[test]
fn a_sealed_member_drops_its_data_if_the_key_set_is_revived_below_the_seal() {
    let mut harness = secondary();
    seal(&mut harness, Some(Op(1)));
    harness.learn(in_loss_epoch(11, configuration(2, 2, &[1])), &[]);
    assert_eq!(committed(&harness), revision(11, 0));
}

#[test]
fn a_late_seal_of_an_earlier_epoch_is_ignored() {
    let mut harness = open_primary(ServerLimits::default());
    harness.learn(configuration(2, 1, &[]), &[]);
    seal(&mut harness, None);
    assert!(harness.is_open() && sealed_at(&harness).is_none());
}

#[test]
fn a_stopping_server_does_not_exit_with_a_sealed_replica() {
    let mut harness = open_primary(ServerLimits::default());
    harness.input(WorkerInput::Stop);
    seal(&mut harness, None);
    assert_eq!(sealed_at(&harness), Some(Op(0)));
    harness.pass(100);
    assert!(!harness.effects.contains(&WorkerEffect::MayExit), "it may have the only replica");
}
