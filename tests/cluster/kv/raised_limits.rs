//! A limit that is raised while the cluster runs, server by server.
//!
//! Goal: while any server would refuse a value, all refuse it, at once and with a definite answer.
//! Every key set keeps its copies. The new limit applies to the cluster once the last server has
//! it.
//! Method: the file is changed, and the servers are restarted one after the other. Before each
//! restart a client that knows the new limit writes.

use std::process::Output;

use tandem_local::{CLIENT, Plan, Role};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{TestCluster, WHOLE, client, until_whole};

const BYTES: usize = 2_000_000;

#[test]
fn a_raised_limit_counts_once_every_server_has_it() {
    let plan = Plan { spawn: false, durable: true, key_sets: 4, ..Plan::default() };
    let mut made = TestCluster::start(&plan);
    let client = client(&made);
    until_whole(&client);
    let path = made.cluster.config().path().to_path_buf();
    let text = std::fs::read_to_string(&path).expect("it is there");
    let raised = format!("{text}\n[limits]\nvalue_bytes_max = \"3MiB\"\n");
    std::fs::write(&path, raised).expect("the folder is ours");
    let value = made.folder.join("value");
    std::fs::write(&value, vec![b'x'; BYTES]).expect("the folder is ours");
    let put = |made: &TestCluster, key: u32| -> Output {
        let mut command = made.cluster.client(CLIENT);
        command.args(["put", &key.to_string(), "--file"]).arg(&value);
        command.output().expect("the binary runs")
    };
    for server in (1..=3).map(ServerId) {
        // Keys of every key set, with primaries on restarted and on other servers.
        for key in 0..12 {
            let Output { status, stderr, .. } = put(&made, key);
            let said = String::from_utf8_lossy(&stderr);
            assert_eq!(status.code(), Some(5), "before {server}: {said}");
            assert!(said.contains("too large"), "{said}");
        }
        made.cluster.terminate(Role::Server(server), WHOLE).expect("it ends");
        made.cluster.start_server(server).expect("the binary starts");
        until_whole(&client);
    }
    for key in 0..12 {
        let stored = put(&made, key);
        assert!(stored.status.success(), "{stored:?}");
    }
    until_whole(&client);
}
