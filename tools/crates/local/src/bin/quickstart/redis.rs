//! The last step: a Redis client writes and reads a value through the sidecar.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tandem_local::{CLIENT, Cluster, wait};

const TIMEOUT: Duration = Duration::from_secs(10);

/// The bytes that `redis-cli SET greeting hello` and `redis-cli GET greeting` send and receive.
const SENT: &[u8] = b"SET greeting hello\r\nGET greeting\r\n";
const RECEIVED: &[u8] = b"+OK\r\n$5\r\nhello\r\n";

/// Starts a sidecar, sends it two commands, and stops it.
///
/// # Errors
/// The sidecar does not start, or sends an unexpected reply.
pub fn show(cluster: &Cluster) -> Result<()> {
    let socket = cluster.directory().join("redis.sock");
    let mut command = cluster.client(CLIENT);
    command.arg("--resp").arg(format!("unix:{}", socket.display())).stderr(Stdio::null());
    let mut sidecar = command.spawn().context("starting the sidecar")?;
    let done = set_and_get(&socket);
    sidecar.kill().context("stopping the sidecar")?;
    sidecar.wait().context("stopping the sidecar")?;
    done
}

fn set_and_get(socket: &Path) -> Result<()> {
    let connect = || UnixStream::connect(socket).map_err(|error| error.to_string());
    let mut stream = wait::until("the sidecar", TIMEOUT, connect)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(SENT)?;
    let mut received = [0; RECEIVED.len()];
    stream.read_exact(&mut received).context("reading the sidecar's replies")?;
    ensure!(received == RECEIVED, "the sidecar replied {:?}", String::from_utf8_lossy(&received));
    Ok(())
}
