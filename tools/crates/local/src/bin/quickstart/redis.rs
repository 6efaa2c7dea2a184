//! The last step: a Redis client writes and reads a value through the sidecar.

use anyhow::{Result, ensure};
use tandem_local::resp::OwnedFrame;
use tandem_local::{CLIENT, Cluster, Sidecar};

/// Starts a sidecar, sends it two commands, and stops it.
///
/// # Errors
/// The sidecar does not start, or sends an unexpected reply.
pub fn show(cluster: &Cluster) -> Result<()> {
    let socket = cluster.directory().join("redis.sock");
    let sidecar = Sidecar::start(&mut cluster.client(CLIENT), socket)?;
    let commands = [vec!["SET", "greeting", "hello"], vec!["GET", "greeting"]];
    let replies = sidecar.connect()?.pipeline(&commands)?;
    let expected = [OwnedFrame::SimpleString("OK".into()), OwnedFrame::BulkString("hello".into())];
    ensure!(replies == expected, "the sidecar replied {replies:?}");
    Ok(())
}
