//! Deletes keys that have expired or whose lease was revoked, and stale index rows (rule 43).

use tandem_protocol::collections::KeyEvent;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::RowChange;
use tandem_protocol::system::IndexEntry;
use tandem_protocol::types::{Key, Written};

use super::{Evaluator, Mutation};
use crate::replica::primary::task::{IndexPurpose, TaskRows};

/// The changes for a page of index rows.
pub struct CleanedPage {
    pub changes: Vec<RowChange>,
    /// The number of index rows whose key has another expiration, or does not exist.
    pub stale: usize,
    pub deleted: Vec<Key>,
    /// The hashes whose fields the rows stand for (rule 86).
    pub hashes: Vec<Key>,
}

impl CleanedPage {
    pub fn into_mutation(self) -> Option<Mutation> {
        (!self.changes.is_empty()).then(|| Mutation::of_rows(self.changes, None))
    }
}

/// Deletes the stale entries. The keys of the others are deleted if `purpose` says so.
pub fn clean(entries: &[IndexEntry], purpose: &IndexPurpose, rows: &mut TaskRows) -> CleanedPage {
    let trusts_index = match purpose {
        IndexPurpose::Expire => planted(Mutant::StaleIndexDeletes),
        IndexPurpose::Revoke { .. } => planted(Mutant::RevokeIgnoresId),
        IndexPurpose::CollectGarbage => false,
    };
    let (mut stale, mut deleted, mut hashes) = (Vec::new(), Vec::new(), Vec::new());
    for entry in entries {
        let row = rows.get(&entry.key);
        let is_valid = row.expiration() == entry.expiration;
        if !is_valid && row.has_fields_indexed_at(entry.expiration) {
            hashes.push(Key::copy_from_slice(&entry.key));
            continue;
        }
        if !is_valid {
            stale.push(entry.delete());
        }
        if (is_valid || trusts_index) && *purpose != IndexPurpose::CollectGarbage {
            deleted.push(entry.key.clone());
            row.delete();
            row.note((*purpose == IndexPurpose::Expire).then_some(KeyEvent::Expired));
        }
    }
    CleanedPage { stale: stale.len(), deleted, hashes, changes: [rows.changes(), stale].concat() }
}

impl Evaluator<'_> {
    /// Deletes the task's only key if it has expired.
    pub(super) fn expire(&self, rows: &mut TaskRows) -> Option<Mutation> {
        let row = rows.at(0);
        if !row.is_expired(self.ctx.ttl_time()) {
            return None;
        }
        row.delete();
        row.note([KeyEvent::Expired]);
        Some(self.single_key_mutation(rows, Written::Deleted))
    }
}
