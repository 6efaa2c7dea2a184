//! Goal: each incarnation is issued once, and servers of different clusters do not mix.
//! Method: send registrations of every kind, and check the replies on their links.

use tandem_protocol::types::{ClusterId, ViewVersion};

use super::*;

fn refusal(cluster: &mut MetaHarness, change: impl Fn(&mut Registration)) -> RegistrationRefusal {
    let mut registration = cluster.registration(ServerId(1), 50);
    change(&mut registration);
    let server = registration.server;
    cluster.sent.clear();
    cluster.start_as(server, registration);
    match cluster.sent.as_slice() {
        [(_, ToServer::RegistrationRefused(refusal))] => *refusal,
        other => panic!("one refusal was expected, not {other:?}"),
    }
}

#[test]
fn key_sets_are_created_once_all_servers_have_registered() {
    let mut cluster = MetaHarness::empty(settings(3, 6, 2));
    cluster.start(ServerId(1));
    cluster.start(ServerId(2));
    cluster.run(Span::from_millis(1_000));
    assert!(cluster.status().sets.iter().all(|set| set.state == SetState::Unborn));
    cluster.start(ServerId(3));
    let configuration = cluster.configuration(0);
    assert_eq!(configuration.epoch, Epoch(1));
    assert_eq!(configuration.primary, cluster.member(1));
    assert_eq!(cluster.fake(3).view.configuration(KeySet(0)), Some(&configuration));
    assert!(cluster.fake(3).view.version > ViewVersion(0));
}

#[test]
fn key_sets_are_created_without_a_missing_server_after_a_timeout() {
    let mut cluster = MetaHarness::empty(settings(3, 6, 2));
    cluster.start(ServerId(1));
    cluster.run(crate::placement::CREATION_WAIT + Span::from_millis(1_000));
    assert!(cluster.status().sets[0].configuration.is_none(), "one server is too few");
    cluster.start(ServerId(3));
    assert_eq!(cluster.configuration(0).copies(), 2);
}

#[test]
fn an_empty_metaserver_refuses_a_known_cluster() {
    let mut cluster = MetaHarness::empty(settings(1, 1, 1));
    let foreign = Some(ClusterId([9; 16]));
    assert_eq!(
        refusal(&mut cluster, |it| it.cluster = foreign),
        RegistrationRefusal::MetaserverEmpty
    );
    assert_eq!(
        refusal(&mut cluster, |it| it.highest_epoch = Epoch(3)),
        RegistrationRefusal::MetaserverEmpty
    );
    // A server that stored this cluster's id before the key sets were created is accepted.
    let mut registration = cluster.registration(ServerId(1), 51);
    registration.cluster = Some(CLUSTER);
    cluster.start_as(ServerId(1), registration);
    assert_eq!(cluster.member(1).incarnation, Incarnation(1));
}

#[test]
fn unknown_and_foreign_servers_are_refused() {
    let mut cluster = MetaHarness::initialized(settings(2, 2, 2));
    let foreign = Some(ClusterId([9; 16]));
    assert_eq!(
        refusal(&mut cluster, |it| it.cluster = foreign),
        RegistrationRefusal::OtherCluster { ours: CLUSTER }
    );
    cluster.set_membership(8, Membership::Forbidden);
    assert_eq!(
        refusal(&mut cluster, |it| it.server = ServerId(8)),
        RegistrationRefusal::UnknownServer
    );
}

#[test]
fn a_server_that_registered_with_another_metaserver_is_refused() {
    let told = |cluster: &mut MetaHarness, incarnation: u64| {
        let member = Member { server: ServerId(1), incarnation: Incarnation(incarnation) };
        cluster.sent.clear();
        cluster.notes.clear();
        let link = cluster.connect(member);
        let message = ToMeta::Heartbeat { sequence: 1, sets: Vec::new() };
        cluster.input(MetaInput::FromServer { link, message });
        let last = cluster.notes.last();
        assert!(matches!(last, Some(MetaEvent::Unfit { .. })), "{:?}", cluster.notes);
        match cluster.sent.as_slice() {
            [.., (_, ToServer::RegistrationRefused(refusal))] => *refusal,
            other => panic!("a refusal was expected, not {other:?}"),
        }
    };
    let mut empty = MetaHarness::empty(settings(1, 1, 1));
    assert_eq!(told(&mut empty, 4), RegistrationRefusal::MetaserverEmpty);
    let mut older = MetaHarness::initialized(settings(1, 1, 1));
    assert_eq!(told(&mut older, 99), RegistrationRefusal::MetaserverOutdated);
    let recovered = |it: &mut Registration| it.inherits = Some(Incarnation(99));
    assert_eq!(refusal(&mut older, recovered), RegistrationRefusal::MetaserverOutdated);
}

#[test]
fn a_superseded_incarnation_is_ignored() {
    let mut cluster = MetaHarness::initialized(settings(2, 2, 2));
    let (old, link) = (cluster.member(1), cluster.fake(1).link);
    cluster.start(ServerId(1));
    assert!(cluster.member(1).incarnation > old.incarnation);
    cluster.sent.clear();
    let again = cluster.registration(ServerId(1), 1);
    cluster.input(MetaInput::FromServer { link, message: ToMeta::Register(again) });
    cluster.input(MetaInput::FromServer { link, message: ToMeta::Leaving });
    cluster.connect(old);
    let superseded = ToServer::RegistrationRefused(RegistrationRefusal::Superseded);
    assert_eq!(cluster.sent.iter().filter(|(_, it)| *it == superseded).count(), 2);
    assert!(
        !cluster
            .status()
            .servers
            .iter()
            .any(|it| it.primary_of == 0 && it.incarnation == old.incarnation)
    );
}

#[test]
fn the_delayed_registration_of_a_dead_process_does_not_supersede_its_successor() {
    let mut cluster = MetaHarness::initialized(settings(2, 2, 2));
    let server = ServerId(1);
    let link = cluster.connect(Member::unregistered(server));
    let delayed = cluster.registration(server, 1);
    cluster.start(server);
    let successor = cluster.member(1);
    cluster.input(MetaInput::FromServer { link, message: ToMeta::Register(delayed) });
    let status = cluster.status();
    let latest = status.servers.iter().find(|it| it.id == server).map(|it| it.incarnation);
    assert_eq!(latest, Some(successor.incarnation));
}

#[test]
fn a_server_that_registered_on_an_older_link_has_to_reconnect() {
    // The server connects before it learns that it is registered. If the metaserver did not close
    // that link, the server would keep sending on it without ever registering there.
    let mut cluster = MetaHarness::initialized(settings(2, 2, 2));
    let link = cluster.connect(Member::unregistered(ServerId(1)));
    let closed = |it: &MetaHarness| {
        it.notes.iter().any(
            |note| matches!(note, MetaEvent::ProtocolViolation { link: it, .. } if *it == link),
        )
    };
    assert!(!closed(&cluster), "it may register yet");
    let message = ToMeta::Heartbeat { sequence: 1, sets: Vec::new() };
    cluster.input(MetaInput::FromServer { link, message });
    assert!(closed(&cluster));
}

#[test]
fn a_registration_repeated_on_its_link_gives_the_same_identity() {
    let mut cluster = MetaHarness::initialized(settings(2, 2, 2));
    let member = cluster.member(1);
    let registration = cluster.registration(ServerId(1), cluster.process(1));
    cluster.send(1, ToMeta::Register(registration));
    assert_eq!(cluster.member(1), member);
}

#[test]
fn a_restarted_server_replaces_its_predecessor_in_the_next_epoch() {
    let mut cluster = MetaHarness::initialized(settings(2, 2, 2));
    let predecessor = cluster.member(1);
    let recovered = restart_with_data(&mut cluster, 60, predecessor.incarnation);
    assert_ne!(recovered, predecessor);
    for set in 0..2 {
        let configuration = cluster.configuration(set);
        assert_eq!(configuration.epoch, Epoch(2));
        assert!(configuration.contains(recovered) && !configuration.contains(predecessor));
    }
    assert_eq!(cluster.configuration(0).primary, recovered);
    // The crash is listed, and leaves nothing to repair.
    let recovery = cluster.recovery();
    assert_eq!((recovery.failed, recovery.step), (predecessor, RecoveryStep::Done));
    assert!(recovery.primary_of.is_empty() && recovery.secondary_of.is_empty());
}

#[test]
fn a_fenced_incarnation_does_not_return() {
    let mut cluster = MetaHarness::initialized(settings(2, 2, 2));
    let predecessor = cluster.member(1);
    cluster.ask(ClusterRequest::FenceAlive { member: predecessor });
    restart_with_data(&mut cluster, 60, predecessor.incarnation);
    let unheard = Member { incarnation: Incarnation(99), ..predecessor };
    for set in 0..2 {
        assert!(!cluster.configuration(set).contains(cluster.member(1)));
    }
    assert!(matches!(
        cluster.ask(ClusterRequest::FenceAlive { member: unheard }),
        tandem_protocol::message::ClusterAnswer::Refused(_)
    ));
}

/// Server 1 restarts with the data of `inherits`, and may exit before it learns its incarnation.
fn restart_with_data(cluster: &mut MetaHarness, process: u32, inherits: Incarnation) -> Member {
    let mut registration = cluster.registration(ServerId(1), process);
    registration.inherits = Some(inherits);
    cluster.start_as(ServerId(1), registration);
    cluster.member(1)
}

#[test]
fn a_crash_before_the_registration_reply_keeps_recovery_possible() {
    // The power fails between the durable registration and its reply, several times in a row.
    let mut cluster = MetaHarness::initialized(settings(2, 2, 2));
    let memory = cluster.member(1).incarnation;
    for process in 60..63 {
        let recovered = restart_with_data(&mut cluster, process, memory);
        assert!(
            cluster.configuration(0).contains(recovered),
            "{recovered} stands for its predecessor"
        );
        cluster.restart_meta();
    }
    // Once a process has shown that it stored its incarnation, the older data does not count.
    let known = cluster.member(1).incarnation;
    let recovered = restart_with_data(&mut cluster, 63, known);
    assert!(cluster.configuration(0).contains(recovered));
    let stale = restart_with_data(&mut cluster, 64, memory);
    assert!(!cluster.configuration(0).contains(stale), "{stale} has older state");
    let again = restart_with_data(&mut cluster, 65, memory);
    assert!(!cluster.configuration(0).contains(again), "repeating it proves nothing");
}

#[test]
fn a_late_registration_does_not_invalidate_newer_data() {
    // A process registers and dies. The next one registers and keeps running. Then a delayed
    // registration of the dead process supersedes the running one.
    let mut cluster = MetaHarness::initialized(settings(2, 2, 2));
    let memory = cluster.member(1).incarnation;
    let living = restart_with_data(&mut cluster, 61, memory);
    restart_with_data(&mut cluster, 60, memory);
    let again = restart_with_data(&mut cluster, 62, living.incarnation);
    assert!(cluster.configuration(0).contains(again), "{again} stands for its predecessor");
}
