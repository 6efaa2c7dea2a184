//! The store's tables, as the library opens, writes and reads them.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use fjall::compaction::filter::Factory;
use fjall::{AbstractTree as _, Database, Keyspace, KeyspaceCreateOptions, PersistMode, SeqNo};
use serde::{Deserialize, Serialize};
use tandem_protocol::limits::KEY_SETS_MAX;
use tandem_protocol::types::{Incarnation, KeySet, Record};

use super::rows::{KEY_MAX, ingest, row_key};
use super::view::StoreView;
use crate::durable::base::{BaseError, CheckpointMeta};
use crate::durable::overlay::Overlay;
use crate::durable::store::error::{from_fjall, storage};
use crate::durable::store::incremental_sync::{self, IncrementalSync, IncrementalSyncFactory};
use crate::durable::store::{manifest, recovery};

/// Version of the rows' encoding; other versions are refused.
const FORMAT: u8 = 1;

const HEAD_KEY: [u8; 3] = [0xff, 0xff, 0];
const SET_STATE_PREFIX: [u8; 3] = [0xff, 0xff, 1];
const OVERSIZED_KEY: [u8; 3] = [0xff, 0xff, 2];

/// An ingestion ends the process at a key that is not above the previous one. So records come
/// first, then the head, then the state of key sets, then records with long keys.
const _: () = assert!(KEY_SETS_MAX < 0xffff && HEAD_KEY[2] < SET_STATE_PREFIX[2]);
const _: () = assert!(SET_STATE_PREFIX[2] < OVERSIZED_KEY[2]);

#[derive(Serialize, Deserialize)]
struct HeadRow {
    log_from: u64,
    identity: Option<Incarnation>,
}

/// Resources that a store may use beside its disk.
#[derive(Clone, Copy, Debug)]
pub struct StoreResources {
    /// Size of the block cache.
    pub cache_bytes: u64,
    /// Number of files that stay open.
    pub files: usize,
}

/// The library's store.
pub struct Tables {
    database: Database,
    pub rows: Keyspace,
    /// The folder with the table files.
    directory: PathBuf,
    /// Held while a checkpoint is written, and while the first level is merged into itself.
    /// Otherwise the merged run would be placed above newer changes.
    pub writing: Mutex<()>,
}

impl Tables {
    /// Opens the tables and a view of them.
    pub fn open(path: &Path, resources: StoreResources) -> Result<(Tables, StoreView), BaseError> {
        let open = || {
            recovery::prepare(path)?;
            Tables::open_in(path, resources)
        };
        let tables = match open() {
            Err(
                error @ (BaseError::Full(_) | BaseError::InUse | BaseError::UnsupportedFormat(_)),
            ) => {
                return Err(error);
            }
            Err(error) if !recovery::remove_incomplete(path)? => return Err(error),
            Err(_) => open()?,
            Ok(tables) => tables,
        };
        tables.compact_repaired_levels()?;
        let view = tables.view()?;
        Ok((tables, view))
    }

    fn open_in(path: &Path, resources: StoreResources) -> Result<Tables, BaseError> {
        manifest::repair(&path.join("keyspaces"))?;
        // No threads of the library: they would merge at times of their own (`merges`).
        let builder = Database::builder(path).worker_threads_unchecked(0);
        let directory = incremental_sync::tables_directory(path);
        let syncer: Arc<dyn Factory> = Arc::new(IncrementalSyncFactory(directory.clone()));
        let builder = builder
            .cache_size(resources.cache_bytes)
            .max_cached_files(Some(resources.files))
            .with_compaction_filter_factories(Arc::new(move |_: &str| Some(syncer.clone())));
        let database = builder.open().map_err(|error| match from_fjall(error) {
            BaseError::UnsupportedFormat(_) if !has_version_magic(path) => {
                BaseError::Corrupt("the version file has an invalid header".to_owned())
            }
            error => error,
        })?;
        let rows = database.keyspace("rows", KeyspaceCreateOptions::default).map_err(from_fjall)?;
        Ok(Tables { database, rows, directory, writing: Mutex::default() })
    }

    pub fn view(&self) -> Result<StoreView, BaseError> {
        let other = || BaseError::Corrupt("unexpected table layout".to_owned());
        StoreView::of(&self.rows).ok_or_else(other)
    }

    /// Reports a failure of an earlier write or merge, which an ingestion does not check.
    pub fn persist(&self) -> Result<(), BaseError> {
        self.database.persist(PersistMode::SyncData).map_err(|error| self.cause(error))
    }

    /// Drops all lists of tables but the latest, and the files that only they name. The library
    /// keeps them for snapshots, which are not used here, and drops unneeded ones only when it
    /// writes.
    pub fn drop_old_manifests(&self) -> Result<(), BaseError> {
        let mut lists = self.rows.tree.get_version_history_lock();
        lists.maintenance(self.rows.path(), SeqNo::MAX).map_err(storage)
    }

    pub fn meta(&self) -> Result<CheckpointMeta, BaseError> {
        let Some(stored) = self.rows.get(HEAD_KEY).map_err(from_fjall)? else {
            return Ok(CheckpointMeta::default());
        };
        let (format, encoded) = stored.split_first().unwrap_or((&0, &[]));
        if *format != FORMAT {
            return Err(BaseError::UnsupportedFormat(format.to_string()));
        }
        // The tables' checksums prove that this is what was written.
        let unknown = |what| BaseError::UnsupportedFormat(format!("unknown ({what})"));
        let Ok((HeadRow { log_from, identity }, [])) = postcard::take_from_bytes(encoded) else {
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
        Ok(CheckpointMeta { log_from, identity, sets })
    }

    pub fn checkpoint(&self, changes: &Overlay, meta: &CheckpointMeta) -> Result<(), BaseError> {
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
        let head = HeadRow { log_from: meta.log_from, identity: meta.identity };
        let encoded = postcard::to_extend(&head, vec![FORMAT]);
        let encoded = encoded.expect("a head always encodes, into memory");
        rows.write(HEAD_KEY, encoded).map_err(from_fjall)?;
        for (set, state) in &meta.sets {
            let key = [&SET_STATE_PREFIX[..], &set.0.to_be_bytes()].concat();
            rows.write(key, state.as_slice()).map_err(from_fjall)?;
        }
        let oversized: Vec<(KeySet, Record)> = changes.oversized(KEY_MAX).collect();
        if !oversized.is_empty() {
            let encoded = postcard::to_stdvec(&oversized).expect("records always encode");
            rows.write(OVERSIZED_KEY, encoded).map_err(from_fjall)?;
        } else if before.get(&OVERSIZED_KEY).map_err(storage)?.is_some() {
            rows.write_tombstone(OVERSIZED_KEY).map_err(from_fjall)?;
        }
        rows.finish().map_err(from_fjall)
    }

    /// Drops the tables that have only rows of this void key set. That may uncover older rows of
    /// the set in other tables. No reader sees them: the set is void until the next ingestion has
    /// deleted them.
    pub fn drop_tables(&self, set: KeySet) -> Result<(), BaseError> {
        let (first, end) = (row_key(set, b""), row_key(KeySet(set.0 + 1), b""));
        self.rows.tree.drop_range(first..end).map_err(|error| from_fjall(error.into()))
    }

    /// The cause of a failure, which a failed merge does not report. If it was damage, a read of
    /// all rows finds it again. Without this, a server with a damaged store would restart for ever.
    fn cause(&self, error: fjall::Error) -> BaseError {
        let met = match error {
            fjall::Error::Poisoned => self.rows.iter().find_map(|row| row.into_inner().err()),
            _ => None,
        };
        from_fjall(met.unwrap_or(error))
    }
}

/// The records whose keys are too long for a row.
pub fn oversized(view: &StoreView) -> Result<Vec<(KeySet, Record)>, BaseError> {
    let Some(stored) = view.get(&OVERSIZED_KEY).map_err(storage)? else { return Ok(Vec::new()) };
    postcard::from_bytes(&stored)
        .map_err(|error| BaseError::Corrupt(format!("cannot decode the long keys: {error}")))
}

/// Whether the store's version file has the mark of all versions, and names one.
fn has_version_magic(path: &Path) -> bool {
    std::fs::read(path.join("version")).is_ok_and(|it| it.len() > 3 && it.starts_with(b"FJL"))
}
