//! Clients that outlive their cluster.
//!
//! Goal: a running client stops and says why, and its watch position is not taken for a position of
//! the new cluster.
//! Method: a cluster is killed and created again at the same addresses, with the same certificates.

use tandem::client::{Error, RestartReason, WatchEvent, WatchFrom, block_on};
use tandem_local::Plan;

use crate::cluster::harness::{TestCluster, client, until_whole};

#[test]
fn a_client_of_a_recreated_cluster_stops_and_its_position_restarts() {
    let mut made = TestCluster::start(&Plan { key_sets: 2, ..Plan::default() });
    let old = client(&made);
    until_whole(&old);
    let mut watch = old.session().watch("", WatchFrom::Now);
    block_on(watch.ready()).expect("the cluster serves");

    made.cluster.kill_all().expect("they run");
    let config = made.cluster.config();
    let states = config.servers().iter().map(|it| &it.state).chain([&config.meta().state]);
    states.for_each(|state| std::fs::remove_dir_all(state).expect("it exists"));
    made.cluster.start_all().expect("they start");
    let new = client(&made);
    until_whole(&new);
    // With a watch the new cluster keeps changes, so the old position would look valid.
    block_on(new.session().watch_position()).expect("the cluster serves");
    block_on(new.session().put("new", "1")).expect("the cluster serves");

    let ended = block_on(watch.next());
    assert!(matches!(ended, Err(Error::Closed { .. })), "{ended:?}");
    let reason = block_on(old.stopped());
    assert!(reason.contains("re-created"), "{reason}");

    let position = watch.position().to_string().parse().expect("a position");
    let mut resumed = new.session().watch("", WatchFrom::Position(position));
    assert_eq!(block_on(resumed.next()), Ok(WatchEvent::Restarted));
    assert_eq!(resumed.restart_reason(), Some(RestartReason::OtherCluster));
}
