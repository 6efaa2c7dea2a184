//! Goal: a nearly full server is added to no target, and a full server receives no copy, until it
//! reports free space; the status shows how full each server is.
//! Method: an empty server is nearly full while a member stays down; a full server restarts.

use super::*;

fn space(level: SpaceLevel) -> SpaceUsage {
    SpaceUsage { level, capacity: 1_000, ..SpaceUsage::default() }
}

fn report_level(cluster: &mut MetaHarness, server: u16, level: SpaceLevel) {
    cluster.send(server, ToMeta::Space(space(level)));
}

#[test]
fn nothing_new_is_placed_on_a_server_that_is_nearly_full() {
    let mut cluster = MetaHarness::empty(settings(3, 4, 2));
    cluster.start(ServerId(1));
    cluster.start(ServerId(2));
    cluster.until("born on two servers", |it| it.status().sets[0].configuration.is_some());
    cluster.start(ServerId(3));
    report_level(&mut cluster, 3, SpaceLevel::High);
    cluster.until_open();
    cluster.kill(2);
    cluster.run(Span::from_millis(20_000));
    for set in 0..4 {
        assert!(!cluster.configuration(set).contains(cluster.member(3)), "it is nearly full");
    }
    report_level(&mut cluster, 3, SpaceLevel::Soft);
    cluster.until("the third server has joined", MetaHarness::is_redundant);
}

#[test]
fn a_full_server_receives_no_copies_until_it_has_space() {
    let mut cluster = MetaHarness::initialized(settings(2, 4, 2));
    cluster.kill(1);
    cluster.run(Span::from_millis(500));
    // Copy commands are ignored until the server has reported its space.
    cluster.fake(2).obeys = false;
    cluster.start(ServerId(1));
    report_level(&mut cluster, 1, SpaceLevel::Hard);
    cluster.run(Span::from_millis(100));
    cluster.fake(2).obeys = true;
    cluster.run(Span::from_millis(5_000));
    assert!(!cluster.is_redundant(), "it is full");
    report_level(&mut cluster, 1, SpaceLevel::High);
    cluster.until("what is placed on it comes back", MetaHarness::is_redundant);
}

#[test]
fn the_latest_space_report_counts() {
    let mut cluster = MetaHarness::initialized(settings(2, 1, 2));
    assert_eq!(cluster.ask(ClusterRequest::Space), ClusterAnswer::Space(Vec::new()));
    for level in [SpaceLevel::Hard, SpaceLevel::Ok] {
        report_level(&mut cluster, 2, level);
        let expected = vec![(ServerId(2), space(level))];
        assert_eq!(cluster.ask(ClusterRequest::Space), ClusterAnswer::Space(expected));
    }
}
