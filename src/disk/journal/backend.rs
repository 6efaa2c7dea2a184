//! The journal's file below its database. Its space is allocated ahead.
//!
//! Space is allocated when the file grows. So a full disk is noticed before any part of a
//! transaction is written, and a commit that fits into the file needs no new space. A failed sync
//! never counts as a full disk, because it is unknown what is on the disk after it.
//!
//! The content of a file that is opened may be in the page cache only (see `persist`). So all of it
//! is first written over itself, in the order of a commit: the pages, a sync, and then the header
//! that names their root. A crash during that leaves what a crash during a commit leaves, and the
//! database finds the latest complete commit.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use redb::StorageBackend;
use tandem_os::persist::allocate;

use crate::durable::log::is_full;

/// Reserves space beside the journal. A metaserver that finds the disk full frees it.
const RESERVE: &str = "meta.reserve";

/// As much as the journal of a cluster of 4,096 key sets grows at a time.
const RESERVE_BYTES: u64 = 4 << 20;

/// The first page is `redb`'s header. It has the roots of two commits, and says which is the
/// latest.
const PAGE_BYTES: usize = 4_096;

/// A file whose whole length is allocated on the disk.
#[derive(Debug)]
pub(super) struct PreallocatedFile(File);

impl PreallocatedFile {
    pub(super) fn create(path: &Path) -> io::Result<PreallocatedFile> {
        let mut options = File::options();
        Ok(PreallocatedFile(options.read(true).write(true).create_new(true).open(path)?))
    }

    /// Opens an existing file and makes its content durable.
    pub(super) fn open(path: &Path) -> io::Result<PreallocatedFile> {
        let file = File::options().read(true).write(true).open(path)?;
        renew(&file, &fs::read(path)?)?;
        Ok(PreallocatedFile(file))
    }
}

/// Writes all of a file over itself, its header last.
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

/// As `renew` on a full disk. Only holes need new space. A hole that gets none stays a hole, and a
/// later write to it reports the full disk.
fn fill_pages(file: &impl RewritableFile, from: usize, pages: &[u8]) -> io::Result<()> {
    for (index, page) in pages.chunks(PAGE_BYTES).enumerate() {
        match file.put((from + index * PAGE_BYTES) as u64, page) {
            Err(error) if is_full(&error) && page.iter().all(|&byte| byte == 0) => {}
            written => written?,
        }
    }
    Ok(())
}

/// The operations that `renew` needs of a file, so that tests can interrupt it.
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
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(out, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        #[cfg(test)]
        super::tests::consume_space()?;
        if len > self.len()? {
            allocate(&self.0, self.len()?, len)?;
        }
        self.0.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data().map_err(io::Error::other)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        #[cfg(test)]
        super::tests::consume_space()?;
        self.0.write_all_at(data, offset)
    }
}

/// Reserves space in `dir` for a full disk. If there is none, the next commit tries again.
pub(super) fn reserve(dir: &Path) -> io::Result<()> {
    let path = dir.join(RESERVE);
    let kept = fs::metadata(&path).is_ok_and(|it| it.len() == RESERVE_BYTES);
    if kept {
        return Ok(());
    }
    let file = File::options().write(true).create(true).truncate(true).open(&path)?;
    let taken = allocate(&file, 0, RESERVE_BYTES);
    if taken.is_err() {
        // Frees what was allocated before the disk was full.
        fs::remove_file(&path)?;
    }
    taken
}

/// Frees the space that is reserved in `dir`; true = there was some.
///
/// # Errors
/// The file system refused.
pub fn release_reserve(dir: &Path) -> io::Result<bool> {
    match fs::remove_file(dir.join(RESERVE)) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}
