//! Crash-safe file operations: preallocation, atomic replacement, and making durable the data that
//! an earlier process left in the page cache.
//!
//! A process can read data that never reached the disk. A process that is killed between a write
//! and its sync leaves the data in the page cache. After a failed sync, Linux marks the pages as
//! clean: they can still be read, but no later sync writes them. Before a process relies on such a
//! file, it therefore rewrites the same bytes in place and syncs them (`renew`). This needs no new
//! space, and a crash during the rewrite leaves every sector unchanged.
//!
//! For directory entries, syncing the directory is enough. If that sync fails, Linux file systems
//! reject all further writes, so a later process sees only what is on disk.

use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{self, Read as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{
    Advice, CWD, FallocateFlags, RenameFlags, SeekFrom, fadvise, fallocate, renameat_with, seek,
};
use rustix::io::{Errno, retry_on_intr};

/// Bytes that are read or written at a time.
const CHUNK_BYTES: usize = 1 << 20;

/// The users that may read a file.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum FileReadPermission {
    /// The users that the process's umask allows.
    All,
    /// Only the user of this process, because the file contains a secret.
    Owner,
}

/// Whether the content must survive a power failure.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SyncPolicy {
    Durable,
    /// The content is meaningless after a reboot, and is not synced.
    Unsynced,
}

/// Allocates the unwritten range `from..to` of a file, by writing zeros if the file system lacks
/// `fallocate`. A full disk is thus detected here and not by later writes.
///
/// # Errors
/// The disk is full, or another I/O error. Part of the range may be allocated.
pub fn allocate(file: &File, from: u64, to: u64) -> io::Result<()> {
    if to <= from {
        return Ok(());
    }
    match retry_on_intr(|| fallocate(file, FallocateFlags::empty(), from, to - from)) {
        // File systems without `fallocate` return different errors.
        Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => fill(file, from, to),
        taken => Ok(taken?),
    }
}

/// Writes zeros. Some file systems report a full disk only on sync.
fn fill(file: &File, mut from: u64, to: u64) -> io::Result<()> {
    let zeros = vec![0; CHUNK_BYTES];
    while from < to {
        let step = usize::try_from(to - from).unwrap_or(CHUNK_BYTES).min(CHUNK_BYTES);
        file.write_all_at(&zeros[..step], from)?;
        from += step as u64;
    }
    file.sync_all()
}

/// Rewrites files in place and syncs them, so that none of their content is only in the page cache.
/// Skips missing files. Trailing zeros are not written, because they may be unallocated.
///
/// # Errors
/// An I/O error. The content of the files must not be used.
pub fn renew(paths: &[PathBuf]) -> io::Result<()> {
    let mut files = Vec::new();
    for path in paths {
        let file = match File::options().read(true).write(true).open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            opened => opened?,
        };
        let end = data_end(&file)?;
        let mut bytes = Vec::new();
        (&file).take(end).read_to_end(&mut bytes)?;
        file.write_all_at(&bytes[..written(&bytes)], 0)?;
        files.push(file);
    }
    // All files are written before the first sync, which then usually flushes the others too.
    files.iter().try_for_each(File::sync_all)
}

/// The end of a file's last data extent, so that a long unwritten tail is not read. Also rewinds
/// the file.
fn data_end(file: &File) -> io::Result<u64> {
    let length = file.metadata()?.len();
    let mut end = 0;
    let end = loop {
        let hole = seek(file, SeekFrom::Data(end)).and_then(|it| seek(file, SeekFrom::Hole(it)));
        match hole {
            Ok(hole) => end = hole,
            Err(Errno::NXIO) => break end,
            // The file system does not report holes.
            Err(_) => break length,
        }
    };
    seek(file, SeekFrom::Start(0))?;
    Ok(end)
}

/// The length of `bytes` without trailing zeros.
#[must_use]
pub fn written(bytes: &[u8]) -> usize {
    static ZEROS: [u8; 4_096] = [0; 4_096];
    let is_empty = |step: &&[u8]| **step == ZEROS[..step.len()];
    let empty: usize = bytes.rchunks(ZEROS.len()).take_while(is_empty).map(<[u8]>::len).sum();
    let rest = &bytes[..bytes.len() - empty];
    rest.iter().rposition(|&byte| byte != 0).map_or(0, |last| last + 1)
}

/// Whether a read failed because the stored data is damaged. File systems with checksums also
/// report `EBADMSG` and `EUCLEAN`.
#[must_use]
pub fn is_unreadable(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::IO | Errno::BADMSG | Errno::UCLEAN))
}

/// Asks the kernel to drop a file's clean pages, so that the next read comes from the disk.
pub fn evict(path: &Path) {
    // The next read reports any error.
    let _ = File::open(path).and_then(|file| Ok(fadvise(file, 0, None, Advice::DontNeed)?));
}

/// Atomically replaces a file's content. Readers, and a process after a crash, see
/// either the old or the new content.
///
/// The old file is kept as `.NAME.new`, and the next replacement reuses its space. A file that has
/// been replaced once can therefore be replaced on a full disk.
///
/// # Errors
/// An I/O error, or `path` is a directory. The old file is unchanged.
pub fn replace(
    path: &Path,
    content: &(impl AsRef<[u8]> + ?Sized),
    access: FileReadPermission,
    lasting: SyncPolicy,
) -> io::Result<()> {
    // Unlike a rename, an exchange would move a directory out of the way.
    if path.is_dir() {
        return Err(io::ErrorKind::IsADirectory.into());
    }
    let new = spare(path);
    match overwrite(&new, content.as_ref(), access, lasting) {
        // A bad sector of the kept file would otherwise fail every replacement.
        Err(error) if is_unreadable(&error) => {
            fs::remove_file(&new).map_err(|_| error)?;
            overwrite(&new, content.as_ref(), access, lasting)?;
        }
        written => written?,
    }
    let is_kept = match renameat_with(CWD, new.as_path(), CWD, path, RenameFlags::EXCHANGE) {
        Ok(()) => true,
        // There is no old file, or the file system cannot exchange two files.
        Err(Errno::NOENT | Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {
            fs::rename(&new, path)?;
            false
        }
        Err(error) => return Err(error.into()),
    };
    if lasting == SyncPolicy::Durable {
        sync_directory(parent(path))?;
    }
    if !is_kept {
        // If this fails, the next replacement needs new space.
        let _ = overwrite(&new, content.as_ref(), access, lasting);
    }
    Ok(())
}

/// Reads a synced file from the disk instead of the page cache, where the kernel allows that.
///
/// # Errors
/// An I/O error.
pub fn read_uncached(path: &Path) -> io::Result<Vec<u8>> {
    evict(path);
    fs::read(path)
}

/// Overwrites the file that `replace` has kept with `content`, without a sync.
///
/// # Errors
/// An I/O error. `path` is unchanged.
pub fn write_spare(path: &Path, content: &[u8], access: FileReadPermission) -> io::Result<()> {
    overwrite(&spare(path), content, access, SyncPolicy::Unsynced)
}

/// Whether `replace` has ever written `path`, even if the content is now corrupt.
#[must_use]
pub fn was_replaced(path: &Path) -> bool {
    spare(path).is_file()
}

/// The file that holds the space for the next replacement of `path`.
#[must_use]
pub fn spare(path: &Path) -> PathBuf {
    let mut name = OsString::from(".");
    name.push(path.file_name().unwrap_or_default());
    name.push(".new");
    path.with_file_name(name)
}

/// Overwrites a file without truncating it first, so that its space is reused. Unlike `replace`,
/// this is not atomic.
///
/// # Errors
/// An I/O error.
pub fn overwrite(
    path: &Path,
    content: &[u8],
    access: FileReadPermission,
    lasting: SyncPolicy,
) -> io::Result<()> {
    let mode = match access {
        FileReadPermission::All => 0o666,
        FileReadPermission::Owner => 0o600,
    };
    let file = File::options().write(true).create(true).truncate(false).mode(mode).open(path)?;
    if access == FileReadPermission::Owner {
        // A file that a crash left behind may have another mode.
        file.set_permissions(Permissions::from_mode(mode))?;
    }
    file.write_all_at(content, 0)?;
    file.set_len(content.len() as u64)?;
    if lasting == SyncPolicy::Durable { file.sync_all() } else { Ok(()) }
}

/// Creates a directory and its missing parents, and makes them durable, even if an earlier process
/// created them.
///
/// # Errors
/// An I/O error.
pub fn create_directory(path: &Path) -> io::Result<()> {
    let above = parent(path);
    if !path.is_dir() {
        if !above.is_dir() {
            create_directory(above)?;
        }
        match fs::create_dir(path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            Ok(()) | Err(_) => {}
        }
        return sync_directory(above);
    }
    // The parent may belong to another user, or to a file system that cannot sync directories.
    use io::ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem, Unsupported};
    match sync_directory(above).map_err(|error| (error.kind(), error)) {
        Err((InvalidInput | PermissionDenied | ReadOnlyFilesystem | Unsupported, _)) => Ok(()),
        synced => synced.map_err(|(_, error)| error),
    }
}

/// Makes a directory's entries durable.
///
/// # Errors
/// An I/O error.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// The directory that contains `path`.
#[must_use]
pub fn parent(path: &Path) -> &Path {
    path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// The path with `suffix` appended to its name.
#[must_use]
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

#[cfg(test)]
mod tests {
    //! Goal: a file is rewritten only up to its last data, however long its sparse tail is.
    //! Method: a file with a hole in the middle and a long hole at the end.

    use super::*;

    const LONG: u64 = 1 << 40;

    #[test]
    fn space_that_was_never_written_is_not_read() {
        let name = format!("tandem-renewed-{}", std::process::id());
        let path = std::env::temp_dir().join(name);
        let file = File::create_new(&path).expect("a new file");
        let last = 3 * CHUNK_BYTES as u64;
        for (text, offset) in [(b"first", 0), (b"later", last)] {
            file.write_all_at(text, offset).expect("the disk has space");
        }
        file.set_len(LONG).expect("holes need no space");
        let reader = File::open(&path).expect("the file exists");
        // If the file system does not report holes, the whole file would be read into memory.
        let end = data_end(&reader).expect("a file has an end");
        assert!((last..2 * last).contains(&end), "{end}: the file system knows of no holes");
        let renewed = renew(std::slice::from_ref(&path));
        std::fs::remove_file(&path).expect("created above");
        renewed.expect("it is read as far as it was written");
        for (text, offset) in [(b"first", 0), (b"later", last)] {
            let mut found = [0; 5];
            reader.read_exact_at(&mut found, offset).expect("it is as long as before");
            assert_eq!(&found, text);
        }
        assert_eq!(reader.metadata().expect("it is open").len(), LONG);
    }
}
