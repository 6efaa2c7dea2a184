//! The snapshots of the in-memory engine (rule 12).
//!
//! A snapshot is copy-on-write, because copying a large key set would stall the worker. The first
//! change of each key saves its old row. If the key set is cleared, the snapshot takes over its
//! rows, and saves nothing more.

use tandem_protocol::types::KeySet;
use tandem_replication::effect::{PageLimits, ResyncSnapshotPage};

use super::{InMemoryKeySet, MemoryEngine};
use crate::snapshot_overlay::SnapshotOverlay;

/// The rows that a key set had at one instant.
#[derive(Clone, Default)]
pub struct MemorySnapshot {
    replaced: SnapshotOverlay,
    /// The rows below `replaced`, once the key set has been cleared.
    cleared: Option<InMemoryKeySet>,
}

impl MemorySnapshot {
    /// The estimated memory that this snapshot adds to that of the key set.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.replaced.bytes() + self.cleared.as_ref().map_or(0, |it| it.stats().footprint())
    }
}

impl MemoryEngine {
    /// As `StoreEffect::TakeSnapshot`.
    pub(super) fn take_snapshot(&mut self, set: KeySet) {
        let contents = self.contents_mut(set);
        contents.snapshot = contents.damage.is_empty().then(Box::default);
    }

    /// As `StoreEffect::ReadSnapshot`.
    pub(super) fn read_snapshot(
        &self,
        set: KeySet,
        after: Option<&[u8]>,
        size: PageLimits,
    ) -> Option<ResyncSnapshotPage> {
        let contents = self.contents(set);
        let snapshot = contents.snapshot.as_ref()?;
        let below = snapshot.cleared.as_ref().unwrap_or(contents).range(&[], after, size);
        Some(snapshot.replaced.page(below, after, size))
    }

    /// Removes the snapshot of `set`. Freeing a large one is slow, so the caller gets it.
    pub fn release_snapshot(&mut self, set: KeySet) -> Option<Box<MemorySnapshot>> {
        self.contents_mut(set).snapshot.take()
    }

    /// The estimated memory of all snapshots, which `stats` does not include.
    #[must_use]
    pub fn snapshot_bytes(&self) -> u64 {
        self.sets.iter().filter_map(|it| it.snapshot.as_deref()).map(MemorySnapshot::bytes).sum()
    }
}

impl InMemoryKeySet {
    /// Must precede every change of the record of `key`.
    #[inline]
    pub(super) fn save_for_snapshot(&mut self, key: &[u8]) {
        if let Some(mut snapshot) = self.snapshot.take_if(|it| it.cleared.is_none()) {
            snapshot.replaced.insert_if_absent(key, || self.get(key));
            self.snapshot = Some(snapshot);
        }
    }

    /// Takes over the snapshot of `cleared`, which this key set has just replaced.
    pub(super) fn inherit_snapshot(&mut self, mut cleared: InMemoryKeySet) {
        self.snapshot = cleared.snapshot.take();
        if let Some(snapshot) = self.snapshot.as_mut().filter(|it| it.cleared.is_none()) {
            snapshot.cleared = Some(cleared);
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a snapshot has exactly the old rows, whatever has happened to the key set since.
    //! Method: overwrites, deletes, new keys and clears, with pages of several sizes after each.

    use tandem_protocol::damage::{DamagedRange, KeyRange};
    use tandem_protocol::row::Row;
    use tandem_protocol::types::{Key, Op, Record, Revision};
    use tandem_replication::effect::StoreEffect;

    use super::*;

    const SET: KeySet = KeySet(0);

    fn write(engine: &mut MemoryEngine, op: u64, put: &[&'static str], deleted: &[&'static str]) {
        let revision = Revision { op: Op(op), ..Revision::default() };
        let row = |&key: &&'static str| {
            Row::from(Record { key: key.into(), value: op.to_string().into(), revision })
        };
        let deleted = Vec::from_iter(deleted.iter().copied().map(Key::from));
        engine.store_changes(SET, revision, &Vec::from_iter(put.iter().map(row)), &deleted);
    }

    fn snapshot_rows(engine: &MemoryEngine, items: u32) -> Option<Vec<Row>> {
        let (mut rows, mut after) = (Vec::new(), None::<Key>);
        loop {
            let size = PageLimits::new(items, u32::MAX);
            let page = engine.read_snapshot(SET, after.as_deref(), size)?;
            rows.extend(page.records);
            if page.through.is_none() {
                return Some(rows);
            }
            assert!(page.through > after, "no progress after {after:?}");
            after = page.through;
        }
    }

    #[test]
    fn a_snapshot_keeps_the_old_rows() {
        let mut engine = MemoryEngine::new(1);
        write(&mut engine, 1, &["", "b", "d", "f", "h"], &[]);
        let old = engine.range(SET, b"", None, PageLimits::ALL).records;
        engine.take_snapshot(SET);
        let changes: [fn(&mut MemoryEngine); 5] = [
            |engine| write(engine, 2, &["a", "b", "c", "z"], &["", "h", "x"]),
            |engine| write(engine, 3, &["b", "h"], &["a", "d"]),
            |engine| engine.clear(SET, Op(3)),
            |engine| write(engine, 4, &["e", "f"], &["b"]),
            |engine| engine.clear(SET, Op(4)),
        ];
        for change in changes {
            change(&mut engine);
            for items in [1, 2, 100] {
                assert_eq!(snapshot_rows(&engine, items).as_ref(), Some(&old));
            }
        }
        assert!(engine.snapshot_bytes() > 0);
        engine.perform(StoreEffect::ReleaseSnapshot { set: SET });
        assert_eq!((snapshot_rows(&engine, 1), engine.snapshot_bytes()), (None, 0));
    }

    #[test]
    fn a_damaged_key_set_gets_no_snapshot() {
        let mut engine = MemoryEngine::new(1);
        let range = DamagedRange { keys: KeyRange::ALL, newest: Revision::default() };
        engine.perform(StoreEffect::MarkDamaged { set: SET, range });
        engine.take_snapshot(SET);
        assert_eq!(snapshot_rows(&engine, 1), None);
    }
}
