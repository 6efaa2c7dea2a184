//! Pages that are too large for one etcd request, which is limited to 1.5 MiB by default. Only the
//! cluster settings can be so large.
//!
//! Such a page is written in parts before its batch, and the batch stores a reference in its place.
//! Each page alternates between two slots, so the committed parts are never overwritten.

use std::collections::BTreeMap;

use crate::store::rows::RowError;

/// The largest page that is written directly, and the size of a part.
pub const PART_BYTES: usize = 512 << 10;

/// The first byte of a reference. A page starts with its format, which is lower.
const REFERENCE: u8 = 0x80;

/// Where the parts of a page are.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Reference {
    slot: u8,
    parts: u8,
}

impl Reference {
    /// The reference for a page of `bytes` that replaces the one at `committed`.
    pub fn next(committed: Option<Reference>, bytes: usize) -> Reference {
        let parts = u8::try_from(bytes.div_ceil(PART_BYTES)).expect("the settings are bounded");
        Reference { slot: committed.map_or(0, |it| it.slot ^ 1), parts }
    }

    pub fn decode(value: &[u8]) -> Option<Reference> {
        let [REFERENCE, slot, parts] = *value else { return None };
        Some(Reference { slot, parts })
    }

    pub fn encode(self) -> Vec<u8> {
        vec![REFERENCE, self.slot, self.parts]
    }

    /// The keys of the parts of the page at `key`, in order.
    pub fn keys(self, key: &str) -> impl Iterator<Item = String> {
        (0..self.parts).map(move |part| format!("{key}/{}.{part}", self.slot))
    }

    /// The page at `key`, from all parts that etcd holds.
    pub fn join(self, key: &str, parts: &BTreeMap<String, Vec<u8>>) -> Result<Vec<u8>, RowError> {
        let mut page = Vec::new();
        for key in self.keys(key) {
            let missing = || RowError::Damaged(format!("{key} is missing"));
            page.extend(parts.get(&key).ok_or_else(missing)?);
        }
        Ok(page)
    }
}
