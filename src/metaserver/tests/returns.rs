//! Goal: a durable server that returns after `replace_after` gets back the replicas that it still
//! has, unless it keeps failing (rule 80).
//! Method: the secondary of the only key set fails, and server 3 replaces it.

use super::disks::{HERE, durable_cluster, enroll, restart};
use super::sizes::holders;
use super::*;

const SECOND: Span = Span::from_millis(1_000);

/// Server 2 stays down until server 3 has its place in the target.
fn fail(cluster: &mut MetaHarness) {
    cluster.fake(1).misses.insert(ServerId(2));
    cluster.disconnect(2);
    cluster.run(cluster.settings.replace_after + SECOND.scaled(2, 1));
    cluster.fake(1).misses.clear();
}

fn replaced(is_finished: bool) -> MetaHarness {
    let mut cluster = durable_cluster(settings(3, 1, 2));
    cluster.fake(1).stalled_learners.extend((!is_finished).then_some(ServerId(3)));
    fail(&mut cluster);
    assert_eq!(holders(&mut cluster, 0), if is_finished { vec![1, 3] } else { vec![1] });
    cluster
}

#[test]
fn a_server_that_returns_with_its_data_displaces_its_replacement() {
    for is_finished in [false, true] {
        let mut cluster = replaced(is_finished);
        restart(&mut cluster, 2);
        cluster.run(SECOND.scaled(3, 1));
        assert_eq!(holders(&mut cluster, 0), [1, 2], "finished: {is_finished}");
    }
}

#[test]
fn a_server_gets_back_a_replica_that_an_administrator_has_placed_there() {
    let mut cluster = durable_cluster(settings(3, 1, 2));
    for (from, to) in [(2, 3), (3, 2)] {
        cluster.ask(super::balance::move_first(from, to));
        cluster.until("the move", |it| holders(it, 0) == [1, to]);
    }
    fail(&mut cluster);
    assert_eq!(holders(&mut cluster, 0), [1, 3]);
    restart(&mut cluster, 2);
    cluster.until("the return", |it| holders(it, 0) == [1, 2]);
}

#[test]
fn a_server_that_returns_without_its_data_does_not() {
    let mut cluster = replaced(true);
    enroll(&mut cluster, 2, None, (HERE, 5), 0);
    cluster.run(SECOND.scaled(3, 1));
    assert_eq!(holders(&mut cluster, 0), [1, 3]);
}

#[test]
fn a_server_that_fails_again_stays_replaced() {
    let mut cluster = replaced(true);
    restart(&mut cluster, 2);
    cluster.until("the return", |it| holders(it, 0) == [1, 2]);
    fail(&mut cluster);
    restart(&mut cluster, 2);
    cluster.run(SECOND.scaled(3, 1));
    assert_eq!(holders(&mut cluster, 0), [1, 3]);
}
