//! Size estimates for the key sets of a durable engine.
//!
//! Every write updates an in-memory sample (`sample`). Samples are not persisted, so a **recount**
//! builds a new one after a restart, and whenever deletes have depleted a sample:
//!
//! ```text
//!   begin: the changes in memory --+
//!   every later write -------------+--> new sample --after the last page--> replaces the old one
//!   pages of the store ------------+    (read on another thread; changes in memory win)
//! ```

mod sample;

use std::ops::Bound;
use std::sync::Arc;

use tandem_protocol::space::DataSize;
use tandem_protocol::types::{Key, KeySet};

use super::base::{BaseStore, BaseStoreError, ScanLimit};
use super::layers::LayeredStore;
use super::overlay::KeySetChanges;
use crate::durable::sizes::sample::SizeSample;

/// The total number of sampled keys over all key sets, and the range for one key set. A sampled key
/// takes up to 140 bytes.
const SAMPLED_KEYS: usize = 1 << 18;
const CAPACITY_MIN: usize = 256;
const CAPACITY_MAX: usize = 4_096;

/// Small, because completing a checkpoint waits for a running read, and requests queue behind that.
const PAGE: ScanLimit = ScanLimit { rows: 1_024, bytes: 128 << 10 };

pub struct KeySetSizeEstimator {
    sets: Vec<KeySetSizeEstimate>,
    capacity: usize,
    /// Incremented whenever the pages in flight become stale.
    generation: u64,
}

#[derive(Clone)]
struct KeySetSizeEstimate {
    /// `None` until the first recount completes.
    sample: Option<SizeSample>,
    recount: Option<SizeRecount>,
}

#[derive(Clone)]
struct SizeRecount {
    sample: SizeSample,
    /// Where the next page of the store begins.
    from: Bound<Key>,
}

/// A page of a recount, to be read outside the worker's thread.
pub struct RecountPageRequest {
    base: Arc<dyn BaseStore>,
    set: KeySet,
    from: Bound<Key>,
    generation: u64,
}

/// The keys of a recount page, with the lengths of their values.
pub struct RecountPageResult {
    set: KeySet,
    generation: u64,
    lengths: Vec<(Key, usize)>,
    through: Option<Key>,
}

impl RecountPageRequest {
    /// # Errors
    /// The store cannot be read.
    pub fn read(self) -> Result<RecountPageResult, BaseStoreError> {
        let RecountPageRequest { base, set, from, generation } = self;
        let page = base.range(set, from.as_ref().map(|key| &key[..]), PAGE)?;
        let lengths = page.records.into_iter().map(|it| (it.key, it.value.len())).collect();
        Ok(RecountPageResult { set, generation, lengths, through: page.through })
    }
}

impl KeySetSizeEstimator {
    /// Starts with a recount of every key set, unless the store `is_empty`.
    pub fn new(key_sets: usize, is_empty: bool) -> KeySetSizeEstimator {
        let capacity = (SAMPLED_KEYS / key_sets.max(1)).clamp(CAPACITY_MIN, CAPACITY_MAX);
        let sample = SizeSample::new(capacity);
        let set = match is_empty {
            true => KeySetSizeEstimate { sample: Some(sample), recount: None },
            false => KeySetSizeEstimate {
                sample: None,
                recount: Some(SizeRecount { sample, from: Bound::Unbounded }),
            },
        };
        KeySetSizeEstimator { sets: vec![set; key_sets], capacity, generation: 0 }
    }

    /// Records a write, or a delete for `None`.
    pub fn record_write(&mut self, set: KeySet, key: &[u8], value_bytes: Option<usize>) {
        let KeySetSizeEstimate { sample, recount } = &mut self.sets[usize::from(set.0)];
        for sample in sample.iter_mut().chain(recount.as_mut().map(|it| &mut it.sample)) {
            sample.set(key, value_bytes);
        }
    }

    pub fn clear(&mut self, set: KeySet) {
        let sample = Some(SizeSample::new(self.capacity));
        self.sets[usize::from(set.0)] = KeySetSizeEstimate { sample, recount: None };
        self.invalidate_pages();
    }

    /// Invalidates the pages in flight, which may lack changes that a checkpoint has moved from
    /// memory to the base store.
    pub fn invalidate_pages(&mut self) {
        self.generation += 1;
    }
}

impl LayeredStore {
    /// The estimated size of `set`, or `None` until it has been recounted after a restart.
    #[must_use]
    pub fn size(&self, set: KeySet) -> Option<DataSize> {
        self.sizes.sets[usize::from(set.0)].sample.as_ref().map(SizeSample::estimate)
    }

    /// The next page that a recount of `set` needs, or `None` if the estimate is current.
    pub fn page_to_count(&mut self, set: KeySet) -> Option<RecountPageRequest> {
        let size = &self.sizes.sets[usize::from(set.0)];
        if size.recount.is_none() && size.sample.as_ref().is_some_and(SizeSample::is_depleted) {
            self.begin_recount(set);
        }
        let from = self.sizes.sets[usize::from(set.0)].recount.as_ref()?.from.clone();
        Some(RecountPageRequest {
            base: self.base.clone(),
            set,
            from,
            generation: self.sizes.generation,
        })
    }

    fn begin_recount(&mut self, set: KeySet) {
        let mut sample = SizeSample::new(self.sizes.capacity);
        let recent = self.recent.set(set);
        let frozen = self.frozen.as_deref().map(|it| it.set(set)).filter(|_| !recent.cleared);
        let older = frozen.into_iter().flat_map(KeySetChanges::iter);
        let older = older.filter(|(key, it)| it.value.is_some() && recent.get(key).is_none());
        for (key, changed) in older.chain(recent.iter()) {
            if let Some(value) = &changed.value {
                sample.set(key, Some(value.len()));
            }
        }
        let recount = SizeRecount { sample, from: Bound::Unbounded };
        self.sizes.sets[usize::from(set.0)].recount = Some(recount);
    }

    /// Adds a page to its recount. A stale page is ignored, and `page_to_count` repeats it.
    pub fn count_page(&mut self, page: RecountPageResult) {
        let RecountPageResult { set, generation, lengths, through } = page;
        let size = &mut self.sizes.sets[usize::from(set.0)];
        let is_current = generation == self.sizes.generation;
        let Some(recount) = size.recount.as_mut().filter(|_| is_current) else { return };
        let overlays = [Some(self.recent.set(set)), self.frozen.as_deref().map(|it| it.set(set))];
        let is_cleared = overlays.iter().flatten().any(|it| it.cleared);
        for (key, value_bytes) in lengths.iter().filter(|_| !is_cleared) {
            if overlays.iter().flatten().all(|it| it.get(key).is_none()) {
                recount.sample.set(key, Some(*value_bytes));
            }
        }
        match through.filter(|_| !is_cleared) {
            Some(key) => recount.from = Bound::Excluded(key),
            None => size.sample = size.recount.take().map(|it| it.sample),
        }
    }
}
