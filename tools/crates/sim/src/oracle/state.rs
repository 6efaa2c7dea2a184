//! Committed entries, and the state of a key set that results from them.
//!
//! The oracle decodes the system rows itself (rule 47). It never asks a replica for its locks,
//! leases or indexes.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use tandem_protocol::collections::{CollectionSummary, PageNumber, Subtree, ValueKind};
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::merged::VersionKey;
use tandem_protocol::message::{LeaseState, Outcome, SetRevision, TransactionNonce};
use tandem_protocol::row::{Expiration, LeaseId, RowChange, StoredValue};
use tandem_protocol::system::{
    Intent, LeaseRecord, NotificationKind, PageKey, ResidentKey, ResidentRow, is_system,
};
use tandem_protocol::types::{
    EntryChange, Expiry, Key, LogEntryId, ReplicationLogEntry, Revision, Value, Written,
};

use super::model::{CollectionModel, FieldDeadlines, PageRows, field_deadlines};
use super::{WriteId, fingerprint, write_id};

/// A committed entry.
#[derive(Clone, Debug)]
pub struct Committed {
    pub id: LogEntryId,
    pub fingerprint: u64,
    /// The changes of user keys. A deadline in the TTL table of format 1 counts as an expiration.
    pub changes: Vec<RowChange>,
    /// The changes of index rows.
    pub index: Vec<RowChange>,
    pub pages: Vec<RowChange>,
    /// The notification rows of published messages.
    pub messages: Vec<RowChange>,
    /// The version rows of merged writes (rule 24).
    pub versions: Vec<RowChange>,
    /// The new resident rows; `None` for a delete.
    pub resident: Vec<(ResidentKey, Option<ResidentRow>)>,
    /// Whether the entry is an `EntryChange::Rows`.
    pub is_rows_entry: bool,
    pub written: Written,
    pub outcome: Option<Outcome>,
    /// `None` if the primary wrote the entry on its own.
    pub write: Option<WriteId>,
    /// The primary's TTL clock when it assigned the op, if that is known.
    pub clock: Option<Expiry>,
}

/// The fingerprint determines the content of an entry.
impl std::hash::Hash for Committed {
    fn hash<H: std::hash::Hasher>(&self, hasher: &mut H) {
        self.fingerprint.hash(hasher);
    }
}

impl Committed {
    #[must_use]
    pub fn of(entry: &ReplicationLogEntry, clock: Option<Expiry>) -> Committed {
        let (mut changes, mut index, mut resident) = (Vec::new(), Vec::new(), Vec::new());
        let mut pages = Vec::new();
        for change in entry.changes().filter(|_| !entry.is_no_op()) {
            let expiration = change.expiry.map_or(change.expiration, Expiration::At);
            let row = RowChange {
                key: change.key.clone(),
                value: change.value.cloned(),
                expiration,
                kind: change.kind,
            };
            if let Some(key) = ResidentKey::decode(&row.key) {
                let decode = |value| ResidentRow::decode(key, value).expect("a valid resident row");
                resident.push((key, change.value.map(decode)));
            } else if PageKey::decode(&row.key).is_some() {
                pages.push(row);
            } else if is_system(&row.key) {
                index.push(row);
            } else {
                changes.push(row);
            }
        }
        let rows = if let EntryChange::Rows(rows) = &entry.change { Some(rows) } else { None };
        Committed {
            id: entry.id(),
            fingerprint: fingerprint(entry),
            changes,
            index,
            pages,
            messages: rows.iter().flat_map(|it| messages_of(&it.rows)).cloned().collect(),
            versions: rows.iter().flat_map(|it| versions_of(&it.rows)).cloned().collect(),
            resident,
            is_rows_entry: rows.is_some(),
            written: entry.written,
            outcome: rows.and_then(|it| it.outcome.clone()),
            write: entry.origin.map(write_id),
            clock,
        }
    }

    /// The new value of the user key `key`, if this entry changes it.
    #[must_use]
    pub fn change_of(&self, key: &Key) -> Option<Option<&Value>> {
        self.changes.iter().find(|it| it.key == key).map(|it| it.value.as_ref())
    }

    /// The changes of user keys and of pages.
    #[must_use]
    pub fn data_rows(&self) -> Vec<RowChange> {
        [&self.changes[..], &self.pages].concat()
    }

    fn new_rows(&self) -> impl Iterator<Item = &ResidentRow> {
        self.resident.iter().filter_map(|(_, row)| row.as_ref())
    }

    fn deleted_rows(&self) -> impl Iterator<Item = ResidentKey> {
        self.resident.iter().filter(|(_, row)| row.is_none()).map(|(key, _)| *key)
    }

    /// The intent, or the part of one, that this entry creates.
    #[must_use]
    pub fn new_intent(&self) -> Option<&Intent> {
        self.new_intent_row().map(|(_, intent)| intent)
    }

    #[must_use]
    pub fn new_intent_row(&self) -> Option<(ResidentKey, &Intent)> {
        self.new_rows().find_map(|row| match row {
            ResidentRow::Intent(intent) | ResidentRow::IntentPart(intent, _) => {
                Some((row.key(), intent))
            }
            _ => None,
        })
    }

    /// The transaction record that this entry creates, with its list of intents.
    #[must_use]
    pub fn new_record(&self) -> Option<(TransactionNonce, &[SetRevision])> {
        self.new_rows().find_map(|row| match row {
            ResidentRow::Record { nonce, intents } => Some((*nonce, intents.as_slice())),
            _ => None,
        })
    }

    /// The rows of intents, and of their parts, that this entry deletes.
    pub fn deleted_intents(&self) -> impl Iterator<Item = ResidentKey> {
        self.deleted_rows().filter(|key| key.intent_nonce().is_some())
    }

    pub fn deleted_records(&self) -> impl Iterator<Item = TransactionNonce> {
        self.deleted_rows().filter_map(|key| match key {
            ResidentKey::Record(nonce) => Some(nonce),
            _ => None,
        })
    }

    /// The nonces of the leases whose records this entry writes or deletes.
    pub fn changed_leases(&self) -> impl Iterator<Item = u64> {
        self.resident.iter().filter_map(|(key, _)| match key {
            ResidentKey::Lease(nonce) => Some(*nonce),
            _ => None,
        })
    }

    /// Whether this entry makes all changes that `intent` has for user keys.
    #[must_use]
    pub fn applies(&self, intent: &Intent) -> bool {
        user_changes(intent).all(|row| self.changes.contains(row))
    }
}

/// The changes of user keys that an intent has prepared.
pub fn user_changes(intent: &Intent) -> impl Iterator<Item = &RowChange> {
    intent.rows.iter().filter(|row| !is_system(&row.key))
}

/// The published messages among the rows of an entry or an intent.
pub fn messages_of(rows: &[RowChange]) -> impl Iterator<Item = &RowChange> {
    rows.iter().filter(|it| is_message(&it.key))
}

pub fn is_message(key: &[u8]) -> bool {
    use NotificationKind::{Message, ShardMessage};
    matches!(NotificationKind::split(key), Some((Message | ShardMessage, _)))
}

/// Whether a scan of `prefix` covers `key`. It stays in one keyspace (rule 83).
pub fn is_within(key: &[u8], prefix: &[u8]) -> bool {
    key.starts_with(prefix) && Keyspace::of(key) == Keyspace::of(prefix)
}

/// The version rows among the rows of an entry or an intent.
pub fn versions_of(rows: &[RowChange]) -> impl Iterator<Item = &RowChange> {
    rows.iter().filter(|it| VersionKey::decode(&it.key).is_some())
}

fn page_changes(rows: &[RowChange]) -> impl Iterator<Item = (PageKey, Option<&Value>)> {
    rows.iter().filter_map(|row| Some((PageKey::decode(&row.key)?, row.value.as_ref())))
}

/// All rows of one key set.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct State {
    pub keys: BTreeMap<Key, StoredValue>,
    /// The keys of all index rows.
    pub index: BTreeSet<Key>,
    /// Each part of a staged intent has its own locks and changes (rule 61).
    pub intents: BTreeMap<ResidentKey, Intent>,
    pub records: BTreeMap<TransactionNonce, Vec<SetRevision>>,
    pub leases: BTreeMap<u64, LeaseRecord>,
    pub pages: Rc<PageRows>,
    /// The subtrees of each garbage row.
    pub garbage: BTreeMap<PageKey, Vec<Subtree>>,
    pub abort_watermark: Revision,
}

impl State {
    pub fn apply(&mut self, revision: Revision, entry: &Committed) {
        for RowChange { key, value, expiration, kind } in entry.changes.iter().cloned() {
            match value {
                Some(value) => {
                    self.keys.insert(key, StoredValue { value, revision, expiration, kind })
                }
                None => self.keys.remove(&key),
            };
        }
        for row in &entry.index {
            match row.value {
                Some(_) => self.index.insert(row.key.clone()),
                None => self.index.remove(&row.key),
            };
        }
        for (page, value) in page_changes(&entry.pages) {
            match value {
                Some(value) => Rc::make_mut(&mut self.pages).insert(page, value.clone()),
                None => Rc::make_mut(&mut self.pages).remove(&page),
            };
        }
        for (key, row) in &entry.resident {
            match row.clone() {
                Some(row) => self.put_resident(row),
                None => self.delete_resident(*key),
            }
        }
    }

    fn put_resident(&mut self, row: ResidentRow) {
        let key = row.key();
        match row {
            ResidentRow::AbortWatermark(revision) => self.abort_watermark = revision,
            ResidentRow::Format(_) | ResidentRow::Dependencies(_) | ResidentRow::HasPages => {}
            ResidentRow::Intent(intent) | ResidentRow::IntentPart(intent, _) => {
                self.intents.insert(key, intent);
            }
            ResidentRow::Record { nonce, intents } => drop(self.records.insert(nonce, intents)),
            ResidentRow::Lease { nonce, record } => drop(self.leases.insert(nonce, record)),
            ResidentRow::Garbage(it) => drop(self.garbage.insert(it.name, it.subtrees)),
        }
    }

    fn delete_resident(&mut self, key: ResidentKey) {
        match key {
            ResidentKey::AbortWatermark => self.abort_watermark = Revision::default(),
            ResidentKey::Format | ResidentKey::Dependencies | ResidentKey::HasPages => {}
            ResidentKey::Intent(_) | ResidentKey::IntentPart(..) => drop(self.intents.remove(&key)),
            ResidentKey::Record(nonce) => drop(self.records.remove(&nonce)),
            ResidentKey::Lease(nonce) => drop(self.leases.remove(&nonce)),
            ResidentKey::Garbage(name) => drop(self.garbage.remove(&name)),
        }
    }

    /// The elements of `key`, if it is an intact collection.
    #[must_use]
    pub fn collection(&self, key: &Key) -> Option<CollectionModel> {
        let row = self.keys.get(key)?;
        CollectionModel::read(row.kind, &row.value, |page| self.pages.get(&page).cloned())
    }

    /// Empty unless `key` is an intact hash.
    #[must_use]
    pub fn field_deadlines(&self, key: &Key) -> FieldDeadlines {
        let hash = self.keys.get(key).filter(|row| row.kind == ValueKind::Hash);
        let page = |page| self.pages.get(&page).cloned();
        hash.and_then(|row| field_deadlines(&row.value, page)).unwrap_or_default()
    }

    /// The pages that the header of `key` refers to, directly or not.
    #[must_use]
    pub fn pages_of(&self, key: &Key) -> BTreeMap<PageNumber, Value> {
        let header = self.keys.get(key).filter(|it| it.kind.is_collection());
        let mut pages = BTreeMap::new();
        if let Some(CollectionSummary { id: Some(collection), mut subtrees, .. }) =
            header.and_then(|it| CollectionSummary::of(&it.value))
        {
            while let Some(Subtree { page, .. }) = subtrees.pop() {
                let value = self.pages.get(&PageKey { collection, page });
                subtrees.extend(value.into_iter().flat_map(Subtree::below));
                pages.extend(value.map(|it| (page, it.clone())));
            }
        }
        pages
    }

    /// The changes of user keys among `rows`, which apply to this state. Each header is replaced by
    /// the value of its model, so that the result does not depend on pages.
    #[must_use]
    pub fn logical_changes(&self, rows: &[RowChange]) -> Vec<RowChange> {
        let changed: BTreeMap<_, _> = page_changes(rows).collect();
        let page = |key| changed.get(&key).copied().unwrap_or(self.pages.get(&key)).cloned();
        let logical = |mut row: RowChange| {
            if let Some(header) = row.value.as_mut().filter(|_| row.kind.is_collection()) {
                let model = CollectionModel::read(row.kind, header, page);
                *header = model.and_then(|it| it.to_value()).unwrap_or("corrupt".into());
                row.kind = row.kind.visible();
            }
            row
        };
        rows.iter().filter(|it| !is_system(&it.key)).cloned().map(logical).collect()
    }

    /// The intents whose locks conflict with an exclusive or a shared lock on `key`.
    pub fn conflicts<'a>(
        &'a self,
        key: &'a Key,
        is_exclusive: bool,
    ) -> impl Iterator<Item = &'a Intent> {
        self.intents.values().filter(move |intent| {
            intent.exclusive().any(|it| it == key) || is_exclusive && intent.shared.contains(key)
        })
    }

    /// Whether the lease with this nonce is waiting or held.
    #[must_use]
    pub fn is_live(&self, nonce: u64) -> bool {
        self.leases.get(&nonce).is_some_and(|it| it.state != LeaseState::Revoked)
    }

    /// The lease that `key` is attached to.
    #[must_use]
    pub fn lease_of(&self, key: &Key) -> Option<LeaseId> {
        self.keys.get(key)?.expiration.lease()
    }

    /// Whether the lease with this nonce is held, and still has its name key.
    #[must_use]
    pub fn holds(&self, nonce: u64) -> bool {
        self.leases.get(&nonce).is_some_and(|record| {
            matches!(record.state, LeaseState::Held { .. })
                && self.lease_of(&record.key).is_some_and(|it| it.nonce == nonce)
        })
    }

    /// The leases that wait for `key`, each with the revision at which it joined the queue.
    pub fn waiters<'a>(
        &'a self,
        key: &'a Key,
    ) -> impl Iterator<Item = (Revision, u64, &'a LeaseRecord)> {
        self.leases.iter().filter_map(move |(&nonce, record)| match record.state {
            LeaseState::Waiting { since } if record.key == key => Some((since, nonce, record)),
            _ => None,
        })
    }
}
