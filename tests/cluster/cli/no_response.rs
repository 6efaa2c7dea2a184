//! Goal: a command without an answer reports this long before it gives up, and names the addresses
//! that it asked.
//! Method: the file of a cluster that was never started.

use std::process::Command;

use tandem_local::Plan;

use crate::cluster::harness::{BINARY, TestCluster};

#[test]
fn a_command_without_a_cluster_names_the_addresses_that_it_asked() {
    let made = TestCluster::create(&Plan::default());
    let config = made.cluster.config();
    let mut command = Command::new(BINARY);
    command.arg("--config").arg(config.path()).args(["get", "key", "--timeout", "3s"]);
    let output = command.output().expect("the command runs");
    let said = String::from_utf8(output.stderr).expect("text");
    let lines: Vec<&str> = said.lines().collect();
    let [first, given_up, ..] = lines[..] else { panic!("{said}") };
    assert!(first.starts_with("tandem: no response yet from "), "{said}");
    let servers = config.servers().iter().flat_map(|it| it.advertise.first());
    for address in servers.chain([&config.meta().client_advertise]) {
        assert!(first.contains(&address.to_string()), "{address}: {said}");
    }
    assert!(given_up.contains("no effect: timed out"), "{said}");
    assert_eq!(output.status.code(), Some(3), "{said}");
}
