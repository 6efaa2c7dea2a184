//! Goal: a server can join without being in the file, and stays out while an administrator excludes
//! it.
//! Method: fake servers, with a restart of the metaserver after each step.

use super::targets::{is_settled, share};
use super::*;

const NEW: ServerId = ServerId(7);

/// The number of listed servers and the new server's replica count, once all moves have completed.
fn settled(cluster: &mut MetaHarness) -> (usize, usize) {
    cluster.restart_meta();
    cluster.run(Span::from_millis(20_000));
    assert!(is_settled(cluster));
    (cluster.status().servers.len(), share(cluster, NEW.0).1)
}

fn joined() -> MetaHarness {
    let mut cluster = MetaHarness::initialized(settings(3, 8, 2));
    cluster.start(NEW);
    assert_eq!(settled(&mut cluster), (4, 4));
    cluster
}

#[test]
fn only_an_empty_server_is_removed_and_it_may_join_again() {
    let mut cluster = joined();
    let holds = ClusterAnswer::Refused(ClusterRefusal::Holds { server: NEW, sets: 4 });
    assert_eq!(cluster.set_membership(7, Membership::Removed), holds);
    cluster.ask(ClusterRequest::Drain { server: NEW, drained: true });
    assert_eq!(settled(&mut cluster), (4, 0));
    cluster.set_membership(7, Membership::Removed);
    assert_eq!(settled(&mut cluster), (3, 0));
    cluster.start(NEW);
    assert_eq!(settled(&mut cluster), (4, 4));
}

#[test]
fn a_forbidden_server_holds_no_replicas_until_it_is_allowed() {
    let mut cluster = joined();
    cluster.set_membership(7, Membership::Forbidden);
    assert_eq!(settled(&mut cluster), (3, 0));
    cluster.set_membership(7, Membership::Joined);
    assert_eq!(settled(&mut cluster), (4, 4));
    cluster.set_membership(1, Membership::Forbidden);
    cluster.set_membership(2, Membership::Forbidden);
    let needed = ClusterAnswer::Refused(ClusterRefusal::Needed(NEW));
    assert_eq!(cluster.set_membership(7, Membership::Forbidden), needed);
}

#[test]
fn a_server_that_the_file_has_listed_and_dropped_stays_out() {
    let mut cluster = joined();
    cluster.read_file(cluster.file(&[1, 2, 3, 7]));
    cluster.read_file(cluster.file(&[1, 2, 3]));
    assert_eq!(settled(&mut cluster), (3, 0));
    cluster.start(NEW);
    assert_eq!(cluster.status().servers.len(), 3);
}
