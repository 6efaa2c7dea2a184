//! The time of the cluster's last backup, for the metrics.
//!
//! Backup commands report the time, and the state machine stores it in a row, so that it survives a
//! takeover. A copy in the state directory serves earlier versions. That copy also survives an etcd
//! restore, and a report that the state machine had to refuse.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use tandem_os::clock;
use tandem_os::persist::{self, FileReadPermission, SyncPolicy};
use tandem_protocol::message::ClusterRequest;
use tandem_protocol::records::MetaRecord;
use tokio::sync::{mpsc, oneshot};

use crate::meta::clients::PendingClusterRequest;

const NAME: &str = "backup";

/// The time of the newest backup. Clones share it.
#[derive(Clone)]
pub struct LastBackup {
    path: PathBuf,
    /// Unix time in seconds, or 0 if no backup is known.
    newest: Arc<AtomicU64>,
}

impl LastBackup {
    /// Loads the time that an earlier process stored.
    pub fn load(state: &Path) -> LastBackup {
        let path = state.join(NAME);
        // The file has no checksum, and a time in the future would hide every missing backup.
        let now = u64::try_from(clock::wall_clock().unix_timestamp()).unwrap_or(0);
        let newest = read(&path).filter(|&at| at <= now).unwrap_or(0);
        LastBackup { path, newest: Arc::new(newest.into()) }
    }

    /// Adopts the time in `records`, or submits the file's time if that is newer.
    pub fn merge(&self, records: &[MetaRecord], requests: &mpsc::Sender<PendingClusterRequest>) {
        let stored = records.iter().find_map(|record| match record {
            MetaRecord::LastBackup(at) => Some(*at),
            _ => None,
        });
        let stored = stored.unwrap_or(0);
        let at = self.newest.fetch_max(stored, Relaxed);
        if at > stored {
            let (request, reply) = (ClusterRequest::BackedUp { at }, oneshot::channel().0);
            // The queue is new, so it cannot be full.
            let _ = requests.try_send(PendingClusterRequest { request, admin: true, reply });
        }
    }

    /// Records a backup taken at Unix time `at`.
    pub fn record(&self, at: u64) {
        if self.newest.fetch_max(at, Relaxed) < at
            && let Err(error) = self.store(at)
        {
            tracing::warn!("cannot write {}: {error}", self.path.display());
        }
    }

    /// Users also give this name to their own files and directories, which must be kept.
    fn store(&self, at: u64) -> io::Result<()> {
        let path = &self.path;
        if path.try_exists()? && read(path).is_none() {
            return Err(io::Error::other(
                "the file does not contain a backup timestamp: move it elsewhere",
            ));
        }
        persist::replace(path, &format!("at {at}\n"), FileReadPermission::All, SyncPolicy::Durable)
    }

    pub fn newest(&self) -> Option<u64> {
        Some(self.newest.load(Relaxed)).filter(|&it| it > 0)
    }
}

fn read(path: &Path) -> Option<u64> {
    // The limit keeps a user's large file out of memory.
    let text = io::read_to_string(File::open(path).ok()?.take(64)).ok()?;
    text.trim().strip_prefix("at ")?.parse().ok()
}

#[cfg(test)]
mod tests {
    //! Goal: the latest time wins, also after a restart. Method: times reported out of order.

    use super::*;

    #[test]
    fn the_newest_backup_is_remembered() {
        let directory = std::env::temp_dir().join(format!("tandem-backups-{}", std::process::id()));
        std::fs::create_dir_all(&directory).expect("the temporary directory is writable");
        let backups = LastBackup::load(&directory);
        assert_eq!(backups.newest(), None);
        [5, 9, 7].into_iter().for_each(|at| backups.record(at));
        assert_eq!((backups.newest(), LastBackup::load(&directory).newest()), (Some(9), Some(9)));
        std::fs::remove_dir_all(&directory).expect("the file exists");
    }

    #[test]
    fn the_newer_of_the_row_and_the_file_counts() {
        for (row, newest, submitted) in [(9, 9, None), (7, 7, None), (5, 7, Some(7))] {
            let state = tempfile::tempdir().expect("a temporary directory");
            LastBackup::load(state.path()).record(7);
            let (backups, (requests, mut inbox)) =
                (LastBackup::load(state.path()), mpsc::channel(1));
            backups.merge(&[MetaRecord::LastBackup(row)], &requests);
            assert_eq!(backups.newest(), Some(newest));
            let request = inbox.try_recv().ok().map(|it| it.request);
            assert_eq!(request, submitted.map(|at| ClusterRequest::BackedUp { at }));
        }
    }

    #[test]
    fn a_users_file_or_directory_of_the_same_name_is_kept() {
        for name in ["backup", "backup/manifest.json"] {
            let state = tempfile::tempdir().expect("a temporary directory");
            let file = state.path().join(name);
            std::fs::create_dir_all(persist::parent(&file)).expect("the directory is writable");
            std::fs::write(&file, "mine").expect("the directory is writable");
            let backups = LastBackup::load(state.path());
            backups.record(5);
            assert_eq!(std::fs::read_to_string(&file).expect("the file is kept"), "mine");
            assert_eq!(backups.newest(), Some(5));
        }
    }
}
