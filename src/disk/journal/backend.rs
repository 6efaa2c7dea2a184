//! The journal's `redb` storage backend: a fully preallocated file.
//!
//! Space is allocated whenever the file grows. A full disk is therefore detected before any part of
//! a transaction is written, and a commit that fits in the file needs no new space. A failed sync
//! is never reported as a full disk, because the content on disk is then unknown.
//!
//! An existing file may be only in the page cache (see `persist`). On open it is rewritten in
//! place, in commit order: the pages, a sync, and then the header that points to their root. A
//! crash during the rewrite is equivalent to a crash during a commit, so `redb` recovers the latest
//! complete commit.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use redb::{BackendError, StorageBackend};
use tandem_os::persist::allocate;

use crate::durable::log::is_full;

/// A file that reserves space. The metaserver deletes it when the disk is full.
const RESERVE: &str = "meta.reserve";

/// One growth step of the journal of a cluster with 4,096 key sets.
const RESERVE_BYTES: u64 = 4 << 20;

/// The first page is `redb`'s header. It holds the roots of two commits, and marks the latest one.
const PAGE_BYTES: usize = 4_096;

/// A file without holes.
#[derive(Debug)]
pub(super) struct PreallocatedFile(File);

impl PreallocatedFile {
    pub(super) fn create(path: &Path) -> io::Result<PreallocatedFile> {
        let mut options = File::options();
        Ok(PreallocatedFile(options.read(true).write(true).create_new(true).open(path)?))
    }

    /// Opens an existing file and makes its `content` durable.
    pub(super) fn open(path: &Path, content: &[u8]) -> io::Result<PreallocatedFile> {
        let file = File::options().read(true).write(true).open(path)?;
        renew(&file, content)?;
        Ok(PreallocatedFile(file))
    }
}

/// Rewrites a file in place, with its header last.
pub(super) fn renew(file: &impl RewritableFile, bytes: &[u8]) -> io::Result<()> {
    let (header, pages) = bytes.split_at(PAGE_BYTES.min(bytes.len()));
    match file.put(header.len() as u64, pages) {
        Err(error) if is_full(&error) => fill_pages(file, header.len(), pages)?,
        written => written?,
    }
    file.sync()?;
    file.put(0, header)?;
    file.sync()
}

/// Rewrites page by page on a full disk. Only holes need new space. A hole that cannot be allocated
/// stays a hole, and a later write to it reports the full disk.
fn fill_pages(file: &impl RewritableFile, from: usize, pages: &[u8]) -> io::Result<()> {
    for (index, page) in pages.chunks(PAGE_BYTES).enumerate() {
        match file.put((from + index * PAGE_BYTES) as u64, page) {
            Err(error) if is_full(&error) && page.iter().all(|&byte| byte == 0) => {}
            written => written?,
        }
    }
    Ok(())
}

/// The file operations that `renew` needs, so that tests can interrupt it.
pub(super) trait RewritableFile {
    fn put(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    fn sync(&self) -> io::Result<()>;
}

impl RewritableFile for File {
    fn put(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }
}

impl StorageBackend for PreallocatedFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.0.read_exact_at(out, offset)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        #[cfg(test)]
        super::tests::consume_space()?;
        if len > self.len()? {
            allocate(&self.0, self.len()?, len)?;
        }
        Ok(self.0.set_len(len)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.0.sync_data().map_err(io::Error::other)?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        #[cfg(test)]
        super::tests::consume_space()?;
        Ok(self.0.write_all_at(data, offset)?)
    }
}

/// The space that is needed to create the reserve file in `dir`: zero if the file exists.
#[must_use]
pub fn missing_reserve_bytes(dir: &Path) -> u64 {
    let exists = fs::metadata(dir.join(RESERVE)).is_ok_and(|it| it.len() == RESERVE_BYTES);
    if exists { 0 } else { RESERVE_BYTES }
}

/// Creates the reserve file in `dir`, unless it exists.
pub(super) fn reserve(dir: &Path) -> io::Result<()> {
    if missing_reserve_bytes(dir) == 0 {
        return Ok(());
    }
    let path = dir.join(RESERVE);
    let file = File::options().write(true).create(true).truncate(true).open(&path)?;
    let taken = allocate(&file, 0, RESERVE_BYTES);
    if taken.is_err() {
        // Releases the partial allocation.
        fs::remove_file(&path)?;
    }
    taken
}

/// Deletes the reserve file in `dir`. Returns whether it existed.
///
/// # Errors
/// An I/O error.
pub fn release_reserve(dir: &Path) -> io::Result<bool> {
    match fs::remove_file(dir.join(RESERVE)) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}
