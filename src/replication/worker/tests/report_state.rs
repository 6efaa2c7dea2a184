//! Goal: a server keeps serving under an outdated metaserver, and reports its state.
//! Method: an open primary. The test acts as its metaserver.

use tandem_protocol::message::{RegistrationRefusal, ReplicaActivity, WorkerStateReport};

use super::*;

fn state_report(harness: &mut WorkerHarness, round: u64) -> Option<WorkerStateReport> {
    harness.effects.clear();
    harness.order(ToServer::ReportState { round });
    harness.sent_to_meta().find_map(|message| match message {
        ToMeta::StateReport(it) => Some(WorkerStateReport::clone(it)),
        _ => None,
    })
}

#[test]
fn a_server_survives_an_outdated_metaserver() {
    let mut harness = open_primary(ServerLimits::default());
    let deposed = |it: &WorkerHarness| {
        it.effects.iter().any(|effect| matches!(effect, WorkerEffect::Deposed { .. }))
    };
    let refuse = |it| WorkerInput::FromMeta(ToServer::RegistrationRefused(it));
    harness.input(refuse(RegistrationRefusal::MetaserverEmpty));
    harness.input(refuse(RegistrationRefusal::MetaserverOutdated));
    assert!(!deposed(&harness) && harness.is_open());
    let request = harness.put("still");
    harness.peer(10, harness.ack(1, 1));
    assert!(harness.answer(request).is_some(), "it serves");
    harness.input(refuse(RegistrationRefusal::Superseded));
    assert!(deposed(&harness));
}

#[test]
fn a_primary_reports_its_configuration_and_its_proposal() {
    let mut harness = open_primary(ServerLimits::default());
    let said = state_report(&mut harness, 3).expect("it is registered");
    assert_eq!((said.round, said.cluster), (3, harness.worker.view().cluster));
    assert_eq!(said.sets[0].configuration, Some(configuration(1, 1, &[2])));
    let replica = said.replicas[0];
    assert_eq!((replica.set, replica.activity), (SET, Some(ReplicaActivity::Open)));
    assert!(replica.is_complete && replica.proposed.is_none());
    // The replica learns a new primary's configuration, which the view does not have.
    harness.accept(2, 20);
    harness.peer(20, harness.new_epoch(configuration(4, 2, &[1]), 0, 0));
    let said = state_report(&mut harness, 4).expect("it is registered");
    let known = said.sets[0].configuration.as_ref().map(|it| (it.epoch, it.primary));
    assert_eq!(known, Some((Epoch(4), member(2))));
    assert_eq!(said.replicas[0].activity, Some(ReplicaActivity::Secondary));
}

#[test]
fn an_unregistered_process_sends_no_report() {
    let mut harness = unregistered();
    assert_eq!(state_report(&mut harness, 1), None);
}
