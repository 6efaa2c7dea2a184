//! Files that survive a power cut: allocates space ahead, replaces files atomically, and makes
//! durable what an earlier process left in the page cache.
//!
//! A process can read data that never reached the disk. A process that is killed between a write
//! and its sync leaves the data in the page cache. After a failed sync, Linux marks the pages as
//! clean: they can still be read, and no later sync writes them. So before a process continues from
//! such a file, it writes the same bytes over it and syncs them: it *renews* the file. The same
//! bytes in the same place need no new space, and a crash during that leaves each sector as it was.
//!
//! For names, a sync of their folder is enough. If that fails, the file systems of Linux refuse all
//! further writes, and what a process finds after that is what is on the disk.

use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{self, Read as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FallocateFlags, RenameFlags, SeekFrom, fallocate, renameat_with, seek};
use rustix::io::{Errno, retry_on_intr};

/// Bytes that are read or written at a time.
const CHUNK_BYTES: usize = 1 << 20;

/// The users that may read a file.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Access {
    /// The users that the process's umask allows.
    All,
    /// Only the user of this process, because the file has a secret.
    Owner,
}

/// Whether the content has to survive a power cut.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Lasting {
    Durable,
    /// The content means nothing after a crash of the machine.
    Fleeting,
}

/// Allocates the bytes from `from` to `to` of a file, which were never written. If the file system
/// cannot allocate ahead, zeros are written. So a full disk is noticed here, and not by later
/// writes.
///
/// # Errors
/// There is no space, or the disk refused. Some of the space may be allocated.
pub fn allocate(file: &File, from: u64, to: u64) -> io::Result<()> {
    if to <= from {
        return Ok(());
    }
    match retry_on_intr(|| fallocate(file, FallocateFlags::empty(), from, to - from)) {
        // The errors of file systems without this call; they differ by file system.
        Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => fill(file, from, to),
        taken => Ok(taken?),
    }
}

/// Writes zeros. Some file systems notice only during the sync that there is no space.
fn fill(file: &File, mut from: u64, to: u64) -> io::Result<()> {
    let zeros = vec![0; CHUNK_BYTES];
    while from < to {
        let step = usize::try_from(to - from).unwrap_or(CHUNK_BYTES).min(CHUNK_BYTES);
        file.write_all_at(&zeros[..step], from)?;
        from += step as u64;
    }
    file.sync_all()
}

/// Writes files over themselves and syncs them, so that nothing of them is in the page cache only.
/// Files that do not exist are skipped. Zeros at a file's end are not written, because they may
/// have no space on the disk.
///
/// # Errors
/// The disk refused: the content that was read must not be used.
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
    // All files are written before the first sync, which then usually writes most of the others
    // too.
    files.iter().try_for_each(File::sync_all)
}

/// The end of the last data in a file. A file may have much space after it that was never written,
/// and that is not read. Also sets the file's position to its beginning.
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

/// The number of bytes before the zeros at the end.
#[must_use]
pub fn written(bytes: &[u8]) -> usize {
    let is_empty = |step: &&[u8]| step.iter().all(|&byte| byte == 0);
    let empty: usize = bytes.rchunks(4_096).take_while(is_empty).map(<[u8]>::len).sum();
    let rest = &bytes[..bytes.len() - empty];
    rest.iter().rposition(|&byte| byte != 0).map_or(0, |last| last + 1)
}

/// Replaces a file by `text` atomically: readers, and a process after a crash, find the old or the
/// new file.
///
/// The old file stays beside the new one (`.NAME.new`), and its space is used for the next
/// replacement. So a file that was replaced once can be replaced on a disk that is completely full.
///
/// # Errors
/// The disk refused, or `path` is a directory; the old file is unchanged.
pub fn replace(path: &Path, text: &str, access: Access, lasting: Lasting) -> io::Result<()> {
    // Unlike a rename, an exchange would move a directory out of the way.
    if path.is_dir() {
        return Err(io::ErrorKind::IsADirectory.into());
    }
    let new = spare(path);
    write(&new, text, access, lasting)?;
    let is_kept = match renameat_with(CWD, new.as_path(), CWD, path, RenameFlags::EXCHANGE) {
        Ok(()) => true,
        // There is no old file, or the file system cannot exchange two files.
        Err(Errno::NOENT | Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {
            fs::rename(&new, path)?;
            false
        }
        Err(error) => return Err(error.into()),
    };
    if lasting == Lasting::Durable {
        sync_folder(parent(path))?;
    }
    if !is_kept {
        // If this fails, the next replacement needs new space.
        let _ = write(&new, text, access, lasting);
    }
    Ok(())
}

/// Whether `replace` has written `path`, even if its content is damaged now.
#[must_use]
pub fn was_replaced(path: &Path) -> bool {
    spare(path).is_file()
}

/// The file that holds the space for the next replacement of `path`.
fn spare(path: &Path) -> PathBuf {
    let mut name = OsString::from(".");
    name.push(path.file_name().unwrap_or_default());
    name.push(".new");
    path.with_file_name(name)
}

/// Overwrites the existing file within its space.
fn write(path: &Path, text: &str, access: Access, lasting: Lasting) -> io::Result<()> {
    let mode = match access {
        Access::All => 0o666,
        Access::Owner => 0o600,
    };
    let file = File::options().write(true).create(true).truncate(false).mode(mode).open(path)?;
    if access == Access::Owner {
        // A file that a crash left behind may have another mode.
        file.set_permissions(Permissions::from_mode(mode))?;
    }
    file.write_all_at(text.as_bytes(), 0)?;
    file.set_len(text.len() as u64)?;
    if lasting == Lasting::Durable { file.sync_all() } else { Ok(()) }
}

/// Creates a folder and its missing parents, and makes them durable, even if an earlier process
/// created them.
///
/// # Errors
/// The disk refused.
pub fn make_folder(path: &Path) -> io::Result<()> {
    let above = parent(path);
    if !path.is_dir() {
        if !above.is_dir() {
            make_folder(above)?;
        }
        match fs::create_dir(path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            Ok(()) | Err(_) => {}
        }
        return sync_folder(above);
    }
    // The parent may belong to another user, or to a file system that cannot sync folders.
    use io::ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem, Unsupported};
    match sync_folder(above).map_err(|error| (error.kind(), error)) {
        Err((InvalidInput | PermissionDenied | ReadOnlyFilesystem | Unsupported, _)) => Ok(()),
        synced => synced.map_err(|(_, error)| error),
    }
}

/// Returns once the names in a folder are on the disk.
///
/// # Errors
/// The disk refused.
pub fn sync_folder(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// The folder that contains `path`.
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
    //! Goal: a file is renewed up to its last data, however much unwritten space follows.
    //! Method: a file with a hole in the middle and a long one at its end.

    use super::*;

    const LONG: u64 = 1 << 40;

    #[test]
    fn space_that_was_never_written_is_not_read() {
        let name = format!("tandem-renewed-{}", std::process::id());
        let path = std::env::temp_dir().join(name);
        let file = File::create_new(&path).expect("a file of its own");
        let last = 3 * CHUNK_BYTES as u64;
        for (text, offset) in [(b"first", 0), (b"later", last)] {
            file.write_all_at(text, offset).expect("there is room");
        }
        file.set_len(LONG).expect("holes need no room");
        let reader = File::open(&path).expect("it is there");
        // If the file system does not report holes, the whole file would be read into memory.
        let end = data_end(&reader).expect("a file has an end");
        assert!((last..2 * last).contains(&end), "{end}: the file system knows of no holes");
        let renewed = renew(std::slice::from_ref(&path));
        std::fs::remove_file(&path).expect("made above");
        renewed.expect("it is read as far as it was written");
        for (text, offset) in [(b"first", 0), (b"later", last)] {
            let mut found = [0; 5];
            reader.read_exact_at(&mut found, offset).expect("it is as long as before");
            assert_eq!(&found, text);
        }
        assert_eq!(reader.metadata().expect("it is open").len(), LONG);
    }
}
