//! The disk reads of the key counts: lookups and scans of the layers below the memtable.

use std::ops::Bound;

use tandem_protocol::key_counts::KeyCounts;
use tandem_protocol::types::{Key, KeySet};

use crate::durable::base::{BaseStore, BaseStoreError, ScanLimit};
use crate::durable::overlay::KeySetChanges;
use crate::durable::store::rows::KEY_MAX;

/// Small, because completing a checkpoint waits for a running read, and requests queue behind that.
const PAGE: ScanLimit = ScanLimit { rows: 1_024, bytes: 128 << 10 };

/// The layers below the memtable, for one key set. Their content is the same before, during and
/// after the checkpoint of `frozen`.
pub struct OlderLayers<'a> {
    pub base: &'a dyn BaseStore,
    pub set: KeySet,
    pub frozen: Option<&'a KeySetChanges>,
}

/// The progress of a scan.
pub struct ScanStep {
    /// The amount to add to the scan's result.
    pub counts: KeyCounts,
    /// Where the scan continues, or `None` at its end.
    pub next: Option<Bound<Key>>,
}

impl OlderLayers<'_> {
    /// The negated counts of those of `keys` that exist.
    pub fn shadowed(&self, keys: &[&[u8]]) -> Result<KeyCounts, BaseStoreError> {
        let mut counts = KeyCounts::default();
        for key in keys {
            if self.contains(key)? {
                counts.remove(key);
            }
        }
        Ok(counts)
    }

    /// Whether the base store has no row between the first and the last of the sorted `keys`.
    pub fn is_gap(&self, keys: &[&[u8]]) -> Result<bool, BaseStoreError> {
        let (Some(first), Some(last)) = (keys.first(), keys.last()) else { return Ok(true) };
        let page =
            self.base.range(self.set, Bound::Included(first), ScanLimit { rows: 1, ..PAGE })?;
        let next = page.records.first().map(|it| &it.key).or(page.through.as_ref());
        Ok(next.is_none_or(|key| key[..] > **last))
    }

    /// Counts the keys of the page that starts at `from`. `frozen` does not clear the key set,
    /// because the counts are known after a clear.
    pub fn count_page(&self, from: &Bound<Key>) -> Result<ScanStep, BaseStoreError> {
        let from = from.as_ref().map(|key| &key[..]);
        let page = self.base.range(self.set, from, PAGE)?;
        let keys = page.records.iter().map(|it| &it.key[..]);
        let unchanged = keys.filter(|key| self.frozen.is_none_or(|it| it.get(key).is_none()));
        let changed = self.frozen.into_iter().flat_map(|it| it.range(from));
        let live = changed
            .take_while(|(key, _)| page.through.as_ref().is_none_or(|last| key[..] <= last[..]))
            .filter(|(key, it)| it.value.is_some() && key.len() <= KEY_MAX);
        let counts = unchanged.chain(live.map(|(key, _)| key)).collect();
        Ok(ScanStep { counts, next: page.through.map(Bound::Excluded) })
    }

    /// Cancels the effect that a checkpoint of `changes` will have on a scan that continues at
    /// `from`. If the changes clear the key set, this has to finish the scan.
    pub fn compensate(
        &self,
        from: &Bound<Key>,
        changes: &KeySetChanges,
    ) -> Result<ScanStep, BaseStoreError> {
        let (mut counts, mut next) = (KeyCounts::default(), Some(from.clone()));
        if changes.cleared {
            while let Some(from) = next {
                let step = self.count_page(&from)?;
                counts += &step.counts;
                next = step.next;
            }
            return Ok(ScanStep { counts, next: None });
        }
        let ahead = changes.range(from.as_ref().map(|key| &key[..]));
        for (key, version) in ahead.filter(|(key, _)| key.len() <= KEY_MAX) {
            match (self.contains(key)?, version.value.is_some()) {
                (true, false) => counts.add(key),
                (false, true) => counts.remove(key),
                (false, false) | (true, true) => {}
            }
        }
        Ok(ScanStep { counts, next })
    }

    fn contains(&self, key: &[u8]) -> Result<bool, BaseStoreError> {
        Ok(match self.frozen.and_then(|it| it.get(key)) {
            Some(version) => version.value.is_some(),
            None if self.frozen.is_some_and(|it| it.cleared) => false,
            None => self.base.get(self.set, key)?.is_some(),
        })
    }
}
