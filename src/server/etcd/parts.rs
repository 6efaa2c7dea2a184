//! Pages that are too large for one etcd request, which is limited to 1.5 MiB by default. Only the
//! cluster settings can be so large.
//!
//! Such a page is written in parts before its batch, and the batch stores a reference in its place.
//! Each page alternates between two slots, so the committed parts are never overwritten.

/// The largest page that is written directly, and the size of a part.
pub const PART_BYTES: usize = 512 << 10;

/// The first byte of a reference. A page starts with its format, which is lower.
const REFERENCE: u8 = 0x80;

/// The location of a page's parts.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct PagePartsLocation {
    slot: u8,
    parts: u8,
}

impl PagePartsLocation {
    /// The reference for a page of `bytes` that replaces the one at `committed`.
    pub fn next(committed: Option<PagePartsLocation>, bytes: usize) -> PagePartsLocation {
        let parts = u8::try_from(bytes.div_ceil(PART_BYTES)).expect("the settings are bounded");
        PagePartsLocation { slot: committed.map_or(0, |it| it.slot ^ 1), parts }
    }

    pub fn decode(value: &[u8]) -> Option<PagePartsLocation> {
        let [REFERENCE, slot, parts] = *value else { return None };
        Some(PagePartsLocation { slot, parts })
    }

    pub fn encode(self) -> Vec<u8> {
        vec![REFERENCE, self.slot, self.parts]
    }

    /// The page numbers under which the parts are stored, in order.
    pub fn numbers(self) -> impl Iterator<Item = u8> {
        let first = if self.slot == 0 { 1 } else { 128 };
        (first..=u8::MAX).take(self.parts.into())
    }
}
