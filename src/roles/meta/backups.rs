//! When the cluster was last backed up, for the metrics.
//!
//! The commands that back up tell it. It is in the state directory of the metaserver that was
//! active, because no decision depends on it.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::persist::{self, Access, Lasting};

const NAME: &str = "backup";

/// The time of the newest backup. Clones share it.
#[derive(Clone)]
pub struct Backups {
    path: PathBuf,
    /// In seconds since 1970; 0 = none is known.
    newest: Arc<AtomicU64>,
}

impl Backups {
    /// Reads what an earlier process wrote.
    pub fn find(state: &Path) -> Backups {
        let path = state.join(NAME);
        let newest = read(&path).unwrap_or(0);
        Backups { path, newest: Arc::new(newest.into()) }
    }

    /// There is a backup of this time.
    pub fn note(&self, at: u64) {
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
            return Err(io::Error::other("it does not contain the time of a backup: move it away"));
        }
        persist::replace(path, &format!("at {at}\n"), Access::All, Lasting::Durable)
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
    //! Goal: the newest time counts, also after a restart. Method: times in the wrong order.

    use super::*;

    #[test]
    fn the_newest_backup_is_remembered() {
        let folder = std::env::temp_dir().join(format!("tandem-backups-{}", std::process::id()));
        std::fs::create_dir_all(&folder).expect("the temporary folder is writable");
        let backups = Backups::find(&folder);
        assert_eq!(backups.newest(), None);
        [5, 9, 7].into_iter().for_each(|at| backups.note(at));
        assert_eq!((backups.newest(), Backups::find(&folder).newest()), (Some(9), Some(9)));
        std::fs::remove_dir_all(&folder).expect("it is there");
    }

    #[test]
    fn a_users_file_or_directory_of_the_same_name_is_kept() {
        for name in ["backup", "backup/manifest.json"] {
            let state = tempfile::tempdir().expect("a temporary directory");
            let file = state.path().join(name);
            std::fs::create_dir_all(persist::parent(&file)).expect("the directory is writable");
            std::fs::write(&file, "mine").expect("the directory is writable");
            let backups = Backups::find(state.path());
            backups.note(5);
            assert_eq!(std::fs::read_to_string(&file).expect("the file is kept"), "mine");
            assert_eq!(backups.newest(), Some(5));
        }
    }
}
