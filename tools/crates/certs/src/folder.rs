//! The folder of the certificates: files are complete or absent, and only the owner can read keys.
//!
//! A file is written under another name, flushed, and renamed, so that neither a reader nor a crash
//! leaves half a file. A writer holds the folder's lock.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions, TryLockError};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tandem_config::CredentialFiles;

use crate::authority::Pem;

/// Attempts to take the folder's lock, and the pause between them.
const LOCK_TRIES: u32 = 50;
const LOCK_PAUSE: Duration = Duration::from_millis(10);

/// Permissions of private keys, of certificates, and of a new folder.
const KEY_MODE: u32 = 0o600;
const CERTIFICATE_MODE: u32 = 0o644;
const FOLDER_MODE: u32 = 0o700;

/// Which files of a pair exist.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Kept {
    Both,
    /// Only the certificate, or only the key.
    Half,
    None,
}

/// A folder that only this process writes to.
pub struct Folder {
    path: PathBuf,
    /// Holds the lock, and flushes renames.
    handle: File,
}

impl Folder {
    /// Creates the folder if necessary, and takes its lock. Waits briefly if another process holds
    /// it.
    ///
    /// # Errors
    /// The folder cannot be created, or another process is writing to it.
    pub fn lock(path: &Path) -> Result<Folder> {
        DirBuilder::new()
            .recursive(true)
            .mode(FOLDER_MODE)
            .create(path)
            .with_context(|| format!("cannot create the directory {}", path.display()))?;
        let handle = File::open(path)
            .with_context(|| format!("cannot open the directory {}", path.display()))?;
        for _ in 0..LOCK_TRIES {
            match handle.try_lock() {
                Ok(()) => return Ok(Folder { path: path.to_path_buf(), handle }),
                Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_PAUSE),
                Err(TryLockError::Error(error)) => {
                    let show = path.display();
                    return Err(error).with_context(|| format!("cannot lock the directory {show}"));
                }
            }
        }
        bail!(
            "{} is locked by another process; retry when that process has finished",
            path.display()
        )
    }

    /// Writes a pair, the key first, so that a certificate never exists without its key.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn write_pair(&self, files: &CredentialFiles, pem: &Pem) -> Result<()> {
        self.write_key(&files.key, &pem.key)?;
        self.write_certificate(&files.certificate, &pem.certificate)
    }

    pub(crate) fn write_key(&self, path: &Path, text: &str) -> Result<()> {
        self.write(path, text.as_bytes(), KEY_MODE)
    }

    pub(crate) fn write_certificate(&self, path: &Path, text: &str) -> Result<()> {
        self.write(path, text.as_bytes(), CERTIFICATE_MODE)
    }

    /// Removes a file, if it is there.
    pub(crate) fn remove(&self, path: &Path) -> Result<()> {
        match fs::remove_file(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(error).with_context(|| format!("cannot remove {}", path.display()))
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }

    fn write(&self, path: &Path, bytes: &[u8], mode: u32) -> Result<()> {
        // Keeps the extension, so that git ignores the rest of a key that a crash leaves behind.
        let mut name = OsString::from(".new-");
        name.push(path.file_name().unwrap_or_default());
        let fresh = self.path.join(name);
        let written = || -> std::io::Result<()> {
            match fs::remove_file(&fresh) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                Ok(()) | Err(_) => {}
            }
            let mut file =
                OpenOptions::new().write(true).create_new(true).mode(mode).open(&fresh)?;
            file.set_permissions(Permissions::from_mode(mode))?;
            file.write_all(bytes)?;
            file.sync_all()?;
            fs::rename(&fresh, path)?;
            self.handle.sync_all()
        };
        written().with_context(|| format!("cannot write {}", path.display()))
    }
}

/// Which files of the pair `files` exist.
pub(crate) fn kept(files: &CredentialFiles) -> Kept {
    match (files.certificate.exists(), files.key.exists()) {
        (true, true) => Kept::Both,
        (false, false) => Kept::None,
        (true, false) | (false, true) => Kept::Half,
    }
}

/// The mode of the key at `path` if others than its owner may use it; otherwise none.
pub(crate) fn loose_mode(path: &Path) -> Result<Option<u32>> {
    let metadata = fs::metadata(path)
        .with_context(|| format!("cannot read the permissions of {}", path.display()))?;
    let mode = metadata.permissions().mode() & 0o777;
    Ok((mode & 0o077 != 0).then_some(mode))
}

/// Reads a text file.
pub(crate) fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}
