//! Generates a `cluster.toml` for a single-machine cluster on loopback.

use std::fmt::Write;

/// Returns a `cluster.toml` for a local cluster called `name`, with one metaserver that spawns
/// `servers` single-worker servers. The cluster uses `servers + 2` consecutive UDP ports on
/// `127.0.0.1`, starting at `base_port`.
///
/// The `cluster.toml` in the repository is `loopback_example("demo", 3, 4700)`.
///
/// # Panics
/// Panics if the last port would exceed 65535.
#[must_use]
pub fn loopback_example(name: &str, servers: u16, base_port: u16) -> String {
    let last_port = u32::from(base_port) + u32::from(servers) + 1;
    assert!(last_port <= u32::from(u16::MAX), "no {} ports from {base_port} on", servers + 2);
    let replicas = servers.min(2);
    let client_port = base_port + 1;
    let mut text = format!(
        r#"# A local Tandem cluster: a metaserver and its servers on loopback. All ports are UDP.
# This file bootstraps the cluster. After that, the metaserver's stored state takes precedence.
# Paths are relative to this file.

[cluster]
name = "{name}"           # included in every certificate
key_sets = 64           # number of shards; cannot be changed later
hash_tags = true        # co-locate keys that share a {{tag}}, for transactions; cannot be changed
replicas = {replicas}            # replicas per key set; N replicas tolerate N-1 server failures
min_write_copies = 1    # a key set with fewer replicas rejects writes
engine = "durable"      # syncs each write to disk before acknowledging it; "memory" uses RAM only
heartbeat = "50ms"      # interval of heartbeats from servers to the metaserver
lease = "150ms"         # how long a primary may serve after a secondary's acknowledgement
grace = "200ms"         # how long a secondary waits before taking over; must exceed the lease
queue = "10s"           # maximum time that a request waits for a primary
stop_after = "30s"      # a server reports what blocks its graceful shutdown after this time
# memory_budget = "4GiB" # per durable server; by default a quarter of the memory of its host

[limits]
key_bytes_max = "63KiB"
value_bytes_max = "64MiB"
inline_bytes_max = "1MiB" # longer values are stored in pages

[certs]
dir = "certs"           # create the certificates with `tandem-certs init`

# For a cluster on several machines, replace the loopback addresses with reachable ones. If you
# listen on 0.0.0.0, also set `advertise` and `client_advertise`.
[meta]
listen = "127.0.0.1:{base_port}"            # for servers
client_listen = "127.0.0.1:{client_port}"     # for clients; separate to protect heartbeats
state = "state/meta"

# With `spawn = true` the metaserver runs the server as a child process. Under systemd or in
# containers, set `spawn = false` and run each server separately, so that they stop independently.
"#
    );
    for id in 1..=servers {
        let port = client_port + id;
        let hint = if id == 1 { " # one address per worker thread" } else { "" };
        let logs = "a spawned server logs to server.log in its state directory";
        let spawn_hint = if id == 1 { format!("            # {logs}") } else { String::new() };
        let blank = if id == 1 { "" } else { "\n" };
        // Writing to a string does not fail.
        let _ = write!(
            text,
            r#"{blank}[[server]]
id = {id}
workers = ["127.0.0.1:{port}"]{hint}
spawn = true{spawn_hint}
state = "state/server-{id}"
"#
        );
    }
    text.push_str(
        r#"
# Clients read and write keys. Admins can also manage the cluster. Each has its own certificate.
[[client]]
name = "app"

[[admin]]
name = "ops"
"#,
    );
    text
}
