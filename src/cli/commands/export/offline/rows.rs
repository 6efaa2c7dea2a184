//! Reads the newest state of a stored replica: its committed rows, merged with newer changes.

use std::cell::RefCell;
use std::collections::BTreeMap;

use anyhow::{Result, bail};
use tandem_backup::{PageSpool, paged_id};
use tandem_disk::durable::DurableEngine;
use tandem_protocol::damage::KeyRange;
use tandem_protocol::encoding::encode_after;
use tandem_protocol::row::{Expiration, Row, RowChange, StoredValue};
use tandem_protocol::system::{PAGE_PREFIX, PageKey};
use tandem_protocol::types::{Key, KeySet, Revision, Value};
use tandem_replication::effect::{DamagedPage, PageLimits, ReadToken, StoreRead, WorkerInput};
use tandem_replication::expiries::ExpiryIndex;
use tandem_replication::recovered_replica::RecoveredReplica;

/// The size of each read.
const PAGE: PageLimits = PageLimits::new(1_024, 1 << 20);

/// The rows of one replica, including the writes in its window.
pub struct ReplicaRows<'a> {
    /// The pages of a collection are read while its key is visited.
    engine: &'a RefCell<DurableEngine>,
    set: KeySet,
    /// The newest change of each key that differs from the store. `None` is a delete.
    newer: BTreeMap<Key, Option<StoredValue>>,
    /// The deadlines of format 1.
    expiries: ExpiryIndex,
}

/// One page of the store. A damaged page has only the rows that are newer than the damage.
struct StoredPage {
    rows: Vec<Row>,
    through: Option<Key>,
    is_damaged: bool,
}

impl<'a> ReplicaRows<'a> {
    pub fn new(engine: &'a RefCell<DurableEngine>, replica: &RecoveredReplica) -> ReplicaRows<'a> {
        let expiries = ExpiryIndex::from_snapshot(&replica.expiries);
        let mut rows = ReplicaRows { engine, set: replica.set, newer: BTreeMap::new(), expiries };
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
        self.for_each(&encode_after(PAGE_PREFIX.to_vec(), &id), |row| {
            let Some(key) = PageKey::decode(&row.key) else { return Ok(()) };
            Ok(pages.set(key.collection, key.page, Some(row.value))?)
        })?;
        Ok(pages)
    }

    /// Visits the rows with `prefix` in key order, and returns the ranges that may lack rows
    /// because they are damaged. Deadlines of format 1 appear as expirations.
    pub fn for_each(
        &self,
        prefix: &[u8],
        mut visit: impl FnMut(Row) -> Result<()>,
    ) -> Result<Vec<KeyRange>> {
        let newer = self.newer.iter().filter(|(key, _)| key.starts_with(prefix));
        let newer = newer.filter_map(|(key, it)| Some(Row::new(key.clone(), it.clone()?)));
        let (mut newer, mut after, mut damaged) = (newer.peekable(), None, Vec::new());
        loop {
            let page = self.read(prefix, after.clone(), PAGE)?;
            for mut row in page.rows.into_iter().filter(|it| !self.newer.contains_key(&it.key)) {
                while let Some(earlier) = newer.next_if(|it| it.key < row.key) {
                    visit(earlier)?;
                }
                row.expiration = self.expiries.of(&row.key).map_or(row.expiration, Expiration::At);
                visit(row)?;
            }
            if page.is_damaged {
                KeyRange { after, through: page.through.clone() }.append_to(&mut damaged);
            }
            after = page.through;
            if after.is_none() {
                return newer.try_for_each(visit).map(|()| damaged);
            }
        }
    }

    pub fn has_stored_rows(&self) -> Result<bool> {
        let first = self.read(b"", None, PageLimits::new(1, 1))?;
        Ok(first.is_damaged || !first.rows.is_empty())
    }

    fn read(&self, prefix: &[u8], after: Option<Key>, size: PageLimits) -> Result<StoredPage> {
        let (set, prefix) = (self.set, Key::copy_from_slice(prefix));
        let read = StoreRead::Range { set, token: ReadToken(0), prefix, after, size };
        match self.engine.borrow_mut().read_blocking(&read)? {
            WorkerInput::RangeDone { records, through, .. } => {
                Ok(StoredPage { rows: records, through, is_damaged: false })
            }
            WorkerInput::ReadDamaged(failed)
                if let Some(DamagedPage { rows, through, .. }) = failed.page.clone() =>
            {
                Ok(StoredPage { rows, through, is_damaged: true })
            }
            _ => bail!("the store returned no page of key set {}", set.0),
        }
    }
}
