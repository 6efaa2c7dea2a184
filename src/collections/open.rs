//! A collection whose changes are not encoded yet, so that several operations share that work.
//!
//! Invariant: the collection exists, and has few decoded pages. An operation runs on a copy, so one
//! that fails leaves it unchanged.

use std::hash::{Hash, Hasher};

use crate::collection::{CollectionChange, WorkingCopy};
use crate::execution::WorkSlice;
use crate::header::ValueKind;

#[derive(Clone, Debug)]
pub struct OpenCollection {
    pub(crate) kind: ValueKind,
    pub(crate) copy: WorkingCopy,
    pub(crate) field_bytes_max: usize,
    /// The number of operations that have changed it.
    pub(crate) changes: u64,
}

impl OpenCollection {
    /// Encodes the changes of all operations, and counts that work in `slice`.
    #[must_use]
    pub fn close(self, slice: &mut WorkSlice) -> CollectionChange {
        let mut copy = self.copy;
        let mut work = WorkSlice::new(u64::MAX);
        copy.pages.encode_some(self.field_bytes_max, &mut work);
        slice.spend(work.used);
        copy.into_change(self.kind)
    }
}

/// Compares the progress, like `Execution`.
impl PartialEq for OpenCollection {
    fn eq(&self, other: &Self) -> bool {
        self.changes == other.changes
    }
}

impl Eq for OpenCollection {}

impl Hash for OpenCollection {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.changes.hash(state);
    }
}
