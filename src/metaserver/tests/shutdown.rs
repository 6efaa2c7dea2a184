//! Goal: a graceful shutdown never removes the last replica, and each process is spawned once.
//! Method: servers request a shutdown and their removal; the test delivers the process events
//! itself.

use super::*;

fn holds_nothing(cluster: &mut MetaHarness, server: u16) -> bool {
    let member = cluster.member(server);
    let sets = cluster.status().sets;
    sets.iter().all(|set| set.configuration.as_ref().is_none_or(|it| !it.contains(member)))
}

#[test]
fn a_leaving_server_hands_over_and_is_removed() {
    let mut cluster = MetaHarness::initialized(settings(3, 6, 2));
    cluster.send(1, ToMeta::Leaving);
    cluster.until("1 holds nothing", |it| holds_nothing(it, 1));
    assert_eq!(cluster.status().servers[0].state, ServerState::Leaving);
    cluster.send(1, ToMeta::Left);
    assert_eq!(cluster.status().servers[0].state, ServerState::Dead);
    cluster.fake(1).up = false;
    cluster.start(ServerId(1));
    cluster.until("whole again", MetaHarness::is_redundant);
}

#[test]
fn the_last_replica_does_not_leave_before_a_substitute_exists() {
    let mut cluster = MetaHarness::initialized(settings(3, 1, 2));
    cluster.kill(2);
    cluster.run(Span::from_millis(200));
    assert_eq!(cluster.configuration(0).copies(), 1);
    cluster.fake(1).obeys = false;
    cluster.send(1, ToMeta::Leaving);
    cluster.run(Span::from_millis(1_000));
    assert!(!holds_nothing(&mut cluster, 1));
    cluster.fake(1).obeys = true;
    cluster.until("1 holds nothing", |it| holds_nothing(it, 1));
    assert_eq!(cluster.configuration(0).primary, cluster.member(3));
}

#[test]
fn a_secondary_stays_if_all_other_members_are_leaving() {
    let mut cluster = MetaHarness::initialized(settings(2, 1, 2));
    cluster.send(1, ToMeta::Leaving);
    cluster.send(2, ToMeta::Leaving);
    cluster.run(Span::from_millis(2_000));
    assert_eq!(cluster.configuration(0).copies(), 2);
}

#[test]
fn a_secondary_stays_until_its_primary_confirms() {
    let mut cluster = MetaHarness::initialized(settings(2, 1, 2));
    let primary = cluster.configuration(0).primary.server.0;
    // The primary is dead, and not suspected yet.
    cluster.fake(primary).up = false;
    let other = 3 - primary;
    cluster.send(other, ToMeta::Leaving);
    cluster.run(Span::from_millis(150));
    assert!(!holds_nothing(&mut cluster, other), "it has the last replica");
}

fn spawning() -> MetaOptions {
    MetaOptions { servers: vec![(ServerId(1), true), (ServerId(2), false)], ..settings(2, 2, 2) }
}

#[test]
fn a_process_is_spawned_once_and_again_after_its_exit() {
    let mut cluster = MetaHarness::empty(spawning());
    cluster.run(Span::from_millis(3_000));
    assert_eq!(cluster.spawned, vec![ServerId(1)]);
    cluster.start(ServerId(1));
    cluster.start(ServerId(2));
    let process = cluster.process(1);
    cluster.input(MetaInput::ProcessStarted { server: ServerId(1), process });
    cluster.run(Span::from_millis(6_000));
    // A suspicion spawns no process.
    cluster.fake(1).up = false;
    cluster.run(Span::from_millis(6_000));
    assert_eq!(cluster.spawned.len(), 1);
    cluster.input(MetaInput::ProcessExited { server: ServerId(1), process: process + 7 });
    cluster.step();
    assert_eq!(cluster.spawned.len(), 1, "another process's exit proves nothing");
    cluster.input(MetaInput::ProcessExited { server: ServerId(1), process });
    assert_eq!(cluster.spawned.len(), 2);
    assert_eq!(cluster.status().servers[0].state, ServerState::Dead);
}

#[test]
fn crashes_at_startup_back_off_exponentially() {
    let mut cluster = MetaHarness::empty(spawning());
    cluster.step();
    // There is no backoff after the first crash at startup.
    cluster.input(MetaInput::ProcessExited { server: ServerId(1), process: 0 });
    let waits = [1_000, 2_000, 4_000, 8_000, 16_000, 30_000, 30_000];
    for (spawned, wait) in (2..).zip(waits) {
        assert_eq!(cluster.spawned.len(), spawned);
        cluster.input(MetaInput::ProcessExited { server: ServerId(1), process: 0 });
        cluster.run(Span::from_millis(wait - 100));
        assert_eq!(cluster.spawned.len(), spawned);
        cluster.run(Span::from_millis(200));
    }
}

#[test]
fn a_registration_from_an_exited_process_is_ignored() {
    let mut cluster = MetaHarness::empty(spawning());
    cluster.step();
    cluster.input(MetaInput::ProcessStarted { server: ServerId(1), process: 40 });
    cluster.input(MetaInput::ProcessExited { server: ServerId(1), process: 40 });
    let registration = cluster.registration(ServerId(1), 40);
    cluster.start_as(ServerId(1), registration);
    assert_eq!(cluster.status().servers[0].state, ServerState::Expected);
}

#[test]
fn running_processes_are_adopted_after_a_restart() {
    let mut cluster = MetaHarness::initialized(spawning());
    let process = cluster.process(1);
    cluster.spawned.clear();
    // A registered server that is not proven dead is not spawned, whether or not its process is
    // known.
    cluster.restart_meta();
    cluster.run(Span::from_millis(3_000));
    assert!(cluster.spawned.is_empty());
    cluster.restart_meta();
    cluster.input(MetaInput::ProcessStarted { server: ServerId(1), process });
    cluster.run(Span::from_millis(3_000));
    assert!(cluster.spawned.is_empty());
    // A process that exited while the metaserver was down is proven dead, and is replaced.
    cluster.fake(1).up = false;
    cluster.restart_meta();
    cluster.input(MetaInput::ProcessExited { server: ServerId(1), process });
    cluster.run(Span::from_millis(3_000));
    assert_eq!(cluster.spawned, vec![ServerId(1)]);
}
