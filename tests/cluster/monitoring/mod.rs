//! Metrics, health checks, logs and debug bundles.

mod diagnostics;
mod metrics;
mod servers;
mod usage;

use tandem::client::Client;
use tandem_local::ClusterSpec;

use crate::cluster::harness::metrics::{http, start};
use crate::cluster::harness::sidecar::TIMEOUT;
use crate::cluster::harness::{TestCluster, client, until_healthy, wait};

/// A healthy cluster with metrics, a client, and the metaserver's HTTP port.
pub fn start_monitored(spec: ClusterSpec) -> (TestCluster, Client, u16) {
    let (cluster, port) = start(spec);
    let client = client(&cluster);
    until_healthy(&client);
    (cluster, client, port)
}

/// Waits until the probe at `path` returns the status code `expected`.
pub fn until_probe(port: u16, path: &str, expected: u16) {
    wait::until(path, TIMEOUT, || match http(port, "GET", path)? {
        (status, _) if status == expected => Ok(()),
        (status, reason) => Err(format!("{status}: {reason}")),
    });
}
