//! Goal: a restarted server is sent the TTL clock before it is registered, as long as the
//! metaserver or any server kept running (rule 30).
//! Method: two durable fake servers, whose clock is far from the metaserver's wall clock.

use tandem_protocol::types::Expiry;

use super::disks::{is_registered, pair, restart};
use super::*;

const ORIGIN: Incarnation = Incarnation(1);

fn true_time(cluster: &MetaHarness) -> Expiry {
    Expiry(5_000_000 + cluster.now.0 / 1_000_000)
}

fn report(cluster: &mut MetaHarness, server: u16) {
    cluster.send(server, ToMeta::Clock { now: true_time(cluster), origin: ORIGIN });
}

/// The last reading that `server` was sent, ahead of `Registered` if that was sent too.
fn relayed(cluster: &mut MetaHarness, server: u16) -> Option<Expiry> {
    let link = cluster.fake(server).link;
    let sent = cluster.sent.iter().filter(|it| it.0 == link).map(|it| &it.1);
    let before = sent.take_while(|it| !matches!(it, ToServer::Registered { .. }));
    before
        .filter_map(|it| if let ToServer::Clock { now, .. } = it { Some(*now) } else { None })
        .last()
}

#[test]
fn the_clock_outlives_all_servers() {
    let mut cluster = pair();
    report(&mut cluster, 1);
    cluster.run(Span::from_millis(3_000));
    for server in [1, 2, 1] {
        restart(&mut cluster, server);
        assert!(is_registered(&cluster, server));
        assert_eq!(relayed(&mut cluster, server), Some(true_time(&cluster)));
    }
}

#[test]
fn a_restarted_metaserver_waits_for_a_survivor_that_reconnects_late() {
    let mut cluster = pair();
    cluster.fake(1).up = false;
    cluster.restart_meta();
    restart(&mut cluster, 2);
    cluster.run(Span::from_millis(2_000));
    assert!(!is_registered(&cluster, 2));
    cluster.reconnect(1);
    report(&mut cluster, 1);
    assert!(is_registered(&cluster, 2));
    assert_eq!(relayed(&mut cluster, 2), Some(true_time(&cluster)));
}

#[test]
fn the_wait_ends_without_a_report() {
    // Server 1 sends no report, or is down.
    for (is_up, wait_ms) in [(true, 650), (false, 2_650)] {
        let mut cluster = pair();
        cluster.fake(1).up = is_up;
        cluster.restart_meta();
        restart(&mut cluster, 2);
        cluster.run(Span::from_millis(wait_ms));
        assert!(is_registered(&cluster, 2), "after {wait_ms} ms");
    }
}

#[test]
fn nothing_waits_when_all_servers_have_restarted() {
    let mut cluster = pair();
    cluster.servers.values_mut().for_each(|it| it.up = false);
    cluster.restart_meta();
    restart(&mut cluster, 1);
    restart(&mut cluster, 2);
    assert!(is_registered(&cluster, 1) && is_registered(&cluster, 2));
    assert_eq!(relayed(&mut cluster, 2), None, "the metaserver's wall clock is never used");
}

#[test]
fn an_older_origin_wins_and_is_sent_to_all() {
    let mut cluster = pair();
    let wrong = ToMeta::Clock { now: Expiry(99_000_000), origin: Incarnation(2) };
    cluster.send(2, wrong.clone());
    report(&mut cluster, 1);
    assert_eq!(relayed(&mut cluster, 2), Some(true_time(&cluster)));
    cluster.send(2, wrong);
    assert_eq!(relayed(&mut cluster, 2), Some(true_time(&cluster)));
}

#[test]
fn a_late_report_does_not_set_the_clock_back() {
    let mut cluster = pair();
    report(&mut cluster, 1);
    let now = true_time(&cluster);
    cluster.run(Span::from_millis(3_000));
    cluster.send(1, ToMeta::Clock { now, origin: ORIGIN });
    assert_eq!(relayed(&mut cluster, 1), Some(true_time(&cluster)));
}
