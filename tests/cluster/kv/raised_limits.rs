//! Raising a limit with a rolling restart.
//!
//! Goal: while any server would reject a value, all servers reject it immediately and with no
//! effect, and no key set loses a replica. The new limit takes effect once the last server has it.
//! Method: change the file, and restart the servers one at a time. Before each restart, write with
//! a client that uses the new limit.

use std::process::Output;

use tandem_local::{CLIENT, ClusterSpec, Role};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{RECOVERY_TIMEOUT, TestCluster, client, until_healthy};

const BYTES: usize = 2_000_000;

#[test]
fn a_raised_limit_takes_effect_once_every_server_has_it() {
    let plan = ClusterSpec { spawn: false, key_sets: 4, ..ClusterSpec::default() };
    let mut cluster = TestCluster::start(&plan);
    let client = client(&cluster);
    until_healthy(&client);
    let path = cluster.config().path().to_path_buf();
    let text = std::fs::read_to_string(&path).expect("it exists");
    let raised = format!("{text}\n[limits]\nvalue_bytes_max = \"3MiB\"\n");
    std::fs::write(&path, raised).expect("the directory is writable");
    let value = cluster.directory().join("value");
    std::fs::write(&value, vec![b'x'; BYTES]).expect("the directory is writable");
    let put = |cluster: &TestCluster, key: u32| -> Output {
        let mut command = cluster.client(CLIENT);
        command.args(["put", &key.to_string(), "--file"]).arg(&value);
        command.output().expect("the binary runs")
    };
    for server in (1..=3).map(ServerId) {
        // Keys of every key set, with primaries on restarted and on other servers.
        for key in 0..12 {
            let Output { status, stderr, .. } = put(&cluster, key);
            let printed = String::from_utf8_lossy(&stderr);
            assert_eq!(status.code(), Some(5), "before {server}: {printed}");
            assert!(printed.contains("too large"), "{printed}");
        }
        cluster.terminate(Role::Server(server), RECOVERY_TIMEOUT).expect("the process exits");
        cluster.start_server(server).expect("the binary starts");
        until_healthy(&client);
    }
    for key in 0..12 {
        let stored = put(&cluster, key);
        assert!(stored.status.success(), "{stored:?}");
    }
    until_healthy(&client);
}
