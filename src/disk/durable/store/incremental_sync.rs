//! Syncs tables in steps while they are written, and not at once at their end.
//!
//! The library writes a table of up to 64 MiB to the page cache and syncs it when it is complete.
//! On a slow disk, the log's next sync would wait for all of that, and acknowledgements with it.
//! With small steps, tables are written only as fast as the disk takes them.

use std::fs::File;
use std::path::{Path, PathBuf};

use lsm_tree::compaction::filter::{CompactionFilter, Context, Factory, ItemAccessor, Verdict};

/// At most this many bytes of tables are on their way to the disk before a sync of the log.
const STEP: usize = 1 << 20;

/// Tables are numbered in the order in which they are begun. This many in a row may be removed
/// already.
const NUMBER_GAP_MAX: u64 = 64;

/// The folder with a store's tables.
pub fn tables_directory(store: &Path) -> PathBuf {
    store.join("keyspaces").join("1").join("tables")
}

/// Syncs the tables that were begun since this was created.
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

    /// Counts bytes that were written, and syncs after each `STEP`.
    pub fn record_write(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes >= STEP {
            self.bytes = 0;
            self.sync();
        }
    }

    /// Errors are ignored: the library's own sync of the table fails too, and reports them.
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

/// Lets merges call `Steady`: a filter sees every row that a merge writes, and this one keeps them
/// all.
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
