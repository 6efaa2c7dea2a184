//! Goal: planned work shows no key set as unavailable, and every outage does.
//! Method: read the overview after each step of a drain, a metaserver restart, a handover whose new
//! primary never opens, and a failure.

use super::targets::{is_settled, share};
use super::*;

/// The key sets that the overview shows as unavailable.
fn unavailable(cluster: &MetaHarness) -> Vec<KeySet> {
    let overview = cluster.meta.overview(cluster.now);
    let sets = overview.status.sets.iter().filter(|it| {
        it.state != SetState::Available || !(it.open || overview.paused_sets.contains(&it.set))
    });
    sets.map(|it| it.set).collect()
}

#[test]
fn a_drain_and_a_metaserver_restart_are_no_outage() {
    let mut cluster = MetaHarness::initialized(settings(3, 12, 2));
    cluster.ask(drain(3, true));
    let mut paused = 0;
    for step in 0..200 {
        if step == 100 {
            cluster.restart_meta();
            assert_eq!(unavailable(&cluster), []);
        }
        cluster.step();
        assert_eq!(unavailable(&cluster), [], "step {step}");
        paused += cluster.meta.overview(cluster.now).paused_sets.len();
    }
    assert!(paused > 0 && share(&mut cluster, 3).1 == 0 && is_settled(&mut cluster));
}

#[test]
fn a_stuck_handover_is_an_outage() {
    let mut cluster = MetaHarness::initialized(settings(2, 1, 2));
    cluster.ask(ClusterRequest::ChoosePrimary { set: KeySet(0), server: ServerId(2) });
    cluster.fake(2).serves = false;
    cluster.until("the handover", |it| it.configuration(0).primary.server == ServerId(2));
    cluster.fake(1).serves = false;
    assert_eq!(unavailable(&cluster), []);
    cluster.run(Span::from_millis(2_000));
    assert_eq!(unavailable(&cluster), [KeySet(0)]);
}

#[test]
fn a_failure_is_an_outage_at_once() {
    let mut cluster = MetaHarness::initialized(settings(2, 1, 2));
    cluster.kill(1);
    assert_eq!(unavailable(&cluster), [KeySet(0)]);
}

#[test]
fn a_new_key_set_is_unavailable_until_it_opens() {
    let mut cluster = MetaHarness::empty(settings(1, 1, 1));
    cluster.start(ServerId(1));
    assert_eq!(cluster.configuration(0).copies(), 1);
    assert_eq!(unavailable(&cluster), [KeySet(0)]);
}
