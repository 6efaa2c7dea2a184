//! Goal: the overrides of `admin set` survive a restart, and an ex-member is promoted only if its
//! primary has certainly stopped committing.
//! Method: fake servers, and a metaserver that is restarted after each request.

use std::num::NonZeroU16;

use tandem_protocol::message::ReplicationChange;

use super::failures::complain;
use super::format::created;
use super::targets::share;
use super::*;

fn set(cluster: &mut MetaHarness, change: ReplicationChange) -> ClusterAnswer {
    cluster.ask(ClusterRequest::SetReplication { change, dry_run: false })
}

fn set_floor(cluster: &mut MetaHarness, floor: u16) -> ClusterAnswer {
    set(cluster, ReplicationChange::MinWriteCopies(NonZeroU16::new(floor).expect("not 0")))
}

#[test]
fn all_servers_hold_every_key_set_until_a_number_is_set() {
    let mut cluster = MetaHarness::initialized(settings(3, 8, 2));
    let change = ReplicationChange::Everywhere;
    let plan = cluster.ask(ClusterRequest::SetReplication { change, dry_run: true });
    assert!(matches!(plan, ClusterAnswer::Plan(moves) if moves.len() == 8));
    assert_eq!(set(&mut cluster, change), ClusterAnswer::Moving { left: 8 });
    cluster.until("three replicas", |it| set(it, change) == ClusterAnswer::Moving { left: 0 });
    cluster.settings = settings(4, 8, 2);
    cluster.restart_meta();
    cluster.start(ServerId(4));
    cluster.until("a new server has all", |it| (1..=4).all(|server| share(it, server).1 == 8));
    until_moved(&mut cluster, "two replicas", ClusterRequest::SetCopies { copies: 2 });
}

#[test]
fn an_unlisted_server_keeps_the_replicas_that_writes_need() {
    let mut cluster = created(settings(2, 2, 2));
    assert_eq!(set(&mut cluster, ReplicationChange::Everywhere), ClusterAnswer::Moving { left: 0 });
    assert_eq!(set_floor(&mut cluster, 2), ClusterAnswer::Moving { left: 0 });
    cluster.read_file(cluster.file(&[1]));
    cluster.run(Span::from_millis(5_000));
    assert_eq!(share(&mut cluster, 2).1, 2);
    set_floor(&mut cluster, 1);
    cluster.until("server 2 is empty", |it| (0..2).all(|set| it.configuration(set).copies() == 1));
}

#[test]
fn a_drain_ends_when_the_server_is_unlisted() {
    let mut cluster = created(settings(2, 4, 1));
    until_moved(&mut cluster, "it is empty", drain(2, true));
    cluster.read_file(cluster.file(&[1]));
    cluster.until("it is unlisted", |it| it.status().servers.len() == 1);
    cluster.read_file(cluster.file(&[1, 2]));
    cluster.until("it has replicas again", |it| share(it, 2).1 > 0);
}

#[test]
fn the_write_floor_is_checked_and_sent_on_every_link() {
    let refused = ClusterAnswer::Refused;
    let mut cluster = created(settings(2, 1, 2));
    assert_eq!(set_floor(&mut cluster, 3), refused(ClusterRefusal::AboveReplicas { replicas: 2 }));
    assert_eq!(set_floor(&mut cluster, 2), ClusterAnswer::Moving { left: 0 });
    cluster.sent.clear();
    cluster.restart_meta();
    cluster.until("both servers have the floor", |it| {
        it.sent.iter().filter(|it| it.1 == ToServer::WriteFloor(2)).count() == 2
    });
    let lower = cluster.ask(ClusterRequest::SetCopies { copies: 1 });
    assert_eq!(lower, refused(ClusterRefusal::BelowFloor { floor: 2 }));
}

#[test]
fn an_ex_member_is_promoted_only_if_no_server_can_have_a_lower_floor() {
    for (in_file, before_removal, after_removal, is_promoted) in [
        (2, &[2][..], &[][..], true),
        (2, &[], &[1], false),
        (2, &[1, 2], &[], false),
        (1, &[2], &[], false),
    ] {
        let mut cluster = created(MetaOptions { min_write_copies: in_file, ..settings(2, 1, 2) });
        let set_floors = |cluster: &mut MetaHarness, floors: &[u16]| {
            for &floor in floors {
                assert_eq!(set_floor(cluster, floor), ClusterAnswer::Moving { left: 0 });
            }
        };
        set_floors(&mut cluster, before_removal);
        (cluster.fake(1).last_op, cluster.fake(1).obeys) = (Op(9), false);
        cluster.fake(1).misses.insert(ServerId(2));
        let (survivor, removed) = (cluster.member(1), cluster.member(2));
        complain(&mut cluster, removed);
        cluster.until("2 is removed", |it| !it.configuration(0).contains(removed));
        set_floors(&mut cluster, after_removal);
        (cluster.fake(1).up, cluster.fake(2).last_op) = (false, Op(9));
        cluster.ask(ClusterRequest::FenceAlive { member: survivor });
        cluster.run(Span::from_millis(7_000));
        let is_lost = cluster.status().sets[0].state == SetState::Lost;
        assert_eq!(is_lost, !is_promoted, "{in_file}, {before_removal:?}, {after_removal:?}");
    }
}
