//! Reads the newest state of a stored replica: its committed rows, merged with newer changes.

use std::collections::BTreeMap;

use anyhow::Result;
use tandem_backup::{PageSpool, paged_id};
use tandem_disk::durable::RecoveredEngine;
use tandem_protocol::row::{Expiration, Row, RowChange, StoredValue};
use tandem_protocol::system::{PAGE_PREFIX, PageKey};
use tandem_protocol::types::{Key, KeySet, Revision, Value};
use tandem_replication::effect::PageLimits;
use tandem_replication::expiries::ExpiryIndex;
use tandem_replication::recovered_replica::RecoveredReplica;

/// The size of each read.
const PAGE: PageLimits = PageLimits::new(1_024, 1 << 20);

/// The rows of one replica, including the writes in its window.
pub struct ReplicaRows<'a> {
    recovered: &'a RecoveredEngine,
    set: KeySet,
    /// The newest change of each key that differs from the store. `None` is a delete.
    newer: BTreeMap<Key, Option<StoredValue>>,
    /// The deadlines of format 1.
    expiries: ExpiryIndex,
}

impl<'a> ReplicaRows<'a> {
    pub fn new(recovered: &'a RecoveredEngine, replica: &RecoveredReplica) -> ReplicaRows<'a> {
        let expiries = ExpiryIndex::from_snapshot(&replica.expiries);
        let mut rows =
            ReplicaRows { recovered, set: replica.set, newer: BTreeMap::new(), expiries };
        let configuration = replica.persistent_state.configuration.as_ref();
        let loss_epoch = configuration.map(|it| it.loss_epoch).unwrap_or_default();
        for entry in &replica.window {
            let changes = entry.changes().map(|it| RowChange {
                key: it.key.clone(),
                kind: it.kind,
                value: it.value.cloned(),
                expiration: it.expiry.map_or(it.expiration, Expiration::At),
            });
            rows.apply(changes, Revision { loss_epoch, op: entry.op });
        }
        rows
    }

    /// Applies changes on top of the stored rows.
    pub fn apply(&mut self, changes: impl IntoIterator<Item = RowChange>, revision: Revision) {
        for RowChange { key, value, expiration, kind } in changes {
            self.newer
                .insert(key, value.map(|value| StoredValue { value, revision, expiration, kind }));
        }
    }

    /// The pages of the collection with this header.
    pub fn pages(&self, header: &Value) -> Result<PageSpool> {
        let mut pages = PageSpool::default();
        let Some(id) = paged_id(header) else { return Ok(pages) };
        // The key of a page starts with the ID of its collection.
        self.for_each(&postcard::to_extend(&id, PAGE_PREFIX.to_vec())?, |row| {
            let Some(key) = PageKey::decode(&row.key) else { return Ok(()) };
            Ok(pages.set(key.collection, key.page, Some(row.value))?)
        })?;
        Ok(pages)
    }

    /// Visits the rows with `prefix` in key order. Deadlines of format 1 appear as expirations.
    pub fn for_each(&self, prefix: &[u8], mut visit: impl FnMut(Row) -> Result<()>) -> Result<()> {
        let newer = self.newer.iter().filter(|(key, _)| key.starts_with(prefix));
        let newer = newer.filter_map(|(key, it)| Some(Row::new(key.clone(), it.clone()?)));
        let (mut newer, mut after) = (newer.peekable(), None);
        loop {
            let page = self.recovered.engine.range(self.set, prefix, after.as_deref(), PAGE)?;
            for mut row in page.records.into_iter().filter(|it| !self.newer.contains_key(&it.key)) {
                while let Some(earlier) = newer.next_if(|it| it.key < row.key) {
                    visit(earlier)?;
                }
                row.expiration = self.expiries.of(&row.key).map_or(row.expiration, Expiration::At);
                visit(row)?;
            }
            after = page.through;
            if after.is_none() {
                return newer.try_for_each(visit);
            }
        }
    }
}
