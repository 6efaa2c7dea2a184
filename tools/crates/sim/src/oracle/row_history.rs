//! Every committed version of every row, including the system rows.
//!
//! Worlds with damaged disks take outdated rows from here, and compare repaired ranges with it.

use std::collections::BTreeMap;
use std::ops::Bound;

use tandem_protocol::damage::KeyRange;
use tandem_protocol::row::Row;
use tandem_protocol::types::{Key, KeySet, Op, ReplicationLogEntry, Revision};

use super::GroundTruth;

/// The versions of one row. `None` is a delete.
type Versions = BTreeMap<Revision, Option<Row>>;

#[derive(Clone, Debug, Default)]
pub struct RowHistory {
    sets: BTreeMap<KeySet, BTreeMap<Key, Versions>>,
}

impl RowHistory {
    pub fn record(&mut self, set: KeySet, revision: Revision, entry: &ReplicationLogEntry) {
        let rows = self.sets.entry(set).or_default();
        for change in entry.changes() {
            let (key, expiration, kind) = (change.key, change.expiration, change.kind);
            let row = |value| Row { key: key.clone(), value, revision, expiration, kind };
            rows.entry(key.clone()).or_default().insert(revision, change.value.cloned().map(row));
        }
    }

    /// The rows of `keys` that a store has once it has applied the revision `at`.
    #[must_use]
    pub fn rows_at(
        &self,
        truth: &GroundTruth,
        set: KeySet,
        keys: &KeyRange,
        at: Revision,
    ) -> Vec<Row> {
        let lineage = truth.lineage(set, at);
        let latest = |versions: &Versions| {
            let mut loss_epochs = lineage.iter().rev();
            let found = loss_epochs.find_map(|&last| {
                versions.range(Revision { op: Op(0), ..last }..=last).next_back()
            });
            found?.1.clone()
        };
        self.versions(set, keys).filter_map(latest).collect()
    }

    /// For each key of `keys` that had a row at or before `newest`, the last two such rows.
    pub fn recent_rows<'a>(
        &'a self,
        set: KeySet,
        keys: &'a KeyRange,
        newest: Revision,
    ) -> impl Iterator<Item = Vec<&'a Row>> {
        let recent = move |versions: &'a Versions| {
            Vec::from_iter(versions.range(..=newest).rev().filter_map(|it| it.1.as_ref()).take(2))
        };
        self.versions(set, keys).map(recent).filter(|rows| !rows.is_empty())
    }

    fn versions<'a>(
        &'a self,
        set: KeySet,
        keys: &'a KeyRange,
    ) -> impl Iterator<Item = &'a Versions> {
        let start = keys.after.clone().map_or(Bound::Unbounded, Bound::Excluded);
        let rows = self.sets.get(&set).map(|rows| rows.range((start, Bound::Unbounded)));
        rows.into_iter().flatten().take_while(|(key, _)| keys.contains(key)).map(|it| it.1)
    }
}
