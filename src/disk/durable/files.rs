//! The file operations that the log needs, behind a trait, so that tests can lose unsynced data and
//! tear writes.

use std::fmt::Debug;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use rustix::fs::statvfs;
use tandem_os::persist;

/// A file that is written at offsets.
pub trait LogFile: Debug + Send {
    /// Writes all of `bytes` at `offset`.
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Returns once everything that was written is on the disk. After an error it is unknown what
    /// is on the disk, and the caller must not write to this file again.
    fn sync(&mut self) -> io::Result<()>;
}

/// A folder of files.
pub trait LogDirectory: Debug + Send {
    /// The names of the files.
    fn names(&self) -> io::Result<Vec<String>>;

    /// Creates a file of `bytes` zeros and allocates its space. If there is not enough, it takes
    /// none.
    fn create(&self, name: &str, bytes: u64) -> io::Result<Box<dyn LogFile>>;

    /// Opens an existing file for writing.
    fn open(&self, name: &str) -> io::Result<Box<dyn LogFile>>;

    /// The length of a file.
    fn length(&self, name: &str) -> io::Result<u64>;

    /// The whole content of a file.
    fn read(&self, name: &str) -> io::Result<Vec<u8>>;

    /// Renames a file atomically.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    fn remove(&self, name: &str) -> io::Result<()>;

    /// Returns once the names of the files are on the disk.
    fn sync(&self) -> io::Result<()>;
}

/// Used and total space.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Usage {
    /// Bytes.
    pub used: u64,
    pub capacity: u64,
}

/// The usage of the file system of `path`, as it is for users other than root.
///
/// # Errors
/// There is no such path, or the file system does not answer.
pub fn usage(path: &Path) -> io::Result<Usage> {
    let found = statvfs(path)?;
    if found.f_blocks == 0 {
        // The file system does not report its size.
        return Ok(Usage { used: 0, capacity: u64::MAX });
    }
    let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
    let used = bytes(found.f_blocks.saturating_sub(found.f_bfree));
    Ok(Usage { used, capacity: used.saturating_add(bytes(found.f_bavail)) })
}

/// Bytes that the files below `path` take on the disk. A file that is removed meanwhile counts as
/// zero.
///
/// # Errors
/// The file system does not answer.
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

/// A folder of the file system.
#[derive(Debug)]
pub struct Directory(Box<Path>);

impl Directory {
    /// Opens the folder at `path`, which is created if it is missing.
    pub fn open(path: &Path) -> io::Result<Directory> {
        persist::make_folder(path)?;
        Ok(Directory(path.into()))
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

impl LogDirectory for Directory {
    fn names(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.0)? {
            // The log has no file whose name is not UTF-8.
            names.extend(entry?.file_name().into_string().ok());
        }
        Ok(names)
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<Box<dyn LogFile>> {
        let path = self.0.join(name);
        let file = OpenOptions::new().write(true).create(true).truncate(true).open(&path)?;
        if let Err(error) = persist::allocate(&file, 0, bytes) {
            // Frees what was allocated before the disk was full.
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

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.0.join(from), self.0.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.0.join(name))
    }

    fn sync(&self) -> io::Result<()> {
        persist::sync_folder(&self.0)
    }
}
