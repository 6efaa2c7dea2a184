//! The demo's `cluster.toml`. Users may edit the file in a directory that is kept.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use tandem_config::ClusterConfig;

const DEFAULT_PORT: u16 = 4700;

const SERVERS: u16 = 3;

/// The highest first port. The metaserver uses two UDP ports, and each server one.
pub const PORT_MAX: u16 = u16::MAX - SERVERS - 1;

/// The text that the file at `path` must have, given its `current` text and the value of `--port`.
/// Only a file that has not been edited is changed.
pub fn text(path: &Path, current: Option<&str>, port: Option<u16>) -> Result<String> {
    let Some(current) = current else { return Ok(generate(port.unwrap_or(DEFAULT_PORT))) };
    let current_port = ClusterConfig::parse(current, path)?.meta().listen.port();
    let Some(port) = port.filter(|it| *it != current_port) else { return Ok(current.to_owned()) };
    ensure!(
        current_port <= PORT_MAX && current == generate(current_port),
        "--port cannot change {}, because the file was edited; change the ports in the file",
        path.display()
    );
    Ok(generate(port))
}

/// Parses `text`, and checks that the demo can run the cluster.
pub fn parse(path: &Path, text: &str) -> Result<ClusterConfig> {
    let config = ClusterConfig::parse(text, path)?;
    let file = path.display();
    ensure!(
        config.servers().iter().all(|it| !it.spawn),
        "the demo starts all servers itself; remove `spawn = true` from {file}"
    );
    let console = config.metrics_listen().with_context(|| {
        format!("the console needs a [metrics] section; restore that section in {file}")
    })?;
    for address in udp_addresses(&config).chain([console.or_unspecified()]) {
        ensure!(
            address.ip().is_loopback(),
            "the demo listens only on loopback, not on {address}; use 127.0.0.1 in {file}"
        );
    }
    Ok(config)
}

pub fn udp_addresses(config: &ClusterConfig) -> impl Iterator<Item = SocketAddr> {
    let workers = config.servers().iter().flat_map(|it| it.workers.iter().copied());
    [config.meta().listen, config.meta().client_listen].into_iter().chain(workers)
}

/// The address of the console, in a file that `parse` has accepted.
pub fn console(config: &ClusterConfig) -> SocketAddr {
    config.metrics_listen().expect("parse requires [metrics]").or_unspecified()
}

fn generate(port: u16) -> String {
    let client_port = port + 1;
    let server =
        |id| format!("[[server]]\nid = {id}\nworkers = [\"127.0.0.1:{}\"]\n\n", client_port + id);
    let servers: String = (1..=SERVERS).map(server).collect();
    format!(
        r#"# Written by `tandem demo`. For a real cluster, start from `tandem example-config`.

[cluster]
name = "demo"
hash_tags = true
# Reserve little disk space, and tolerate a workstation's nearly full disk.
checkpoint_log = "8MiB"
space_soft = 97
space_high = 98
space_hard = 99

[metrics]
listen = "127.0.0.1:{port}"

[meta]
listen = "127.0.0.1:{port}"
client_listen = "127.0.0.1:{client_port}"

{servers}[[client]]
name = "app"

[[admin]]
name = "ops"
"#
    )
}
