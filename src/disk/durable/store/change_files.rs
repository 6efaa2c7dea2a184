//! The older part of the change logs, on disk: one file for each checkpoint (rule 5).
//!
//! ```text
//!   changes/N:   block | block | ... | index | length of the index (u32) | its XXH3-64 (u64)
//!
//!   the latest checkpoint --> changes/9 --previous--> changes/7 --previous--> ...
//! ```
//!
//! N is the first log file after the checkpoint. A block covers consecutive ops of one key set. A
//! file has only the last change of each key, because readers need only the current rows.
//!
//! The files hold no data of their own. If one is missing or damaged, its changes and all older
//! ones are unknown, which costs a full resync. That overwrites a replica which may have the last
//! copy of a key, so any other failed read, as with `EMFILE`, is an error and removes nothing.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::fs::{self, File};
use std::io::{self, BufWriter, ErrorKind, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};
use tandem_os::persist::{self, is_unreadable};
use tandem_protocol::encoding::encode_after;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, Op};
use tandem_store::change_log::{ChangeLog, LoggedChange};
use xxhash_rust::xxh3::{Xxh3, xxh3_64, xxh3_64_with_seed};

use crate::durable::base::{BaseStoreError, CheckpointMeta};
use crate::durable::files::DiskSpaceUsage;
use crate::durable::overlay::Overlay;
use crate::durable::store::error::optional;

const DIRECTORY: &str = "changes";
const TRAILER_BYTES: u64 = 12;

/// A block ends with the op that reaches this size.
const BLOCK_BYTES: usize = 16 << 10;

/// A replica may be away for ten minutes, and then needs time to catch up.
const RECENT: Span = Span::from_millis(15 * 60_000);

/// A start reads the index of each file, and the place of each block stays in memory.
const FILES_MAX: usize = 2_048;
const BLOCKS_MAX: usize = 512 << 10;

/// The files may take as much space as the store, within these bounds, or a sixteenth of the store
/// if that is more: a longer list of changes would be no faster to copy than the store.
const BUDGET_MIN: u64 = 4 << 20;
const BUDGET_MAX: u64 = 32 << 20;
const STORE_DIVISOR: u64 = 16;

/// The recent files may take this much, because a full resync would erase the replica. It is enough
/// for 5,000 writes a second, each with 200 bytes of keys.
const RECENT_BUDGET_MIN: u64 = 1 << 30;

/// They never take more than one part in this many of the disk, or of four times its free space.
const DISK_DIVISOR: u64 = 25;

/// The space that the change files of a store may take.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ChangeBudget {
    /// Up to the oldest file that is `RECENT`.
    pub recent_bytes: u64,
    /// Up to any older file.
    pub bytes: u64,
}

impl ChangeBudget {
    pub fn of(store_bytes: u64, disk: DiskSpaceUsage) -> ChangeBudget {
        let free = disk.capacity.saturating_sub(disk.used);
        let share = disk.capacity.min(free.saturating_mul(4)) / DISK_DIVISOR;
        let at_least = |bytes: u64| bytes.max(store_bytes / STORE_DIVISOR).min(share);
        let bytes = at_least(store_bytes.clamp(BUDGET_MIN, BUDGET_MAX));
        ChangeBudget { recent_bytes: at_least(RECENT_BUDGET_MIN), bytes }
    }

    /// The newest of `files` that exceeds this budget, together with the files after it.
    fn first_surplus(self, files: &VecDeque<ChangeFile>, now: Time) -> Option<u64> {
        let (mut bytes, mut blocks) = (0, 0);
        let mut newest_first = files.iter().rev().enumerate();
        let surplus = newest_first.find(|&(newer, file)| {
            (bytes, blocks) = (bytes + file.bytes, blocks + file.blocks);
            let is_recent = now.since(file.added) < RECENT;
            let bytes_max = if is_recent { self.recent_bytes } else { self.bytes };
            bytes > bytes_max || blocks > BLOCKS_MAX || newer >= FILES_MAX
        });
        surplus.map(|(_, file)| file.number)
    }
}

/// The changes of one key set in the ops up to `through`.
#[derive(Clone, Debug)]
pub struct ChangeBlock {
    pub through: Op,
    bytes: Vec<u8>,
}

impl ChangeBlock {
    /// The changes of the ops `(after, through]`, oldest first.
    pub fn changed(&self, after: Op, through: Op) -> impl Iterator<Item = LoggedChange<'_>> {
        let mut rest = &self.bytes[..];
        let changes = std::iter::from_fn(move || {
            let ((op, is_delete, key), behind) = postcard::take_from_bytes(rest).ok()?;
            rest = behind;
            Some(LoggedChange { op, key, is_delete })
        });
        changes.skip_while(move |it| it.op <= after).take_while(move |it| it.op <= through)
    }
}

#[derive(Serialize, Deserialize)]
struct FileIndex {
    /// The `fingerprint` of the file's checkpoint.
    checkpoint: u64,
    /// The file of the previous checkpoint.
    previous: Option<u64>,
    /// The key sets whose logs have restarted since then, which invalidates their older blocks.
    restarted: Vec<KeySet>,
    blocks: Vec<(KeySet, BlockPlace)>,
}

/// Where the changes of the ops `(after, through]` are.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct BlockPlace {
    after: Op,
    through: Op,
    file: u64,
    offset: u64,
    length: u64,
    checksum: u64,
}

#[derive(Clone, Copy, Eq, PartialEq)]
struct ChangeFile {
    number: u64,
    bytes: u64,
    blocks: usize,
    /// When it was written, or found by a start.
    added: Time,
}

/// The usable files and blocks, oldest first.
#[derive(Default)]
struct Catalog {
    files: VecDeque<ChangeFile>,
    blocks: BTreeMap<KeySet, VecDeque<BlockPlace>>,
}

impl Catalog {
    fn add(&mut self, number: u64, bytes: u64, index: FileIndex, now: Time) {
        self.files.push_back(ChangeFile { number, bytes, blocks: index.blocks.len(), added: now });
        self.blocks.retain(|set, _| !index.restarted.contains(set));
        for (set, place) in index.blocks {
            self.blocks.entry(set).or_default().push_back(place);
        }
    }
}

/// The change files of one store.
pub struct ChangeFiles {
    directory: PathBuf,
    /// Never held during I/O, because the worker's thread takes it.
    catalog: Mutex<Catalog>,
}

impl ChangeFiles {
    /// No file is used until `load` is called.
    pub fn new(store: &Path) -> ChangeFiles {
        ChangeFiles { directory: store.join(DIRECTORY), catalog: Mutex::default() }
    }

    /// Uses the files that lead up to the checkpoint `meta`, and removes all others.
    pub fn load(&self, meta: &CheckpointMeta, now: Time) -> Result<(), BaseStoreError> {
        let mut chain = Vec::new();
        let mut next = Some(meta.log_from);
        while let Some(number) = next
            && let Some((bytes, index)) = self.read_index(number)?
            && (!chain.is_empty() || index.checkpoint == fingerprint(meta))
        {
            next = index.previous.filter(|&previous| previous < number);
            chain.push((number, bytes, index));
        }
        let used: BTreeSet<PathBuf> = chain.iter().map(|it| self.path(it.0)).collect();
        let found = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        found.map(|it| it.path()).filter(|it| !used.contains(it)).for_each(|it| remove(&it));
        let mut catalog = Catalog::default();
        for (number, bytes, index) in chain.into_iter().rev() {
            catalog.add(number, bytes, index, now);
        }
        *self.catalog() = catalog;
        Ok(())
    }

    /// Saves the change logs of a checkpoint that is about to be written, and removes the files
    /// that exceed the budget. A repeated call has no effect.
    pub fn save(&self, changes: &Overlay, meta: &CheckpointMeta, budget: ChangeBudget, now: Time) {
        let number = meta.log_from;
        let previous = self.catalog().files.back().map(|file| file.number);
        if previous >= Some(number) {
            return;
        }
        match self.write(changes, meta, previous) {
            Ok((bytes, index)) => self.catalog().add(number, bytes, index, now),
            Err(error) => {
                tracing::warn!("cannot save the change log: {error}; resyncs may take longer");
                remove(&self.path(number));
                return self.remove_through(u64::MAX);
            }
        }
        let surplus = budget.first_surplus(&self.catalog().files, now);
        if let Some(number) = surplus {
            self.remove_through(number);
        }
    }

    /// The block that has the changes of `set` right after the op `after`.
    pub fn block(&self, set: KeySet, after: Op) -> Result<Option<ChangeBlock>, BaseStoreError> {
        let place = self.catalog().blocks.get(&set).and_then(|places| {
            places.get(places.partition_point(|it| it.through <= after)).copied()
        });
        let Some(place) = place.filter(|it| it.after <= after) else { return Ok(None) };
        let block = self.read_block(place)?;
        if block.is_none() {
            self.remove_through(place.file);
        }
        Ok(block)
    }

    /// Reads all files, and removes the newest damaged one with all that are older. Returns its
    /// path. `pace` is called with the size of each file.
    pub fn scrub(&self, pace: &mut dyn FnMut(u64)) -> Result<Option<PathBuf>, BaseStoreError> {
        let files = self.catalog().files.clone();
        for file @ ChangeFile { number, bytes, .. } in files.into_iter().rev() {
            pace(bytes);
            persist::evict(&self.path(number));
            // A checkpoint may have removed the file meanwhile.
            if !self.is_intact(number)? && self.catalog().files.contains(&file) {
                self.remove_through(number);
                return Ok(Some(self.path(number)));
            }
        }
        Ok(None)
    }

    fn is_intact(&self, number: u64) -> Result<bool, BaseStoreError> {
        let Some((_, index)) = self.read_index(number)? else { return Ok(false) };
        for (_, place) in index.blocks {
            if self.read_block(place)?.is_none() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn catalog(&self) -> MutexGuard<'_, Catalog> {
        self.catalog.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn path(&self, number: u64) -> PathBuf {
        self.directory.join(number.to_string())
    }

    /// Removes the files up to the number `last`.
    fn remove_through(&self, last: u64) {
        let mut catalog = self.catalog();
        for places in catalog.blocks.values_mut() {
            places.drain(..places.partition_point(|it| it.file <= last));
        }
        let count = catalog.files.partition_point(|file| file.number <= last);
        let removed: Vec<_> = catalog.files.drain(..count).collect();
        drop(catalog);
        removed.into_iter().for_each(|file| remove(&self.path(file.number)));
    }

    /// Returns the size and the index of the new file.
    fn write(
        &self,
        changes: &Overlay,
        meta: &CheckpointMeta,
        previous: Option<u64>,
    ) -> io::Result<(u64, FileIndex)> {
        persist::create_directory(&self.directory)?;
        let mut file = BufWriter::new(File::create(self.path(meta.log_from))?);
        let mut restarted = Vec::new();
        let mut blocks = Vec::new();
        let mut offset = 0;
        for (set, changes) in changes.sets() {
            restarted.extend(changes.has_restarted.then_some(set));
            let Some(log) = &changes.change_log else { continue };
            let mut after = log.known_from();
            for ChangeBlock { through, bytes } in encode_blocks(log) {
                file.write_all(&bytes)?;
                let file = meta.log_from;
                let length = bytes.len() as u64;
                let checksum = xxh3_64(&bytes);
                blocks.push((set, BlockPlace { after, through, file, offset, length, checksum }));
                (after, offset) = (through, offset + length);
            }
        }
        let index = FileIndex { checkpoint: fingerprint(meta), previous, restarted, blocks };
        let encoded = postcard::to_vec(&index).map_err(io::Error::other)?;
        file.write_all(&encoded)?;
        file.write_all(&u32::try_from(encoded.len()).map_err(io::Error::other)?.to_le_bytes())?;
        file.write_all(&xxh3_64_with_seed(&encoded, meta.log_from).to_le_bytes())?;
        file.into_inner()?.sync_data()?;
        persist::sync_directory(&self.directory)?;
        Ok((offset + encoded.len() as u64 + TRAILER_BYTES, index))
    }

    /// The size and the index of a file, unless it is missing or damaged.
    fn read_index(&self, number: u64) -> Result<Option<(u64, FileIndex)>, BaseStoreError> {
        self.read(number, |file| {
            let bytes = file.metadata()?.len();
            let end = bytes.checked_sub(TRAILER_BYTES).ok_or_else(damaged)?;
            let trailer = read_at(file, end, TRAILER_BYTES)?;
            let length = u64::from(u32::from_le_bytes(*trailer.first_chunk().ok_or_else(damaged)?));
            let encoded = read_at(file, end.checked_sub(length).ok_or_else(damaged)?, length)?;
            if !trailer.ends_with(&xxh3_64_with_seed(&encoded, number).to_le_bytes()) {
                return Err(damaged());
            }
            Ok((bytes, postcard::from_bytes(&encoded).map_err(|_| damaged())?))
        })
    }

    fn read_block(&self, place: BlockPlace) -> Result<Option<ChangeBlock>, BaseStoreError> {
        self.read(place.file, |file| {
            let bytes = read_at(file, place.offset, place.length)?;
            if xxh3_64(&bytes) != place.checksum {
                return Err(damaged());
            }
            Ok(ChangeBlock { through: place.through, bytes })
        })
    }

    /// Runs `parse` on the file `number`. `None` if the file is missing or damaged.
    fn read<T>(
        &self,
        number: u64,
        parse: impl FnOnce(&File) -> io::Result<T>,
    ) -> Result<Option<T>, BaseStoreError> {
        let path = self.path(number);
        let error = match File::open(&path).and_then(|file| parse(&file)) {
            Ok(parsed) => return Ok(Some(parsed)),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => error,
        };
        if !is_unreadable(&error)
            && !matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof)
        {
            return Err(BaseStoreError::Io(format!("{}: {error}", path.display())));
        }
        tracing::warn!("{} is damaged: {error}; resyncs may take longer", path.display());
        Ok(None)
    }
}

/// The blocks that cover `log`, with the last change of each key.
fn encode_blocks(log: &ChangeLog) -> Vec<ChangeBlock> {
    let changes = || log.changed(log.known_from(), log.newest()).into_iter().flatten();
    let latest: HashMap<&[u8], Op> = changes().map(|it| (it.key, it.op)).collect();
    let mut blocks = Vec::new();
    let mut bytes = Vec::new();
    let mut through = log.known_from();
    for LoggedChange { op, key, is_delete } in changes().filter(|it| latest[it.key] == it.op) {
        if bytes.len() >= BLOCK_BYTES && op > through {
            blocks.push(ChangeBlock { through, bytes: std::mem::take(&mut bytes) });
        }
        bytes = encode_after(bytes, &(op, is_delete, key));
        through = op;
    }
    blocks.push(ChangeBlock { through: log.newest(), bytes });
    blocks
}

/// Identifies a checkpoint. Its number does not, because a failed checkpoint's number is reused.
fn fingerprint(meta: &CheckpointMeta) -> u64 {
    let mut hasher = Xxh3::new();
    meta.sets.iter().for_each(|(_, state)| hasher.update(state));
    hasher.digest()
}

fn read_at(file: &File, offset: u64, length: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(length).map_err(|_| damaged())?];
    file.read_exact_at(&mut bytes, offset).map(|()| bytes)
}

fn damaged() -> io::Error {
    ErrorKind::InvalidData.into()
}

/// A file that stays is removed by the next start.
fn remove(path: &Path) {
    if let Err(error) = optional(fs::remove_file(path)) {
        tracing::warn!("cannot remove {}: {error}", path.display());
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the files of ten busy minutes are kept, and older ones only within the small budget.
    //! Method: a list of files with their sizes and times.

    use super::*;

    const DISK: DiskSpaceUsage = DiskSpaceUsage { used: 0, capacity: 1_000 << 30 };

    #[test]
    fn the_budget_follows_the_store_and_yields_to_a_full_disk() {
        let budget = |store_bytes, used| {
            let budget = ChangeBudget::of(store_bytes, DiskSpaceUsage { used, ..DISK });
            (budget.recent_bytes, budget.bytes)
        };
        assert_eq!(budget(0, 0), (1 << 30, 4 << 20));
        assert_eq!(budget(10 << 20, 0), (1 << 30, 10 << 20));
        assert_eq!(budget(100 << 20, 0), (1 << 30, 32 << 20));
        assert_eq!(budget(32 << 30, 0), (2 << 30, 2 << 30));
        assert_eq!(budget(700 << 30, 700 << 30), (40 << 30, 40 << 30));
        assert_eq!(budget(700 << 30, 1_000 << 30), (0, 0));
    }

    #[test]
    fn only_recent_files_exceed_the_small_budget() {
        let minute = |number: u64| Time(0) + Span::from_millis(number * 60_000);
        // A minute of 5,000 writes a second, with 200 bytes of keys each.
        let file =
            |number| ChangeFile { number, bytes: 60_000_000, blocks: 4_000, added: minute(number) };
        let files = (1..=30).map(file).collect();
        let budget = ChangeBudget::of(0, DISK);
        assert_eq!(budget.first_surplus(&files, minute(30)), Some(15));
        assert_eq!(budget.first_surplus(&files, minute(60)), Some(30));
    }
}
