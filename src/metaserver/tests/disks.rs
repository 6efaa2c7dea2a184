//! Goal: a process succeeds its predecessor only with the server's latest disk, and never while the
//! predecessor may run elsewhere (rules 10 and 11).
//! Method: two durable servers register with disks that are older or in other locations.

use tandem_protocol::message::{RegistrationDelayReason, StoredKeySetReport};
use tandem_protocol::types::StateDirectoryId;

use super::*;
use crate::rebuild::JUMP;

pub(super) const HERE: StateDirectoryId = StateDirectoryId([1; 16]);
pub(super) const ELSEWHERE: StateDirectoryId = StateDirectoryId([2; 16]);

/// Registers server `id` with a disk; `op` is where its log of the only key set ends.
pub(super) fn enroll(
    cluster: &mut MetaHarness,
    id: u16,
    inherits: Option<Member>,
    disk: (StateDirectoryId, u64),
    op: u64,
) {
    let server = ServerId(id);
    let process = 1_000 + u32::try_from(cluster.link_last).expect("few links");
    let mut registration = cluster.registration(server, process);
    registration.inherits = inherits.map(|it| it.incarnation);
    let disk = DiskIdentity { directory_id: disk.0, generation: DiskGeneration(disk.1) };
    let end = Some(LogEnd { set: KeySet(0), epoch: Epoch(1), op: Op(op) });
    let sets = vec![StoredKeySetReport { set: KeySet(0), configuration: None, end }];
    cluster.sent.clear();
    cluster.start_with(server, process, ToMeta::RegisterWithSets { registration, disk, sets });
}

/// Restarts server `id` in place, with its data at generation 5.
pub(super) fn restart(cluster: &mut MetaHarness, id: u16) {
    let before = cluster.member(id);
    enroll(cluster, id, Some(before), (HERE, 5), 0);
}

/// A cluster of durable servers with new disks, whose key sets are open.
pub(super) fn durable_cluster(options: MetaOptions) -> MetaHarness {
    let mut cluster = MetaHarness::empty(MetaOptions { durable: true, ..options });
    for (server, _) in cluster.settings.servers.clone() {
        enroll(&mut cluster, server.0, None, (HERE, 1), 0);
    }
    cluster.until_open();
    cluster
}

/// Two durable servers that both hold the only key set. Their disks have generation 5.
pub(super) fn pair() -> MetaHarness {
    let mut cluster = durable_cluster(settings(2, 1, 2));
    for id in [1, 2] {
        cluster.send(id, ToMeta::DiskGeneration { generation: DiskGeneration(5) });
    }
    cluster
}

pub(super) fn is_registered(cluster: &MetaHarness, id: u16) -> bool {
    cluster.member(id).incarnation > Incarnation(0)
}

fn delays(cluster: &MetaHarness) -> Vec<RegistrationDelayReason> {
    let delay = |(_, message): &(_, ToServer)| match message {
        ToServer::Delayed(delay) => Some(*delay),
        _ => None,
    };
    cluster.sent.iter().filter_map(delay).collect()
}

#[test]
fn the_same_disk_location_proves_the_predecessor_dead() {
    let mut cluster = pair();
    restart(&mut cluster, 2);
    assert!(is_registered(&cluster, 2), "{:?}", cluster.sent);
    let (now, configuration) = (cluster.member(2), cluster.configuration(0));
    assert!(configuration.contains(now), "it stands for its predecessor: {configuration:?}");
}

#[test]
fn a_cloned_disk_waits_while_the_original_responds() {
    let mut cluster = pair();
    let original = cluster.member(1);
    let fake = cluster.servers.remove(&ServerId(1)).expect("it was started");
    enroll(&mut cluster, 1, Some(original), (ELSEWHERE, 5), 0);
    assert_eq!(delays(&cluster), [RegistrationDelayReason::Alive { member: original }]);
    // The original keeps serving, and the clone only waits.
    cluster.servers.insert(ServerId(1), fake);
    cluster.run(Span::from_millis(3_000));
    assert_eq!(cluster.member(1), original);
    assert!(cluster.configuration(0).contains(original));
    assert!(cluster.status().sets[0].open);
}

#[test]
fn a_cloned_disk_waits_while_the_original_may_hold_a_lease() {
    for (restarts, is_damaged) in [(false, false), (true, false), (false, true), (true, true)] {
        let mut cluster = pair();
        let original = cluster.configuration(0).primary;
        let (first, second) = (original.server.0, 3 - original.server.0);
        cluster.fake(second).serves = false;
        cluster.fake(first).up = false;
        cluster.until("the other leads", |it| it.configuration(0).primary.server.0 == second);
        if restarts {
            cluster.restart_meta();
        }
        enroll(&mut cluster, first, Some(original), (ELSEWHERE, 4), 0);
        cluster.run(Span::from_millis(3_000));
        assert!(!is_registered(&cluster, first), "two primaries would serve reads");
        if is_damaged {
            // The new primary cannot open until the copy has repaired it.
            cluster.send(second, ToMeta::RepairImpossible(KeySet(0)));
        } else {
            cluster.fake(second).serves = true;
        }
        cluster.until("the copy is let in", |it| is_registered(it, first));
    }
}

#[test]
fn a_moved_disk_is_admitted_once_the_old_process_times_out() {
    let mut cluster = pair();
    let members = [cluster.member(1), cluster.member(2)];
    set_up(&mut cluster, 1..=2, false);
    cluster.run(Span::from_millis(1_000));
    enroll(&mut cluster, 2, Some(members[1]), (ELSEWHERE, 5), 0);
    cluster.until("the moved disk is taken", |it| is_registered(it, 2));
    let moved = cluster.member(2);
    assert!(cluster.configuration(0).contains(moved), "no other server has its data");
}

#[test]
fn a_moved_disk_is_admitted_after_its_stalled_process_was_reinstated() {
    let mut cluster = durable_cluster(settings(1, 1, 1));
    let (original, epoch) = (cluster.member(1), cluster.configuration(0).epoch);
    cluster.fake(1).serves = false;
    cluster.until("it is reinstated", |it| it.configuration(0).epoch > epoch);
    cluster.fake(1).up = false;
    enroll(&mut cluster, 1, Some(original), (ELSEWHERE, 1), 0);
    cluster.until("the moved disk is admitted", |it| is_registered(it, 1));
}

#[test]
fn a_rolled_back_disk_does_not_count_and_waits_for_the_latest() {
    let mut cluster = pair();
    let members = [cluster.member(1), cluster.member(2)];
    set_up(&mut cluster, 1..=2, false);
    cluster.run(Span::from_millis(1_000));
    enroll(&mut cluster, 1, Some(members[0]), (ELSEWHERE, 4), 7);
    cluster.run(Span::from_millis(10_000));
    assert!(!is_registered(&cluster, 1), "it would serve stale data");
    let needed = MetaEvent::Delayed {
        server: ServerId(1),
        delay: RegistrationDelayReason::Needed { member: members[0] },
    };
    assert!(cluster.notes.contains(&needed), "{:?}", cluster.notes);
    // The server with the latest disk returns and becomes the primary. The older disk is resynced.
    enroll(&mut cluster, 2, Some(members[1]), (HERE, 5), 9);
    cluster.until("the honest copy serves", |it| it.status().sets[0].open);
    let leader = cluster.member(2);
    assert_eq!(cluster.configuration(0).primary, leader);
    cluster.until("the older disk may be copied to", |it| is_registered(it, 1));
    assert!(!cluster.notes.iter().any(|it| matches!(it, MetaEvent::Lost { .. })));
}

#[test]
fn the_restarted_member_with_the_longest_log_becomes_primary() {
    let mut cluster = pair();
    let members = [cluster.member(1), cluster.member(2)];
    assert_eq!(cluster.configuration(0).primary, members[0]);
    set_up(&mut cluster, 1..=2, false);
    enroll(&mut cluster, 1, Some(members[0]), (HERE, 5), 7);
    cluster.fake(1).serves = false;
    enroll(&mut cluster, 2, Some(members[1]), (HERE, 5), 9);
    cluster.until("both are back", |it| is_registered(it, 1) && is_registered(it, 2));
    let longest = cluster.member(2);
    assert_eq!(cluster.configuration(0).primary, longest);
    assert_eq!(cluster.configuration(0).copies(), 2);
}

#[test]
fn a_surviving_member_is_preferred_to_a_restarted_one() {
    let mut cluster = pair();
    let members = [cluster.member(1), cluster.member(2)];
    cluster.fake(1).up = false;
    enroll(&mut cluster, 1, Some(members[0]), (HERE, 5), 7);
    assert_eq!(cluster.configuration(0).primary, members[1]);
    let recovered = cluster.member(1);
    assert!(cluster.configuration(0).contains(recovered));
}

#[test]
fn an_empty_disk_does_not_replace_the_only_replica() {
    let mut cluster = durable_cluster(settings(1, 1, 1));
    let only = cluster.member(1);
    cluster.fake(1).up = false;
    enroll(&mut cluster, 1, None, (ELSEWHERE, 0), 0);
    cluster.run(Span::from_millis(5_000));
    assert!(!is_registered(&cluster, 1));
    // When an administrator fences the member, the wait ends, and the key set is lost.
    assert_eq!(cluster.ask(ClusterRequest::Fence { member: only }), ClusterAnswer::Fenced);
    cluster.until("the empty server is taken", |it| is_registered(it, 1));
    assert!(cluster.notes.iter().any(|it| matches!(it, MetaEvent::Lost { .. })));
}

#[test]
fn a_rolled_back_process_has_to_restart() {
    let mut cluster = pair();
    cluster.sent.clear();
    cluster.send(1, ToMeta::DiskGeneration { generation: DiskGeneration(4) });
    assert!(matches!(cluster.sent[..], [(_, ToServer::RegistrationRefused(_))]));
}

#[test]
fn an_outdated_metaserver_decides_nothing() {
    let mut cluster = pair();
    let mut older = MetaHarness::empty(cluster.settings.clone());
    older.disk = cluster.disk.clone();
    let dead = cluster.member(2);
    cluster.ask(ClusterRequest::FenceAlive { member: dead });
    cluster.until("server 2 is removed", |it| it.configuration(0).copies() == 1);
    older.servers = std::mem::take(&mut cluster.servers);
    older.restart_meta();
    older.run(Span::from_millis(2_000));
    assert!(older.notes.iter().any(|it| matches!(it, MetaEvent::Outdated { .. })));
    let status = older.ask(ClusterRequest::Status);
    assert_eq!(status, ClusterAnswer::Refused(ClusterRefusal::Outdated));
    let epochs = older.sent.iter().filter(|(_, it)| matches!(it, ToServer::Update(_))).count();
    assert_eq!(epochs, 0, "it says nothing of configurations");
}

#[test]
fn catch_up_completes_once_every_server_has_reported() {
    let mut cluster = pair();
    let mut older = MetaHarness::empty(cluster.settings.clone());
    older.disk = cluster.disk.clone();
    restart(&mut cluster, 2);
    cluster.until("server 2 is back", |it| is_registered(it, 2) && it.status().sets[0].open);
    let newest = cluster.configuration(0);
    older.servers = std::mem::take(&mut cluster.servers);
    older.restart_meta();
    older.fake(1).reports_state = true;
    let caught_up =
        |it: &MetaHarness| it.notes.iter().any(|it| matches!(it, MetaEvent::CaughtUp { .. }));
    older.run(Span::from_millis(5_000));
    assert!(!caught_up(&older), "server 2 may know more");
    let silent =
        |it: &MetaEvent| matches!(it, MetaEvent::StaysOutdated { gaps } if gaps.len() == 1);
    assert_eq!(older.notes.iter().filter(|it| silent(it)).count(), 1, "{:?}", older.notes);
    older.fake(2).reports_state = true;
    // The server is asked again on a new link.
    older.reconnect(2);
    let member = older.member(2);
    older.run(Span::from_millis(5_000));
    assert!(caught_up(&older), "{:?}", older.notes);
    let configuration = older.configuration(0);
    assert!(configuration.epoch.0 > JUMP && configuration.members().eq(newest.members()));
    older.until("it is served", |it| it.status().sets[0].open);
    older.restart_meta();
    assert_eq!(older.configuration(0), configuration, "all of it is durable");
    older.fake(1).up = false;
    older.fake(2).misses.insert(ServerId(1));
    older.until("a failure is one as ever", |it| it.configuration(0).primary == member);
}

#[test]
fn catch_up_uses_the_disks_of_restarting_servers() {
    let mut cluster = pair();
    let mut older = MetaHarness::empty(cluster.settings.clone());
    older.disk = cluster.disk.clone();
    restart(&mut cluster, 2);
    cluster.until("server 2 is back", |it| is_registered(it, 2) && it.status().sets[0].open);
    let newest = cluster.configuration(0);
    older.restart_meta();
    for (id, process) in [(1, 71), (2, 72)] {
        assert!(!is_proven_outdated(&older) || id == 2);
        let registration = Registration {
            cluster: Some(CLUSTER),
            inherits: Some(cluster.member(id).incarnation),
            ..older.registration(ServerId(id), process)
        };
        let end = Some(LogEnd { set: KeySet(0), epoch: Epoch(1), op: Op(0) });
        let sets =
            vec![StoredKeySetReport { set: KeySet(0), configuration: Some(newest.clone()), end }];
        let disk = DiskIdentity { directory_id: HERE, generation: DiskGeneration(6) };
        let message = ToMeta::RegisterWithSets { registration, disk, sets };
        older.start_with(ServerId(id), process, message);
        older.run(Span::from_millis(3_000));
        assert_eq!(is_registered(&older, 1), id == 2, "server 2 may know more");
    }
    older.until("it is served", |it| it.status().sets[0].open);
    assert!(older.configuration(0).epoch.0 > JUMP);
}

fn is_proven_outdated(cluster: &MetaHarness) -> bool {
    let proof =
        |it: &MetaEvent| matches!(it, MetaEvent::Outdated { .. } | MetaEvent::NeverIssued { .. });
    cluster.notes.iter().any(proof)
}

#[test]
fn an_incarnation_that_was_never_issued_proves_the_state_outdated() {
    let mut older = pair();
    let member = Member { server: ServerId(1), incarnation: Incarnation(99) };
    let link = older.connect(member);
    assert!(!is_proven_outdated(&older), "a greeting alone is a claim");
    let message = ToMeta::Heartbeat { sequence: 1, sets: Vec::new() };
    older.input(MetaInput::FromServer { link, message });
    assert!(is_proven_outdated(&older));
    let asked = |(it, message): &(_, ToServer)| {
        *it == link && matches!(message, ToServer::ReportState { .. })
    };
    assert!(older.sent.iter().any(asked), "it is asked for its state");
}

#[test]
fn fencing_a_responsive_member_is_refused() {
    let mut cluster = pair();
    let member = cluster.member(1);
    let refused = cluster.ask(ClusterRequest::Fence { member });
    assert_eq!(refused, ClusterAnswer::Refused(ClusterRefusal::Alive(member)));
    assert!(cluster.status().sets[0].open);
    assert_eq!(cluster.ask(ClusterRequest::FenceAlive { member }), ClusterAnswer::Fenced);
}
