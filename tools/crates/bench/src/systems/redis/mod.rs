//! The Redis peer: Valkey if it is installed, and otherwise Redis, as child processes.
//!
//! | Type | Processes | Connections | A write completes |
//! |---|---|---|---|
//! | `Redis` | a primary and a replica | mutual TLS | after `WAIT 1` |
//! | `RedisCluster` | three of each | mutual TLS | after `WAIT 1` on its shard |
//! | `Redis` without TLS | a primary and a replica | unencrypted | when the primary replies |

mod cluster;
mod node;
mod pipeline;
pub mod programs;

use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Context, Result};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use super::children::Children;
use node::{Launcher, Node};
use pipeline::RedisPipeline;

pub use cluster::RedisCluster;

/// A primary and its replica.
pub struct Redis {
    pub primary: Node,
    /// The product and its version, such as "Valkey 9.1.0".
    pub name: String,
    /// The PIDs of the primary and the replica.
    pub processes: [u32; 2],
}

impl Redis {
    /// Starts both in `directory`, and waits until writes reach the replica. If `durable`, they
    /// sync before every reply. With `tls`, they get their own certificates.
    ///
    /// # Errors
    /// The server is not installed, or does not start.
    pub fn start(children: &Children, directory: &Path, durable: bool, tls: bool) -> Result<Redis> {
        let launcher = Launcher::new(children, directory, durable)?;
        let launcher = if tls { launcher.with_tls()? } else { launcher };
        let primary = launcher.start("primary", &[])?;
        let address = format!("127.0.0.1 {}", primary.port);
        let replica = launcher.start("replica", &["--replicaof", &address])?;
        primary.until_replicated("probe")?;
        let processes = [primary.pid, replica.pid];
        Ok(Redis { primary, name: programs::server_name()?, processes })
    }

    /// Connections whose reads expect values of `value_bytes`.
    ///
    /// # Errors
    /// The primary refuses a connection.
    pub async fn connect(
        &self,
        count: usize,
        value_bytes: usize,
    ) -> Result<Vec<RedisPipeline<TlsStream<TcpStream>>>> {
        let mut pipelines = Vec::with_capacity(count);
        for _ in 0..count {
            pipelines.push(RedisPipeline::new(self.primary.dial_tls().await?, value_bytes, true));
        }
        Ok(pipelines)
    }
}

/// Connects to a Tandem sidecar. Its `SET`s need no `WAIT`, because all replicas have the value
/// when it replies.
///
/// # Errors
/// The sidecar refuses a connection.
pub async fn connect_sidecar(
    port: u16,
    count: usize,
    value_bytes: usize,
) -> Result<Vec<RedisPipeline<TcpStream>>> {
    let mut pipelines = Vec::with_capacity(count);
    for _ in 0..count {
        pipelines.push(RedisPipeline::new(dial(port).await?, value_bytes, false));
    }
    Ok(pipelines)
}

async fn dial(port: u16) -> Result<TcpStream> {
    let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await;
    let stream = stream.with_context(|| format!("connecting to 127.0.0.1:{port}"))?;
    stream.set_nodelay(true).context("setting TCP_NODELAY")?;
    Ok(stream)
}
