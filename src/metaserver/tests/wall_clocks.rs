//! Goal: after a restart of all processes, no single wall clock moves the TTL clock forward, and
//! the skew is reported (rule 78).
//! Method: three durable fake servers on their own hosts return in order, with chosen skews.

use std::net::Ipv4Addr;

use tandem_protocol::message::ClockOwner;

use super::disks::is_registered;
use super::*;

const FAST: i64 = 600_000;

fn start(cluster: &mut MetaHarness, id: u16, host: u32, skew_ms: i64) {
    let (server, process) = (ServerId(id), u32::try_from(cluster.link_last).expect("few links"));
    let mut registration = cluster.registration(server, process);
    registration.workers[0].set_ip(Ipv4Addr::from_bits(host).into());
    registration.inherits = cluster.meta.registered(server).map(|(member, _)| member.incarnation);
    let message =
        ToMeta::RegisterWithSets { registration, disk: DiskIdentity::default(), sets: Vec::new() };
    cluster.start_reporting(server, process, skew_ms, message);
}

/// Only the metaserver runs again, with its own skew. Server N was on the host `hosts[N - 1]`.
fn after_power_loss(hosts: [u32; 3], skew_ms: i64) -> MetaHarness {
    let mut cluster = MetaHarness::empty(MetaOptions { durable: true, ..settings(3, 1, 2) });
    (1..).zip(hosts).for_each(|(id, host)| start(&mut cluster, id, host, 0));
    cluster.until_open();
    cluster.servers.clear();
    cluster.restart_meta();
    let ahead_ms = cluster.settings.wall_ahead_ms.saturating_add_signed(skew_ms);
    cluster.input(MetaInput::WallClock { ahead_ms });
    cluster.run(Span::from_millis(3_000));
    cluster
}

/// Waits for the first reading of the TTL clock that is sent, and returns its error in seconds.
fn ttl_clock_error(cluster: &mut MetaHarness) -> i64 {
    let reading = |cluster: &mut MetaHarness| {
        cluster.sent.iter().find_map(|(_, message)| match message {
            ToServer::Clock { now, .. } => Some(now.0),
            _ => None,
        })
    };
    cluster.until("a server is sent the clock", |it| reading(it).is_some());
    let reading = reading(cluster).expect("it was sent");
    (reading.cast_signed() - cluster.settings.unix_ms(cluster.now).cast_signed()) / 1_000
}

#[test]
fn one_wrong_host_is_outvoted_even_if_it_has_the_metaserver_and_starts_first() {
    for (skew_ms, metaserver_skew_ms) in [(FAST, 0), (FAST, FAST), (-FAST, 0), (-FAST, -FAST)] {
        let mut cluster = after_power_loss([1, 2, 3], metaserver_skew_ms);
        for (id, skew_ms) in [(1, skew_ms), (2, 0)] {
            start(&mut cluster, id, id.into(), skew_ms);
            cluster.run(Span::from_millis(3_000));
            assert!(!is_registered(&cluster, 1), "no two hosts agree");
        }
        start(&mut cluster, 3, 3, 0);
        assert!(is_registered(&cluster, 1));
        assert_eq!(ttl_clock_error(&mut cluster), 0);

        let skews = cluster.meta.overview(cluster.now).clock_skews;
        assert_eq!(
            Vec::from_iter(skews.iter().map(|it| it.ahead_ms)),
            [skew_ms, 0, 0, metaserver_skew_ms]
        );
        assert_eq!(skews[0].owner, ClockOwner::Server(ServerId(1)));
        assert!(cluster.notes.contains(&MetaEvent::ClockSkewed { skew: skews[0] }) || skew_ms < 0);
    }
}

#[test]
fn of_two_clocks_the_earlier_one_wins_after_the_wait() {
    for (skew_ms, metaserver_skew_ms) in [(FAST, 0), (0, FAST)] {
        let mut cluster = after_power_loss([1, 2, 3], metaserver_skew_ms);
        start(&mut cluster, 1, 1, skew_ms);
        assert_eq!(ttl_clock_error(&mut cluster), 0);
    }
}

#[test]
fn two_servers_on_one_host_are_one_clock() {
    let mut cluster = after_power_loss([1, 1, 2], FAST);
    start(&mut cluster, 1, 1, FAST);
    start(&mut cluster, 2, 1, FAST);
    start(&mut cluster, 3, 2, 0);
    assert_eq!(ttl_clock_error(&mut cluster), 0);
}

#[test]
fn nothing_waits_if_two_hosts_agree_or_there_is_only_one() {
    let mut cluster = after_power_loss([1, 2, 3], 0);
    start(&mut cluster, 1, 1, 0);
    start(&mut cluster, 2, 2, 500);
    assert!(is_registered(&cluster, 1));
    let mut cluster = after_power_loss([1, 1, 1], 0);
    start(&mut cluster, 1, 1, 0);
    assert!(is_registered(&cluster, 1));
}
