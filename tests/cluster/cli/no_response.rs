//! Goal: a command that gets no response warns long before its timeout, and names the addresses
//! that it tried.
//! Method: use the configuration of a cluster that was never started.

use std::process::Command;

use tandem_local::ClusterSpec;

use crate::cluster::harness::{BINARY, Finished, TestCluster};

#[test]
fn a_command_without_a_cluster_names_the_addresses_that_it_tried() {
    let cluster = TestCluster::create(&ClusterSpec::default());
    let config = cluster.config();
    let mut command = Command::new(BINARY);
    command.arg("--config").arg(config.path()).args(["get", "key", "--timeout", "3s"]);
    let printed = Finished::run(&mut command).assert_code(3).stderr;
    let lines: Vec<&str> = printed.lines().collect();
    let [first, given_up, ..] = lines[..] else { panic!("{printed}") };
    assert!(first.starts_with("tandem: no response yet from "), "{printed}");
    let servers = config.servers().iter().flat_map(|it| it.advertise.first());
    for address in servers.chain([&config.meta().client_advertise]) {
        assert!(first.contains(&address.to_string()), "{address}: {printed}");
    }
    assert!(given_up.contains("no effect: timed out"), "{printed}");
}
