//! Goal: a member that fails during a move rejoins before the move's copy ends, unless it has lost
//! its data or keeps failing (rule 80).
//! Method: a replica of the only key set moves to server 3, whose copy waits, and server 2 fails.

use super::balance::move_first;
use super::disks::{HERE, durable_cluster, enroll, restart};
use super::sizes::holders;
use super::*;

const SECOND: Span = Span::from_millis(1_000);

fn moving(from: u16) -> MetaHarness {
    let mut cluster = durable_cluster(settings(3, 1, 2));
    cluster.fake(1).stalled_learners.insert(ServerId(3));
    cluster.ask(move_first(from, 3));
    cluster.run(SECOND);
    cluster
}

fn fail(cluster: &mut MetaHarness) {
    cluster.fake(1).misses.insert(ServerId(2));
    cluster.disconnect(2);
    cluster.until("the removal", |it| holders(it, 0) == [1]);
    cluster.fake(1).misses.clear();
}

fn rejoins(cluster: &mut MetaHarness) -> bool {
    fail(cluster);
    restart(cluster, 2);
    cluster.run(SECOND);
    holders(cluster, 0) == [1, 2]
}

#[test]
fn a_restarted_member_rejoins_and_the_move_finishes() {
    for (from, stays) in [(1, 2), (2, 1)] {
        let mut cluster = moving(from);
        assert!(rejoins(&mut cluster), "in a move from server {from}");
        cluster.fake(1).stalled_learners.clear();
        cluster.until("the move", |it| holders(it, 0) == [stays, 3]);
    }
}

#[test]
fn a_restarted_member_rejoins_during_the_copy_to_a_replaced_disk() {
    let mut cluster = durable_cluster(settings(3, 1, 3));
    cluster.fake(1).stalled_learners.insert(ServerId(3));
    cluster.fake(1).misses.insert(ServerId(3));
    cluster.disconnect(3);
    cluster.until("the removal", |it| holders(it, 0) == [1, 2]);
    cluster.fake(1).misses.clear();
    enroll(&mut cluster, 3, None, (HERE, 5), 0);
    cluster.run(SECOND);
    assert!(rejoins(&mut cluster));
}

#[test]
fn a_member_that_keeps_failing_stops_interrupting_the_move() {
    let mut cluster = moving(2);
    assert_eq!((0..10).take_while(|_| rejoins(&mut cluster)).count(), 5);
}

#[test]
fn a_server_without_its_data_does_not_interrupt_the_move() {
    let mut cluster = moving(2);
    fail(&mut cluster);
    enroll(&mut cluster, 2, None, (HERE, 5), 0);
    cluster.run(SECOND);
    assert_eq!(cluster.status().servers[1].state, ServerState::Up);
    assert_eq!(holders(&mut cluster, 0), [1]);
}

#[test]
fn a_slow_rejoin_gives_way_to_the_move() {
    let mut cluster = moving(2);
    cluster.fake(1).stalled_learners.insert(ServerId(2));
    assert!(!rejoins(&mut cluster));
    cluster.fake(1).stalled_learners.remove(&ServerId(3));
    for _ in 0..cluster.settings.stall_timeout().as_millis() / 1_000 + 2 {
        cluster.send(2, ToMeta::CopyProgress(vec![(KeySet(0), 1_000)]));
        cluster.run(SECOND);
    }
    assert_eq!(holders(&mut cluster, 0), [1, 3]);
}

#[test]
fn a_drain_lasts_while_its_server_may_rejoin() {
    let mut cluster = moving(2);
    fail(&mut cluster);
    assert_eq!(cluster.ask(drain(2, true)), ClusterAnswer::Moving { left: 1 });
    cluster.fake(1).stalled_learners.clear();
    cluster.until("the drain", |it| it.ask(drain(2, true)) == ClusterAnswer::Moving { left: 0 });
    assert_eq!(holders(&mut cluster, 0), [1, 3]);
}
