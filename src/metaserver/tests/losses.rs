//! Goal: a lost key set is reopened from a stale replica only at an administrator's request, and
//! only after the server has confirmed that it keeps the replica; lost writes are reported until an
//! administrator acknowledges them.
//! Method: two durable servers, one of which restarts with a disk that is too old.

use tandem_protocol::message::{Obstacle, SetLoss, StaleReplica};
use tandem_protocol::records::LostOps;

use super::disks::{ELSEWHERE, HERE, enroll, is_registered, pair};
use super::*;

const SET: KeySet = KeySet(0);
const COPY: StaleReplica =
    StaleReplica { end: LogEnd { set: SET, epoch: Epoch(1), op: Op(7) }, written: None };

fn losses(cluster: &mut MetaHarness) -> Vec<SetLoss> {
    match cluster.ask(ClusterRequest::Losses) {
        ClusterAnswer::Losses(losses) => losses,
        other => panic!("unexpected reply instead of losses: {other:?}"),
    }
}

fn take_back(cluster: &mut MetaHarness, server: u16) -> ClusterAnswer {
    cluster.ask(ClusterRequest::TakeBack { set: SET, from: ServerId(server) })
}

/// The key set was committed up to op 9 when both members went down.
fn down() -> (MetaHarness, [Member; 2]) {
    let mut cluster = pair();
    let members = [cluster.member(1), cluster.member(2)];
    for server in [1, 2] {
        cluster.fake(server).last_op = Op(9);
    }
    cluster.run(Span::from_millis(500));
    set_up(&mut cluster, 1..=2, false);
    (cluster, members)
}

/// The key set was committed up to op 9 and is lost. Server 1 is back with a replica as of op 7.
fn lost() -> MetaHarness {
    let (mut cluster, members) = down();
    cluster.kill(1);
    cluster.kill(2);
    cluster.until("the set is lost", |it| it.status().sets[0].state == SetState::Lost);
    enroll(&mut cluster, 1, Some(members[0]), (ELSEWHERE, 4), 7);
    cluster.until("the old disk's server is taken", |it| is_registered(it, 1));
    cluster.send(1, ToMeta::StaleReplicas { copies: vec![COPY] });
    cluster
}

/// The loss epoch for which server 1 is asked to keep its replica.
fn offered(cluster: &mut MetaHarness) -> LossEpoch {
    cluster.sent.clear();
    for _ in 0..100 {
        cluster.step();
        let asked = cluster.sent.iter().find_map(|(_, message)| match message {
            ToServer::RecoverStaleReplica { loss_epoch, .. } => Some(*loss_epoch),
            _ => None,
        });
        if let Some(loss_epoch) = asked {
            return loss_epoch;
        }
    }
    panic!("server 1 is not asked");
}

#[test]
fn a_lost_key_set_reopens_once_the_stale_replica_is_kept() {
    let mut cluster = lost();
    let copies = vec![(ServerId(1), COPY)];
    let loss = SetLoss { set: SET, lost: true, committed: Op(9), copies, gone: None };
    assert_eq!(losses(&mut cluster), [loss]);
    let none = ClusterRefusal::NoOldCopy { set: SET, server: ServerId(2) };
    assert_eq!(take_back(&mut cluster, 2), ClusterAnswer::Refused(none));
    assert_eq!(take_back(&mut cluster, 1), ClusterAnswer::TakingBack { done: false });
    let loss_epoch = offered(&mut cluster);
    cluster.send(1, ToMeta::StaleReplicaKept { set: SET, loss_epoch: LossEpoch(loss_epoch.0 + 1) });
    cluster.run(Span::from_millis(1_000));
    assert_eq!(cluster.status().sets[0].state, SetState::Lost, "nothing is kept yet");
    cluster.fake(1).last_op = Op(7);
    cluster.send(1, ToMeta::StaleReplicaKept { set: SET, loss_epoch });
    let (configuration, member) = (cluster.configuration(0), cluster.member(1));
    assert_eq!((configuration.loss_epoch, configuration.primary), (loss_epoch, member));
    assert_eq!(take_back(&mut cluster, 1), ClusterAnswer::TakingBack { done: true });
    cluster.until("it is served", |it| it.status().sets[0].open);
    assert!(losses(&mut cluster).is_empty(), "an administrator knows of it");
    assert!(cluster.notes.iter().any(|it| matches!(it, MetaEvent::TakenBack { .. })));
}

#[test]
fn the_loss_epoch_of_an_aborted_recover_is_never_reused() {
    let mut cluster = lost();
    take_back(&mut cluster, 1);
    let aborted = offered(&mut cluster);
    // The metaserver forgets its request, but not the reserved loss epoch.
    cluster.restart_meta();
    cluster.until("server 1 is heard", |it| it.status().servers[0].state == ServerState::Up);
    cluster.send(1, ToMeta::StaleReplicas { copies: vec![COPY] });
    cluster.send(1, ToMeta::StaleReplicaKept { set: SET, loss_epoch: aborted });
    assert_eq!(cluster.status().sets[0].state, SetState::Lost);
    let revived = cluster.ask(ClusterRequest::Revive { sets: vec![SET] });
    assert_eq!(revived, ClusterAnswer::Revived { sets: vec![SET] });
    assert!(cluster.configuration(0).loss_epoch > aborted);
}

#[test]
fn lost_writes_are_reported_until_an_administrator_accepts_them() {
    let (mut cluster, members) = down();
    // The disk was rolled back by less than a second, which its generation does not show.
    enroll(&mut cluster, 1, Some(members[0]), (HERE, 5), 7);
    cluster.fake(1).last_op = Op(7);
    cluster.ask(ClusterRequest::FenceAlive { member: members[1] });
    cluster.until("it is served", |it| it.status().sets[0].open);
    let gone = LostOps { after: Op(7), through: Op(9) };
    cluster
        .until("the loss is known", |it| losses(it).first().and_then(|it| it.gone) == Some(gone));
    cluster.restart_meta();
    assert_eq!(losses(&mut cluster)[0].gone, Some(gone));
    assert_eq!(
        cluster.ask(ClusterRequest::AcceptLoss { sets: vec![SET] }),
        ClusterAnswer::LossAccepted
    );
    cluster.run(Span::from_millis(1_000));
    assert!(losses(&mut cluster).is_empty());
}

#[test]
fn reordered_reports_do_not_indicate_a_loss() {
    let mut cluster = pair();
    let primary = cluster.configuration(0).primary.server.0;
    for (server, op) in [(primary, 7), (3 - primary, 9)] {
        cluster.fake(server).last_op = Op(op);
    }
    cluster.run(Span::from_millis(500));
    assert!(cluster.status().sets[0].open);
    assert_eq!(losses(&mut cluster), []);
}

#[test]
fn a_fenced_member_does_not_reopen_a_lost_key_set_after_a_rebuild() {
    let (mut cluster, members) = down();
    cluster.kill(1);
    cluster.kill(2);
    cluster.until("the set is lost", |it| it.status().sets[0].state == SetState::Lost);
    let lost = cluster.configuration(0);
    // A rebuild learns that the key set is lost, but not which servers were fenced.
    for record in &mut cluster.disk {
        if let MetaRecord::Server(row) = record {
            (row.dead, row.fenced) = (false, false);
        }
    }
    cluster.restart_meta();
    enroll(&mut cluster, 1, Some(members[0]), (HERE, 5), 9);
    cluster.until("server 1 is registered", |it| is_registered(it, 1));
    cluster.run(Span::from_millis(1_000));
    assert_eq!(cluster.status().sets[0].state, SetState::Lost);
    assert_eq!(cluster.configuration(0), lost);

    // An administrator can still reopen the key set from that replica.
    cluster.send(1, ToMeta::StaleReplicas { copies: vec![COPY] });
    assert_eq!(take_back(&mut cluster, 1), ClusterAnswer::TakingBack { done: false });
    let loss_epoch = offered(&mut cluster);
    cluster.send(1, ToMeta::StaleReplicaKept { set: SET, loss_epoch });
    cluster.until("it is served", |it| it.status().sets[0].open);
    assert!(cluster.configuration(0).loss_epoch > lost.loss_epoch);
}

#[test]
fn a_restore_is_the_obstacle_of_a_lost_key_set_until_it_ends() {
    let obstacles = |cluster: &MetaHarness| {
        Vec::from_iter(cluster.meta.overview(cluster.now).obstacles.iter().map(|it| it.obstacle))
    };
    let ends: [fn(&mut MetaHarness); 3] = [
        |it| it.send(1, ToMeta::StaleReplicas { copies: vec![COPY] }),
        |it| it.send(1, ToMeta::Restoring { set: SET, is_running: false }),
        |it| {
            it.kill(1);
            it.run(Span::from_millis(5_000));
        },
    ];
    for end in ends {
        let mut cluster = lost();
        cluster.send(1, ToMeta::Restoring { set: SET, is_running: true });
        assert_eq!(obstacles(&cluster), [Obstacle::Restoring { server: ServerId(1) }]);
        end(&mut cluster);
        assert_eq!(obstacles(&cluster), [Obstacle::Lost]);
    }
}
