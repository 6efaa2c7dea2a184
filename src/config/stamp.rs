//! Detects that a file has changed, without reading it.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// Differs after every change of a file's content. The modification time alone does not: `cp -p`
/// and reproducible builds preserve it. No program can set the inode's change time.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Stamp {
    inode: (u64, u64),
    changed: (i64, i64),
    length: u64,
    /// The modification time, in milliseconds since 1970.
    pub modified_ms: u64,
}

impl Stamp {
    /// `None` if the file does not exist or is inaccessible.
    pub fn of(path: &Path) -> Option<Stamp> {
        let file = std::fs::metadata(path).ok()?;
        let modified =
            file.mtime().saturating_mul(1_000).saturating_add(file.mtime_nsec() / 1_000_000);
        Some(Stamp {
            inode: (file.dev(), file.ino()),
            changed: (file.ctime(), file.ctime_nsec()),
            length: file.len(),
            modified_ms: u64::try_from(modified).unwrap_or(0),
        })
    }
}
