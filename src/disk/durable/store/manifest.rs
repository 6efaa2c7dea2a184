//! Reads and edits `lsm-tree`'s manifest (its list of tables), and repairs an overflowed run count.
//!
//! The manifest stores a level's number of runs in one byte. A store with 256 or more runs in a
//! level still has all its data, but `lsm-tree` cannot parse the manifest. The true count follows
//! from the section's length. The repair moves the excess runs to the next level, where they still
//! shadow older data. `lsm-tree` expects a single run there, so they are compacted immediately
//! (`FjallDatabase::compact_repaired_levels`).
//!
//! ```text
//!   current   manifest number (u64), manifest checksum (u128), checksum type (u8)
//!   vN        sections, table of contents, and finally its offset and length
//!   "tables"  levels (u8); each: runs (u8); each: tables (u32); each: `ManifestTable`
//! ```

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::ops::Range;
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::xxh3_128;

use crate::durable::base::BaseStoreError;
use crate::durable::store::error::{io, optional};
use crate::durable::store::tables::rows_directory;
use crate::durable::store::verify::read_small_file;

const TABLE_BYTES: usize = 33;
/// The offset of the checksum type in a table's entry. The type is always 0.
const KIND_AT: usize = 8;
/// The highest run count that a manifest can record for a level.
const RUNS_WRITTEN_MAX: usize = u8::MAX as usize;

/// The current manifest of a tree, with a valid checksum.
pub struct Manifest {
    directory: PathBuf,
    number: u64,
    bytes: Vec<u8>,
    tables: Range<usize>,
}

/// An entry of a manifest: the ID (u64), the checksum type (u8), the checksum of the table's file
/// (u128), and a sequence number (u64).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ManifestTable {
    pub id: u64,
    pub checksum: u128,
}

impl ManifestTable {
    pub fn of(table: &lsm_tree::Table) -> ManifestTable {
        ManifestTable { id: table.id(), checksum: table.checksum().into_u128() }
    }
}

/// A table, and one with some of its rows.
#[derive(Clone, Copy)]
pub struct TableReplacement {
    pub old: ManifestTable,
    pub new: ManifestTable,
}

impl Manifest {
    /// Reads the manifest of the tree in `directory`. `None` if the tree was never completed.
    ///
    /// # Errors
    /// An I/O error, or the manifest is damaged.
    pub fn read(directory: &Path) -> Result<Option<Manifest>, BaseStoreError> {
        let Some(current) = read_small_file(&directory.join("current"))? else { return Ok(None) };
        let damaged = || {
            BaseStoreError::Corrupt(format!("the manifest in {} is damaged", directory.display()))
        };
        let number = read_u64(&current, 0).ok_or_else(damaged)?;
        let bytes = read_small_file(&directory.join(format!("v{number}")))?.ok_or_else(damaged)?;
        if current != pointer(number, &bytes) {
            return Err(damaged());
        }
        let tables = section(&bytes, "tables").ok_or_else(damaged)?;
        Ok(Some(Manifest { directory: directory.to_path_buf(), number, bytes, tables }))
    }

    /// The name and the content of the manifest's file, and of the file that names it.
    pub fn files(&self) -> [(String, Vec<u8>); 2] {
        [
            (format!("v{}", self.number), self.bytes.clone()),
            ("current".to_owned(), pointer(self.number, &self.bytes)),
        ]
    }

    /// The runs of all levels, each with its tables in key order.
    pub fn runs(&self) -> Vec<Vec<ManifestTable>> {
        let levels = levels(&self.bytes[self.tables.clone()]).unwrap_or_default();
        let tables = |run: &[u8]| run[4..].chunks(TABLE_BYTES).filter_map(parse_table).collect();
        levels.into_iter().flatten().map(tables).collect()
    }

    /// Writes a manifest in which each new table has the place of its old one, if it still has
    /// that. The tree must be closed.
    ///
    /// # Errors
    /// An I/O error.
    pub fn replace(mut self, replacements: &[TableReplacement]) -> io::Result<()> {
        let by_id = BTreeMap::from_iter(replacements.iter().map(|it| (it.old.id, it)));
        let section = &self.bytes[self.tables.clone()];
        let runs = levels(section).unwrap_or_default().into_iter().flatten();
        let changes = runs.flat_map(|run| run[4..].chunks(TABLE_BYTES)).filter_map(|entry| {
            let old = parse_table(entry)?;
            let replacement = by_id.get(&old.id).filter(|replacement| replacement.old == old)?;
            Some((self.bytes.element_offset(&entry[0])?, replacement.new))
        });
        for (at, ManifestTable { id, checksum }) in Vec::from_iter(changes) {
            let entry = [&id.to_le_bytes()[..], &[0], &checksum.to_le_bytes()].concat();
            self.bytes[at..at + entry.len()].copy_from_slice(&entry);
        }
        install(&self.directory, self.number + 1, &self.bytes)
    }
}

fn parse_table(entry: &[u8]) -> Option<ManifestTable> {
    let checksum = u128::from_le_bytes(*entry.get(KIND_AT + 1..)?.first_chunk()?);
    Some(ManifestTable { id: read_u64(entry, 0)?, checksum })
}

/// The content of the file `current` for this manifest.
fn pointer(number: u64, manifest: &[u8]) -> Vec<u8> {
    [&number.to_le_bytes()[..], &xxh3_128(manifest).to_le_bytes(), &[0]].concat()
}

/// The number of runs in level 0 of a worker's store, read from the worker's directory. `None` if
/// the manifest is unreadable, for example while it is being written.
#[must_use]
pub fn runs_on_disk(worker: &Path) -> Option<usize> {
    let tree = rows_directory(&worker.join("store"));
    let (_, manifest) = current(&tree).ok()??;
    levels(&manifest[section(&manifest, "tables")?]).map(|levels| levels[0].len())
}

/// Repairs the manifests of all trees below `keyspaces`.
///
/// # Errors
/// An I/O error.
pub fn repair(keyspaces: &Path) -> Result<(), BaseStoreError> {
    for directory in optional(fs::read_dir(keyspaces)).map_err(io)?.into_iter().flatten() {
        repair_tree(&directory.map_err(io)?.path()).map_err(io)?;
    }
    Ok(())
}

/// Leaves an unrecognized file unchanged, for `lsm-tree` to report.
fn repair_tree(directory: &Path) -> io::Result<()> {
    let Some((number, mut manifest)) = current(directory)? else { return Ok(()) };
    let Some(Range { start, end }) = section(&manifest, "tables") else { return Ok(()) };
    let Some(repaired) = redistribute_runs(&manifest[start..end]) else { return Ok(()) };
    tracing::warn!(
        directory = %directory.display(),
        "the store has more table runs than its manifest can record; compacting them \
         first. No data is lost, and no action is needed"
    );
    manifest[start..end].copy_from_slice(&repaired);
    install(directory, number + 1, &manifest)
}

/// Makes `manifest` the current one, atomically and durably.
fn install(directory: &Path, number: u64, manifest: &[u8]) -> io::Result<()> {
    write_synced(&directory.join(format!("v{number}")), manifest)?;
    let fresh = directory.join("current.new");
    write_synced(&fresh, &pointer(number, manifest))?;
    fs::rename(fresh, directory.join("current"))?;
    File::open(directory)?.sync_all()
}

/// The number and content of the current manifest, if one exists.
fn current(directory: &Path) -> io::Result<Option<(u64, Vec<u8>)>> {
    let read = |name: &str| optional(fs::read(directory.join(name)));
    let Some(number) = read("current")?.and_then(|it| read_u64(&it, 0)) else { return Ok(None) };
    Ok(read(&format!("v{number}"))?.map(|manifest| (number, manifest)))
}

pub fn write_synced(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

fn read_u64(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(at..at.checked_add(8)?)?.try_into().ok()?))
}

/// The place of a section in a manifest or a table, from the file's table of contents.
pub fn section(file: &[u8], name: &str) -> Option<Range<usize>> {
    let contents = usize::try_from(read_u64(file, file.len().checked_sub(16)?)?).ok()?;
    // After a marker and the section count, each entry has offset, length, name length and name.
    let mut at = contents.checked_add(8)?;
    loop {
        let start = read_u64(file, at)?;
        let bytes = read_u64(file, at + 8)?;
        let name_bytes = file.get(at + 16..at + 18)?;
        let name_end = at + 18 + usize::from(u16::from_le_bytes(name_bytes.try_into().ok()?));
        if file.get(at + 18..name_end)? == name.as_bytes() {
            let end = usize::try_from(start.checked_add(bytes)?).ok()?;
            return (end <= file.len()).then_some(usize::try_from(start).ok()?..end);
        }
        at = name_end;
    }
}

/// Re-encodes the same runs in the same order, with at most `RUNS_WRITTEN_MAX` per level. `None` if
/// level 0 is within that limit, or if the section cannot be parsed.
fn redistribute_runs(section: &[u8]) -> Option<Vec<u8>> {
    let mut levels = levels(section)?;
    if levels[0].len() <= RUNS_WRITTEN_MAX {
        return None;
    }
    for upper in 0..levels.len() - 1 {
        let kept = levels[upper].len().min(RUNS_WRITTEN_MAX);
        let moved = levels[upper].split_off(kept);
        levels[upper + 1].splice(0..0, moved);
    }
    let mut repaired = vec![section[0]];
    for level in &levels {
        repaired.push(u8::try_from(level.len()).ok()?);
        level.iter().for_each(|run| repaired.extend_from_slice(run));
    }
    Some(repaired)
}

/// The runs of each level. The recorded count of level 0 is correct only modulo 256.
fn levels(section: &[u8]) -> Option<Vec<Vec<&[u8]>>> {
    let recorded = usize::from(*section.get(1)?);
    let mut counts = (recorded..section.len()).step_by(RUNS_WRITTEN_MAX + 1);
    counts.find_map(|runs| read(section, runs)).filter(|levels| !levels.is_empty())
}

/// The runs of each level, assuming that level 0 has `first` runs. `None` unless this consumes
/// exactly the entire section.
fn read(section: &[u8], first: usize) -> Option<Vec<Vec<&[u8]>>> {
    let mut levels = Vec::new();
    let mut at = 1;
    for level in 0..*section.first()? {
        let runs = if level == 0 { first } else { usize::from(*section.get(at)?) };
        at += 1;
        let mut found = Vec::new();
        for _ in 0..runs {
            let count = section.get(at..at + 4)?;
            let tables = u32::from_le_bytes(count.try_into().ok()?) as usize;
            let end = at.checked_add(4)?.checked_add(tables.checked_mul(TABLE_BYTES)?)?;
            let run = section.get(at..end)?;
            let is_valid = run[4..].chunks(TABLE_BYTES).all(|table| table[KIND_AT] == 0);
            if tables == 0 || !is_valid {
                return None;
            }
            found.push(run);
            at = end;
        }
        levels.push(found);
    }
    (at == section.len()).then_some(levels)
}
