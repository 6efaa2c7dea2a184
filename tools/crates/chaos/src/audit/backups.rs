//! Takes backups with `tandem admin backup` while the faults are injected.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::Duration;

use anyhow::{Context, Result, bail};

use crate::cluster::ChaosCluster;
use crate::nodes::Node;
use crate::threads::{self, Thread};

/// The delay after a backup that has failed, which a fault may cause.
const BACKOFF: Duration = Duration::from_secs(1);

/// The directory of the complete backups of the run in `folder`.
pub fn directory(folder: &Path) -> PathBuf {
    folder.join("backups")
}

/// The complete backups of the run in `folder`.
///
/// # Errors
/// They cannot be listed.
pub fn list(folder: &Path) -> Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(directory(folder)).context("listing the backups")?;
    let mut paths = entries.map(|it| Ok(it?.path())).collect::<Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

/// A thread that takes backups at regular intervals.
pub struct BackupSchedule {
    healed: Sender<()>,
    thread: Thread<u64>,
}

impl BackupSchedule {
    /// Spreads `count` backups over `length`.
    ///
    /// # Errors
    /// The directory cannot be created, or the thread cannot start.
    pub fn start(cluster: &ChaosCluster, count: u16, length: Duration) -> Result<BackupSchedule> {
        std::fs::create_dir(directory(&cluster.root())).context("creating a directory")?;
        let cluster = cluster.clone();
        let (healed, is_healed) = mpsc::channel();
        let interval = length / (u32::from(count) + 1);
        let thread = threads::spawn("backups", move || {
            (1..=count).map(|number| take(&cluster, number, interval, &is_healed)).sum()
        })?;
        Ok(BackupSchedule { healed, thread })
    }

    /// Takes the remaining backups, which must now succeed; returns how many attempts have failed.
    ///
    /// # Errors
    /// A backup failed although the cluster was healed.
    pub fn finish(self) -> Result<u64> {
        drop(self.healed);
        threads::join(self.thread)
    }
}

/// Takes one backup after `delay`; returns the number of failed attempts.
fn take(
    cluster: &ChaosCluster,
    number: u16,
    mut delay: Duration,
    healed: &Receiver<()>,
) -> Result<u64> {
    let (partial, mut failed) = (cluster.root().join("partial-backup"), 0);
    loop {
        let is_healed = healed.recv_timeout(delay) == Err(RecvTimeoutError::Disconnected);
        std::fs::create_dir(&partial).context("creating a directory")?;
        let mut command = cluster.admin_command();
        command.args(["--timeout", "30s", "admin", "backup"]).arg(&partial);
        let output = cluster.topology.on(Node::Observer, || command.output())?;
        let output = output.context("starting a backup")?;
        if output.status.success() {
            std::fs::rename(&partial, directory(&cluster.root()).join(format!("{number:03}")))?;
            return Ok(failed);
        }
        let errors = String::from_utf8_lossy(&output.stderr);
        if is_healed || errors.contains("panicked") {
            bail!("a backup failed: {}", errors.trim());
        }
        println!("  a backup failed under faults: {}", errors.trim());
        std::fs::remove_dir_all(&partial).context("removing a partial backup")?;
        (delay, failed) = (BACKOFF, failed + 1);
    }
}
