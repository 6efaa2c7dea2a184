//! A Redis connection for drills in which every error reply is a failure.

use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use anyhow::{Result, bail};
use tandem_local::resp::{OwnedFrame, RespConnection, error_in};
use tandem_local::{CLIENT, Cluster, Sidecar};

/// Starts a sidecar whose commands outlast a failover or a disk stall.
pub fn start_sidecar(cluster: &Cluster, name: &str) -> Result<Sidecar> {
    let socket: PathBuf = cluster.directory().join(format!("{name}.sock"));
    Sidecar::start(cluster.client(CLIENT).args(["--timeout", "30s"]), socket)
}

/// A connection to one database of a sidecar.
pub struct DatabaseConnection(pub RespConnection<UnixStream>);

impl DatabaseConnection {
    pub fn open(sidecar: &Sidecar, database: u8) -> Result<DatabaseConnection> {
        let mut connection = DatabaseConnection(sidecar.connect()?);
        connection.call(&["SELECT", &database.to_string()])?;
        Ok(connection)
    }

    pub fn call(&mut self, words: &[impl AsRef<[u8]>]) -> Result<OwnedFrame> {
        Ok(self.pipeline(&[words])?.remove(0))
    }

    pub fn pipeline<W: AsRef<[u8]>>(
        &mut self,
        commands: &[impl AsRef<[W]>],
    ) -> Result<Vec<OwnedFrame>> {
        let replies = self.0.pipeline(commands)?;
        for (command, reply) in commands.iter().zip(&replies) {
            if let Some(error) = error_in(reply) {
                bail!("{} failed: {error}", command.as_ref()[0].as_ref().escape_ascii());
            }
        }
        Ok(replies)
    }
}
