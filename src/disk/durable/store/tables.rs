//! The open `fjall` database: opening it, ingesting checkpoints, and reading checkpoint metadata.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use fjall::compaction::filter::Factory;
use fjall::config::PartitioningPolicy;
use fjall::{AbstractTree as _, Database, Keyspace, KeyspaceCreateOptions, PersistMode, SeqNo};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tandem_protocol::encoding::{describe, encode_after};
use tandem_protocol::limits::KEY_SETS_MAX;
use tandem_protocol::types::{Incarnation, KeySet, Record};

use super::compaction::TABLE_BYTES;
use super::rows::{KEY_MAX, ingest, row_key};
use super::verify::{SmallFiles, check_closed_store};
use super::view::KeyspaceSnapshot;
use crate::durable::base::{BaseStoreError, CheckpointMeta};
use crate::durable::overlay::Overlay;
use crate::durable::store::error::{from_fjall, storage};
use crate::durable::store::incremental_sync::{self, IncrementalSync, IncrementalSyncFactory};
use crate::durable::store::manifest::Manifest;
use crate::durable::store::{copies, counts_row, manifest, recovery};

/// The version of the row encoding. Other versions are rejected.
const FORMAT: u8 = 1;

/// Outside the prefix `ffff`, in which older versions refuse unknown rows.
const COUNTS_KEY: [u8; 2] = [0xff, 0xfe];
const PARTIAL_COPIES_KEY: [u8; 3] = [0xff, 0xfe, 1];
const HEAD_KEY: [u8; 3] = [0xff, 0xff, 0];
const SET_STATE_PREFIX: [u8; 3] = [0xff, 0xff, 1];
const OVERSIZED_KEY: [u8; 3] = [0xff, 0xff, 2];

/// The rows from this key on are the metadata of a checkpoint.
pub const METADATA_START: [u8; 2] = COUNTS_KEY;

/// An ingestion aborts the process unless keys ascend. The order is: records, key counts, partial
/// copies, the head row, key set states, and oversized records.
const _: () = assert!(KEY_SETS_MAX < 0xfffe && HEAD_KEY[2] < SET_STATE_PREFIX[2]);
const _: () = assert!(SET_STATE_PREFIX[2] < OVERSIZED_KEY[2]);

#[derive(Serialize, Deserialize)]
struct CheckpointHeaderRow {
    log_from: u64,
    identity: Option<Incarnation>,
}

/// A row of a checkpoint that older versions ignore.
#[derive(Serialize, Deserialize)]
struct OptionalRow<T> {
    /// That of the checkpoint. Older versions leave this row unchanged, so after their checkpoints
    /// it differs from the head row.
    log_from: u64,
    content: T,
}

/// The memory, file descriptors and disk space that a store may use.
#[derive(Clone, Copy, Debug)]
pub struct StoreResourceLimits {
    /// Size of the block cache.
    pub cache_bytes: u64,
    /// The maximum number of open table files.
    pub files: usize,
    /// The number of stores on the disk, at least 1. They may all compact at the same time.
    pub stores: u64,
    /// The size of the tables that compactions write. It also scales the levels.
    pub table_bytes: u64,
}

impl StoreResourceLimits {
    /// The limits of a store that has a large disk to itself.
    #[must_use]
    pub const fn new(cache_bytes: u64, files: usize) -> StoreResourceLimits {
        StoreResourceLimits { cache_bytes, files, stores: 1, table_bytes: TABLE_BYTES }
    }
}

/// An open `fjall` database and its only keyspace.
pub struct FjallDatabase {
    database: Database,
    pub rows: Keyspace,
    /// The directory that contains the SSTables.
    directory: PathBuf,
    /// Held during a checkpoint, and during a compaction within level 0. Otherwise the compacted
    /// run could shadow newer changes.
    pub writing: Mutex<()>,
    pub fixed_files: SmallFiles,
    pub resources: StoreResourceLimits,
    /// The number of damaged files that `open` has repaired.
    pub repaired_files: usize,
}

impl FjallDatabase {
    /// Opens the tables and a view of them.
    pub fn open(
        path: &Path,
        resources: StoreResourceLimits,
    ) -> Result<(FjallDatabase, KeyspaceSnapshot), BaseStoreError> {
        recovery::refuse_stray_files(path)?;
        let open = || {
            let repaired = recovery::prepare(path)? + check_closed_store(path, false)?;
            FjallDatabase::open_in(path, resources, repaired).or_else(|error| match error {
                BaseStoreError::Corrupt(_) | BaseStoreError::Io(_) => {
                    let repaired = repaired + check_closed_store(path, true)?;
                    FjallDatabase::open_in(path, resources, repaired)
                }
                error => Err(error),
            })
        };
        let tables = match open() {
            Err(
                error @ (BaseStoreError::Full(_)
                | BaseStoreError::InUse
                | BaseStoreError::UnsupportedFormat(_)),
            ) => {
                return Err(error);
            }
            Err(error) if !recovery::remove_incomplete(path)? => return Err(error),
            Err(_) => open()?,
            Ok(tables) => tables,
        };
        tables.compact_repaired_levels()?;
        tables.copy_files(path)?;
        let view = tables.view()?;
        Ok((tables, view))
    }

    fn open_in(
        path: &Path,
        resources: StoreResourceLimits,
        repaired_files: usize,
    ) -> Result<FjallDatabase, BaseStoreError> {
        manifest::repair(&path.join("keyspaces"))?;
        // No background threads, because `compaction` schedules all compactions.
        let builder = Database::builder(path).worker_threads_unchecked(0);
        let directory = incremental_sync::tables_directory(path);
        let syncer: Arc<dyn Factory> = Arc::new(IncrementalSyncFactory(directory.clone()));
        let builder = builder
            .cache_size(resources.cache_bytes)
            .max_cached_files(Some(resources.files))
            .with_compaction_filter_factories(Arc::new(move |_: &str| Some(syncer.clone())));
        let database = builder.open().map_err(|error| match from_fjall(error) {
            BaseStoreError::UnsupportedFormat(_) if !has_version_magic(path) => {
                BaseStoreError::Corrupt("the version file has an invalid header".to_owned())
            }
            error => error,
        })?;
        let rows = database.keyspace("rows", table_options).map_err(from_fjall)?;
        let fixed_files = SmallFiles::fixed(path)?;
        let writing = Mutex::default();
        Ok(FjallDatabase {
            database,
            rows,
            directory,
            writing,
            fixed_files,
            resources,
            repaired_files,
        })
    }

    /// Reads the manifest from the disk.
    pub fn manifest(&self) -> Result<Option<Manifest>, BaseStoreError> {
        let _unchanging = self.rows.tree.get_version_history_lock();
        Manifest::read(self.rows.path())
    }

    /// As `copies::restore_files`.
    pub fn restore_files(&self, store: &Path) -> Result<Vec<PathBuf>, BaseStoreError> {
        let _unchanging = self.rows.tree.get_version_history_lock();
        copies::restore_files(store)
    }

    pub fn view(&self) -> Result<KeyspaceSnapshot, BaseStoreError> {
        let other = || BaseStoreError::Corrupt("unexpected table layout".to_owned());
        KeyspaceSnapshot::of(&self.rows).ok_or_else(other)
    }

    /// Reports a failure of an earlier write or compaction, which an ingestion does not check for.
    pub fn persist(&self) -> Result<(), BaseStoreError> {
        self.database.persist(PersistMode::SyncData).map_err(|error| self.cause(error))
    }

    /// Drops all manifests except the latest, and the files that only they reference. `lsm-tree`
    /// retains them for snapshots, which Tandem does not use, and collects them only on writes.
    pub fn drop_old_manifests(&self) -> Result<(), BaseStoreError> {
        let mut lists = self.rows.tree.get_version_history_lock();
        lists.maintenance(self.rows.path(), SeqNo::MAX).map_err(storage)
    }

    pub fn meta(&self) -> Result<CheckpointMeta, BaseStoreError> {
        let Some(stored) = self.rows.get(HEAD_KEY).map_err(from_fjall)? else {
            return Ok(CheckpointMeta::default());
        };
        let (format, encoded) = stored.split_first().unwrap_or((&0, &[]));
        if *format != FORMAT {
            return Err(BaseStoreError::UnsupportedFormat(format.to_string()));
        }
        // The tables' checksums rule out corruption.
        let unknown = |what| BaseStoreError::UnsupportedFormat(format!("unknown ({what})"));
        let Ok((CheckpointHeaderRow { log_from, identity }, [])) =
            postcard::take_from_bytes(encoded)
        else {
            return Err(unknown("cannot decode the header"));
        };
        let mut sets = Vec::new();
        for row in self.rows.prefix(&SET_STATE_PREFIX[..2]) {
            let (key, state) = row.into_inner().map_err(from_fjall)?;
            let set = match *key {
                [0xff, 0xff, 1, high, low] => KeySet(u16::from_be_bytes([high, low])),
                _ if *key == HEAD_KEY || *key == OVERSIZED_KEY => continue,
                _ => return Err(unknown("unrecognized row type")),
            };
            sets.push((set, state.to_vec()));
        }
        let counts = match self.optional_row(&COUNTS_KEY, log_from)? {
            Some((shared, namespaces)) => Some(counts_row::join(shared, Some(namespaces))),
            None => self.optional_row(&COUNTS_KEY, log_from)?.map(|it| counts_row::join(it, None)),
        };
        let partial_copies = self.optional_row(&PARTIAL_COPIES_KEY, log_from)?.unwrap_or_default();
        Ok(CheckpointMeta { log_from, identity, sets, counts, partial_copies })
    }

    /// The content of an `OptionalRow`, if it belongs to the checkpoint at `log_from`. The encoding
    /// of a later version is ignored too, because a scan or a resync makes up for the row.
    fn optional_row<T: DeserializeOwned>(
        &self,
        key: &[u8],
        log_from: u64,
    ) -> Result<Option<T>, BaseStoreError> {
        let Some(stored) = self.rows.get(key).map_err(from_fjall)? else { return Ok(None) };
        Ok(match postcard::take_from_bytes::<OptionalRow<T>>(&stored) {
            Ok((row, [])) if row.log_from == log_from => Some(row.content),
            Ok(_) | Err(_) => None,
        })
    }

    pub fn checkpoint(
        &self,
        changes: &Overlay,
        meta: &CheckpointMeta,
    ) -> Result<(), BaseStoreError> {
        let _writing = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        let mut syncer = IncrementalSync::new(&self.directory);
        let mut rows = self.rows.start_ingestion().map_err(from_fjall)?;
        let mut write = |key: Vec<u8>, value: Option<&[u8]>| {
            syncer.record_write(key.len() + value.map_or(0, <[u8]>::len));
            let written = match value {
                Some(value) => rows.write(key, value),
                None => rows.write_tombstone(key),
            };
            written.map_err(from_fjall)
        };
        let before = self.view()?;
        for (set, changes) in changes.sets().filter(|(_, changes)| !changes.is_empty()) {
            ingest(&before, &mut write, set, changes)?;
        }
        let log_from = meta.log_from;
        if let Some((shared, namespaces)) = meta.counts.as_ref().map(counts_row::split) {
            let encoded = match namespaces {
                Some(it) => postcard::to_vec(&OptionalRow { log_from, content: (shared, it) }),
                None => postcard::to_vec(&OptionalRow { log_from, content: shared }),
            };
            rows.write(COUNTS_KEY, encoded.expect("counts always encode")).map_err(from_fjall)?;
        }
        if !meta.partial_copies.is_empty() {
            let encoded =
                postcard::to_vec(&OptionalRow { log_from, content: &meta.partial_copies });
            rows.write(PARTIAL_COPIES_KEY, encoded.expect("keys always encode"))
                .map_err(from_fjall)?;
        } else if before.get(&PARTIAL_COPIES_KEY).map_err(storage)?.is_some() {
            rows.write_tombstone(PARTIAL_COPIES_KEY).map_err(from_fjall)?;
        }
        let head = CheckpointHeaderRow { log_from, identity: meta.identity };
        rows.write(HEAD_KEY, encode_after(vec![FORMAT], &head)).map_err(from_fjall)?;
        for (set, state) in &meta.sets {
            let key = [&SET_STATE_PREFIX[..], &set.0.to_be_bytes()].concat();
            rows.write(key, state.as_slice()).map_err(from_fjall)?;
        }
        let oversized: Vec<(KeySet, Record)> = changes.oversized(KEY_MAX).collect();
        if !oversized.is_empty() {
            let encoded = postcard::to_vec(&oversized).expect("records always encode");
            rows.write(OVERSIZED_KEY, encoded).map_err(from_fjall)?;
        } else if before.get(&OVERSIZED_KEY).map_err(storage)?.is_some() {
            rows.write_tombstone(OVERSIZED_KEY).map_err(from_fjall)?;
        }
        rows.finish().map_err(from_fjall)
    }

    /// Drops the tables that contain only rows of the cleared key set `set`. This may expose older
    /// rows of `set` in other tables. Readers never see them, because the key set stays marked as
    /// cleared until the next ingestion has deleted them.
    pub fn drop_tables(&self, set: KeySet) -> Result<(), BaseStoreError> {
        let (first, end) = (row_key(set, b""), row_key(KeySet(set.0 + 1), b""));
        self.rows.tree.drop_range(first..end).map_err(|error| from_fjall(error.into()))
    }

    /// Finds the cause of a failed compaction, which `fjall` does not report. A full scan detects
    /// corruption again. Without this, a server with a corrupt store would restart forever.
    fn cause(&self, error: fjall::Error) -> BaseStoreError {
        let met = match error {
            fjall::Error::Poisoned => self.rows.iter().find_map(|row| row.into_inner().err()),
            _ => None,
        };
        from_fjall(met.unwrap_or(error))
    }
}

/// The tree in which `fjall` lists the keyspaces of the store `store`.
pub fn catalog_directory(store: &Path) -> PathBuf {
    store.join("keyspaces").join("0")
}

/// The tree of the only keyspace. Its number is 1, unless an attempt to create it was interrupted.
pub fn rows_directory(store: &Path) -> PathBuf {
    let keyspaces = store.join("keyspaces");
    let entries = std::fs::read_dir(&keyspaces).into_iter().flatten().flatten();
    let numbers = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u64>().ok());
    keyspaces.join(numbers.fold(1, u64::max).to_string())
}

/// The layout of a new store's tables. `fjall` persists it, and cannot change it later.
///
/// By default, a table of the upper levels has one index block and one filter block, each of about
/// 600 KB, which a cache miss reads and verifies in full. Partitions have 4 KiB.
///
/// `expect_point_read_hits` must stay off. It omits the filters of every ingested table, so a read
/// would search each run of level 0.
fn table_options() -> KeyspaceCreateOptions {
    KeyspaceCreateOptions::default()
        .index_block_partitioning_policy(PartitioningPolicy::all(true))
        .filter_block_partitioning_policy(PartitioningPolicy::all(true))
}

/// Reads the records whose keys are too long for a row.
pub fn oversized(view: &KeyspaceSnapshot) -> Result<Vec<(KeySet, Record)>, BaseStoreError> {
    let Some(stored) = view.get(&OVERSIZED_KEY).map_err(storage)? else { return Ok(Vec::new()) };
    postcard::from_bytes(&stored).map_err(|error| {
        BaseStoreError::Corrupt(format!("cannot decode the long keys: {}", describe(&error)))
    })
}

/// Whether the store's version file has `fjall`'s magic bytes, followed by a version.
fn has_version_magic(path: &Path) -> bool {
    std::fs::read(path.join("version")).is_ok_and(|it| it.len() > 3 && it.starts_with(b"FJL"))
}
