//! System rows: the replicated state of transactions, TTLs and leases (rule 47).
//!
//! ```text
//!   \0tandem{ \0  \0 ...               resident rows, which every member also keeps in memory
//!   \0tandem{ \0  \1 deadline key      the TTL index
//!   \0tandem{ \0  \2 lease key         the lease index
//! ```
//!
//! These encodings are part of storage format 2, and of backups. All enums are append-only.

mod index;
mod resident;

pub use index::{IndexEntry, LEASE_INDEX_PREFIX, TTL_INDEX_PREFIX};
pub use resident::{Intent, LeaseRecord, RESIDENT_PREFIX, ResidentKey, ResidentRow};

/// Clients cannot create keys with this prefix (rule 35).
pub const RESERVED_PREFIX: &[u8] = b"\0tandem{";

/// The prefix of all system rows.
pub const SYSTEM_PREFIX: &[u8] = b"\0tandem{\0";

/// A key that is above all system rows, and below all other keys above them.
pub const SYSTEM_END: &[u8] = b"\0tandem{\0\xff";

#[must_use]
#[inline]
pub fn is_reserved(key: &[u8]) -> bool {
    key.first() == Some(&0) && key.starts_with(RESERVED_PREFIX)
}

#[must_use]
#[inline]
pub fn is_system(key: &[u8]) -> bool {
    key.first() == Some(&0) && key.starts_with(SYSTEM_PREFIX)
}

/// Whether `key` is a row of the TTL index or of the lease index.
#[must_use]
#[inline]
pub fn is_index(key: &[u8]) -> bool {
    is_system(key) && !key.starts_with(RESIDENT_PREFIX)
}
