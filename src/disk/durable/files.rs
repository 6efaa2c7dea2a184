//! The file operations of the write-ahead log, and disk usage. The operations are traits so that
//! tests can drop unsynced data and tear writes.

use std::fmt::Debug;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use rustix::fs::statvfs;
use tandem_os::persist;

/// A file with positional writes.
pub trait LogFile: Debug + Send {
    /// Writes all of `bytes` at `offset`.
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Makes all earlier writes durable. After an error the content on disk is unknown, and the
    /// caller must not write to this file again.
    fn sync(&mut self) -> io::Result<()>;
}

/// The directory that contains the log's files.
pub trait LogDirectory: Debug + Send + Sync {
    /// The names of the files.
    fn names(&self) -> io::Result<Vec<String>>;

    /// Creates a preallocated file of `bytes` zeros. If the disk is full, no space stays allocated.
    fn create(&self, name: &str, bytes: u64) -> io::Result<Box<dyn LogFile>>;

    /// Opens an existing file for writing.
    fn open(&self, name: &str) -> io::Result<Box<dyn LogFile>>;

    /// The length of a file.
    fn length(&self, name: &str) -> io::Result<u64>;

    /// Reads an entire file.
    fn read(&self, name: &str) -> io::Result<Vec<u8>>;

    /// Reads `length` bytes at `offset`, or fewer at the end of the file.
    fn read_at(&self, name: &str, offset: usize, length: usize) -> io::Result<Vec<u8>> {
        Ok(self.read(name)?.into_iter().skip(offset).take(length).collect())
    }

    /// Renames a file atomically.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes the directory entries durable.
    fn sync(&self) -> io::Result<()>;
}

/// Used and total space, in bytes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct DiskSpaceUsage {
    pub used: u64,
    pub capacity: u64,
}

/// The usage of the file system that contains `path`, excluding blocks reserved for root.
///
/// # Errors
/// The path does not exist, or `statvfs` failed.
pub fn usage(path: &Path) -> io::Result<DiskSpaceUsage> {
    let found = statvfs(path)?;
    if found.f_blocks == 0 {
        // The file system does not report its size.
        return Ok(DiskSpaceUsage { used: 0, capacity: u64::MAX });
    }
    let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
    let used = bytes(found.f_blocks.saturating_sub(found.f_bfree));
    Ok(DiskSpaceUsage { used, capacity: used.saturating_add(bytes(found.f_bavail)) })
}

/// The disk space allocated to the files below `path`, like `du`. Files that are removed
/// concurrently count as zero.
///
/// # Errors
/// A directory cannot be read.
pub fn held(path: &Path) -> io::Result<u64> {
    let mut held = 0;
    let mut directories = vec![path.to_path_buf()];
    while let Some(directory) = directories.pop() {
        for entry in optional(fs::read_dir(&directory))?.into_iter().flatten() {
            let Some(entry) = optional(entry)? else { continue };
            let Some(metadata) = optional(entry.metadata())? else { continue };
            if metadata.is_dir() {
                directories.push(entry.path());
            } else {
                held += metadata.blocks() * 512;
            }
        }
    }
    Ok(held)
}

fn optional<T>(found: io::Result<T>) -> io::Result<Option<T>> {
    match found {
        Ok(found) => Ok(Some(found)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// A `LogDirectory` on the real file system.
#[derive(Debug)]
pub struct FsLogDirectory(Box<Path>);

impl FsLogDirectory {
    /// Opens the directory at `path`, creating it if necessary.
    pub fn open(path: &Path) -> io::Result<FsLogDirectory> {
        persist::create_directory(path)?;
        Ok(FsLogDirectory::existing(path))
    }

    /// The directory at `path`, without any write to the disk.
    #[must_use]
    pub fn existing(path: &Path) -> FsLogDirectory {
        FsLogDirectory(path.into())
    }
}

impl LogFile for File {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.sync_data()
    }
}

impl LogDirectory for FsLogDirectory {
    fn names(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.0)? {
            // The names of log files are always UTF-8.
            names.extend(entry?.file_name().into_string().ok());
        }
        Ok(names)
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<Box<dyn LogFile>> {
        let path = self.0.join(name);
        let file = OpenOptions::new().write(true).create(true).truncate(true).open(&path)?;
        if let Err(error) = persist::allocate(&file, 0, bytes) {
            // Releases the partial allocation.
            fs::remove_file(&path)?;
            return Err(error);
        }
        Ok(Box::new(file))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn LogFile>> {
        Ok(Box::new(OpenOptions::new().write(true).open(self.0.join(name))?))
    }

    fn length(&self, name: &str) -> io::Result<u64> {
        Ok(fs::metadata(self.0.join(name))?.len())
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        fs::read(self.0.join(name))
    }

    fn read_at(&self, name: &str, offset: usize, length: usize) -> io::Result<Vec<u8>> {
        let mut file = File::open(self.0.join(name))?;
        file.seek(SeekFrom::Start(offset as u64))?;
        let mut bytes = Vec::with_capacity(length);
        file.take(length as u64).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.0.join(from), self.0.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.0.join(name))
    }

    fn sync(&self) -> io::Result<()> {
        persist::sync_directory(&self.0)
    }
}
