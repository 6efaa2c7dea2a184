//! System rows: the replicated state of transactions, TTLs and leases (rule 47).
//!
//! ```text
//!   \0tandem{ \0  \0 ...               resident rows, which every member also keeps in memory
//!   \0tandem{ \0  \1 deadline key      the TTL index
//!   \0tandem{ \0  \2 lease key         the lease index
//!   \0tandem{ \0  \3 collection page   the pages of collections
//!   \0tandem{ \0  \xf0 kind name       notifications, which are logged but not stored
//! ```
//!
//! These encodings are part of storage format 2, and of backups. All enums are append-only.

mod index;
mod notifications;
mod pages;
mod resident;
mod visibility;

pub use index::{IndexEntry, LEASE_INDEX_PREFIX, TTL_INDEX_PREFIX};
pub use notifications::{
    MessageAssembler, NOTIFICATION_PREFIX, NotificationKind, decode_key_events, is_notification,
    key_events_row, keyspace_of_row, message_part, remove_notifications,
};
pub use pages::{GarbagePages, PAGE_PREFIX, PageKey};
pub use resident::{Intent, LeaseRecord, RESIDENT_PREFIX, ResidentKey, ResidentRow};
pub use visibility::VisibleRows;

use crate::database::{Database, DatabaseNumber, is_functions_key};
use crate::keyspace::NamespacePrefix;

/// Clients cannot create keys with this prefix (rule 35), except in a numbered database (rule 57),
/// for functions (rule 72), and in a namespace (rule 83).
pub const RESERVED_PREFIX: &[u8] = b"\0tandem{";

/// The prefix of all system rows, and of the keys of namespaces (rule 83).
pub const SYSTEM_PREFIX: &[u8] = b"\0tandem{\0";

/// A key that is above all system rows, and below all other keys above them.
pub const SYSTEM_END: &[u8] = b"\0tandem{\0\xff";

#[must_use]
#[inline]
pub fn is_reserved(key: &[u8]) -> bool {
    key.first() == Some(&0)
        && key.starts_with(RESERVED_PREFIX)
        && !is_functions_key(key)
        && match NamespacePrefix::split(key) {
            // Tools name the keys of other databases and keyspaces with the same prefix.
            Some((_, [0, name @ ..])) => name.starts_with(RESERVED_PREFIX),
            Some((_, rest)) => {
                rest.first().and_then(|number| DatabaseNumber::new(*number)).is_none()
            }
            None => !Database::is_numbered(key),
        }
}

#[must_use]
#[inline]
pub fn is_system(key: &[u8]) -> bool {
    key.first() == Some(&0)
        && key.starts_with(SYSTEM_PREFIX)
        && NamespacePrefix::split(key).is_none()
}

/// Whether `key` is a row of the TTL index or of the lease index.
#[must_use]
#[inline]
pub fn is_index(key: &[u8]) -> bool {
    is_system(key) && (key.starts_with(TTL_INDEX_PREFIX) || key.starts_with(LEASE_INDEX_PREFIX))
}
