//! A second copy of the journal's rows, from which a damaged journal is restored (rule 74).
//!
//! The copy is written after each transaction, and before the commit returns. So it has every batch
//! that the metaserver has announced.
//!
//! If the latest transaction is damaged, `redb` takes it for torn, and silently uses the previous
//! one. The copy therefore has the checksum of the previous rows. A journal with any other rows is
//! trusted, because an earlier version or an operator may have replaced them.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tandem_protocol::records::MetaRecord;
use xxhash_rust::xxh3::xxh3_128;

use super::{MetaStoreError, io_error};
use crate::copy_file;
use crate::voter_file::SnapshotRows;

/// Not a hidden file, so that `rm DIRECTORY/*` removes it too.
pub const FILE_COPY: &str = "meta.redb.copy";

#[derive(Debug, Serialize, Deserialize)]
pub struct JournalCopy {
    /// The checksum of the rows before the latest batch.
    previous: u128,
    rows: Vec<u8>,
}

impl JournalCopy {
    /// The copy in `dir`, if it is intact.
    pub fn read(dir: &Path) -> Option<JournalCopy> {
        copy_file::read(&path(dir))
    }

    /// A copy of `records`, with no known predecessor.
    pub fn of(records: &[MetaRecord]) -> JournalCopy {
        let rows = encode(records);
        JournalCopy { previous: xxh3_128(&rows), rows }
    }

    /// Replaces the rows by those after the next batch.
    pub fn advance(&mut self, records: &[MetaRecord]) {
        *self = JournalCopy { previous: xxh3_128(&self.rows), rows: encode(records) };
    }

    pub fn has(&self, records: &[MetaRecord]) -> bool {
        self.rows == encode(records)
    }

    /// Whether `records` lack the latest batch.
    pub fn is_ahead_of(&self, records: &[MetaRecord]) -> bool {
        self.previous == xxh3_128(&encode(records)) && !self.has(records)
    }

    pub fn records(&self, dir: &Path) -> Result<Vec<MetaRecord>, MetaStoreError> {
        Ok(SnapshotRows::decode(&self.rows, &path(dir))?.1)
    }

    pub fn write(&self, dir: &Path) -> Result<(), MetaStoreError> {
        copy_file::write(&path(dir), self).map_err(|error| io_error(&path(dir), &error))
    }

    pub fn remove(dir: &Path) -> std::io::Result<()> {
        copy_file::remove(&path(dir))
    }
}

fn path(dir: &Path) -> PathBuf {
    dir.join(FILE_COPY)
}

fn encode(records: &[MetaRecord]) -> Vec<u8> {
    let mut rows = SnapshotRows::default();
    rows.apply(records);
    rows.encode().into()
}
