//! Replaces a damaged SSTable by a table with its intact rows, and records the gaps (rule 76).
//!
//! ```text
//!   store open:    damaged table --intact rows--> salvaged.new
//!   store closed:  record the gaps --> rename over the table --> new checksum in the manifest
//! ```
//!
//! The new table takes the old one's place among the levels, so compactions work again. A crash
//! after any step leaves the gaps recorded. At worst the table is then salvaged once more.
//!
//! The replica states of a checkpoint are only valid together. If a gap may include one, all of
//! them are dropped. A restart then uses their copy, or else the previous checkpoint.

pub mod losses;
mod table_file;

use std::fs;
use std::path::{Path, PathBuf};

use lsm_tree::table::Writer;
use lsm_tree::{InternalValue, TableId};
use tandem_os::persist;

use self::losses::LostRows;
pub use self::table_file::has_intact_contents;
use self::table_file::{TableFile, TablePart};
use super::error::{io, optional, storage};
use super::manifest::{Manifest, ManifestTable, TableReplacement};
use super::tables::{METADATA_START, rows_directory};
use crate::durable::base::BaseStoreError;

const NEW_NAME: &str = "salvaged.new";

/// A key above all records and below all metadata.
const UNUSED_KEY: [u8; 2] = [0xff, 0xfd];

/// A new table that has yet to replace a damaged one.
pub struct SalvagedTable {
    store: PathBuf,
    old: ManifestTable,
    checksum: u128,
    gaps: Vec<LostRows>,
}

/// What is known about the keys of a table, apart from its data blocks.
struct TableBounds {
    first_key: Option<Vec<u8>>,
    /// All keys of the table are in this range.
    range: LostRows,
    /// Other tables of the same run may have rows of the same checkpoint's metadata.
    shares_metadata: bool,
}

/// The file of the table `id` in the store `store`.
pub fn table_path(store: &Path, id: TableId) -> PathBuf {
    rows_directory(store).join("tables").join(id.to_string())
}

/// Frees the space of a new table that a crash or a full disk has left behind.
///
/// # Errors
/// An I/O error.
pub fn remove_unfinished(store: &Path) -> Result<(), BaseStoreError> {
    optional(fs::remove_file(store.join(NEW_NAME))).map(drop).map_err(io)
}

impl SalvagedTable {
    /// Writes the intact rows of the table `id` to a new file, if `manifest` has that table.
    ///
    /// # Errors
    /// An I/O error, or the table cannot be salvaged.
    pub fn write(
        store: &Path,
        manifest: &Manifest,
        id: TableId,
    ) -> Result<Option<SalvagedTable>, BaseStoreError> {
        let runs = manifest.runs();
        let position = |run: &[ManifestTable]| run.iter().position(|table| table.id == id);
        let Some((run, index)) = runs.iter().find_map(|run| Some((run, position(run)?))) else {
            return Ok(None);
        };
        let file = TableFile::read(&table_path(store, id), id).map_err(io)?;
        let bounds = TableBounds::find(store, run, index, &file)?;

        remove_unfinished(store)?;
        let writer = Writer::new(store.join(NEW_NAME), id, 0).map_err(storage)?;
        let mut writer = writer.use_partitioned_index().use_partitioned_filter();
        let mut gaps = Vec::new();
        let mut metadata = Vec::new();
        let mut is_empty = true;
        let mut keep = |row| {
            is_empty = false;
            writer.write(row).map_err(storage)
        };
        file.read_rows(|part| {
            match part {
                TablePart::Row(row) if row.key.user_key[..] < METADATA_START[..] => keep(row)?,
                TablePart::Row(row) => metadata.push(row),
                TablePart::Gap(LostRows { after, through }) => gaps.push(LostRows {
                    after: after.or_else(|| bounds.range.after.clone()),
                    through: through.or_else(|| bounds.range.through.clone()),
                }),
            }
            Ok::<_, BaseStoreError>(())
        })?;
        if !gaps.iter().any(may_have_metadata) {
            metadata.into_iter().try_for_each(keep)?;
        } else if bounds.shares_metadata {
            return Err(BaseStoreError::Corrupt(format!("table {id} has lost replica states")));
        }
        if is_empty {
            // A table needs a row. This one is in a gap, or has an unused key.
            let key = bounds.placeholder_key();
            writer.write(InternalValue::new_tombstone(key, 0)).map_err(storage)?;
        }
        let (_, checksum) = writer.finish().map_err(storage)?.expect("the table has a row");
        let store = store.to_path_buf();
        let old = run[index];
        Ok(Some(SalvagedTable { store, old, checksum: checksum.into_u128(), gaps }))
    }

    /// Replaces the damaged table, unless a compaction has done that. The store must be closed.
    ///
    /// # Errors
    /// An I/O error.
    pub fn install(self) -> Result<(), BaseStoreError> {
        let SalvagedTable { store, old, checksum, gaps } = self;
        let fresh = store.join(NEW_NAME);
        let manifest = Manifest::read(&rows_directory(&store))?;
        let Some(manifest) = manifest.filter(|it| it.runs().concat().contains(&old)) else {
            return fs::remove_file(fresh).map_err(io);
        };
        let path = table_path(&store, old.id);
        tracing::error!(
            table = %path.display(),
            lost_ranges = gaps.len(),
            "a table is damaged; keeping its intact rows, and repairing the others from another \
             replica. Check this disk"
        );
        if !gaps.is_empty() {
            losses::store(&store, &[losses::load(&store)?, gaps].concat())?;
        }
        fs::rename(fresh, &path).map_err(io)?;
        persist::sync_directory(persist::parent(&path)).map_err(io)?;
        let new = ManifestTable { checksum, ..old };
        manifest.replace(&[TableReplacement { old, new }]).map_err(io)
    }
}

pub fn may_have_metadata(rows: &LostRows) -> bool {
    rows.through.as_deref().is_none_or(|through| through >= &METADATA_START[..])
}

impl TableBounds {
    /// The tables of a run are disjoint, so the neighbours bound a table that has lost its bounds.
    fn find(
        store: &Path,
        run: &[ManifestTable],
        index: usize,
        file: &TableFile,
    ) -> Result<TableBounds, BaseStoreError> {
        let key_of = |table: Option<&ManifestTable>, key: fn(&TableFile) -> Option<Vec<u8>>| {
            let file = table.map(|table| TableFile::read(&table_path(store, table.id), table.id));
            file.transpose().map(|file| file.as_ref().and_then(key)).map_err(io)
        };
        let (previous, next) = (run[..index].last(), run.get(index + 1));
        let previous_key = key_of(previous, TableFile::last_key)?;
        let first_key = file.first_key();
        if previous.is_some() && previous_key.is_none() && first_key.is_none() {
            let detail = format!("table {} and its neighbour have lost their keys", run[index].id);
            return Err(BaseStoreError::Corrupt(detail));
        }
        let is_metadata = |key: &Vec<u8>| key[..] >= METADATA_START[..];
        let shares_metadata =
            next.is_some() || previous.is_some() && previous_key.as_ref().is_none_or(is_metadata);
        let through = match file.last_key() {
            None => key_of(next, TableFile::first_key)?,
            known => known,
        };
        let after = first_key.as_deref().and_then(key_below).max(previous_key);
        Ok(TableBounds { first_key, range: LostRows { after, through }, shares_metadata })
    }

    /// A key that keeps the table's place in its run, for a table that has lost its first block.
    fn placeholder_key(&self) -> Vec<u8> {
        let lowest = || [self.range.after.as_deref().unwrap_or(&[0]), &[0]].concat();
        self.first_key.clone().unwrap_or_else(lowest).min(UNUSED_KEY.to_vec())
    }
}

/// A key below `key`, with few keys between the two.
fn key_below(key: &[u8]) -> Option<Vec<u8>> {
    let (&last, rest) = key.split_last()?;
    Some(last.checked_sub(1).map_or_else(|| rest.to_vec(), |lower| [rest, &[lower, 0xff]].concat()))
}
