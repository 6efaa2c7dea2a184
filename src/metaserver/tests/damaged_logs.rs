//! Goal: a replica that may lack writes never displaces one that has them (rule 75), and a server
//! that keeps crashing waits for its primary roles (rule 9).
//! Method: two durable servers crash, and register with intact or damaged disks.

use super::disks::{HERE, durable_cluster, restart};
use super::*;
use crate::CRASH_BACKOFF;

/// Longer than every timeout of a failover.
const LONG: Span = Span::from_millis(20_000);

fn restart_after_loss(cluster: &mut MetaHarness, member: Member) {
    let inherits = Some(member.incarnation);
    let registration = Registration { inherits, ..cluster.registration(member.server, 77) };
    let disk = DiskIdentity { directory_id: HERE, generation: DiskGeneration(5) };
    let (sets, lost) = (Vec::new(), vec![KeySet(0)]);
    let message = ToMeta::RegisterAfterLoss { registration, disk, sets, lost };
    cluster.start_with(member.server, 77, message);
}

fn crash(cluster: &mut MetaHarness, member: Member) {
    let (server, process) = (member.server, cluster.process(member.server.0));
    cluster.fake(server.0).up = false;
    cluster.input(MetaInput::ProcessExited { server, process });
}

/// Two durable servers whose exits the metaserver sees.
fn spawned_pair(key_sets: u16, copies: u16) -> MetaHarness {
    let mut options = MetaOptions { crash_backoff: CRASH_BACKOFF, ..settings(2, key_sets, copies) };
    options.servers.iter_mut().for_each(|it| it.1 = true);
    durable_cluster(options)
}

#[test]
fn a_damaged_replica_waits_for_the_intact_one() {
    let mut cluster = spawned_pair(1, 2);
    let before = cluster.configuration(0);
    let (damaged, intact) = (before.primary, before.secondaries[0]);
    crash(&mut cluster, intact);
    crash(&mut cluster, damaged);
    restart_after_loss(&mut cluster, damaged);
    cluster.run(LONG);
    assert_eq!(cluster.configuration(0), before);
    restart(&mut cluster, intact.server.0);
    cluster.until("the key set is open", |it| it.status().sets[0].open);
    assert_eq!(cluster.configuration(0).primary.server, intact.server);
}

#[test]
fn only_the_damaged_key_sets_of_a_server_are_lost() {
    let mut cluster = spawned_pair(4, 1);
    let damaged = cluster.configuration(0).primary;
    restart_after_loss(&mut cluster, damaged);
    cluster.run(LONG);
    let status = cluster.status();
    assert_eq!(status.sets[0].state, SetState::Lost);
    assert!(status.sets[1..].iter().all(|it| it.open), "{status:?}");
}

#[test]
fn an_incomplete_secondary_does_not_displace_a_primary_that_may_return() {
    for is_proven_dead in [false, true] {
        let mut cluster = spawned_pair(1, 2);
        let before = cluster.configuration(0);
        cluster.fake(before.secondaries[0].server.0).has_copy = false;
        cluster.fake(before.primary.server.0).up = false;
        if is_proven_dead {
            crash(&mut cluster, before.primary);
        }
        cluster.run(LONG);
        assert_eq!(cluster.configuration(0), before);
    }
}

#[test]
fn a_primary_without_a_role_does_not_displace_a_secondary_that_may_return() {
    let mut cluster = spawned_pair(1, 2);
    let before = cluster.configuration(0);
    let (primary, secondary) = (before.primary.server.0, before.secondaries[0]);
    cluster.fake(primary).serves = false;
    crash(&mut cluster, secondary);
    cluster.run(LONG);
    let after = cluster.configuration(0);
    assert!(after.epoch > before.epoch && after.contains(secondary), "{after:?}");
}

#[test]
fn a_server_that_keeps_crashing_waits_for_its_primary_roles() {
    let mut cluster = spawned_pair(1, 2);
    let preferred = cluster.configuration(0).primary.server;
    let is_primary = |it: &mut MetaHarness| {
        it.configuration(0).primary.server == preferred && it.status().sets[0].open
    };
    for backoff in [Span::ZERO, CRASH_BACKOFF, CRASH_BACKOFF.scaled(2, 1)] {
        restart(&mut cluster, preferred.0);
        let restarted = cluster.now;
        cluster.until("the handover", is_primary);
        let waited = cluster.now.since(restarted);
        assert!((backoff..backoff + CRASH_BACKOFF).contains(&waited), "{waited:?}");
    }
    restart(&mut cluster, preferred.0);
    let (restarted, other) = (cluster.now, cluster.configuration(0).primary.server);
    cluster.fake(other.0).up = false;
    cluster.until("the failover", is_primary);
    assert!(cluster.now.since(restarted) < CRASH_BACKOFF, "a failover is not delayed");
}
