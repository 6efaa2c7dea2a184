//! The collections that a batch has changed, and not encoded yet (rule 53).
//!
//! The row of such a key has the right type, but an empty header and older pages. Invariant: the
//! collection is closed before anything other than an operation uses its row.

use std::collections::VecDeque;
use std::sync::Arc;

use tandem_protocol::collections::{OpenCollection, WorkSlice};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::Key;

use super::TaskRows;

/// Closing all of them takes about one slice.
const OPEN_MAX: usize = 8;

#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct OpenCollections {
    /// In the order of their latest changes.
    open: VecDeque<(Key, Arc<OpenCollection>)>,
}

impl OpenCollections {
    pub fn get(&self, key: &Key) -> Option<Arc<OpenCollection>> {
        self.open.iter().find(|(open, _)| open == key).map(|(_, collection)| collection.clone())
    }

    /// An operation has changed `key`. Unless it has left the collection open, its change includes
    /// the earlier ones.
    pub fn on_change(&mut self, key: &Key, collection: Option<OpenCollection>) {
        self.open.retain(|(open, _)| open != key);
        self.open.extend(collection.map(|collection| (key.clone(), Arc::new(collection))));
    }

    /// Closes `key`, if there is one, and makes room for another collection.
    pub fn prepare_step(&mut self, key: Option<&Key>, rows: &mut TaskRows, slice: &mut WorkSlice) {
        if let Some(index) = self.open.iter().position(|(open, _)| Some(open) == key) {
            self.close(index, rows, slice);
        } else if self.open.len() > OPEN_MAX {
            self.close(0, rows, slice);
        }
    }

    pub fn close_all(&mut self, rows: &mut TaskRows, slice: &mut WorkSlice) {
        while !self.open.is_empty() {
            self.close(0, rows, slice);
        }
    }

    fn close(&mut self, index: usize, rows: &mut TaskRows, slice: &mut WorkSlice) {
        let (key, collection) = self.open.remove(index).expect("the index is in range");
        let mut change = Arc::unwrap_or_clone(collection).close(slice);
        if planted(Mutant::OpenPagesLost) {
            change.pages.clear();
        }
        rows.get(&key).complete_collection(change);
    }
}
