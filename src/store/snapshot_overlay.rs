//! The part of a snapshot that is in memory (rule 12). Both engines use this.
//!
//! A snapshot is an overlay on other rows. In the durable engine, those are pinned tables, and the
//! overlay is a copy of the memtables. In the memory engine, they are the current rows, and the
//! overlay is an undo log.

use std::collections::BTreeMap;
use std::ops::Bound;

use tandem_protocol::row::{Row, StoredValue};
use tandem_protocol::types::Key;
use tandem_replication::effect::{PageLimits, ResyncSnapshotPage};

use crate::RangeReadPage;

/// Rows that shadow those below them. `None` means that the snapshot lacks the key.
#[derive(Clone, Debug, Default)]
pub struct SnapshotOverlay {
    rows: BTreeMap<Key, Option<StoredValue>>,
    bytes: u64,
}

fn entry_bytes(key: &[u8], row: Option<&StoredValue>) -> usize {
    size_of::<(Key, Option<StoredValue>)>() + key.len() + row.map_or(0, |it| it.value.len())
}

/// The last row of each key counts.
impl FromIterator<(Key, Option<StoredValue>)> for SnapshotOverlay {
    fn from_iter<I: IntoIterator<Item = (Key, Option<StoredValue>)>>(rows: I) -> SnapshotOverlay {
        let rows = BTreeMap::from_iter(rows);
        let bytes = rows.iter().map(|(key, row)| entry_bytes(key, row.as_ref()) as u64).sum();
        SnapshotOverlay { rows, bytes }
    }
}

impl SnapshotOverlay {
    /// The estimated memory.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds the row of `key`, unless the overlay has that key already.
    pub fn insert_if_absent(&mut self, key: &[u8], row: impl FnOnce() -> Option<StoredValue>) {
        if !self.rows.contains_key(key) {
            let row = row();
            self.bytes += entry_bytes(key, row.as_ref()) as u64;
            self.rows.insert(Key::copy_from_slice(key), row);
        }
    }

    /// The page of the snapshot after the key `after`, given that page of the rows `below`. The
    /// overlay adds up to `size`, and at least one key.
    #[must_use]
    pub fn page(
        &self,
        below: RangeReadPage,
        after: Option<&[u8]>,
        size: PageLimits,
    ) -> ResyncSnapshotPage {
        let RangeReadPage { records, mut through } = below;
        let mut rows: BTreeMap<Key, Row> =
            records.into_iter().map(|row| (row.key.clone(), row)).collect();
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let (mut items, mut bytes) = (0, 0);
        for (key, stored) in self.rows.range::<[u8], _>((from, Bound::Unbounded)) {
            if through.as_ref().is_some_and(|through| key > through) {
                break;
            }
            match stored {
                Some(stored) => rows.insert(key.clone(), Row::new(key.clone(), stored.clone())),
                None => rows.remove(key),
            };
            items += 1;
            bytes += size.bytes_of(key, stored.as_ref().map_or(0, |it| it.value.len()));
            if size.is_exceeded(items, bytes) {
                through = Some(key.clone());
                break;
            }
        }
        let is_covered = |row: &Row| through.as_ref().is_none_or(|through| row.key <= *through);
        let records = rows.into_values().take_while(is_covered).collect();
        ResyncSnapshotPage { records, through }
    }
}
