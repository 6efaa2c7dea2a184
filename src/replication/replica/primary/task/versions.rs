//! The versions of a key that the transactions of a merged batch leave behind (rule 24).

use std::collections::BTreeSet;

use tandem_protocol::merged::{RESERVED_OPS_MAX, VersionKey};
use tandem_protocol::row::RowChange;
use tandem_protocol::types::{Key, Value};

/// The versions of one key, as far as the batch has run.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct KeyVersions {
    /// The transactions of the remaining write steps, the next one last.
    remaining: Vec<u32>,
    /// The current transaction has changed the key.
    is_changed: bool,
    /// The number of transactions that have changed the key.
    count: usize,
    /// Each of those transactions with the row that it left. `None` if nobody watches.
    recorded: Option<Vec<(u32, RowChange)>>,
}

impl KeyVersions {
    pub fn new(transactions: &[u32], is_watched: bool) -> KeyVersions {
        KeyVersions {
            remaining: transactions.iter().rev().copied().collect(),
            is_changed: false,
            count: 0,
            recorded: is_watched.then(Vec::new),
        }
    }

    pub fn are_recorded(&self) -> bool {
        self.recorded.is_some()
    }

    pub fn on_change(&mut self) {
        self.is_changed = true;
    }

    /// Ends a write step, after which the key is `row`. Returns the bytes that this has kept.
    pub fn on_write_step(&mut self, row: impl FnOnce() -> RowChange) -> usize {
        let Some(transaction) = self.remaining.pop() else { return 0 };
        if self.remaining.last() == Some(&transaction) || !std::mem::take(&mut self.is_changed) {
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
