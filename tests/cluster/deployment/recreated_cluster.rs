//! Clients that outlive their cluster.
//!
//! Goal: a running client fails with an explanation, and its watch position is not mistaken for a
//! position in the new cluster.
//! Method: kill a cluster, and create it again with the same addresses and certificates.

use tandem::client::{Error, RestartReason, WatchEvent, WatchFrom, block_on};
use tandem_local::ClusterSpec;

use crate::cluster::harness::{TestCluster, served};

#[test]
fn a_client_of_a_recreated_cluster_stops_and_its_position_restarts() {
    let (mut cluster, old) =
        TestCluster::start_with_client(&ClusterSpec { key_sets: 2, ..ClusterSpec::default() });
    let mut watch = old.session().watch("", WatchFrom::Now);
    served(watch.ready());

    cluster.kill_all().expect("the processes run");
    let config = cluster.config();
    let states = config.servers().iter().map(|it| &it.state).chain([&config.meta().state]);
    states.for_each(|state| std::fs::remove_dir_all(state).expect("it exists"));
    let new = cluster.start_until_healthy();
    // A watch makes the new cluster retain changes, so the old position would look valid.
    served(new.session().watch_position());
    served(new.session().put("new", "1"));

    let ended = block_on(watch.next());
    assert!(matches!(ended, Err(Error::Closed { .. })), "{ended:?}");
    let reason = block_on(old.stopped());
    assert!(reason.contains("re-created"), "{reason}");

    let position = watch.position().to_string().parse().expect("a position");
    let mut resumed = new.session().watch("", WatchFrom::Position(position));
    assert_eq!(block_on(resumed.next()), Ok(WatchEvent::Restarted));
    assert_eq!(resumed.restart_reason(), Some(RestartReason::OtherCluster));
}
