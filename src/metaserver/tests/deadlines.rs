//! Goal: a repair that makes no progress gets a second choice, or else an obstacle, and one that
//! makes progress is left alone (rules 80 and 81).
//! Method: fake servers whose copies to some learners never finish, or that are full or cut off.

use std::collections::BTreeSet;

use tandem_protocol::message::{
    ElasticRequest, MoveCommand, Obstacle, ReplicaActivity, ReplicaHeartbeat, ReplicaShortage,
    ShortageAction,
};
use tandem_protocol::space::DataSize;

use super::sizes::holders;
use super::targets::is_settled;
use super::*;

const SET: KeySet = KeySet(0);
const SECOND: Span = Span::from_millis(1_000);

pub(super) fn obstacles(cluster: &MetaHarness) -> Vec<Obstacle> {
    cluster.meta.overview(cluster.now).obstacles.iter().map(|it| it.obstacle).collect()
}

fn moves(cluster: &MetaHarness) -> usize {
    cluster.notes.iter().filter(|it| matches!(it, MetaEvent::Moving { .. })).count()
}

fn stalled(from: u16, to: u16) -> Obstacle {
    Obstacle::CopyStalled { from: ServerId(from), to: ServerId(to) }
}

/// Cuts the link between two servers, whose primaries complain about their secondaries.
pub(super) fn cut(cluster: &mut MetaHarness, first: u16, second: u16) {
    for (server, other) in [(first, second), (second, first)] {
        cluster.fake(server).misses.insert(ServerId(other));
        cluster.fake(server).stalled_learners.insert(ServerId(other));
    }
    complain(cluster, &[(first, second), (second, first)]);
}

/// Each primary complains about a secondary for as long as its removal takes.
fn complain(cluster: &mut MetaHarness, pairs: &[(u16, u16)]) {
    let sets = cluster.status().sets.into_iter();
    let sets: Vec<_> = sets.filter_map(|it| Some((it.set, it.configuration?.epoch))).collect();
    for _ in 0..4 {
        for &(primary, secondary) in pairs {
            let member = cluster.member(secondary);
            cluster.send(primary, ToMeta::FollowerUnresponsive { member, sets: sets.clone() });
        }
        cluster.run(cluster.settings.timing.complain);
    }
}

pub(super) fn report_level(cluster: &mut MetaHarness, server: u16, level: SpaceLevel) {
    let used = if level == SpaceLevel::Hard { 970 } else { 100 };
    let space = SpaceUsage { level, used, capacity: 1_000, ..SpaceUsage::default() };
    cluster.send(server, ToMeta::Space(space));
}

/// The capacity is 100 GiB.
pub(super) fn report_use(cluster: &mut MetaHarness, server: u16, gib: u64) {
    let (used, capacity) = (gib << 30, 100 << 30);
    let level = cluster.settings.thresholds.level(used, capacity, SpaceLevel::Ok);
    cluster.send(server, ToMeta::Space(SpaceUsage { level, used, capacity, ..Default::default() }));
}

#[test]
fn a_third_server_takes_the_replicas_behind_a_cut_link() {
    // More key sets than a learner has slots.
    let mut cluster = MetaHarness::initialized(settings(3, 120, 2));
    cut(&mut cluster, 1, 3);
    assert!(!cluster.is_redundant());
    cluster.run(cluster.settings.stall_timeout() + SECOND);
    assert!(cluster.is_redundant());
    cluster.until("all key sets are settled", is_settled);
    assert_eq!(obstacles(&cluster), []);
    cluster.run(SECOND.scaled(5, 1));
    let before = cluster.status().sets;
    cluster.run(SECOND.scaled(30, 1));
    assert_eq!(cluster.status().sets, before, "balancing avoids the link");
}

#[test]
fn without_a_second_choice_the_link_is_named_and_retried() {
    let mut cluster = MetaHarness::initialized(settings(2, 1, 2));
    cut(&mut cluster, 1, 2);
    assert_eq!(obstacles(&cluster), []);
    for _ in 0..3 {
        cluster.run(cluster.settings.stall_timeout());
        assert_eq!(cluster.meta.obstacle(cluster.now, SET), Some(stalled(1, 2)));
    }
    cluster.fake(1).stalled_learners.clear();
    cluster.until("the link works again", MetaHarness::is_redundant);
    assert_eq!(obstacles(&cluster), []);
}

#[test]
fn hopeless_receivers_take_turns_until_one_works() {
    let mut cluster = MetaHarness::initialized(settings(3, 1, 2));
    cluster.fake(1).stalled_learners.insert(ServerId(3));
    cut(&mut cluster, 1, 2);
    cluster.run(cluster.settings.stall_timeout().scaled(2, 1));
    for _ in 0..50 {
        cluster.run(SECOND);
        assert!([[stalled(1, 2)], [stalled(1, 3)]].map(Vec::from).contains(&obstacles(&cluster)));
    }
    assert!(moves(&cluster) <= 7, "one change per deadline");
    cluster.fake(1).stalled_learners.remove(&ServerId(2));
    cluster.until("the first receiver is tried again", |it| holders(it, 0) == [1, 2]);
}

#[test]
fn a_repeated_copy_is_an_obstacle_until_it_delivers_a_chunk() {
    let mut cluster = MetaHarness::initialized(settings(3, 1, 2));
    cluster.fake(1).stalled_learners.insert(ServerId(3));
    cluster.fake(1).last_op = Op(10);
    cut(&mut cluster, 1, 2);
    cluster.run(cluster.settings.stall_timeout().scaled(2, 1) + SECOND);
    assert_eq!(obstacles(&cluster), [stalled(1, 2)]);
    // A learner with a hung disk still receives the log.
    let epoch = cluster.configuration(0).epoch;
    let activity = ReplicaActivity::Learner { complete: false };
    for op in (1..=10).map(Op) {
        let report = ReplicaHeartbeat { set: SET, epoch, activity, committed: op, prepared: op };
        cluster.send(2, ToMeta::Heartbeat { sequence: 1_000_000 + op.0, sets: vec![report] });
        cluster.step();
    }
    assert_eq!(obstacles(&cluster), [stalled(1, 2)]);
    cluster.send(2, ToMeta::CopyProgress(vec![(SET, 1_000)]));
    assert_eq!(obstacles(&cluster), []);
}

#[test]
fn another_primary_reaches_the_learner_if_every_server_is_needed() {
    let mut cluster = MetaHarness::initialized(settings(3, 6, 3));
    cut(&mut cluster, 1, 3);
    cluster.until("the key sets have all replicas", is_settled);
    cluster.run(SECOND.scaled(30, 1));
    for set in 0..6 {
        let moved = cluster.configuration(set);
        // Server 2 led two key sets from the start, and the others have lost a secondary.
        assert_eq!((moved.primary.server, moved.copies()), (ServerId(2), 3));
    }
}

/// The copies take turns, so the stall of one is old when the next one stalls.
#[test]
fn another_primary_reaches_several_learners_that_the_first_one_misses() {
    for servers in 4..=5 {
        let mut cluster = MetaHarness::initialized(settings(servers, 1, servers));
        assert_eq!(cluster.configuration(0).primary.server, ServerId(1));
        (3..=servers).for_each(|other| cut(&mut cluster, 1, other));
        assert_eq!(cluster.configuration(0).copies(), 2);
        cluster.run(cluster.settings.stall_timeout().scaled(servers.into(), 1));
        assert_eq!(cluster.configuration(0).primary.server, ServerId(2), "{servers} servers");
        assert!(cluster.is_redundant());
    }
}

#[test]
fn a_full_server_does_not_keep_another_primary_from_reaching_a_learner() {
    let mut cluster = MetaHarness::initialized(settings(4, 1, 4));
    // Server 4 returns without its data, and is full.
    cluster.kill(4);
    cut(&mut cluster, 1, 3);
    cluster.start(ServerId(4));
    report_level(&mut cluster, 4, SpaceLevel::Hard);
    assert_eq!(cluster.configuration(0).copies(), 2);
    cluster.run(cluster.settings.stall_timeout().scaled(4, 1));
    let repaired = cluster.configuration(0);
    assert_eq!((repaired.primary.server, repaired.copies()), (ServerId(2), 3));
}

#[test]
fn balancing_waits_until_a_server_can_connect_across_a_cut_link() {
    let mut cluster = MetaHarness::initialized(settings(3, 6, 3));
    cut(&mut cluster, 1, 3);
    cluster.until("the key sets have all replicas", is_settled);
    let (before, timeout) = (cluster.status().sets, cluster.settings.stall_timeout());
    // Longer than the backoff after a stall.
    for _ in 0..40 {
        cluster.send(1, ToMeta::PeerUnreachable(cluster.member(3)));
        cluster.run(timeout.scaled(1, 2));
    }
    assert_eq!(cluster.status().sets, before);
    cluster.run(timeout.scaled(2, 1));
    assert!((0..6).any(|set| cluster.configuration(set).primary.server != ServerId(2)));
}

/// Server 2 is a learner for `seconds`, and reports `bytes` in each.
fn learn(cluster: &mut MetaHarness, seconds: u32, bytes: u64) {
    for _ in 0..seconds {
        cluster.send(2, ToMeta::CopyProgress(vec![(SET, bytes)]));
        cluster.run(SECOND);
    }
}

#[test]
fn a_slow_copy_continues_until_it_stalls_or_exceeds_the_size() {
    for last_bytes in [0, 1 << 30] {
        let mut cluster = MetaHarness::initialized(settings(3, 1, 2));
        cluster.send(1, ToMeta::SetSizes(vec![(SET, DataSize { keys: 1, bytes: 1 << 30 })]));
        cut(&mut cluster, 1, 2);
        for _ in 0..4 {
            learn(&mut cluster, 20, 1 << 20);
            learn(&mut cluster, 4, 0);
        }
        assert_eq!((moves(&cluster), obstacles(&cluster)), (0, Vec::new()));
        learn(&mut cluster, 15, last_bytes);
        assert_eq!(holders(&mut cluster, 0), [1, 3], "{last_bytes} bytes per second");
    }
}

#[test]
fn a_copy_may_wait_for_those_of_other_servers_unless_it_is_cut_off_or_stopping() {
    for (is_cut, is_stopping) in [(false, false), (true, false), (false, true)] {
        let mut cluster = MetaHarness::initialized(settings(3, 2, 1));
        for server in [1, 2] {
            cluster.fake(server).stalled_learners.insert(ServerId(3));
            cluster.ask(ClusterRequest::Drain { server: ServerId(server), drained: true });
        }
        cluster.fake(3).learns = true;
        let timeout = cluster.settings.stall_timeout();
        for _ in 0..2 * timeout.as_millis() / 1_000 {
            cluster.send(3, ToMeta::CopyProgress(vec![(SET, 1_000)]));
            if is_cut {
                let peer = cluster.member(3);
                cluster.send(2, ToMeta::PeerUnreachable(peer));
            } else if is_stopping {
                cluster.send(2, ToMeta::Leaving);
            }
            cluster.run(SECOND);
        }
        let expected = (is_cut || is_stopping).then(|| stalled(2, 3));
        assert_eq!(obstacles(&cluster), Vec::from_iter(expected));
    }
}

#[test]
fn a_learner_of_an_older_version_is_trusted_until_it_is_complete() {
    let mut cluster = MetaHarness::initialized(settings(3, 1, 2));
    cut(&mut cluster, 1, 2);
    let (epoch, op) = (cluster.configuration(0).epoch, Op(0));
    for (complete, expected) in [(false, 0), (true, 1)] {
        let activity = ReplicaActivity::Learner { complete };
        let report = ReplicaHeartbeat { set: SET, epoch, activity, committed: op, prepared: op };
        for _ in 0..600 {
            cluster.send(2, ToMeta::Heartbeat { sequence: u64::MAX, sets: vec![report] });
            cluster.step();
        }
        assert_eq!(moves(&cluster), expected);
    }
}

#[test]
fn restarts_of_the_learner_do_not_reset_the_deadline() {
    let mut cluster = MetaHarness::initialized(settings(3, 1, 2));
    cut(&mut cluster, 1, 2);
    for _ in 0..4 {
        cluster.start(ServerId(2));
        cluster.run(SECOND.scaled(3, 1));
    }
    assert_eq!(holders(&mut cluster, 0), [1, 3]);
}

#[test]
fn copies_to_another_learner_do_not_reset_the_deadline() {
    let options = MetaOptions { durable: true, ..settings(3, 1, 3) };
    let mut cluster = MetaHarness::initialized(options);
    cut(&mut cluster, 1, 3);
    cluster.fake(2).stalled_learners.insert(ServerId(3));
    for _ in 0..2 {
        cluster.run(cluster.settings.stall_timeout().scaled(2, 5));
        cluster.fake(1).misses.insert(ServerId(2));
        complain(&mut cluster, &[(1, 2)]);
        cluster.fake(1).misses.remove(&ServerId(2));
        cluster.until("server 2 has rejoined", |it| holders(it, 0) == [1, 2]);
    }
    assert_eq!(obstacles(&cluster), []);
    cluster.run(cluster.settings.stall_timeout().scaled(2, 5));
    assert_eq!(cluster.configuration(0).primary.server, ServerId(2), "the second choice");
}

#[test]
fn a_server_that_keeps_losing_its_replica_is_replaced() {
    let mut cluster = MetaHarness::initialized(settings(3, 1, 2));
    cluster.fake(1).misses.insert(ServerId(2));
    for _ in 0..5 {
        complain(&mut cluster, &[(1, 2)]);
        assert_eq!(holders(&mut cluster, 0), [1, 2]);
    }
    complain(&mut cluster, &[(1, 2)]);
    cluster.until("the replica has moved", |it| holders(it, 0) == [1, 3]);
}

#[test]
fn a_drain_takes_another_receiver_or_names_its_obstacle() {
    let mut cluster = MetaHarness::initialized(settings(4, 1, 2));
    cluster.fake(1).stalled_learners.insert(ServerId(3));
    until_moved(&mut cluster, "the drain", drain(2, true));
    assert_eq!(holders(&mut cluster, 0), [1, 4]);

    report_level(&mut cluster, 3, SpaceLevel::Hard);
    cluster.ask(drain(4, true));
    cluster.run(SECOND);
    assert_eq!(obstacles(&cluster), [Obstacle::NoReceiver]);
}

#[test]
fn a_stalled_handover_is_withdrawn_or_named() {
    let mut cluster = MetaHarness::initialized(settings(2, 1, 2));
    cluster.fake(1).obeys = false;
    cluster.ask(ClusterRequest::ChoosePrimary { set: SET, server: ServerId(2) });
    cluster.run(cluster.settings.stall_timeout() + SECOND);
    cluster.fake(1).obeys = true;
    cluster.run(SECOND.scaled(10, 1));
    assert_eq!(cluster.configuration(0).primary.server, ServerId(1));

    let mut cluster = MetaHarness::initialized(settings(2, 1, 1));
    cluster.ask(drain(1, true));
    cluster.until("the copy", |it| holders(it, 0) == [1, 2]);
    cluster.fake(1).obeys = false;
    cluster.run(cluster.settings.stall_timeout() + SECOND);
    let (from, to) = (ServerId(1), ServerId(2));
    assert_eq!(obstacles(&cluster), [Obstacle::HandoverStalled { from, to }]);
}

#[test]
fn a_full_server_gets_back_the_replicas_that_it_still_has() {
    let mut cluster = MetaHarness::initialized(settings(3, 6, 2));
    (1..=3).for_each(|server| report_level(&mut cluster, server, SpaceLevel::Hard));
    cut(&mut cluster, 1, 2);
    assert!(!cluster.is_redundant());
    cluster.restart_meta();
    for server in 1..=3 {
        report_level(&mut cluster, server, SpaceLevel::Hard);
        cluster.fake(server).stalled_learners.clear();
    }
    cluster.until("the replicas are back", MetaHarness::is_redundant);
    assert_eq!(moves(&cluster), 0);
}

#[test]
fn a_full_former_member_replaces_a_full_receiver_without_data() {
    let mut cluster = MetaHarness::initialized(settings(3, 1, 2));
    cluster.fake(1).stalled_learners.insert(ServerId(3));
    cut(&mut cluster, 1, 2);
    cluster.run(cluster.settings.stall_timeout() + SECOND);
    assert_eq!(moves(&cluster), 1);
    (1..=3).for_each(|server| report_level(&mut cluster, server, SpaceLevel::Hard));
    cluster.fake(1).stalled_learners.remove(&ServerId(2));
    cluster.run(cluster.settings.stall_timeout().scaled(2, 1));
    assert_eq!(holders(&mut cluster, 0), [1, 2]);
}

#[test]
fn a_short_target_takes_a_full_server_that_has_the_data() {
    let mut cluster = MetaHarness::initialized(settings(3, 1, 2));
    // A rebuild during a repair leaves such a target.
    for record in &mut cluster.disk {
        if let MetaRecord::Set(row) = record {
            row.target.truncate(1);
        }
    }
    cluster.restart_meta();
    (1..=3).for_each(|server| report_level(&mut cluster, server, SpaceLevel::Hard));
    cluster.run(SECOND.scaled(5, 1));
    let target = cluster.disk.iter().rev().find_map(|record| match record {
        MetaRecord::Set(row) => Some(row.target.as_slice()),
        _ => None,
    });
    assert_eq!(target, Some([1, 2].map(ServerId).as_slice()));
}

#[test]
fn a_copy_that_stalls_on_a_full_server_waits_for_space_anywhere() {
    for freed in [2, 3] {
        let mut cluster = MetaHarness::initialized(settings(3, 1, 2));
        (2..=3).for_each(|server| report_level(&mut cluster, server, SpaceLevel::Hard));
        cut(&mut cluster, 1, 2);
        cluster.run(cluster.settings.stall_timeout());
        cluster.fake(1).stalled_learners.clear();
        cluster.run(SECOND.scaled(10, 1));
        assert_eq!(obstacles(&cluster), [Obstacle::ServerFull { server: ServerId(2) }]);
        cluster.send(1, ToMeta::SetSizes(vec![(SET, DataSize { keys: 0, bytes: 10 })]));
        report_level(&mut cluster, freed, SpaceLevel::Ok);
        cluster.until("the repair", |it| holders(it, 0) == [1, freed]);
    }
}

#[test]
fn a_new_metaserver_keeps_the_substitute_of_a_stopping_server() {
    let mut cluster = MetaHarness::initialized(settings(3, 1, 1));
    cluster.kill(2);
    cluster.fake(1).stalled_learners.insert(ServerId(3));
    cluster.send(1, ToMeta::Leaving);
    cluster.run(SECOND);
    cluster.start(ServerId(2));
    cluster.run(SECOND);
    cluster.fake(3).learns = true;
    cluster.restart_meta();
    cluster.send(1, ToMeta::Leaving);
    cluster.run(SECOND.scaled(5, 1));
    assert_eq!(holders(&mut cluster, 0), [1]);
    cluster.fake(1).stalled_learners.clear();
    cluster.until("the copy has finished", |it| holders(it, 0) == [3]);
}

#[test]
fn a_server_whose_long_shutdown_advances_keeps_its_places() {
    let mut cluster = MetaHarness::initialized(settings(2, 1, 1));
    cluster.fake(1).stalled_learners.insert(ServerId(2));
    cluster.send(1, ToMeta::Leaving);
    learn(&mut cluster, 30, 1_000);
    cluster.fake(1).stalled_learners.clear();
    cluster.until("the substitute has the replica", |it| holders(it, 0) == [2]);
    cluster.run(SECOND);
    cluster.send(1, ToMeta::Left);
    cluster.fake(1).up = false;
    cluster.start(ServerId(1));
    cluster.until("the next process has the replica", |it| holders(it, 0) == [1]);
}

#[test]
fn a_key_set_that_lacks_a_replica_does_not_wait_for_other_copies_of_a_stopping_server() {
    let mut cluster = MetaHarness::initialized(settings(3, 3, 2));
    assert_eq!((holders(&mut cluster, 0), holders(&mut cluster, 2)), (vec![1, 2], vec![1, 3]));
    cluster.kill(2);
    cluster.fake(1).stalled_learners.insert(ServerId(3));
    cluster.send(1, ToMeta::Leaving);
    for _ in 0..15 {
        cluster.send(3, ToMeta::CopyProgress(vec![(SET, 1_000)]));
        cluster.run(SECOND);
    }
    cluster.start(ServerId(2));
    cluster.run(SECOND.scaled(2, 1));
    assert_eq!(holders(&mut cluster, 2), [2, 3]);
}

/// Server 1 shuts down, and never exits.
fn with_endless_stop(servers: u16) -> MetaHarness {
    let mut cluster = MetaHarness::initialized(settings(servers, 1, 2));
    cluster.send(1, ToMeta::Leaving);
    cluster.run(cluster.settings.stall_timeout().scaled(1, 2));
    assert_eq!((holders(&mut cluster, 0), obstacles(&cluster)), (vec![2], vec![]));
    cluster.run(cluster.settings.replace_after);
    cluster
}

#[test]
fn a_server_that_keeps_shutting_down_is_replaced() {
    let mut cluster = with_endless_stop(3);
    assert_eq!((holders(&mut cluster, 0), obstacles(&cluster)), (vec![2, 3], vec![]));
}

#[test]
fn a_slow_copy_from_a_server_that_is_shutting_down_continues() {
    let mut cluster = MetaHarness::initialized(settings(3, 1, 1));
    cluster.fake(1).stalled_learners.insert(ServerId(2));
    cluster.send(1, ToMeta::Leaving);
    learn(&mut cluster, 30, 1_000);
    assert!(!cluster.notes.iter().any(|it| matches!(it, MetaEvent::Replaced { .. })));
    assert_eq!(obstacles(&cluster), []);
    cluster.fake(1).stalled_learners.clear();
    cluster.until("the first receiver has the replica", |it| holders(it, 0) == [2]);
}

#[test]
fn the_substitute_of_a_stopping_server_stays_the_same_while_its_copy_advances() {
    for (replicas, substitute, zones) in [(1, 3, vec![]), (2, 4, vec![]), (2, 4, vec![1, 4])] {
        let zones = zones.into_iter().map(|it| (ServerId(it), 1)).collect();
        let options = MetaOptions { zones, ..settings(substitute, 1, replicas) };
        let mut cluster = MetaHarness::initialized(options);
        let (idle, substitute) = (substitute - 1, ServerId(substitute));
        (2..=idle).for_each(|server| cluster.kill(server));
        cluster.fake(1).stalled_learners.insert(substitute);
        cluster.send(1, ToMeta::Leaving);
        cluster.run(SECOND);
        // It is now the first choice, both as a substitute and to replace a dead secondary.
        cluster.start(ServerId(idle));
        // The partial copy leaves too little space for a whole one.
        cluster.send(1, ToMeta::SetSizes(vec![(SET, DataSize { keys: 1, bytes: 30 << 30 })]));
        let space = SpaceUsage { used: 75 << 30, capacity: 100 << 30, ..Default::default() };
        cluster.send(substitute.0, ToMeta::Space(space));
        for _ in 0..15 {
            cluster.send(substitute.0, ToMeta::CopyProgress(vec![(SET, 1_000)]));
            cluster.run(SECOND);
        }
        assert_eq!(holders(&mut cluster, 0), [1], "{replicas} replicas");
        cluster.fake(1).stalled_learners.clear();
        cluster.until("the copy has finished", |it| holders(it, 0).contains(&substitute.0));
    }
}

#[test]
fn a_substitute_that_is_too_small_gives_way_to_a_server_with_space() {
    for durable in [true, false] {
        let mut cluster = MetaHarness::initialized(MetaOptions { durable, ..settings(3, 1, 1) });
        cluster.kill(2);
        cluster.fake(1).stalled_learners.insert(ServerId(3));
        cluster.send(1, ToMeta::SetSizes(vec![(SET, DataSize { keys: 1, bytes: 30 << 30 })]));
        let space = SpaceUsage { used: 75 << 30, capacity: 100 << 30, ..Default::default() };
        cluster.send(3, ToMeta::Space(space));
        cluster.send(1, ToMeta::Leaving);
        cluster.run(SECOND);
        cluster.start(ServerId(2));
        cluster.run(SECOND.scaled(2, 1));
        assert_eq!(holders(&mut cluster, 0), [2], "durable: {durable}");
    }
}

/// Runs for `span`. Returns the receivers of the commands to copy, and of their cancellations.
fn copy_commands(cluster: &mut MetaHarness, span: Span) -> (BTreeSet<u16>, BTreeSet<u16>) {
    let (mut started, mut cancelled) = (BTreeSet::new(), BTreeSet::new());
    let end = cluster.now + span;
    while cluster.now < end {
        for (_, message) in &cluster.sent {
            match message {
                ToServer::Copy { learner, .. } => started.insert(learner.server.0),
                ToServer::CancelCopy { learner, .. } => cancelled.insert(learner.server.0),
                _ => false,
            };
        }
        cluster.step();
    }
    (started, cancelled)
}

#[test]
fn a_stopping_server_copies_nothing_to_a_server_that_it_would_fill() {
    let mut cluster = MetaHarness::initialized(MetaOptions { durable: true, ..settings(2, 1, 1) });
    cluster.send(1, ToMeta::SetSizes(vec![(SET, DataSize { keys: 1, bytes: 30 << 30 })]));
    let space = SpaceUsage { used: 75 << 30, capacity: 100 << 30, ..Default::default() };
    cluster.send(2, ToMeta::Space(space));
    cluster.send(1, ToMeta::Leaving);
    assert_eq!(copy_commands(&mut cluster, SECOND.scaled(5, 1)).0, BTreeSet::new());
    cluster.send(2, ToMeta::Space(SpaceUsage { used: 1 << 30, ..space }));
    cluster.until("it has space for the replica", |it| holders(it, 0) == [2]);
}

#[test]
fn an_in_memory_stop_without_a_receiver_has_an_obstacle() {
    let mut cluster = MetaHarness::initialized(settings(2, 1, 1));
    cluster.send(1, ToMeta::SetSizes(vec![(SET, DataSize { keys: 1, bytes: 30 << 30 })]));
    report_use(&mut cluster, 2, 75);
    cluster.fake(1).stalled_learners.insert(ServerId(2));
    cluster.send(1, ToMeta::Leaving);
    cluster.run(SECOND.scaled(5, 1));
    assert_eq!(obstacles(&cluster), [Obstacle::NoReceiver]);
    report_use(&mut cluster, 2, 1);
    assert_eq!(copy_commands(&mut cluster, SECOND).0, [2].into());
    assert_eq!(obstacles(&cluster), []);
}

#[test]
fn a_stop_copies_what_fits_below_space_high_or_in_memory_below_space_hard() {
    for (durable, used, expected) in [(true, 81, 2), (false, 81, 4), (false, 86, 2), (false, 90, 1)]
    {
        let mut cluster = MetaHarness::initialized(MetaOptions { durable, ..settings(2, 8, 1) });
        let own = Vec::from_iter((0..8).filter(|&set| holders(&mut cluster, set) == [1]));
        let size = DataSize { keys: 1, bytes: 3 << 30 };
        cluster.send(1, ToMeta::SetSizes(own.iter().map(|&set| (KeySet(set), size)).collect()));
        report_use(&mut cluster, 2, used);
        cluster.fake(1).stalled_learners.insert(ServerId(2));
        cluster.send(1, ToMeta::Leaving);
        cluster.run(SECOND.scaled(5, 1));
        let shortages = cluster.meta.overview(cluster.now).shortages;
        let copied = shortages.iter().filter(|it| it.server == ServerId(2)).flat_map(|it| &it.sets);
        assert_eq!((own.len(), copied.count()), (4, expected), "durable: {durable}, {used}");
    }
}

#[test]
fn a_copy_stalls_after_an_unfinished_one_in_the_other_direction() {
    let mut cluster = MetaHarness::initialized(settings(2, 1, 2));
    cluster.fake(1).stalled_learners.insert(ServerId(2));
    cluster.kill(2);
    cluster.start(ServerId(2));
    assert_eq!(copy_commands(&mut cluster, SECOND.scaled(3, 1)).0, [2].into());
    cluster.kill(1);
    cluster.run(SECOND);
    cluster.ask(ClusterRequest::Revive { sets: vec![SET] });
    cluster.fake(2).stalled_learners.insert(ServerId(1));
    cluster.start(ServerId(1));
    cluster.run(cluster.settings.stall_timeout() + SECOND.scaled(3, 1));
    assert_eq!(obstacles(&cluster), [stalled(2, 1)]);
}

#[test]
fn an_in_memory_substitute_keeps_its_copy_above_space_high() {
    let mut cluster = MetaHarness::initialized(settings(3, 1, 1));
    cluster.send(1, ToMeta::SetSizes(vec![(SET, DataSize { keys: 1, bytes: 30 << 30 })]));
    for server in [2, 3] {
        report_use(&mut cluster, server, 62);
        cluster.fake(1).stalled_learners.insert(ServerId(server));
    }
    cluster.send(1, ToMeta::Leaving);
    assert_eq!(copy_commands(&mut cluster, SECOND).0, [2].into());
    report_use(&mut cluster, 2, 91);
    assert_eq!(copy_commands(&mut cluster, SECOND.scaled(3, 1)).1, [].into());
}

#[test]
fn a_stopping_server_does_not_wait_for_a_receiver_that_stays_down() {
    let mut cluster = MetaHarness::initialized(MetaOptions { durable: true, ..settings(2, 1, 1) });
    cluster.fake(1).stalled_learners.insert(ServerId(2));
    cluster.send(1, ToMeta::Leaving);
    cluster.run(SECOND);
    cluster.fake(2).up = false;
    assert_eq!(copy_commands(&mut cluster, SECOND.scaled(3, 1)).1, [].into(), "it may return");
    assert_eq!(copy_commands(&mut cluster, SECOND.scaled(2, 1)).1, [2].into());
}

#[test]
fn a_substitute_that_fills_up_loses_its_copy_and_is_not_tried_again() {
    let mut cluster = MetaHarness::initialized(MetaOptions { durable: true, ..settings(3, 1, 1) });
    for server in [2, 3] {
        report_level(&mut cluster, server, SpaceLevel::Ok);
        cluster.fake(1).stalled_learners.insert(ServerId(server));
    }
    cluster.send(1, ToMeta::Leaving);
    assert_eq!(copy_commands(&mut cluster, SECOND), ([2].into(), [].into()));
    let shown =
        ReplicaShortage { server: ServerId(2), sets: vec![SET], next: ShortageAction::Copied };
    assert_eq!(cluster.meta.overview(cluster.now).shortages, [shown]);
    for (server, next) in [(2, BTreeSet::from([3])), (3, BTreeSet::new())] {
        report_level(&mut cluster, server, SpaceLevel::High);
        assert_eq!(copy_commands(&mut cluster, SECOND), (next.clone(), [server].into()));
        // It has deleted the partial copy.
        report_level(&mut cluster, server, SpaceLevel::Ok);
        assert_eq!(
            copy_commands(&mut cluster, SECOND.scaled(2, 1)).0,
            next,
            "after server {server}"
        );
    }
}

#[test]
fn a_server_that_keeps_shutting_down_without_a_replacement_is_an_obstacle() {
    let mut cluster = with_endless_stop(2);
    assert_eq!(obstacles(&cluster), [Obstacle::NoReceiver]);
    cluster.send(1, ToMeta::Left);
    cluster.fake(1).up = false;
    cluster.start(ServerId(1));
    cluster.until("the next process has the replica", MetaHarness::is_redundant);
    assert_eq!(obstacles(&cluster), []);
}

#[test]
fn dead_servers_without_a_replacement_are_named() {
    let options = MetaOptions { durable: true, ..settings(2, 1, 2) };
    let mut cluster = MetaHarness::initialized(options);
    cluster.kill(2);
    cluster.run(cluster.settings.replace_after + SECOND);
    assert_eq!(obstacles(&cluster), [Obstacle::ServerDown { server: ServerId(2) }]);
    cluster.fake(1).serves = false;
    cluster.run(cluster.settings.stall_timeout() + SECOND);
    assert_eq!(obstacles(&cluster), [Obstacle::NotOpen { primary: ServerId(1) }]);
    cluster.disconnect(1);
    cluster.run(SECOND);
    assert_eq!(obstacles(&cluster), [Obstacle::MembersDown { primary: ServerId(1) }]);
}

#[test]
fn a_server_that_only_the_metaserver_misses_serves_until_it_is_replaced() {
    let mut cluster = MetaHarness::initialized(settings(3, 6, 2));
    for server in 2..=3 {
        cluster.fake(server).receives_heartbeats.insert(ServerId(1));
    }
    cluster.disconnect(1);
    cluster.run(SECOND);
    let sets = cluster.status().sets;
    assert!(sets.iter().all(|it| it.open && it.state == SetState::Available), "{sets:?}");
    assert_eq!(cluster.configuration(0).primary.server, ServerId(1));
    cluster.until("the other servers hold all key sets", |it| {
        assert!((0..6).all(|set| it.configuration(set).copies() >= 2));
        (0..6).all(|set| holders(it, set) == [2, 3])
    });
    cluster.until("the recovery is over", |it| it.recovery_step() == Some(RecoveryStep::Done));
}

#[test]
fn a_lower_replica_count_ends_the_wait_for_a_full_server() {
    let mut cluster = MetaHarness::initialized(settings(3, 1, 3));
    report_level(&mut cluster, 2, SpaceLevel::Hard);
    cut(&mut cluster, 1, 2);
    cluster.run(cluster.settings.stall_timeout().scaled(2, 1));
    assert_ne!(obstacles(&cluster), []);
    cluster.ask(ClusterRequest::SetCopies { copies: 2 });
    cluster.until("no obstacle", |it| obstacles(it).is_empty());
    assert_eq!(holders(&mut cluster, 0), [1, 3]);
}

#[test]
fn a_lower_replica_count_drops_the_primary_that_the_metaserver_misses() {
    let mut cluster = MetaHarness::initialized(settings(3, 1, 3));
    for server in 2..=3 {
        cluster.fake(server).receives_heartbeats.insert(ServerId(1));
    }
    cluster.disconnect(1);
    cluster.run(SECOND);
    cluster.ask(ClusterRequest::SetCopies { copies: 2 });
    cluster.run(cluster.settings.stall_timeout().scaled(2, 1));
    assert_eq!(holders(&mut cluster, 0), [2, 3]);
}

#[test]
fn a_rebalance_tries_a_link_again_that_has_stalled() {
    let mut cluster = MetaHarness::initialized(settings(3, 12, 2));
    cut(&mut cluster, 1, 3);
    cluster.run(cluster.settings.stall_timeout() + SECOND);
    cluster.until("all key sets are settled", is_settled);
    for server in [1, 3] {
        cluster.fake(server).misses.clear();
        cluster.fake(server).stalled_learners.clear();
    }
    let is_balanced = |cluster: &mut MetaHarness| {
        cluster.status().servers.iter().all(|it| it.primary_of + it.secondary_of == 8)
    };
    cluster.run(SECOND.scaled(5, 1));
    assert!(!is_balanced(&mut cluster), "balancing avoids the link");
    let plan = cluster.ask(ClusterRequest::Elastic(ElasticRequest::Plan(MoveCommand::Rebalance)));
    assert!(matches!(&plan, ClusterAnswer::Plan(moves) if !moves.is_empty()), "{plan:?}");
    cluster.ask(ClusterRequest::Elastic(ElasticRequest::Rebalance));
    cluster.run(SECOND.scaled(30, 1));
    assert!(is_balanced(&mut cluster), "{:?}", cluster.status().servers);
}
