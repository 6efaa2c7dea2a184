//! Checks that a process could start with an edited configuration, before it restarts in place.
//!
//! These are the checks that servers and metaservers share. They compare the new configuration with
//! the one that the process runs with, which is known to match the cluster.

use std::net::{SocketAddr, UdpSocket};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use tandem_config::ClusterConfig;

use super::{StateDir, StateDirError};

/// Checks the settings that are fixed when the cluster is created.
///
/// # Errors
/// `next` changes one of them.
pub fn fixed_settings(running: &ClusterConfig, next: &ClusterConfig) -> Result<()> {
    let settings = |it: &ClusterConfig| {
        [
            ("name", format!("{:?}", it.name())),
            ("key_sets", it.key_sets().to_string()),
            ("hash_tags", it.hash_tags().to_string()),
        ]
    };
    for ((key, old), (_, new)) in settings(running).into_iter().zip(settings(next)) {
        ensure!(
            old == new,
            "{} has {key} = {new}, but the cluster was created with {old} and the value cannot be \
             changed: set {key} = {old}",
            next.path().display()
        );
    }
    Ok(())
}

/// Checks that the process could listen on the addresses `next`. It releases the ports of `running`
/// when it restarts, so for these only the host is checked.
///
/// # Errors
/// An address is in use, or does not belong to this machine.
pub fn addresses(running: &[SocketAddr], next: &[SocketAddr]) -> Result<()> {
    for address in next.iter().filter(|it| !running.contains(it)) {
        let is_own_port = running.iter().any(|it| it.port() == address.port());
        let port = if is_own_port { 0 } else { address.port() };
        UdpSocket::bind((address.ip(), port)).with_context(|| {
            format!("cannot listen on {address}: configure a free address of this machine")
        })?;
    }
    Ok(())
}

/// Whether `next` is another directory than `running`. If so, it is created if necessary.
///
/// # Errors
/// The process could not lock the other directory.
pub fn changes_directory(running: &Path, next: &Path) -> Result<bool> {
    if running == next
        || next.canonicalize().is_ok_and(|it| running.canonicalize().ok() == Some(it))
    {
        return Ok(false);
    }
    StateDir::take(next)?
        .ok_or_else(|| StateDirError::InUse { path: next.to_owned(), holder: None })?;
    Ok(true)
}
