//! A Redis sidecar of a cluster, on a Unix socket.

use std::fs::File;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command};

use anyhow::{Context, Result};

use crate::resp::{RespConnection, TIMEOUT};
use crate::wait;

/// A sidecar process that is killed on drop. Its log is next to its socket.
pub struct Sidecar {
    pub process: Child,
    pub socket: PathBuf,
}

impl Sidecar {
    /// Runs `command`, which has the options of a client, and waits until it listens on `socket`.
    pub fn start(command: &mut Command, socket: PathBuf) -> Result<Sidecar> {
        command.arg("--resp").arg(format!("unix:{}", socket.display()));
        let log = File::create(socket.with_extension("log")).context("creating a sidecar's log")?;
        let process = command.stderr(log).spawn().context("starting a sidecar")?;
        let sidecar = Sidecar { process, socket };
        wait::until("the sidecar", TIMEOUT, || {
            UnixStream::connect(&sidecar.socket).map_err(|error| error.to_string())
        })?;
        Ok(sidecar)
    }

    pub fn connect(&self) -> Result<RespConnection<UnixStream>> {
        let stream = UnixStream::connect(&self.socket).context("connecting to the sidecar")?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        Ok(RespConnection::new(stream))
    }
}

impl Drop for Sidecar {
    fn drop(&mut self) {
        // Both fail only if the process is gone already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
