//! Raising a limit with a rolling restart.
//!
//! Goal: while any server would reject a value, all servers reject it immediately and with no
//! effect, and no key set loses a replica. The new limit takes effect once the last server has it.
//! Method: change the file, and restart the servers one at a time. Before each restart, write with
//! a client that uses the new limit.

use tandem_local::{CLIENT, ClusterSpec, Role};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{RECOVERY_TIMEOUT, TestCluster, path_text, until_healthy};

const BYTES: usize = 2_000_000;

#[test]
fn a_raised_limit_takes_effect_once_every_server_has_it() {
    let plan = ClusterSpec { spawn: false, key_sets: 4, ..ClusterSpec::default() };
    let (mut cluster, client) = TestCluster::start_with_client(&plan);
    cluster.append_config("[limits]\nvalue_bytes_max = \"3MiB\"");
    let value = cluster.directory().join("value");
    std::fs::write(&value, vec![b'x'; BYTES]).expect("the directory is writable");
    let put = |cluster: &TestCluster, key: u32| {
        cluster.run(CLIENT, &["put", &key.to_string(), "--file", path_text(&value)])
    };
    for server in (1..=3).map(ServerId) {
        // Keys of every key set, with primaries on restarted and on other servers.
        for key in 0..12 {
            let printed = put(&cluster, key).assert_code(5).stderr;
            assert!(printed.contains("too large"), "before {server}: {printed}");
        }
        cluster.terminate(Role::Server(server), RECOVERY_TIMEOUT).expect("the process exits");
        cluster.start_server(server).expect("the binary starts");
        until_healthy(&client);
    }
    for key in 0..12 {
        put(&cluster, key).assert_code(0);
    }
    until_healthy(&client);
}
