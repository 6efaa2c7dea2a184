//! `tandem elect`.
//!
//! Goal: candidates with the same value are not both elected, and listeners see every vacancy.
//! Method: two candidates and two listeners; the leader's key is deleted, then a leader resigns.

use rustix::process::Signal;
use tandem_local::CLIENT;

use crate::cluster::harness::background::Background;
use crate::cluster::harness::{TestCluster, one_server, served};

#[test]
fn equal_candidates_are_elected_one_at_a_time_and_vacancies_are_reported() {
    let (cluster, client) = TestCluster::start_with_client(&one_server(16));
    let elect = |arguments: &[&str]| {
        Background::start(cluster.client(CLIENT).args(["elect", "leader"]).args(arguments))
    };
    let mut listener = elect(&["--listen"]);
    listener.stderr.until("has no leader yet");
    let mut first = elect(&["primary", "--ttl", "5s"]);
    first.stdout.until("primary\n");
    let mut json = elect(&["--listen", "-o", "json"]);
    json.stdout.until("{\"elected\":\"primary\"}\n");
    let mut second = elect(&["primary", "--ttl", "10m"]);
    second.stderr.until("waiting");

    served(client.session().delete("leader"));
    second.stdout.until("primary\n");
    assert_eq!(first.exit_code(), Some(5));
    assert!(served(client.session().get("leader")).item.is_some());
    second.signal(Signal::TERM);
    assert_eq!(second.exit_code(), Some(0));

    assert_eq!(listener.stdout.until("primary\n\nprimary\n\n"), "");
    let rest = "{\"elected\":null}\n{\"elected\":\"primary\"}\n{\"elected\":null}\n";
    assert_eq!(json.stdout.until(rest), "");
}
