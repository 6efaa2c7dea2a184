//! Goal: a cluster stop changes no key set, restarts no server, and finishes when all servers have
//! exited, or lists those that have not.
//! Method: servers keep sending their usual messages during the stop, and exit at different times.

use tandem_protocol::message::{ReconfigurationId, StopPhase, StopReport, StopState};

use super::*;

const STOP: ClusterRequest = ClusterRequest::StopCluster { accept_loss: false };

fn durable(servers: u16) -> MetaOptions {
    MetaOptions { durable: true, ..settings(servers, 6, 2) }
}

fn report(cluster: &mut MetaHarness) -> StopReport {
    match cluster.ask(STOP) {
        ClusterAnswer::Stopping(report) => report,
        other => panic!("{other:?} is no report of a stop"),
    }
}

fn state(cluster: &mut MetaHarness, server: u16) -> StopState {
    let servers = report(cluster).servers;
    servers.iter().find(|it| it.0 == ServerId(server)).expect("it is listed").2
}

fn was_sent(cluster: &MetaHarness, server: u16, message: &ToServer) -> bool {
    let link = cluster.servers[&ServerId(server)].link;
    cluster.sent.iter().any(|(to, sent)| *to == link && sent == message)
}

/// The server announces its exit, and exits.
fn end(cluster: &mut MetaHarness, server: u16) {
    cluster.send(server, ToMeta::Halted);
    cluster.disconnect(server);
}

/// Asserts that no key set row was persisted after the first `before` records.
fn only_deaths(cluster: &MetaHarness, before: usize) {
    for record in &cluster.disk[before..] {
        match record {
            MetaRecord::Cluster(_) | MetaRecord::Server(_) => {}
            MetaRecord::Causes(row) => assert_eq!(row.failures, 0, "a planned stop is no failure"),
            _ => panic!("{record:?}"),
        }
    }
}

fn begin(cluster: &mut MetaHarness) {
    cluster.sent.clear();
    assert_eq!(report(cluster).phase, StopPhase::Quiescing);
}

#[test]
fn a_stop_changes_no_key_set() {
    let mut cluster = MetaHarness::initialized(durable(3));
    let before = cluster.disk.len();
    begin(&mut cluster);
    for server in 1..=3 {
        assert!(was_sent(&cluster, server, &ToServer::Quiesce));
    }
    // At any other time, these messages would cause replies, probes, promotions or removals.
    let configuration = cluster.configuration(0);
    let (primary, secondary) = (configuration.primary, configuration.secondaries[0]);
    let (set, epoch) = (KeySet(0), configuration.epoch);
    let id = ReconfigurationId { member: primary, number: 99 };
    let kind = ReconfigurationKind::HandOver { to: secondary };
    cluster.send(primary.server.0, ToMeta::Change { id, set, epoch, kind });
    cluster.send(primary.server.0, ToMeta::Resigned { set, epoch, member: primary });
    cluster.send(primary.server.0, ToMeta::Leaving);
    cluster.send(secondary.server.0, ToMeta::Left);
    cluster.send(1, ToMeta::Quiesced);
    cluster.send(2, ToMeta::Quiesced);
    assert_eq!(state(&mut cluster, 2), StopState::Quiet);
    assert_eq!(state(&mut cluster, 3), StopState::Busy);
    cluster.sent.clear();
    cluster.send(3, ToMeta::Quiesced);
    assert_eq!(report(&mut cluster).phase, StopPhase::Ending);
    for server in 1..=3 {
        assert!(was_sent(&cluster, server, &ToServer::Halt));
        end(&mut cluster, server);
    }
    assert_eq!(report(&mut cluster).phase, StopPhase::Over);
    assert_eq!(cluster.exited, None, "the requester must be notified");
    cluster.run(Span::from_millis(10_000));
    assert_eq!(cluster.exited, Some(Vec::new()));
    only_deaths(&cluster, before);
    // All roles are reserved for the restarted servers.
    let servers = cluster.disk[before..].iter().filter_map(|record| match record {
        MetaRecord::Server(row) => Some((row.entry.id, row.dead, row.fenced)),
        _ => None,
    });
    let dead = |id| (ServerId(id), true, false);
    assert_eq!(servers.collect::<Vec<_>>(), [dead(1), dead(2), dead(3)]);
    let lost = |note: &MetaEvent| matches!(note, MetaEvent::Lost { .. });
    assert!(!cluster.notes.iter().any(lost), "{:?}", cluster.notes);
}

#[test]
fn quiescing_times_out() {
    let mut cluster = MetaHarness::initialized(durable(2));
    begin(&mut cluster);
    cluster.send(1, ToMeta::Quiesced);
    cluster.run(Span::from_millis(4_900));
    assert_eq!(report(&mut cluster).phase, StopPhase::Quiescing);
    cluster.run(Span::from_millis(200));
    assert_eq!(report(&mut cluster).phase, StopPhase::Ending);
}

#[test]
fn a_server_that_does_not_exit_is_reported() {
    let mut cluster = MetaHarness::initialized(durable(2));
    begin(&mut cluster);
    cluster.send(1, ToMeta::Quiesced);
    cluster.send(2, ToMeta::Quiesced);
    end(&mut cluster, 1);
    cluster.run(Span::from_millis(29_000));
    assert_eq!(report(&mut cluster).phase, StopPhase::Ending);
    cluster.run(Span::from_millis(3_000));
    assert_eq!(cluster.exited, Some(vec![ServerId(2)]));
}

#[test]
fn a_disconnected_server_is_awaited_and_then_reported() {
    let mut cluster = MetaHarness::initialized(durable(3));
    cluster.disconnect(3);
    cluster.run(Span::from_millis(1_000));
    begin(&mut cluster);
    assert_eq!(state(&mut cluster, 3), StopState::Unreached);
    for server in [1, 2] {
        cluster.send(server, ToMeta::Quiesced);
        end(&mut cluster, server);
    }
    // A server whose link broke reconnects, receives the exit command, and exits.
    assert_eq!(report(&mut cluster).phase, StopPhase::Ending);
    let link = cluster.reconnect(3);
    assert!(was_sent(&cluster, 3, &ToServer::Halt));
    cluster.input(MetaInput::ServerDown { link });
    cluster.run(Span::from_millis(3_000));
    assert_eq!(cluster.exited, Some(vec![ServerId(3)]), "it is unknown whether it runs");
}

#[test]
fn spawned_servers_are_awaited_until_they_exit_and_are_not_restarted() {
    let servers = vec![(ServerId(1), true), (ServerId(2), true)];
    let mut cluster = MetaHarness::initialized(MetaOptions { servers, ..durable(2) });
    for server in [1, 2] {
        let process = cluster.process(server);
        cluster.input(MetaInput::ProcessStarted { server: ServerId(server), process });
    }
    let (before, spawned) = (cluster.disk.len(), cluster.spawned.len());
    begin(&mut cluster);
    cluster.send(1, ToMeta::Quiesced);
    cluster.send(2, ToMeta::Quiesced);
    end(&mut cluster, 1);
    end(&mut cluster, 2);
    cluster.run(Span::from_millis(2_000));
    assert_eq!(report(&mut cluster).phase, StopPhase::Ending, "their processes run still");
    for server in [1, 2] {
        let process = cluster.process(server);
        cluster.input(MetaInput::ProcessExited { server: ServerId(server), process });
    }
    cluster.run(Span::from_millis(6_000));
    assert_eq!(cluster.exited, Some(Vec::new()));
    only_deaths(&cluster, before);
    assert_eq!(cluster.spawned.len(), spawned);
}

#[test]
fn a_server_that_starts_during_a_stop_is_stopped_and_not_registered() {
    let mut cluster = MetaHarness::initialized(durable(2));
    begin(&mut cluster);
    let link = cluster.connect(Member::unregistered(ServerId(2)));
    let registration = cluster.registration(ServerId(2), 777);
    cluster.input(MetaInput::FromServer { link, message: ToMeta::Register(registration) });
    let to_it: Vec<_> = cluster.sent.iter().filter(|(to, _)| *to == link).collect();
    assert_eq!(to_it, [&(link, ToServer::Quiesce)]);
}

#[test]
fn a_stop_needs_an_administrator_and_durable_servers_or_consent() {
    let mut cluster = MetaHarness::initialized(settings(2, 2, 2));
    assert_eq!(cluster.ask(STOP), ClusterAnswer::Refused(ClusterRefusal::WouldLoseAll));
    let handle = RequestHandle { link: LinkId(9_999), request: 2 };
    let request = ClusterRequest::StopCluster { accept_loss: true };
    let asked = MetaInput::Request { handle, request: request.clone(), admin: false };
    cluster.input(asked);
    assert_eq!(
        cluster.replies.pop(),
        Some(ClusterAnswer::Refused(ClusterRefusal::NotAdministrator))
    );
    assert!(!was_sent(&cluster, 1, &ToServer::Quiesce));
    assert!(matches!(cluster.ask(request), ClusterAnswer::Stopping(_)));
    assert!(was_sent(&cluster, 1, &ToServer::Quiesce));
    let fenced = cluster.ask(ClusterRequest::Fence { member: cluster.member(1) });
    assert_eq!(fenced, ClusterAnswer::Refused(ClusterRefusal::Stopping));
}

#[test]
fn first_server_back_after_a_cluster_stop_does_not_evict_the_others() {
    let mut cluster = MetaHarness::initialized(durable(3));
    begin(&mut cluster);
    for server in 1..=3 {
        cluster.send(server, ToMeta::Quiesced);
    }
    for server in 1..=3 {
        end(&mut cluster, server);
    }
    cluster.run(Span::from_millis(2_000));
    assert_eq!(cluster.exited, Some(Vec::new()));
    cluster.restart_meta();
    let inherits = Some(cluster.member(1).incarnation);
    let registration = cluster.registration(ServerId(1), 900);
    cluster.start_as(ServerId(1), Registration { inherits, ..registration });
    cluster.fake(1).misses = [2, 3].map(ServerId).into();
    let copies = |cluster: &mut MetaHarness| -> Vec<usize> {
        (0..6).map(|set| cluster.configuration(set).copies()).collect()
    };
    cluster.run(Span::from_millis(4_500));
    assert_eq!(copies(&mut cluster), [2; 6]);
    // Eventually, the servers that do not restart are removed.
    cluster.run(Span::from_millis(3_500));
    assert!(copies(&mut cluster).contains(&1));
}
