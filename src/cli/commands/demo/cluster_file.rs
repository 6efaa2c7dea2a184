//! The demo's `cluster.toml`. Users may edit the file in a directory that is kept.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use tandem_config::ClusterConfig;

const DEFAULT_PORT: u16 = 4700;

const SERVERS: u16 = 3;

/// The highest first port. Each metaserver uses two UDP ports, and each server one.
pub const PORT_MAX: u16 = u16::MAX - SERVERS - 1;

/// The options that determine a generated file.
#[derive(Clone, Copy, Debug)]
pub struct DemoFileOptions {
    pub port: Option<u16>,
    pub metaservers: Option<u16>,
}

/// The text that the file at `path` must have, given its `current` text. Only a file that has not
/// been edited is changed.
pub fn text(path: &Path, current: Option<&str>, options: DemoFileOptions) -> Result<String> {
    let Some(current) = current else {
        return generate(options.port.unwrap_or(DEFAULT_PORT), options.metaservers.unwrap_or(1));
    };
    let config = ClusterConfig::parse(current, path)?;
    let (old_port, old_count) = (config.meta().listen.port(), 1 + config.standbys().len() as u16);
    let (port, count) =
        (options.port.unwrap_or(old_port), options.metaservers.unwrap_or(old_count));
    if (port, count) == (old_port, old_count) {
        return Ok(current.to_owned());
    }
    let file = path.display();
    ensure!(count >= old_count, "{file} has {old_count} metaservers; for fewer, use another --dir");
    let (option, subject) = match port == old_port {
        true => ("--metaservers", "add the metaservers to"),
        false => ("--port", "change the ports in"),
    };
    ensure!(
        generate(old_port, old_count).is_ok_and(|generated| generated == current),
        "{option} cannot change {file}, because the file was edited; {subject} the file"
    );
    generate(port, count)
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
    let metaservers = config.standbys().iter().map(|it| &it.config).chain([config.meta()]);
    metaservers.flat_map(|it| [it.listen, it.client_listen]).chain(workers)
}

/// The address of the console, in a file that `parse` has accepted.
pub fn console(config: &ClusterConfig) -> SocketAddr {
    config.metrics_listen().expect("parse requires [metrics]").or_unspecified()
}

fn generate(port: u16, metaservers: u16) -> Result<String> {
    let count = SERVERS + 2 * metaservers;
    ensure!(port.checked_add(count - 1).is_some(), "--port is too high for {count} ports");
    let client_port = port + 1;
    let server =
        |id| format!("[[server]]\nid = {id}\nworkers = [\"127.0.0.1:{}\"]\n\n", client_port + id);
    let servers: String = (1..=SERVERS).map(server).collect();
    let standby = |id| {
        let port = port + SERVERS + 2 * (id - 1);
        let addresses =
            format!("listen = \"127.0.0.1:{port}\"\nclient_listen = \"127.0.0.1:{}\"", port + 1);
        format!("[[standby]]\nid = {id}\n{addresses}\n\n")
    };
    let standbys: String = (2..=metaservers).map(standby).collect();
    let store = if metaservers > 1 { "store = \"majority\"\n" } else { "" };
    Ok(format!(
        r#"# Written by `tandem demo`. For a real cluster, start from `tandem example-config`.

[cluster]
name = "demo"
hash_tags = true
# Reserve little disk space, and tolerate a workstation's nearly full disk.
checkpoint_log = "8MiB"
space_soft = 97
space_high = 98
space_hard = 99

[limits]
key_bytes_max = "63KiB"
value_bytes_max = "64MiB"
inline_bytes_max = "1MiB"

[metrics]
listen = "127.0.0.1:{port}"

[meta]
listen = "127.0.0.1:{port}"
client_listen = "127.0.0.1:{client_port}"
{store}
{standbys}{servers}[[client]]
name = "app"

[[admin]]
name = "ops"
"#
    ))
}
