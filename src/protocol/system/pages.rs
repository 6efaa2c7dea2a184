//! The rows of collections other than their headers: pages (rule 53), and garbage (rule 54).

use serde::{Deserialize, Serialize};

use super::{ResidentRow, is_system};
use crate::collections::{CollectionId, PageNumber, Subtree};
use crate::encoding::encode_after;
use crate::row::RowChange;
use crate::types::Key;

pub const PAGE_PREFIX: &[u8] = b"\0tandem{\0\x03";

/// Names a page within its key set.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct PageKey {
    pub collection: CollectionId,
    pub page: PageNumber,
}

/// Subtrees that no header refers to any more.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct GarbagePages {
    /// The first page that the row listed. A page is detached only once, so this is unique.
    pub name: PageKey,
    pub subtrees: Vec<Subtree>,
}

impl PageKey {
    #[must_use]
    pub fn encode(self) -> Key {
        encode_after(PAGE_PREFIX.to_vec(), &self).into()
    }

    /// Returns `None` if `key` is not the key of a page.
    #[must_use]
    #[inline]
    pub fn decode(key: &[u8]) -> Option<PageKey> {
        if !is_system(key) {
            return None;
        }
        let (decoded, rest) = postcard::take_from_bytes(key.strip_prefix(PAGE_PREFIX)?).ok()?;
        rest.is_empty().then_some(decoded)
    }
}

impl GarbagePages {
    /// The change that stores this row, or deletes it if it lists nothing.
    #[must_use]
    pub fn change(self) -> RowChange {
        let is_empty = self.subtrees.is_empty();
        let row = ResidentRow::Garbage(self);
        if is_empty { row.key().delete() } else { row.put() }
    }
}
