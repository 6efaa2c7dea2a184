//! The versions of a key that the transactions of a merged batch leave behind (rule 24).

use std::collections::BTreeSet;

use tandem_protocol::merged::{RESERVED_OPS_MAX, VersionKey};
use tandem_protocol::row::RowChange;
use tandem_protocol::types::{Key, Value};

use crate::replica::state::WatchInterest;

/// Without a known watch, a version may be only this much larger than the step that made it. Small
/// edits of a large value would otherwise exceed the size of a batch, and need a commit each.
const INHERITED_BYTES_MAX: usize = 4 << 10;

/// The versions of one key, as far as the batch has run.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct KeyVersions {
    /// The transactions of the remaining write steps, the next one last.
    remaining: Vec<u32>,
    /// The current transaction has changed the key.
    is_changed: bool,
    /// The number of transactions that have changed the key.
    count: usize,
    /// Each of those transactions with the row that it left. `None` if they are omitted.
    recorded: Option<Vec<(u32, RowChange)>>,
    interest: WatchInterest,
}

impl KeyVersions {
    pub fn new(transactions: &[u32], interest: WatchInterest) -> KeyVersions {
        KeyVersions {
            remaining: transactions.iter().rev().copied().collect(),
            is_changed: false,
            count: 0,
            recorded: (interest != WatchInterest::Nobody).then(Vec::new),
            interest,
        }
    }

    pub fn are_recorded(&self) -> bool {
        self.recorded.is_some()
    }

    pub fn on_change(&mut self) {
        self.is_changed = true;
    }

    /// Ends a write step, after which the key is `row`. Returns the bytes that this has kept.
    pub fn on_write_step(&mut self, step_bytes: usize, row: impl FnOnce() -> RowChange) -> usize {
        let Some(transaction) = self.remaining.pop() else { return 0 };
        if self.remaining.last() == Some(&transaction) {
            return 0;
        }
        self.end_transaction(transaction, step_bytes, row)
    }

    /// Ends a transaction, after which the key is `row`. Returns the bytes that this has kept.
    pub fn end_transaction(
        &mut self,
        transaction: u32,
        step_bytes: usize,
        row: impl FnOnce() -> RowChange,
    ) -> usize {
        if !std::mem::take(&mut self.is_changed) {
            return 0;
        }
        self.count += 1;
        let Some(recorded) = &mut self.recorded else { return 0 };
        let mut row = row();
        // A watch delivers no header.
        if row.kind.is_collection() {
            row.value = Some(Value::new());
        }
        let bytes = row.bytes();
        if self.interest == WatchInterest::Inherited && bytes > step_bytes + INHERITED_BYTES_MAX {
            self.recorded = None;
            return 0;
        }
        recorded.push((transaction, row));
        bytes
    }

    /// All versions but the last, which is the change of the key itself.
    fn superseded(&self) -> &[(u32, RowChange)] {
        self.recorded.as_ref().and_then(|it| it.split_last()).map_or(&[], |(_, earlier)| earlier)
    }
}

/// The version rows of a batch. The versions of one transaction share an op. If they would need too
/// many ops, they are omitted; a sidecar merges fewer transactions than that.
pub fn version_rows<'a>(
    keys: impl Iterator<Item = (&'a Key, &'a KeyVersions)> + Clone,
) -> Vec<RowChange> {
    let transactions: BTreeSet<u32> =
        keys.clone().flat_map(|(_, it)| it.superseded()).map(|it| it.0).collect();
    let transactions = Vec::from_iter(transactions);
    let mut rows = Vec::new();
    for (key, versions) in keys.filter(|(_, it)| it.count > 1) {
        if !versions.are_recorded() || transactions.len() > RESERVED_OPS_MAX {
            rows.push(RowChange::delete(VersionKey::Omitted { key }.encode()));
            continue;
        }
        for (transaction, row) in versions.superseded() {
            let distance = transactions.len() - transactions.partition_point(|it| it < transaction);
            let key = VersionKey::Superseded { key, distance: distance as u32 }.encode();
            rows.push(RowChange { key, ..row.clone() });
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    //! Goal: only a known watch makes small edits record copies of a large value.
    //! Method: two steps of one byte on values of two sizes.

    use super::*;

    #[test]
    fn an_inherited_interest_records_only_small_versions() {
        let records = |(interest, bytes)| {
            let mut versions = KeyVersions::new(&[0, 1], interest);
            for _ in 0..2 {
                let value = Some(Value::from(vec![0; bytes]));
                versions.on_change();
                versions.on_write_step(1, || RowChange { value, ..RowChange::delete("k".into()) });
            }
            versions.are_recorded()
        };
        let (inherited, large) = (WatchInterest::Inherited, 2 * INHERITED_BYTES_MAX);
        let cases = [(inherited, 100), (inherited, large), (WatchInterest::Watched, large)];
        assert_eq!(cases.map(records), [true, false, true]);
    }
}
