//! A `cluster.toml` that is reloaded when it changes.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::ClusterConfig;

/// The last valid content of a configuration file. Callers decide when to reload it.
#[derive(Debug)]
pub struct ReloadableConfig {
    config: ClusterConfig,
    /// The stamp of the file when it was last read, whether or not it was valid.
    stamp: Option<FileFingerprint>,
}

impl ReloadableConfig {
    /// Assumes that `config` is the current content of its file.
    #[must_use]
    pub fn new(config: &ClusterConfig) -> ReloadableConfig {
        ReloadableConfig { stamp: FileFingerprint::of(config.path()), config: config.clone() }
    }

    /// The last valid content.
    #[must_use]
    pub fn config(&self) -> &ClusterConfig {
        &self.config
    }

    /// The modification time of the file when it was last read, in milliseconds since 1970.
    #[must_use]
    pub fn modified_ms(&self) -> u64 {
        self.stamp.map_or(0, |it| it.modified_ms)
    }

    /// Whether the file has changed since it was last read.
    #[must_use]
    pub fn has_changed(&self) -> bool {
        FileFingerprint::of(self.config.path()) != self.stamp
    }

    /// Reads the file again.
    ///
    /// # Errors
    /// The file is missing, is invalid, or names another cluster. The previous content is kept.
    pub fn reload(&mut self) -> Result<(), String> {
        self.stamp = FileFingerprint::of(self.config.path());
        let config = ClusterConfig::load(self.config.path()).map_err(|error| error.to_string())?;
        if config.name() != self.config.name() {
            let (path, name) = (config.path().display(), config.name());
            return Err(format!("the cluster name in {path} has changed to '{name}'"));
        }
        self.config = config;
        Ok(())
    }
}

/// Differs after every change of a file's content. The modification time alone does not: `cp -p`
/// and reproducible builds preserve it. No program can set the inode's change time.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct FileFingerprint {
    inode: (u64, u64),
    changed: (i64, i64),
    length: u64,
    /// The modification time, in milliseconds since 1970.
    modified_ms: u64,
}

impl FileFingerprint {
    /// `None` if the file does not exist or is inaccessible.
    pub fn of(path: &Path) -> Option<FileFingerprint> {
        let file = std::fs::metadata(path).ok()?;
        let modified =
            file.mtime().saturating_mul(1_000).saturating_add(file.mtime_nsec() / 1_000_000);
        Some(FileFingerprint {
            inode: (file.dev(), file.ino()),
            changed: (file.ctime(), file.ctime_nsec()),
            length: file.len(),
            modified_ms: u64::try_from(modified).unwrap_or(0),
        })
    }
}
