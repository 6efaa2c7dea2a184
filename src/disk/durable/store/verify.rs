//! Verifies the files of a store: before it is opened, after a failed read, and in a scrub.
//!
//! A manifest has the checksum of each table's whole file, and `current` has that of the manifest.
//! `lsm-tree` verifies neither.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use tandem_os::persist::{self, is_unreadable};
use xxhash_rust::xxh3::Xxh3;

use super::error::io;
use super::manifest::{Manifest, ManifestTable, write_synced};
use super::salvage::{SalvagedTable, has_intact_contents, table_path};
use super::tables::{catalog_directory, rows_directory};
use crate::durable::base::BaseStoreError;

/// The size of one read.
const READ_BYTES: usize = 256 << 10;

/// The alignment that direct I/O needs.
const ALIGNMENT: usize = 4_096;

/// Where a verification gets a file's content from.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ReadPath {
    /// The page cache, as all other reads do.
    Cached,
    /// The disk, if the file system allows that. The page cache is left as it is.
    Direct,
}

/// Whether the file `path` has this checksum. `pace` is called with the size of each read.
///
/// # Errors
/// An I/O error other than a bad sector or a missing file.
pub fn has_checksum(
    path: &Path,
    checksum: u128,
    from: ReadPath,
    pace: &mut dyn FnMut(u64),
) -> Result<bool, BaseStoreError> {
    let mut hash = |from| {
        let flags = if from == ReadPath::Direct { OFlags::DIRECT } else { OFlags::empty() };
        let file = File::options().read(true).custom_flags(flags.bits() as i32).open(path)?;
        let (mut buffer, mut hasher) = (vec![0; READ_BYTES + ALIGNMENT], Xxh3::new());
        let start = buffer.as_ptr().align_offset(ALIGNMENT);
        let buffer = &mut buffer[start..start + READ_BYTES];
        let (mut at, length) = (0, file.metadata()?.len());
        while at < length
            && let read @ 1.. = file.read_at(buffer, at)?
        {
            hasher.update(&buffer[..read]);
            at += read as u64;
            pace(read as u64);
        }
        io::Result::Ok(hasher.digest128())
    };
    let found = match hash(from) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => hash(ReadPath::Cached),
        found => found,
    };
    match found {
        Err(error) if is_unreadable(&error) || error.kind() == io::ErrorKind::NotFound => Ok(false),
        found => Ok(found.map_err(io)? == checksum),
    }
}

/// Fails if `lsm-tree` could misread the closed store in `path`, and salvages the tables that it
/// could not open. With `is_thorough`, all tables are read in full. Returns the number of salvages.
///
/// # Errors
/// An I/O error, or damage outside the tables of the rows.
pub fn check_closed_store(path: &Path, is_thorough: bool) -> Result<usize, BaseStoreError> {
    let tables = |directory| -> Result<Vec<ManifestTable>, BaseStoreError> {
        Ok(Manifest::read(directory)?.map(|it| it.runs().concat()).unwrap_or_default())
    };
    let is_intact = |file: &Path, table: ManifestTable| {
        has_checksum(file, table.checksum, ReadPath::Cached, &mut |_| {})
    };
    let (catalog, rows) = (catalog_directory(path), rows_directory(path));
    // `fjall` would take the store for incomplete, and delete its rows.
    let has_rows = fs::read_dir(rows.join("tables")).is_ok_and(|mut files| files.next().is_some());
    let required = [path.join("version"), catalog.join("current"), rows.join("current")];
    if let Some(missing) = required.iter().find(|file| has_rows && !file.exists()) {
        return Err(BaseStoreError::Corrupt(format!("{} is missing", missing.display())));
    }
    for table in tables(&catalog)? {
        if !is_intact(&catalog.join("tables").join(table.id.to_string()), table)? {
            return Err(BaseStoreError::Corrupt("the list of keyspaces is damaged".to_owned()));
        }
    }
    let mut salvages = 0;
    for table in tables(&rows)? {
        let file = table_path(path, table.id);
        if (!has_intact_contents(&file) || is_thorough && !is_intact(&file, table)?)
            && let Some(manifest) = Manifest::read(&rows)?
            && let Some(salvaged) = SalvagedTable::write(path, &manifest, table.id)?
        {
            salvaged.install()?;
            salvages += 1;
        }
    }
    Ok(salvages)
}

/// The content of some small files of a store, to restore them from. The paths are relative.
#[derive(Clone, Eq, PartialEq, Serialize, Deserialize)]
pub struct SmallFiles(Vec<(PathBuf, Vec<u8>)>);

impl SmallFiles {
    /// Reads the files that never change while a store is open, as far as they exist: `fjall`'s
    /// version, its lock and its list of keyspaces.
    ///
    /// # Errors
    /// An I/O error. A bad sector is corruption.
    pub fn fixed(store: &Path) -> Result<SmallFiles, BaseStoreError> {
        let mut files = Vec::new();
        let mut paths = vec![store.join("version"), store.join("lock"), catalog_directory(store)];
        while let Some(path) = paths.pop() {
            if path.is_dir() {
                for entry in fs::read_dir(&path).map_err(io)? {
                    paths.push(entry.map_err(io)?.path());
                }
            } else if let Some(content) = read_small_file(&path)? {
                files.push((path, content));
            }
        }
        Ok(SmallFiles::below(store, files))
    }

    /// The files of the rows' `manifest`.
    pub fn of_manifest(store: &Path, manifest: &Manifest) -> SmallFiles {
        // `fjall` makes its paths absolute, while `store` may be relative.
        let rows = rows_directory(store);
        let files = manifest.files().map(|(name, content)| (rows.join(name), content));
        SmallFiles::below(store, files.into())
    }

    fn below(store: &Path, mut files: Vec<(PathBuf, Vec<u8>)>) -> SmallFiles {
        for (path, _) in &mut files {
            *path = path.strip_prefix(store).expect("the file is in the store").to_owned();
        }
        SmallFiles(files)
    }

    /// Whether any of the files still has its content.
    pub fn is_any_intact(&self, store: &Path) -> bool {
        let SmallFiles(files) = self;
        files
            .iter()
            .any(|(name, content)| fs::read(store.join(name)).is_ok_and(|it| it == *content))
    }

    /// Rewrites the files that differ from their copies, and returns them.
    ///
    /// # Errors
    /// An I/O error.
    pub fn restore(&self, store: &Path) -> Result<Vec<PathBuf>, BaseStoreError> {
        let mut restored = Vec::new();
        for (name, content) in &self.0 {
            let (path, checksum) = (store.join(name), xxhash_rust::xxh3::xxh3_128(content));
            if !has_checksum(&path, checksum, ReadPath::Direct, &mut |_| {})? {
                persist::create_directory(persist::parent(&path)).map_err(io)?;
                write_synced(&path, content).map_err(io)?;
                persist::sync_directory(persist::parent(&path)).map_err(io)?;
                restored.push(path);
            }
        }
        Ok(restored)
    }
}

/// The content of the file `path`, if it exists.
///
/// # Errors
/// An I/O error. A bad sector is corruption.
pub fn read_small_file(path: &Path) -> Result<Option<Vec<u8>>, BaseStoreError> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if is_unreadable(&error) => {
            Err(BaseStoreError::Corrupt(format!("cannot read {}: {error}", path.display())))
        }
        read => read.map(Some).map_err(io),
    }
}
