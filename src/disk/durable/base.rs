//! The interface of the base store, which holds the records as of the last checkpoint.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::Arc;

use tandem_protocol::key_counts::KeyCounts;
use tandem_protocol::row::StoredValue;
use tandem_protocol::types::{Incarnation, KeySet, Op, Record};
use tandem_replication::partial_copy::PartialCopy;
use tandem_store::RangeReadPage;

use super::files::DiskSpaceUsage;
use super::overlay::Overlay;
pub use super::store::change_files::ChangeBlock;
pub use super::store::salvage::losses::LostRows;

/// An error from reading or writing the base store.
#[derive(Debug)]
pub enum BaseStoreError {
    /// The stored data is corrupt.
    Corrupt(String),
    /// Another version of Tandem wrote the store.
    UnsupportedFormat(String),
    /// Another process has the store open.
    InUse,
    /// Any other I/O error.
    Io(String),
    /// The disk is full. The existing content is unchanged.
    Full(String),
}

impl fmt::Display for BaseStoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BaseStoreError::Corrupt(detail) => write!(f, "the store is corrupt: {detail}"),
            BaseStoreError::UnsupportedFormat(found) => write!(
                f,
                "the store has an unsupported format, {found}: run the version of Tandem that \
                 wrote it"
            ),
            BaseStoreError::InUse => f.write_str("the store is in use by another process"),
            BaseStoreError::Io(detail) => write!(f, "cannot read or write the store: {detail}"),
            BaseStoreError::Full(detail) => {
                write!(f, "no disk space is left for the store: {detail}")
            }
        }
    }
}

impl std::error::Error for BaseStoreError {}

/// The metadata that a checkpoint stores with the records.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct CheckpointMeta {
    /// The first log file to replay on top of this checkpoint. 0 means the entire log.
    pub log_from: u64,
    /// The incarnation that owns this state.
    pub identity: Option<Incarnation>,
    /// The encoded replica state of each key set.
    pub sets: Vec<(KeySet, Vec<u8>)>,
    /// `None` if the version that wrote the checkpoint did not count keys.
    pub counts: Option<StoredCounts>,
    /// The progress of unfinished resyncs. Without it, they start again.
    pub partial_copies: BTreeMap<KeySet, PartialCopy>,
}

/// The key counts of a checkpoint, or `None` for a key set whose counts are unknown. Key sets
/// without keys are omitted, and oversized keys are not counted.
pub type StoredCounts = Vec<(KeySet, Option<KeyCounts>)>;

/// The limits of one range read, which stops after the row that reaches either limit.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ScanLimit {
    /// The number of rows, including tombstones.
    pub rows: usize,
    /// Bytes of keys and values.
    pub bytes: usize,
}

#[cfg(test)]
impl ScanLimit {
    pub const ALL: ScanLimit = ScanLimit { rows: usize::MAX, bytes: usize::MAX };
}

/// Where a read gets the rows of the base store from.
pub trait RowSource {
    /// As `BaseStore::get`.
    fn row(&self, set: KeySet, key: &[u8]) -> Result<Option<StoredValue>, BaseStoreError>;

    /// As `BaseStore::range`.
    fn page(
        &self,
        set: KeySet,
        from: Bound<&[u8]>,
        limit: ScanLimit,
    ) -> Result<RangeReadPage, BaseStoreError>;

    /// As `BaseStore::saved_changes`.
    fn changes(&self, set: KeySet, after: Op) -> Result<Option<ChangeBlock>, BaseStoreError>;
}

impl RowSource for Arc<dyn BaseStore> {
    fn row(&self, set: KeySet, key: &[u8]) -> Result<Option<StoredValue>, BaseStoreError> {
        self.get(set, key)
    }

    fn page(
        &self,
        set: KeySet,
        from: Bound<&[u8]>,
        limit: ScanLimit,
    ) -> Result<RangeReadPage, BaseStoreError> {
        self.range(set, from, limit)
    }

    fn changes(&self, set: KeySet, after: Op) -> Result<Option<ChangeBlock>, BaseStoreError> {
        self.saved_changes(set, after)
    }
}

/// The result of `BaseStore::scrub`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct StoreCheck {
    /// The files that were damaged. Some are only replaced by the next checkpoint.
    pub damaged: Vec<PathBuf>,
    /// False if the other files can be verified only after that checkpoint.
    pub is_complete: bool,
}

/// The records as of the last checkpoint.
///
/// An operation that meets a damaged table salvages it, which is slow, and continues with the rows
/// that are left. The caller must therefore call `take_losses` before it trusts a result.
pub trait BaseStore: Send + Sync {
    /// Reads the record of `key`.
    fn get(&self, set: KeySet, key: &[u8]) -> Result<Option<StoredValue>, BaseStoreError>;

    /// Reads the records of `set` in key order, starting at `from`, up to `limit`.
    fn range(
        &self,
        set: KeySet,
        from: Bound<&[u8]>,
        limit: ScanLimit,
    ) -> Result<RangeReadPage, BaseStoreError>;

    /// As `get`, but fails instead of salvaging a table, and while there are losses to take.
    fn try_get(&self, set: KeySet, key: &[u8]) -> Result<Option<StoredValue>, BaseStoreError> {
        self.get(set, key)
    }

    /// The same for `range`.
    fn try_range(
        &self,
        set: KeySet,
        from: Bound<&[u8]>,
        limit: ScanLimit,
    ) -> Result<RangeReadPage, BaseStoreError> {
        self.range(set, from, limit)
    }

    /// Keeps the current records of `set` for `pinned_range`. Returns false if that is not
    /// possible, as while there are losses to take.
    fn pin(&self, _set: KeySet) -> bool {
        false
    }

    /// As `try_range`, for the pinned records. `None` if the store has given them up, because a
    /// full disk or a damaged table made it reopen its files.
    fn pinned_range(
        &self,
        _set: KeySet,
        _from: Bound<&[u8]>,
        _limit: ScanLimit,
    ) -> Result<Option<RangeReadPage>, BaseStoreError> {
        Ok(None)
    }

    /// Lets the next checkpoint or `merge` free the pinned records of `set`.
    fn unpin(&self, _set: KeySet) {}

    /// The records whose keys exceed the store's maximum key length. They are stored separately,
    /// and `get` and `range` do not return them.
    fn oversized(&self) -> Result<Vec<(KeySet, Record)>, BaseStoreError> {
        Ok(Vec::new())
    }

    /// The changes of `set` right after the op `after`, if a checkpoint has saved them.
    fn saved_changes(
        &self,
        _set: KeySet,
        _after: Op,
    ) -> Result<Option<ChangeBlock>, BaseStoreError> {
        Ok(None)
    }

    /// Finds the changes that were saved up to the last checkpoint, `meta`, after a restart.
    fn load_changes(&self, _meta: &CheckpointMeta) -> Result<(), BaseStoreError> {
        Ok(())
    }

    /// The metadata of the last checkpoint.
    fn meta(&self) -> Result<CheckpointMeta, BaseStoreError>;

    /// Makes `changes` and `meta` durable atomically. Can be retried after `BaseStoreError::Full`.
    fn checkpoint(&self, changes: &Overlay, meta: &CheckpointMeta) -> Result<(), BaseStoreError>;

    /// The approximate number of records.
    fn count(&self) -> u64;

    /// The number of tombstones, which scans have to skip.
    fn tombstones(&self) -> u64 {
        0
    }

    /// The store's size on disk. This does not wait for the disk.
    fn bytes(&self) -> u64;

    /// The space that a running compaction takes in addition, until it deletes its inputs. This
    /// may wait for the disk.
    fn compaction_bytes(&self) -> u64 {
        0
    }

    /// Compacts the sorted runs that checkpoints have added, if a compaction is due. This is slow.
    /// A checkpoint waits for it only if level 0 would exceed its run limit.
    fn merge(&self) -> Result<(), BaseStoreError>;

    /// The number of overlapping sorted runs, which a read has to search.
    fn runs(&self) -> usize;

    /// Frees the space of deleted and overwritten records: with a major compaction if that fits on
    /// the disk, and otherwise table by table. This is slow, and nothing waits for it.
    fn reclaim(&self, compaction: MajorCompaction) -> Result<(), BaseStoreError>;

    /// Whether the last `reclaim` had too little space to rewrite some tables.
    fn has_unreclaimed_tables(&self) -> bool {
        false
    }

    /// The rows that were lost since the last call. After a restart they are returned again, until
    /// they have been forgotten.
    fn take_losses(&self) -> Vec<LostRows> {
        Vec::new()
    }

    /// Forgets the oldest `count` losses, which a checkpoint has recorded.
    fn forget_losses(&self, _count: usize) -> Result<(), BaseStoreError> {
        Ok(())
    }

    /// Reads all files from the disk, and salvages or rewrites the damaged ones (rule 77). `pace`
    /// is called with the size of each read, and may sleep.
    fn scrub(&self, _pace: &mut dyn FnMut(u64)) -> Result<StoreCheck, BaseStoreError> {
        Ok(StoreCheck { damaged: Vec::new(), is_complete: true })
    }

    /// The number of tables that were salvaged since the store was opened, by any reader.
    fn salvaged_tables(&self) -> u64 {
        0
    }

    /// The number of damaged files that were repaired in order to open the store.
    fn repaired_at_open(&self) -> usize {
        0
    }
}

/// The margin of a major compaction is at most this fraction of the disk, which is less than the
/// space above `space_high`.
const MARGIN_DIVISOR: u64 = 16;

/// A request to free the space of deleted and overwritten records.
#[derive(Clone, Copy, Debug, Default)]
pub struct MajorCompaction {
    /// The estimated size of the store afterwards, if it is known.
    pub live_bytes: Option<u64>,
}

impl MajorCompaction {
    /// Whether the new tables fit on `disk`, if all of its `stores` compact at the same time. The
    /// estimate has a margin, because a compaction that fills the disk also stops the log.
    #[must_use]
    pub fn fits(self, stored_bytes: u64, disk: DiskSpaceUsage, stores: u64) -> bool {
        let live = stored_bytes.min(self.live_bytes.unwrap_or(u64::MAX));
        let margin = live.min(disk.capacity / MARGIN_DIVISOR);
        disk.used + stores * live + margin <= disk.capacity
    }
}
