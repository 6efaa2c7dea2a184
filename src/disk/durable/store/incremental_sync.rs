//! Syncs SSTables incrementally while they are written, like RocksDB's `bytes_per_sync`.
//!
//! `lsm-tree` writes a table of up to 64 MiB to the page cache and syncs it only at the end. On a
//! slow disk, the log's next sync would queue behind all of that data and delay acknowledgements.
//! Incremental syncs limit table writes to the speed of the disk.

use std::fs::File;
use std::path::{Path, PathBuf};

use lsm_tree::compaction::filter::{CompactionFilter, Context, Factory, ItemAccessor, Verdict};

/// The most table bytes that a sync of the log can queue behind.
const STEP: usize = 1 << 20;

/// Tables are numbered in creation order. Up to this many consecutive numbers may be missing.
const NUMBER_GAP_MAX: u64 = 64;

/// The directory that contains a store's SSTables.
pub fn tables_directory(store: &Path) -> PathBuf {
    store.join("keyspaces").join("1").join("tables")
}

/// Syncs the tables that were created after this value.
pub struct IncrementalSync {
    directory: PathBuf,
    first: u64,
    newest: u64,
    bytes: usize,
}

impl IncrementalSync {
    pub fn new(directory: &Path) -> IncrementalSync {
        let names = std::fs::read_dir(directory).into_iter().flatten().flatten();
        let numbers = names.filter_map(|it| it.file_name().to_str()?.parse::<u64>().ok());
        let newest = numbers.max().unwrap_or(0);
        IncrementalSync { directory: directory.to_path_buf(), first: newest + 1, newest, bytes: 0 }
    }

    /// Counts written bytes, and syncs after every `STEP` bytes.
    pub fn record_write(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes >= STEP {
            self.bytes = 0;
            self.sync();
        }
    }

    /// Errors are ignored, because `lsm-tree`'s own sync of the table also fails and reports them.
    fn sync(&mut self) {
        let mut number = self.first;
        while number <= self.newest + NUMBER_GAP_MAX {
            if let Ok(table) = File::open(self.directory.join(number.to_string())) {
                let _ = table.sync_data();
                self.newest = self.newest.max(number);
            }
            number += 1;
        }
    }
}

/// Hooks `IncrementalSync` into compactions, as a compaction filter that keeps every row.
pub struct IncrementalSyncFactory(pub PathBuf);

impl Factory for IncrementalSyncFactory {
    fn name(&self) -> &'static str {
        "steady"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(IncrementalSync::new(&self.0))
    }
}

impl CompactionFilter for IncrementalSync {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        self.record_write(item.key().len() + item.value()?.len());
        Ok(Verdict::Keep)
    }
}
