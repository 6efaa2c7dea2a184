//! The space that a replica's intents claim on its server (rule 79).
//!
//! ```text
//!   uncommitted: claims twice its size --> resident: once, for its rows --> applied: nothing
//! ```
//!
//! Each step moves the intent's size from the claim to the written bytes, which count until a
//! measurement includes them. Every role counts, because every replica stores the same rows.

use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::system::ResidentKey;
use tandem_protocol::types::{EntryChange, ReplicationLogEntry, Value};

use super::ReplicaState;

/// An intent is stored as a system row, and then as the rows that it changes.
pub const INTENT_COPIES: usize = 2;

/// A smaller intent of one row counts as a plain write. So few small transactions cause a report,
/// or synchronization between workers.
pub const CLAIMING_INTENT_BYTES_MIN: usize = 64 << 10;

/// The claim of a part that the primary may have admitted, and that has not arrived yet.
const NEXT_PART_BYTES_MAX: usize = 1 << 20;

impl ReplicaState {
    /// The bytes that this replica will still write for its intents.
    #[inline]
    pub fn claimed_bytes(&self) -> usize {
        if planted(Mutant::IntentsClaimNoSpace) {
            return 0;
        }
        let uncommitted = self.log.intent_bytes();
        let resident = self.resident.intent_bytes();
        let next_part = (uncommitted + resident).min(NEXT_PART_BYTES_MAX);
        INTENT_COPIES * (next_part + uncommitted) + (INTENT_COPIES - 1) * resident
    }
}

/// The size of a resident row if it claims space, and otherwise 0.
pub(super) fn row_bytes(key: ResidentKey, value: &Value) -> usize {
    let is_large = value.len() >= CLAIMING_INTENT_BYTES_MIN;
    match key {
        ResidentKey::IntentPart(..) => value.len(),
        ResidentKey::Intent(_) if is_large => value.len(),
        _ => 0,
    }
}

/// The size of the intent that an entry adds, if that claims space.
#[inline]
pub(super) fn added_bytes(entry: &ReplicationLogEntry) -> usize {
    let EntryChange::Rows(change) = &entry.change else { return 0 };
    let rows = change.rows.iter();
    rows.filter_map(|row| Some(row_bytes(ResidentKey::decode(&row.key)?, row.value.as_ref()?)))
        .sum()
}

/// The bytes that an entry writes for intents, if it changes their size from `before` to `after`.
#[inline]
pub(super) fn written_bytes(entry: &ReplicationLogEntry, before: usize, after: usize) -> usize {
    let is_discarded = || matches!(&entry.change, EntryChange::Rows(it) if it.rows.len() == 1);
    if after < before && is_discarded() { 0 } else { after.abs_diff(before) }
}
