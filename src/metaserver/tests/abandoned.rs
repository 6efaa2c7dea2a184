//! Goal: a learner deletes a copy that will not be completed, once its primary has confirmed that.
//! Method: server 3 reports a learner of the only key set, and the test answers for the primary.

use tandem_protocol::message::{ReplicaActivity, ReplicaHeartbeat};
use tandem_protocol::types::CopyRunId;

use super::*;

const SET: KeySet = KeySet(0);

/// A cluster in which server 1 copies the key set to server 3, and never finishes.
pub(super) fn copying(request: ClusterRequest) -> MetaHarness {
    let mut cluster = MetaHarness::initialized(settings(3, 1, 2));
    cluster.fake(1).obeys = false;
    cluster.ask(request);
    cluster.until("the copy starts", |it| {
        it.sent.iter().any(|(_, message)| matches!(message, ToServer::Copy { .. }))
    });
    cluster
}

fn until_cancelled(cluster: &mut MetaHarness) {
    cluster.until("the cancellation", |it| {
        it.sent.iter().any(|(_, message)| matches!(message, ToServer::CancelCopy { .. }))
    });
}

/// Whether the primary's confirmation for `epoch` reaches server 3.
fn is_dropped(cluster: &mut MetaHarness, epoch: u64) -> bool {
    let (last_run, sets) = (CopyRunId(7), vec![(SET, Epoch(epoch))]);
    let learner = cluster.member(3);
    cluster.sent.clear();
    cluster.send(1, ToMeta::CopyCancelled { learner, last_run, sets: sets.clone() });
    let link = cluster.fake(3).link;
    cluster.sent.contains(&(link, ToServer::DropCopy { last_run, sets }))
}

#[test]
fn a_cancelled_move_is_deleted() {
    let mut cluster = copying(drain(2, true));
    assert!(!is_dropped(&mut cluster, 1), "the copy is wanted");
    cluster.ask(drain(2, false));
    cluster.ask(drain(3, true));
    until_cancelled(&mut cluster);
    cluster.step();
    until_cancelled(&mut cluster);
    assert!(!is_dropped(&mut cluster, 0), "a confirmation from another epoch");
    assert!(is_dropped(&mut cluster, 1));
}

#[test]
fn a_restarted_metaserver_finds_the_learner_in_its_heartbeats() {
    let mut cluster = MetaHarness::initialized(settings(3, 1, 2));
    cluster.restart_meta();
    let activity = ReplicaActivity::Learner { complete: true };
    let report =
        ReplicaHeartbeat { set: SET, epoch: Epoch(1), activity, committed: Op(0), prepared: Op(0) };
    cluster.send(3, ToMeta::Heartbeat { sequence: 1, sets: vec![report] });
    assert_eq!(cluster.status().servers[2].learner_of, 1);
    until_cancelled(&mut cluster);
    assert!(is_dropped(&mut cluster, 1));
    cluster.until("the status shows no learner", |it| it.status().servers[2].learner_of == 0);
}

#[test]
fn a_full_server_in_the_target_deletes_a_copy_that_is_not_resumed() {
    let mut cluster = copying(ClusterRequest::SetCopies { copies: 3 });
    let full =
        SpaceUsage { level: SpaceLevel::Hard, used: 97, capacity: 100, ..Default::default() };
    cluster.send(3, ToMeta::Space(full));
    cluster.run(Span::from_millis(1_000));
    assert!(!is_dropped(&mut cluster, 1), "the copy continues when there is space");
    cluster.restart_meta();
    cluster.send(3, ToMeta::Space(full));
    until_cancelled(&mut cluster);
    assert!(is_dropped(&mut cluster, 1));
}

#[test]
fn the_cancellation_for_a_full_server_backs_off_until_it_reports_a_copy() {
    let mut cluster = copying(ClusterRequest::SetCopies { copies: 3 });
    let full =
        SpaceUsage { level: SpaceLevel::Hard, used: 97, capacity: 100, ..Default::default() };
    cluster.restart_meta();
    cluster.send(3, ToMeta::Space(full));
    let retry = cluster.settings.timing.retry;
    for doublings in 0..5 {
        let dropped_at = cluster.now;
        until_cancelled(&mut cluster);
        assert!(doublings == 0 || cluster.now.since(dropped_at) >= retry.scaled(1 << doublings, 1));
        assert!(is_dropped(&mut cluster, 1));
    }
    let (dropped_at, activity) = (cluster.now, ReplicaActivity::Learner { complete: false });
    let report =
        ReplicaHeartbeat { set: SET, epoch: Epoch(1), activity, committed: Op(0), prepared: Op(0) };
    cluster.send(3, ToMeta::Heartbeat { sequence: u64::MAX, sets: vec![report] });
    until_cancelled(&mut cluster);
    assert!(cluster.now.since(dropped_at) <= retry.scaled(2, 1));
}
