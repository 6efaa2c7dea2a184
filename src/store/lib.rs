//! Stores of committed records: an engine in memory, a durable engine, and the metaserver's
//! journal.
//!
//! ```text
//!   StoreRead, StoreEffect -> driver -> engine -> driver -> WorkerInput
//! ```
//!
//! The memory engine is pure: the simulator runs on it too. The durable engine performs the same
//! effects. The journal is no engine: it holds the metaserver's durable state on the disk.

use tandem_protocol::limits::LARGE_BYTES;
use tandem_protocol::types::{Key, Record, Value};

pub mod change_log;
pub mod memory;
pub mod stored_replica;

pub use memory::MemoryEngine;

/// An engine's own copy of a value. A value is a slice of the buffer in which it arrived, and would
/// keep all of that buffer in memory. So a small value is copied. A large value is most of its
/// buffer, and a copy would hold up the worker, so it is shared.
#[must_use]
pub fn detach_value(value: &Value) -> Value {
    if value.len() > LARGE_BYTES { value.clone() } else { Value::copy_from_slice(value) }
}

/// A page of a range read.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct Page {
    /// In the order of their keys.
    pub records: Vec<Record>,
    /// The page ends at this key, and the range may continue behind it; none = the range is
    /// complete.
    pub through: Option<Key>,
}

/// The part of a key set that a copy chunk replaces: `after < key <= through`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct ChunkRange<'a> {
    /// None = from the first key on.
    pub after: Option<&'a [u8]>,
    /// None = to the last key.
    pub through: Option<&'a [u8]>,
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
