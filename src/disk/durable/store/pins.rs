//! The views that snapshots have pinned (rule 12).
//!
//! The last view of a replaced table deletes its file. That is slow, so the worker's thread only
//! unpins a view, and another thread drops it. No view may outlive a reopen of the store, because
//! new tables may then reuse the names of its files.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::{Arc, MutexGuard, PoisonError};

use tandem_protocol::types::KeySet;
use tandem_store::RangeReadPage;

use super::FjallStore;
use super::rows::page;
use super::view::KeyspaceSnapshot;
use crate::durable::base::{BaseStoreError, ScanLimit};

#[derive(Default)]
pub struct PinnedViews {
    pinned: BTreeMap<KeySet, Arc<KeyspaceSnapshot>>,
    unpinned: Vec<Arc<KeyspaceSnapshot>>,
}

impl PinnedViews {
    pub fn is_empty(&self) -> bool {
        self.pinned.is_empty()
    }
}

impl FjallStore {
    /// Never held during I/O, because the worker takes it.
    pub(super) fn pins(&self) -> MutexGuard<'_, PinnedViews> {
        self.pins.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// As `BaseStore::pin`. The lock of the view keeps a reopen out.
    pub(super) fn pin_view(&self, set: KeySet) -> bool {
        self.unpin_view(set);
        let view = self.view.read().unwrap_or_else(PoisonError::into_inner);
        let Some(view) = view.as_ref().filter(|_| !self.salvages.has_new_losses()) else {
            return false;
        };
        self.pins().pinned.insert(set, view.clone());
        true
    }

    /// As `BaseStore::pinned_range`.
    pub(super) fn read_pinned(
        &self,
        set: KeySet,
        from: Bound<&[u8]>,
        limit: ScanLimit,
    ) -> Result<Option<RangeReadPage>, BaseStoreError> {
        let _open = self.view.read().unwrap_or_else(PoisonError::into_inner);
        let view = self.pins().pinned.get(&set).cloned();
        view.map(|view| page(&view, set, from, limit)).transpose()
    }

    pub(super) fn unpin_view(&self, set: KeySet) {
        let mut pins = self.pins();
        let view = pins.pinned.remove(&set);
        pins.unpinned.extend(view);
    }

    /// Deletes the tables that only unpinned views have. The caller must hold `viewing`.
    pub(super) fn drop_unpinned_views(&self) {
        let unpinned = std::mem::take(&mut self.pins().unpinned);
        drop(unpinned);
    }
}
