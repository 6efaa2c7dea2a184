//! Goal: a suspicion leads only to probes, and a proof of death to changes; promotion and removal
//! follow rules 7 and 8.
//! Method: three fake servers time out, die or are partitioned, and the test reads the resulting
//! configurations from the status.

use super::*;

/// Three servers, three key sets and two replicas. Key set 0 is on servers 1 and 2.
fn cluster() -> MetaHarness {
    let mut cluster = MetaHarness::initialized(settings(3, 3, 2));
    let configuration = cluster.configuration(0);
    assert_eq!(configuration.primary, cluster.member(1));
    assert_eq!(configuration.secondaries, vec![cluster.member(2)]);
    cluster
}

#[test]
fn promotion_waits_while_a_member_reaches_the_primary() {
    let mut cluster = cluster();
    cluster.fake(1).up = false;
    cluster.fake(2).receives_heartbeats.insert(ServerId(1));
    cluster.run(Span::from_millis(3_000));
    assert_eq!(cluster.configuration(0).epoch, Epoch(1));
    assert_eq!(cluster.status().servers[0].state, ServerState::Suspected);
    cluster.fake(2).receives_heartbeats.clear();
    cluster.until("2 is primary", |it| it.configuration(0).primary == it.member(2));
    assert!(cluster.configuration(0).secondaries.is_empty());
}

#[test]
fn no_promotion_while_heartbeats_name_the_primary_as_serving() {
    let mut cluster = MetaHarness::initialized_with_workers(settings(3, 3, 2), 2);
    // The server is suspected because one of its two workers never sent a heartbeat. The other
    // worker serves its key sets throughout.
    cluster.start(ServerId(1));
    cluster.fake(1).other_links.clear();
    cluster.until("1 is back in set 0", |it| it.configuration(0).primary == it.member(1));
    let epoch = cluster.configuration(0).epoch;
    cluster.until("1 is suspected", |it| it.status().servers[0].state == ServerState::Suspected);
    cluster.run(Span::from_millis(2_000));
    assert_eq!(cluster.configuration(0).epoch, epoch);
}

#[test]
fn the_longest_log_is_preferred() {
    let mut cluster = MetaHarness::initialized(settings(3, 1, 3));
    cluster.fake(3).last_op = Op(5);
    cluster.fake(2).last_op = Op(4);
    cluster.fake(1).up = false;
    cluster.until("3 is primary", |it| it.configuration(0).primary == it.member(3));
    assert_eq!(cluster.configuration(0).epoch, Epoch(2));
    assert_eq!(cluster.configuration(0).secondaries, vec![cluster.member(2)]);
}

#[test]
fn a_false_suspicion_is_dropped() {
    let mut cluster = cluster();
    cluster.fake(1).up = false;
    for server in 2..=3 {
        cluster.fake(server).receives_heartbeats.insert(ServerId(1));
    }
    cluster.until("an intent is written", |it| !it.status().recoveries.is_empty());
    cluster.fake(1).up = true;
    cluster.until("it is over", |it| it.recovery().step == RecoveryStep::Done);
    assert_eq!(cluster.recovery().dropped, 2);
    assert_eq!([0, 1, 2].map(|set| cluster.configuration(set).epoch), [Epoch(1); 3]);
}

#[test]
fn a_proof_of_death_promotes_at_once() {
    let mut cluster = cluster();
    let dead = cluster.member(1);
    cluster.fake(1).up = false;
    cluster.fake(2).receives_heartbeats.insert(ServerId(1));
    assert_eq!(cluster.ask(ClusterRequest::FenceAlive { member: dead }), ClusterAnswer::Fenced);
    cluster.run(Span::from_millis(100));
    assert_eq!(cluster.configuration(0).primary, cluster.member(2));
    // As a secondary, it is removed without a confirmation.
    assert!(!cluster.configuration(2).contains(dead));
    assert!(cluster.fake(2).view.is_dead(dead));
}

#[test]
fn a_resigned_primary_stays_as_secondary() {
    let mut cluster = cluster();
    let member = cluster.member(1);
    cluster.send(1, ToMeta::Resigned { set: KeySet(0), epoch: Epoch(1), member });
    cluster.run(Span::from_millis(200));
    let configuration = cluster.configuration(0);
    assert_eq!(configuration.primary, cluster.member(2));
    assert_eq!(configuration.secondaries, vec![member]);
}

#[test]
fn a_resignation_of_another_epoch_moves_nothing() {
    let mut cluster = cluster();
    let member = cluster.member(1);
    for (epoch, member) in [(Epoch(0), member), (Epoch(2), member), (Epoch(1), cluster.member(2))] {
        cluster.send(1, ToMeta::Resigned { set: KeySet(0), epoch, member });
    }
    cluster.run(Span::from_millis(1_000));
    assert_eq!(cluster.configuration(0).epoch, Epoch(1));
}

#[test]
fn a_primary_that_never_serves_is_replaced() {
    let mut cluster = cluster();
    cluster.fake(1).serves = false;
    cluster.until("2 is primary", |it| it.configuration(0).primary == it.member(2));
    assert!(cluster.configuration(0).contains(cluster.member(1)));
}

#[test]
fn removal_needs_the_confirmation_of_the_primary() {
    let mut cluster = cluster();
    cluster.fake(2).up = false;
    cluster.run(Span::from_millis(3_000));
    assert!(cluster.configuration(0).contains(cluster.member(2)));
    cluster.fake(1).misses.insert(ServerId(2));
    cluster.until("2 is removed", |it| !it.configuration(0).contains(it.member(2)));
    assert_eq!(cluster.configuration(0).primary, cluster.member(1));
}

#[test]
fn a_late_or_unexpected_confirmation_is_ignored() {
    let mut cluster = cluster();
    cluster.fake(2).up = false;
    let question = |cluster: &MetaHarness| {
        cluster.sent.iter().rev().find_map(|(_, message)| match message {
            ToServer::ConfirmRemoval { nonce, sets, .. } if sets[0].0 == KeySet(0) => Some(*nonce),
            _ => None,
        })
    };
    cluster.until("the primary is asked", |it| question(it).is_some());
    let nonce = question(&cluster).expect("just seen");
    let member = cluster.member(2);
    let confirm = |nonce, epoch| ToMeta::RemovalConfirmed {
        nonce,
        member,
        sets: vec![(KeySet(0), epoch, Op(0))],
    };
    cluster.send(1, confirm(nonce + 1_000, Epoch(1)));
    cluster.send(1, confirm(nonce, Epoch(2)));
    cluster.send(3, confirm(nonce, Epoch(1)));
    assert!(cluster.configuration(0).contains(member));
    // The query has expired.
    cluster.run(cluster.settings.timing.retry + cluster.settings.timing.heartbeat);
    cluster.send(1, confirm(nonce, Epoch(1)));
    assert!(cluster.configuration(0).contains(member));
    // The query is recent, but the reply arrives on another link.
    let fresh = question(&cluster);
    cluster.until("the primary is asked again", |it| question(it).is_some() || fresh.is_some());
    let fresh = fresh.or(question(&cluster)).expect("just seen");
    let (old, primary) = (cluster.fake(1).link, cluster.member(1));
    let link = cluster.connect(primary);
    cluster.input(MetaInput::FromServer { link, message: confirm(fresh, Epoch(1)) });
    assert!(cluster.configuration(0).contains(member));
    assert_ne!(old, link);
}

/// Server 1 complains about `member` for long enough.
pub(super) fn complain(cluster: &mut MetaHarness, member: Member) {
    for _ in 0..3 {
        cluster.send(1, ToMeta::FollowerUnresponsive { member, sets: vec![(KeySet(0), Epoch(1))] });
        cluster.run(cluster.settings.timing.complain);
    }
}

#[test]
fn a_complaint_is_only_a_reason_to_ask() {
    let mut cluster = cluster();
    let member = cluster.member(2);
    complain(&mut cluster, member);
    assert!(cluster.configuration(0).contains(member));
    cluster.run(Span::from_millis(2_000));
    cluster.fake(1).misses.insert(ServerId(2));
    cluster.fake(1).obeys = false;
    let complaint = ToMeta::FollowerUnresponsive { member, sets: vec![(KeySet(0), Epoch(1))] };
    cluster.send(1, complaint);
    cluster.run(Span::from_millis(500));
    assert!(cluster.configuration(0).contains(member), "the metaserver receives its heartbeats");
    complain(&mut cluster, member);
    cluster.until("2 is removed", |it| !it.configuration(0).contains(member));
    // Both servers are alive, so the removed one should rejoin. The copy commands cost no epochs.
    let epoch = cluster.configuration(0).epoch;
    cluster.run(Span::from_millis(5_000));
    assert_eq!(cluster.configuration(0).epoch, epoch);
}

#[test]
fn nothing_changes_when_all_servers_time_out() {
    let mut cluster = cluster();
    set_up(&mut cluster, 1..=3, false);
    cluster.run(Span::from_millis(5_000));
    assert_eq!([0, 1, 2].map(|set| cluster.configuration(set).epoch), [Epoch(1); 3]);
    assert!(cluster.status().sets.iter().all(|set| set.state == SetState::Unavailable));
    set_up(&mut cluster, 1..=3, true);
    cluster.until_open();
    assert_eq!(cluster.configuration(0).epoch, Epoch(1));
}

#[test]
fn a_server_that_never_heartbeats_is_suspected() {
    let mut cluster = MetaHarness::empty(settings(2, 2, 2));
    cluster.start(ServerId(1));
    cluster.start(ServerId(2));
    cluster.fake(2).up = false;
    cluster.until("2 is suspected", |it| it.status().servers[1].state == ServerState::Suspected);
}

#[test]
fn a_metaserver_stall_causes_no_suspicion() {
    let mut cluster = cluster();
    cluster.now += Span::from_millis(5_000);
    cluster.input(MetaInput::Tick);
    assert!(cluster.status().servers.iter().all(|it| it.state == ServerState::Up));
    assert!(!cluster.notes.iter().any(|note| matches!(note, MetaEvent::Suspected { .. })));
}

#[test]
fn a_set_whose_members_are_all_dead_is_lost_until_it_is_revived() {
    let mut cluster = cluster();
    cluster.kill(1);
    cluster.kill(2);
    cluster.run(Span::from_millis(1_000));
    assert_eq!(cluster.status().sets[0].state, SetState::Lost);
    assert_eq!(cluster.configuration(1).members().count(), 1);
    assert!(matches!(
        cluster.ask(ClusterRequest::Revive { sets: vec![KeySet(1)] }),
        ClusterAnswer::Refused(_)
    ));
    let revived = cluster.ask(ClusterRequest::Revive { sets: Vec::new() });
    assert_eq!(revived, ClusterAnswer::Revived { sets: vec![KeySet(0)] });
    let configuration = cluster.configuration(0);
    assert_eq!(configuration.loss_epoch.0, 1);
    assert_eq!(configuration.primary, cluster.member(3));
    assert_eq!(configuration.epoch, Epoch(2));
}

/// Server 2 was removed at op 9 and has op 8 when the last member dies.
fn with_a_lagging_ex_member() -> (MetaHarness, Member) {
    let mut cluster =
        MetaHarness::initialized(MetaOptions { min_write_copies: 2, ..settings(2, 1, 2) });
    cluster.fake(1).last_op = Op(9);
    cluster.fake(1).misses.insert(ServerId(2));
    cluster.fake(1).obeys = false;
    let member = cluster.member(2);
    complain(&mut cluster, member);
    cluster.until("2 is removed", |it| !it.configuration(0).contains(member));
    let survivor = cluster.member(1);
    cluster.fake(2).last_op = Op(8);
    cluster.kill(1);
    cluster.run(Span::from_millis(1_000));
    assert_eq!(cluster.configuration(0).primary, survivor);
    (cluster, member)
}

#[test]
fn a_set_is_lost_if_its_ex_member_stays_behind() {
    let (mut cluster, _) = with_a_lagging_ex_member();
    cluster.run(Span::from_millis(6_000));
    assert_eq!(cluster.status().sets[0].state, SetState::Lost);
}

#[test]
fn a_set_is_lost_if_its_ex_member_has_no_complete_copy() {
    let (mut cluster, _) = with_a_lagging_ex_member();
    (cluster.fake(2).last_op, cluster.fake(2).has_copy) = (Op(9), false);
    cluster.run(Span::from_millis(6_000));
    assert_eq!(cluster.status().sets[0].state, SetState::Lost);
}

#[test]
fn an_ex_member_with_all_writes_saves_the_key_set() {
    let (mut cluster, member) = with_a_lagging_ex_member();
    cluster.fake(2).last_op = Op(9);
    cluster.until("2 is primary", |it| it.configuration(0).primary == member);
}

#[test]
fn a_server_that_is_often_late_gets_a_longer_timeout() {
    let mut cluster = cluster();
    cluster.run(Span::from_millis(1_000));
    let is_suspected = |cluster: &mut MetaHarness, silence| {
        cluster.fake(1).up = false;
        cluster.run(Span::from_millis(silence));
        let state = cluster.status().servers[0].state;
        cluster.fake(1).up = true;
        cluster.run(Span::from_millis(200));
        state == ServerState::Suspected
    };
    assert!(is_suspected(&mut cluster, 400));
    assert!(!is_suspected(&mut cluster, 400), "it has been as late before");
    assert!(is_suspected(&mut cluster, 3_000), "the timeout is bounded");
}

#[test]
fn an_overdue_server_with_a_closed_port_is_suspected_at_once() {
    let mut cluster = cluster();
    cluster.run(Span::from_millis(1_000));
    let member = cluster.member(1);
    cluster.input(MetaInput::Refused { member });
    cluster.run(Span::from_millis(100));
    assert_eq!(cluster.status().servers[0].state, ServerState::Up, "it is responsive");
    cluster.fake(1).up = false;
    cluster.run(Span::from_millis(150));
    assert_eq!(cluster.status().servers[0].state, ServerState::Up);
    cluster.input(MetaInput::Refused { member });
    cluster.run(Span::from_millis(30));
    assert_eq!(cluster.status().servers[0].state, ServerState::Suspected);
    cluster.fake(1).up = true;
    cluster.run(Span::from_millis(100));
    assert_eq!(cluster.status().servers[0].state, ServerState::Up);
}
