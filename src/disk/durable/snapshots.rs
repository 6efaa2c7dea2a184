//! The snapshots of the durable engine (rule 12): pinned tables, and a copy of the key set's part
//! of the memtables. Nothing is written, so a restart loses them, and deletes the tables.

use std::ops::Bound;

use tandem_protocol::types::{Key, KeySet};
use tandem_replication::effect::{PageLimits, ResyncSnapshotPage};
use tandem_store::RangeReadPage;
use tandem_store::snapshot_overlay::SnapshotOverlay;

use super::DurableEngine;
use super::base::ScanLimit;
use super::checkpoint::MEMTABLE_FACTOR;

/// The rows that a key set had at one instant.
pub struct DurableSnapshot {
    changes: SnapshotOverlay,
    /// False if the key set was cleared in a memtable, which hides its rows in the base store.
    has_tables: bool,
}

impl DurableEngine {
    /// As `StoreEffect::TakeSnapshot`. The tables may or may not have the changes of a checkpoint
    /// in progress, because the copy shadows them either way.
    pub(super) fn take_snapshot(&mut self, set: KeySet) {
        self.release_snapshot(set);
        let layers = &self.layers;
        if !layers.damage(set).is_empty() {
            return;
        }
        let recent = layers.recent.set(set);
        let frozen = layers.frozen.as_deref().map(|it| it.set(set)).filter(|_| !recent.cleared);
        let has_tables = !recent.cleared && frozen.is_none_or(|it| !it.cleared);
        let versions = frozen.into_iter().chain([recent]).flat_map(|changes| changes.iter());
        let changes: SnapshotOverlay =
            versions.map(|(key, version)| (Key::copy_from_slice(key), version.stored())).collect();

        // This much of the memtables' budget is unused until the engine reports `Overloaded`.
        let bytes_max = MEMTABLE_FACTOR * self.lag_bytes;
        let held: u64 = self.snapshots.values().map(|it| it.changes.bytes()).sum();
        if held + changes.bytes() <= bytes_max && (!has_tables || layers.base.pin(set)) {
            self.snapshots.insert(set, DurableSnapshot { changes, has_tables });
        }
    }

    /// As `StoreEffect::ReadSnapshot`. This waits for the disk, as storing the page does.
    pub(super) fn read_snapshot(
        &self,
        set: KeySet,
        after: Option<&[u8]>,
        size: PageLimits,
    ) -> Option<ResyncSnapshotPage> {
        let snapshot = self.snapshots.get(&set)?;
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let limit = ScanLimit { rows: size.items_max as usize, bytes: size.bytes_max as usize };
        let below = match snapshot.has_tables {
            true => self.layers.base.pinned_range(set, from, limit),
            false => Ok(Some(RangeReadPage::default())),
        };
        // The live tables may be intact, so the server continues.
        let below = below.unwrap_or_else(|error| {
            tracing::warn!(%set, "cannot read a snapshot: {error}");
            None
        });
        Some(snapshot.changes.page(below?, after, size))
    }

    /// As `StoreEffect::ReleaseSnapshot`. The next `BaseStore::merge` frees the tables.
    pub(super) fn release_snapshot(&mut self, set: KeySet) {
        if self.snapshots.remove(&set).is_some() {
            self.layers.base.unpin(set);
        }
    }
}
