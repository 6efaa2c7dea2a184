//! The in-memory storage engine, and the types that it shares with the durable engine of
//! `tandem-disk`.
//!
//! ```text
//!   StoreRead, StoreEffect -> driver -> engine -> driver -> WorkerInput
//! ```
//!
//! This crate does no I/O, so the simulator runs on it too. Both engines perform the same effects.

use tandem_protocol::damage::KeyRange;
use tandem_protocol::row::Row;
use tandem_protocol::types::Key;

pub mod change_log;
pub mod changed_keys;
pub mod memory;
pub mod reference;
pub mod screen;
pub mod snapshot_overlay;
pub mod stored_replica;
#[cfg(test)]
mod tests;

pub use memory::MemoryEngine;
pub use tandem_replication::effect::detach_value;

/// A page of a range read.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct RangeReadPage {
    /// The records, in key order.
    pub records: Vec<Row>,
    /// The last key that this page covers, if the range may continue. `None` if the range is
    /// complete.
    pub through: Option<Key>,
}

/// The part of a key set that a copy chunk replaces: `after < key <= through`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct ChunkRange<'a> {
    /// `None` starts at the first key.
    pub after: Option<&'a [u8]>,
    /// `None` extends to the last key.
    pub through: Option<&'a [u8]>,
}

impl<'a> From<&'a KeyRange> for ChunkRange<'a> {
    fn from(keys: &'a KeyRange) -> ChunkRange<'a> {
        ChunkRange { after: keys.after.as_deref(), through: keys.through.as_deref() }
    }
}

impl ChunkRange<'_> {
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.after.is_none_or(|after| after < key)
            && self.through.is_none_or(|through| key <= through)
    }

    /// Whether no key can be in this range.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        matches!((self.after, self.through), (Some(after), Some(through)) if after >= through)
    }
}
