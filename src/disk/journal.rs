//! The journal: the metaserver's durable state, in one `redb` file.
//!
//! A record is the complete new value of one row, so the file holds only the latest values and does
//! not grow with history. A row maps `(kind, id)` to a format version and the postcard-encoded
//! record. A batch of records is one transaction: it is atomic, and durable when `commit` returns.
//!
//! A full disk loses nothing: `commit` can be retried with the same records, and first reopens the
//! file as a restart would. Any other write error is fatal. The metaserver must then exit, because
//! it cannot know whether the batch reached the disk.
//!
//! A damaged or missing file is restored from a second copy of the rows (`copy`).

mod backend;
mod copy;

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use redb::{
    Builder, Database, Durability, MultimapTableDefinition, ReadableDatabase,
    ReadableMultimapTable, ReadableTable, TableDefinition, TableError, TableHandle as _,
};
use tandem_os::persist;
use tandem_protocol::records::MetaRecord;

use self::backend::PreallocatedFile;
pub use self::backend::{missing_reserve_bytes, release_reserve};
use self::copy::JournalCopy;
use crate::durable::log::is_full;
use crate::rows::{
    FORMAT, MetaStore, RowDecodeError, decode, decode_known, encode, is_extension, is_optional, row,
};

/// The file in the metaserver's state directory.
const FILE: &str = "meta.redb";
/// A journal that is being created; it is renamed to `FILE` when it is complete.
const FILE_NEW: &str = "meta.redb.new";
/// A journal whose rows were migrated to etcd.
const FILE_MIGRATED: &str = "meta.redb.moved";
/// A journal whose rows are in the majority store. Nothing reads it.
const FILE_RETIRED: &str = "meta.redb.retired";
/// A damaged journal that was replaced. Nothing reads it.
const FILE_CORRUPT: &str = "meta.redb.corrupt";
/// Locked while the journal is open, so that no second metaserver opens the directory.
const LOCK: &str = "meta.lock";

const ROWS: TableDefinition<'static, (u8, u64), &[u8]> = TableDefinition::new("rows");

/// A separate table for disk, loss, drain and membership rows. Versions that predate it can open
/// the journal, and ignore these rows.
const DISKS: TableDefinition<'static, (u8, u64), &[u8]> = TableDefinition::new("disks");

/// Extension rows, with one value for each key. The table is a multimap because 0.1.1 refuses a
/// journal with an unknown ordinary table, which would rule out a rollback.
const EXTENSIONS: MultimapTableDefinition<'static, (u8, u64), &[u8]> =
    MultimapTableDefinition::new("extensions");

/// Optional rows, likewise.
const OPTIONAL: MultimapTableDefinition<'static, (u8, u64), &[u8]> =
    MultimapTableDefinition::new("optional");

/// The metaserver's durable state, open.
#[derive(Debug)]
pub struct Journal {
    /// `None` after a failed write, until the file is reopened.
    database: Option<Database>,
    /// All rows as of the last commit.
    rows: BTreeMap<(u8, u64), MetaRecord>,
    copy: JournalCopy,
    dir: PathBuf,
    path: PathBuf,
    lock: File,
}

/// An error from the metaserver's store.
#[derive(Debug)]
pub enum MetaStoreError {
    /// Another process has the journal open.
    InUse { path: PathBuf },
    /// The file is corrupt.
    Corrupt { path: PathBuf, detail: String },
    /// The file has a different format version.
    UnsupportedFormat { path: PathBuf, found: u8 },
    /// The file is intact, but has content that this version does not know.
    Unknown { path: PathBuf, detail: String },
    /// The disk is full. Nothing is lost, and the call can be retried.
    Full { path: PathBuf },
    /// etcd has reached its quota. The records may have been applied, and must be retried
    /// unchanged.
    EtcdFull,
    /// etcd cannot be used with the configured settings.
    Etcd { path: PathBuf, detail: String },
    /// Another metaserver has taken over, so this one must not write again.
    Deposed { reason: String },
    /// Any other I/O error.
    Io { path: PathBuf, detail: String },
}

impl fmt::Display for MetaStoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MetaStoreError::InUse { path } => write!(
                f,
                "the metaserver's state in {} is in use by another process: stop that metaserver \
                 first, or configure a separate state directory",
                path.display()
            ),
            MetaStoreError::Corrupt { path, detail } => write!(
                f,
                "the metaserver's state in {} is corrupt ({detail}): restore an intact copy of \
                 this file; never delete it while the cluster's servers hold data",
                path.display()
            ),
            MetaStoreError::UnsupportedFormat { path, found } => write!(
                f,
                "the metaserver's state in {} has format {found}, but this version reads format \
                 {FORMAT}: run the version of Tandem that wrote it",
                path.display()
            ),
            MetaStoreError::Unknown { path, detail } => write!(
                f,
                "the metaserver's state in {} was written by another version of Tandem, and this \
                 version cannot read it ({detail}): run that version; nothing was changed",
                path.display()
            ),
            MetaStoreError::Full { path } => write!(
                f,
                "the disk that holds the metaserver's state in {} is full: free some space",
                path.display()
            ),
            MetaStoreError::EtcdFull => f.write_str(
                "etcd's database space is exceeded: compact and defragment etcd, then run \
                 `etcdctl alarm disarm`",
            ),
            MetaStoreError::Etcd { path, detail } => {
                write!(f, "cannot use the metaserver's state in {}: {detail}", path.display())
            }
            MetaStoreError::Deposed { reason } => {
                write!(f, "this metaserver is no longer active: {reason}")
            }
            MetaStoreError::Io { path, detail } => write!(
                f,
                "cannot read or write the metaserver's state in {} ({detail}): check the disk, its \
                 free space and the permissions, then restart the metaserver",
                path.display()
            ),
        }
    }
}

impl std::error::Error for MetaStoreError {}

impl Journal {
    /// Whether there is a journal in `dir`.
    #[must_use]
    pub fn is_in(dir: &Path) -> bool {
        dir.join(FILE).exists()
    }

    /// Renames the journal in `dir`, if there is one, after its rows have moved to the majority
    /// store.
    ///
    /// # Errors
    /// An I/O error.
    pub fn retire(dir: &Path) -> std::io::Result<()> {
        if !Journal::is_in(dir) {
            return Ok(());
        }
        JournalCopy::remove(dir)?;
        fs::rename(dir.join(FILE), dir.join(FILE_RETIRED))?;
        persist::sync_directory(dir)
    }

    /// Whether the journal in `dir` was migrated to etcd.
    #[must_use]
    pub fn is_migrated(dir: &Path) -> bool {
        dir.join(FILE_MIGRATED).exists()
    }

    /// Removes the old, migrated journal after its rows have been migrated back.
    ///
    /// # Errors
    /// An I/O error.
    pub fn remove_migrated(&self) -> Result<(), MetaStoreError> {
        match fs::remove_file(self.dir.join(FILE_MIGRATED)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(io_error(&self.path, &error))
            }
            _ => Ok(()),
        }
    }

    /// Renames the journal after its rows have been migrated to etcd.
    ///
    /// # Errors
    /// An I/O error.
    pub fn mark_migrated(self) -> Result<(), MetaStoreError> {
        let moved = self.dir.join(FILE_MIGRATED);
        JournalCopy::remove(&self.dir)
            .and_then(|()| fs::rename(&self.path, moved))
            .and_then(|()| persist::sync_directory(&self.dir))
            .map_err(|error| io_error(&self.path, &error))
    }

    /// Opens the journal in `dir`, creating it if necessary. Returns its records in the order
    /// cluster, servers, key sets, recoveries, disks, losses, each sorted by ID.
    pub fn open(dir: &Path) -> Result<(Journal, Vec<MetaRecord>), MetaStoreError> {
        let path = dir.join(FILE);
        let lock = lock(dir, &path)?;
        let copy = JournalCopy::read(dir);
        let (database, records) = recover(dir, &path, copy.as_ref())?;
        let copy = match copy {
            Some(copy) if copy.has(&records) => copy,
            Some(_) | None => JournalCopy::of(&records),
        };
        // An intact copy may be only in the page cache.
        copy.write(dir)?;
        let rows = records.iter().map(|record| (row(record), record.clone())).collect();
        let dir = dir.to_owned();
        let journal = Journal { database: Some(database), rows, copy, dir, path, lock };
        keep_reserve(&journal.dir);
        Ok((journal, records))
    }

    /// The file, for messages.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl MetaStore for Journal {
    fn commit(&mut self, records: &[MetaRecord]) -> Result<(), MetaStoreError> {
        // After a failed write the database stays closed. Its file is in the same state as after a
        // crash.
        let database = match self.database.take() {
            Some(database) => database,
            None => open_file(&self.path)?,
        };
        write(&database, records).map_err(|error| from_redb(&self.path, error))?;
        self.database = Some(database);
        for record in records {
            if let MetaRecord::RecoveryForgotten(_) = record {
                self.rows.remove(&row(record));
            } else {
                self.rows.insert(row(record), record.clone());
            }
        }
        self.copy.advance(&self.records());
        self.copy.write(&self.dir)?;
        keep_reserve(&self.dir);
        Ok(())
    }

    fn records(&self) -> Vec<MetaRecord> {
        self.rows.values().cloned().collect()
    }

    fn release_reserve(&self) -> Result<bool, MetaStoreError> {
        release_reserve(&self.dir).map_err(|error| io_error(&self.path, &error))
    }
}

impl Drop for Journal {
    /// Unlocks explicitly. Between `fork` and `exec` a child shares all descriptors, so closing the
    /// file may not release the lock.
    fn drop(&mut self) {
        self.lock.unlock().expect("an open file can be unlocked");
    }
}

/// Reserves space for use on a full disk. After a failure, the next commit retries.
pub(crate) fn keep_reserve(dir: &Path) {
    if let Err(error) = backend::reserve(dir)
        && !is_full(&error)
    {
        tracing::warn!(dir = %dir.display(), "cannot reserve emergency disk space: {error}");
    }
}

fn lock(dir: &Path, path: &Path) -> Result<File, MetaStoreError> {
    let file = persist::create_directory(dir)
        .and_then(|()| File::options().create(true).append(true).open(dir.join(LOCK)))
        .map_err(|error| io_error(path, &error))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(MetaStoreError::InUse { path: path.to_owned() }),
        Err(TryLockError::Error(error)) => Err(io_error(path, &error)),
    }
}

/// Opens the file and reads its rows. If it is damaged or missing, it is restored from `copy`.
fn recover(
    dir: &Path,
    path: &Path,
    copy: Option<&JournalCopy>,
) -> Result<(Database, Vec<MetaRecord>), MetaStoreError> {
    let open = || {
        let database = open_file(path)?;
        read(&database, path).map(|records| (database, records))
    };
    let exists = path.try_exists().map_err(|error| io_error(path, &error))?;
    // An earlier version leaves the copy behind when it migrates the rows.
    let has_moved = [FILE_MIGRATED, FILE_RETIRED].iter().any(|name| dir.join(name).exists());
    let (copy, damage) = match (exists.then(open), copy) {
        (None, Some(copy)) if !has_moved => (copy, "the file is missing".to_owned()),
        (None, _) => return create(dir, path, &[]).and_then(|()| open()),
        (Some(Err(MetaStoreError::Corrupt { detail, .. })), Some(copy)) => (copy, detail),
        (Some(Ok((_, records))), Some(copy)) if copy.is_ahead_of(&records) => {
            (copy, "its latest transaction is missing".to_owned())
        }
        (Some(opened), _) => return opened,
    };
    let records = copy.records(dir)?;
    tracing::error!(
        "{} is damaged ({damage}): restoring it from its copy; check the disk",
        path.display()
    );
    if exists {
        fs::rename(path, dir.join(FILE_CORRUPT)).map_err(|error| io_error(path, &error))?;
    }
    create(dir, path, &records).and_then(|()| open())
}

/// Creates a journal under a temporary name and renames it. An empty file under the final name is
/// therefore always corruption, and never an interrupted first start.
fn create(dir: &Path, path: &Path, records: &[MetaRecord]) -> Result<(), MetaStoreError> {
    let new = dir.join(FILE_NEW);
    match fs::remove_file(&new) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(io_error(path, &error));
        }
        Ok(()) | Err(_) => {}
    }
    let file = PreallocatedFile::create(&new).map_err(|error| io_error(path, &error))?;
    let database = Builder::new().create_with_backend(file);
    let database = database.map_err(|error| from_redb(path, error))?;
    write(&database, records).map_err(|error| from_redb(path, error))?;
    database.close().map_err(|error| from_redb(path, error))?;
    fs::rename(&new, path)
        .and_then(|()| persist::sync_directory(dir))
        .map_err(|error| io_error(path, &error))
}

/// Opens an existing journal. Rejects an empty file, which `redb` would treat as a new database.
fn open_file(path: &Path) -> Result<Database, MetaStoreError> {
    let io_error = |error: io::Error| io_error(path, &error);
    if fs::metadata(path).map_err(io_error)?.len() == 0 {
        let detail = "the file is empty".to_owned();
        return Err(MetaStoreError::Corrupt { path: path.to_owned(), detail });
    }
    let content = fs::read(path).map_err(|error| read_error(path, &error))?;
    let file = PreallocatedFile::open(path, &content).and_then(|file| {
        // An interrupted start may have left the file's name unsynced.
        persist::sync_directory(persist::parent(path))?;
        Ok(file)
    });
    let file = file.map_err(io_error)?;
    let opened = Builder::new().set_check_integrity_on_open(true).create_with_backend(file);
    opened.map_err(|error| from_redb(path, error))
}

fn write(database: &Database, records: &[MetaRecord]) -> Result<(), redb::Error> {
    let mut transaction = database.begin_write()?;
    transaction.set_durability(Durability::Immediate)?;
    fill(&transaction, records)?;
    transaction.commit()?;
    Ok(())
}

fn fill(transaction: &redb::WriteTransaction, records: &[MetaRecord]) -> Result<(), redb::Error> {
    let mut rows = transaction.open_table(ROWS)?;
    let mut disks = transaction.open_table(DISKS)?;
    let mut extensions = transaction.open_multimap_table(EXTENSIONS)?;
    for record in records {
        if let MetaRecord::RecoveryForgotten(_) = record {
            rows.remove(row(record))?;
            continue;
        }
        if is_optional(row(record).0) {
            let mut optional = transaction.open_multimap_table(OPTIONAL)?;
            optional.remove_all(row(record))?;
            optional.insert(row(record), encode(record).as_slice())?;
            continue;
        }
        if is_extension(row(record).0) {
            extensions.remove_all(row(record))?;
            extensions.insert(row(record), encode(record).as_slice())?;
            continue;
        }
        let table = match record {
            MetaRecord::Disk(_)
            | MetaRecord::Loss(_)
            | MetaRecord::Drain(_)
            | MetaRecord::Membership(..) => &mut disks,
            _ => &mut rows,
        };
        table.insert(row(record), encode(record).as_slice())?;
    }
    Ok(())
}

fn read(database: &Database, path: &Path) -> Result<Vec<MetaRecord>, MetaStoreError> {
    let transaction = database.begin_read().map_err(|error| from_redb(path, error))?;
    let tables = transaction.list_tables().map_err(|error| from_redb(path, error))?;
    let known = [ROWS.name(), DISKS.name()];
    let mut unknown = tables.map(|it| it.name().to_owned()).filter(|it| !known.contains(&&**it));
    if let Some(table) = unknown.next() {
        let detail = format!("unknown table '{table}'");
        return Err(MetaStoreError::Unknown { path: path.to_owned(), detail });
    }
    let mut records = Vec::new();
    for table in [ROWS, DISKS] {
        let rows = match transaction.open_table(table) {
            Err(TableError::TableDoesNotExist(_)) if table.name() == DISKS.name() => continue,
            opened => opened.map_err(|error| from_redb(path, error))?,
        };
        for found in rows.iter().map_err(|error| from_redb(path, error))? {
            let (key, value) = found.map_err(|error| from_redb(path, error))?;
            let record = decode(key.value(), value.value());
            records.push(record.map_err(|error| row_error(path, error))?);
        }
    }
    for table in [EXTENSIONS, OPTIONAL] {
        let rows = match transaction.open_multimap_table(table) {
            Err(TableError::TableDoesNotExist(_)) => continue,
            opened => opened.map_err(|error| from_redb(path, error))?,
        };
        for found in rows.iter().map_err(|error| from_redb(path, error))? {
            let (key, values) = found.map_err(|error| from_redb(path, error))?;
            for value in values {
                let value = value.map_err(|error| from_redb(path, error))?;
                let record = decode_known(key.value(), value.value());
                records.extend(record.map_err(|error| row_error(path, error))?);
            }
        }
    }
    Ok(records)
}

pub(crate) fn row_error(path: &Path, error: RowDecodeError) -> MetaStoreError {
    let path = path.to_owned();
    match error {
        RowDecodeError::Corrupt(detail) => MetaStoreError::Corrupt { path, detail },
        // The file's checksums are valid, so another version of Tandem wrote this row.
        RowDecodeError::Unknown(detail) => MetaStoreError::Unknown { path, detail },
        RowDecodeError::UnsupportedFormat(found) => {
            MetaStoreError::UnsupportedFormat { path, found }
        }
    }
}

pub(crate) fn io_error(path: &Path, error: &io::Error) -> MetaStoreError {
    if is_full(error) {
        return MetaStoreError::Full { path: path.to_owned() };
    }
    MetaStoreError::Io { path: path.to_owned(), detail: error.to_string() }
}

/// An unreadable sector is damage, like a wrong checksum.
pub(crate) fn read_error(path: &Path, error: &io::Error) -> MetaStoreError {
    match persist::is_unreadable(error) {
        true => MetaStoreError::Corrupt { path: path.to_owned(), detail: error.to_string() },
        false => io_error(path, error),
    }
}

/// Classifies a `redb` error by the action that an operator has to take.
fn from_redb(path: &Path, error: impl Into<redb::Error>) -> MetaStoreError {
    let path = path.to_owned();
    match error.into() {
        redb::Error::DatabaseAlreadyOpen => MetaStoreError::InUse { path },
        redb::Error::Io(error) if is_full(&error) => MetaStoreError::Full { path },
        redb::Error::Io(error)
            if !matches!(
                error.kind(),
                io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof
            ) =>
        {
            MetaStoreError::Io { path, detail: error.to_string() }
        }
        error @ (redb::Error::PreviousIo | redb::Error::LockPoisoned(_)) => {
            MetaStoreError::Io { path, detail: error.to_string() }
        }
        error => MetaStoreError::Corrupt { path, detail: error.to_string() },
    }
}

#[cfg(test)]
mod tests;
