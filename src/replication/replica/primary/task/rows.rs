//! The rows that a task reads and changes: its working copy of a part of the key set.

use tandem_protocol::collections::hash::FieldTtlSummary;
use tandem_protocol::collections::{CollectionChange, CollectionSummary, KeyEvent};
use tandem_protocol::evaluate::KeyView;
use tandem_protocol::message::Step;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::{
    Expiration, RowChange, StoredValue, ValueKind, next_field_deadline, stored_bytes,
};
use tandem_protocol::system::{IndexEntry, PageKey, is_notification, key_events_row};
use tandem_protocol::types::{Expiry, Key, Op, Revision, Value};

use super::pages::PageChanges;
use super::versions::{KeyVersions, version_rows};
use crate::replica::state::{ReplicaState, ValueIfPresent, WatchInterest};

/// What a task needs of a key.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct KeyAccess {
    /// The task may change the key.
    pub is_exclusive: bool,
    pub needs: RowNeed,
}

/// How much of a key's current state a task needs, in ascending order.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub enum RowNeed {
    /// Plain puts need no read, and can leave a stale index row (rule 43).
    Nothing,
    /// A string is dropped once it is read, so that deleting many large values takes no memory.
    Metadata,
    Value,
}

impl KeyAccess {
    pub const READ: KeyAccess = KeyAccess { is_exclusive: false, needs: RowNeed::Value };
    pub const UPDATE: KeyAccess = KeyAccess { is_exclusive: true, needs: RowNeed::Value };
    pub const INSPECT: KeyAccess = KeyAccess { is_exclusive: false, needs: RowNeed::Metadata };
    pub const PUBLISH: KeyAccess = KeyAccess { is_exclusive: true, needs: RowNeed::Nothing };
    pub const REPLACE: KeyAccess = KeyAccess { is_exclusive: true, needs: RowNeed::Metadata };

    /// A script may do anything with any of its keys.
    pub fn of_script(is_write: bool) -> KeyAccess {
        if is_write { KeyAccess::UPDATE } else { KeyAccess::READ }
    }

    pub fn union(self, other: KeyAccess) -> KeyAccess {
        KeyAccess {
            is_exclusive: self.is_exclusive || other.is_exclusive,
            needs: self.needs.max(other.needs),
        }
    }
}

/// The state of a key that exists.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct KeyState {
    pub kind: ValueKind,
    /// A string, which is empty if the task does not need it, or the header of a collection.
    pub value: Value,
    pub length: usize,
    /// `None` once the task has changed the key.
    pub revision: Option<Revision>,
    /// Includes a deadline in the TTL table of format 1.
    pub expiration: Expiration,
}

/// One key of a task.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct TaskRow {
    pub key: Key,
    pub access: KeyAccess,
    /// `None` if the key does not exist, or is not loaded yet.
    pub state: Option<KeyState>,
    /// The op of the uncommitted entry that the state comes from.
    pub uncommitted: Option<Op>,
    /// The expiration for which the key has an index row.
    indexed: Expiration,
    /// The same for the fields of a hash (rule 86).
    indexed_fields: Expiration,
    /// The type, the header and the length of the value as it was read.
    loaded: Option<(ValueKind, Value, usize)>,
    is_loaded: bool,
    is_changed: bool,
    pages: Option<Box<PageChanges>>,
    /// The causes of the task's changes, if anybody may be watching them (rule 56).
    events: Option<Vec<KeyEvent>>,
    /// The number of those events that earlier commands of a script have caused.
    earlier_events: usize,
    /// Set if several transactions of a batch write the key (rule 24).
    versions: Option<Box<KeyVersions>>,
}

/// A collection between its `MoveOut` and its `MoveIn`. Pages are named by the ID in the header, so
/// the stored ones stay where they are.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct MovedCollection {
    kind: ValueKind,
    header: Value,
    pages: Option<Box<PageChanges>>,
}

/// The rows of a task, with distinct keys in ascending order.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct TaskRows(Vec<TaskRow>);

impl TaskRow {
    fn new(key: Key, access: KeyAccess) -> TaskRow {
        let indexed = Expiration::Never;
        TaskRow {
            key,
            access,
            state: None,
            uncommitted: None,
            indexed,
            indexed_fields: Expiration::Never,
            loaded: None,
            is_loaded: false,
            is_changed: false,
            pages: None,
            events: None,
            earlier_events: 0,
            versions: None,
        }
    }

    /// Whether the store must be read for this row.
    pub fn needs_read(&self) -> bool {
        !self.is_loaded && self.access.needs != RowNeed::Nothing
    }

    /// Sets the newest state of the key. `deadline` is its entry in the TTL table of format 1.
    pub fn load(&mut self, found: ValueIfPresent, deadline: Option<Expiry>) {
        self.is_loaded = true;
        self.indexed = found.as_ref().map_or(Expiration::Never, |it| it.expiration);
        let keeps_string = self.access.needs == RowNeed::Value;
        self.state = found.map(|StoredValue { value, revision, expiration, kind }| KeyState {
            kind,
            length: value.len(),
            value: if keeps_string || kind.is_collection() { value } else { Value::new() },
            revision: Some(revision),
            expiration: deadline.map_or(expiration, Expiration::At),
        });
        self.indexed_fields = self.field_expiration();
        self.loaded = self.state.as_ref().map(|it| (it.kind, it.value.clone(), it.length));
    }

    /// The bytes that the task has added to the key, as a namespace's size counts them.
    pub fn growth(&self) -> i64 {
        let size = |kind: ValueKind, value: &Value, length: usize| {
            let bytes =
                if kind.is_collection() { stored_bytes(kind, value) } else { length as u64 };
            (self.key.len() as u64 + bytes).cast_signed()
        };
        let old =
            self.loaded.as_ref().map_or(0, |(kind, value, length)| size(*kind, value, *length));
        self.state.as_ref().map_or(0, |it| size(it.kind, &it.value, it.length)) - old
    }

    pub fn view(&self) -> Option<KeyView<'_>> {
        let KeyState { kind, ref value, length, revision, expiration } = *self.state.as_ref()?;
        Some(KeyView { kind, value, length, revision, expiry: expiration.deadline() })
    }

    /// Takes the state of a key that exists and is unchanged.
    pub fn take_stored(&mut self) -> ValueIfPresent {
        let KeyState { value, revision, expiration, kind, .. } = self.state.take()?;
        Some(StoredValue { value, revision: revision?, expiration, kind })
    }

    /// The key's type, if it is a collection.
    pub fn collection_kind(&self) -> Option<ValueKind> {
        self.state.as_ref().map(|it| it.kind).filter(|it| it.is_collection())
    }

    pub fn length(&self) -> Option<usize> {
        self.state.as_ref().map(|it| it.length)
    }

    /// `Never` if the key does not exist.
    pub fn expiration(&self) -> Expiration {
        self.state.as_ref().map_or(Expiration::Never, |it| it.expiration)
    }

    pub fn is_expired(&self, now: Expiry) -> bool {
        self.expiration().deadline().is_some_and(|deadline| deadline <= now)
    }

    pub fn next_field_deadline(&self) -> Option<Expiry> {
        self.state.as_ref().and_then(|state| next_field_deadline(state.kind, &state.value))
    }

    pub fn has_expired_fields(&self, now: Expiry) -> bool {
        self.next_field_deadline().is_some_and(|deadline| deadline <= now)
    }

    /// When the expiry of a hash's fields next has work.
    pub fn field_expiration(&self) -> Expiration {
        let ttls = self.state.as_ref().and_then(|it| FieldTtlSummary::of(it.kind, &it.value));
        let ttls = ttls.filter(|_| !planted(Mutant::FieldsNotIndexed));
        ttls.map_or(Expiration::Never, |ttls| Expiration::At(Expiry(ttls.due_at)))
    }

    /// Whether the index row with this expiration stands for the fields of the hash as it was read.
    pub fn has_fields_indexed_at(&self, expiration: Expiration) -> bool {
        self.indexed_fields == expiration
    }

    /// Replaces the key by a string.
    pub fn put(&mut self, value: Value, expiration: Expiration) {
        self.detach_pages();
        self.store(Some((ValueKind::String, value)), expiration);
    }

    pub fn delete(&mut self) {
        self.detach_pages();
        self.store(None, Expiration::Never);
    }

    /// Changes only the expiration of an existing key.
    pub fn set_expiration(&mut self, expiration: Expiration) {
        if planted(Mutant::LivePagesDetached) {
            self.detach_pages();
        }
        let stored = self.state.take().map(|it| (it.kind, it.value));
        self.store(stored, expiration);
    }

    pub fn change_collection(&mut self, mut change: CollectionChange) {
        self.store(change.header.take(), self.expiration());
        self.change_pages(change);
    }

    /// Supplies the header and the pages of earlier changes that have left the collection open.
    pub fn complete_collection(&mut self, mut change: CollectionChange) {
        let (state, (_, header)) =
            self.state.as_mut().zip(change.header.take()).expect("it exists");
        (state.length, state.value) = (header.len(), header);
        self.change_pages(change);
    }

    fn change_pages(&mut self, change: CollectionChange) {
        if !change.pages.is_empty() || !change.detached.is_empty() {
            self.pages.get_or_insert_default().apply(change);
        }
    }

    /// Deletes the key without its pages. `None` unless it is a collection.
    pub fn move_out(&mut self) -> Option<MovedCollection> {
        if planted(Mutant::MovedPagesDetached) {
            self.detach_pages();
        }
        let KeyState { kind, value, .. } =
            self.state.take_if(|state| state.kind.is_collection())?;
        self.store(None, Expiration::Never);
        Some(MovedCollection { kind, header: value, pages: self.pages.take() })
    }

    pub fn move_in(&mut self, MovedCollection { kind, header, pages }: MovedCollection) {
        self.detach_pages();
        if let Some(pages) = pages {
            self.pages.get_or_insert_default().merge(*pages);
        }
        self.store(Some((kind, header)), Expiration::Never);
    }

    fn store(&mut self, stored: Option<(ValueKind, Value)>, expiration: Expiration) {
        assert!(self.access.is_exclusive, "a task changes only the keys that it holds exclusively");
        self.state = stored.map(|(kind, value)| KeyState {
            kind,
            length: value.len(),
            value,
            revision: None,
            expiration,
        });
        self.is_changed = true;
        self.versions.iter_mut().for_each(|it| it.on_change());
    }

    /// Assigns the key's later write steps to `transactions`.
    pub fn start_versions(&mut self, transactions: &[u32], interest: WatchInterest) {
        self.versions = Some(Box::new(KeyVersions::new(transactions, interest)));
    }

    pub fn omits_versions(&self) -> bool {
        self.versions.as_ref().is_some_and(|it| !it.are_recorded())
    }

    /// Ends a step. Returns the size of the version that it has added, if any.
    #[inline]
    pub fn end_step(&mut self, step: &Step) -> usize {
        let Some(mut versions) = self.versions.take_if(|_| step.writes_key()) else { return 0 };
        let bytes = versions.on_write_step(step.data_bytes(), || self.change());
        self.versions = Some(versions);
        bytes
    }

    /// Makes garbage of the pages of the key's collection, if it has any (rule 54).
    fn detach_pages(&mut self) {
        let header = self.state.as_ref().filter(|it| it.kind.is_collection());
        if let Some(CollectionSummary { id: Some(id), subtrees, .. }) =
            header.and_then(|it| CollectionSummary::of(&it.value))
        {
            self.pages.get_or_insert_default().detach(id, subtrees);
        }
    }

    /// A page that the task has changed. A deleted page is empty.
    pub fn changed_page(&self, key: &PageKey) -> Option<Value> {
        self.pages.as_ref()?.get(key)
    }

    pub fn is_changed(&self) -> bool {
        self.is_changed
    }

    /// Whether the change of the key needs more than a plain put or delete.
    pub fn needs_rows_entry(&self) -> bool {
        self.indexed != Expiration::Never
            || self.indexed_fields != Expiration::Never
            || self.expiration() != Expiration::Never
            || self.collection_kind().is_some()
            || self.pages.is_some()
            || self.notable_events().is_some()
    }

    /// Notes the causes of a change.
    pub fn note(&mut self, events: impl IntoIterator<Item = KeyEvent>) {
        if let Some(noted) = &mut self.events {
            noted.extend(events);
        }
    }

    /// Replaces the causes of the changes so far, or in a script those of the current command.
    pub fn describe(&mut self, events: &[KeyEvent]) {
        if let Some(noted) = self.events.as_mut().filter(|_| self.is_changed)
            && (self.earlier_events == 0 || noted.len() > self.earlier_events)
        {
            noted.splice(self.earlier_events.., events.iter().copied());
        }
    }

    /// The events, unless the change implies them: a string was set, or the key was deleted.
    fn notable_events(&self) -> Option<&[KeyEvent]> {
        let events = self.events.as_deref()?;
        let is_plain = matches!(events, [] | [KeyEvent::Set | KeyEvent::Delete]);
        (!is_plain || self.collection_kind().is_some()).then_some(events)
    }

    /// The change of the key's own row.
    pub fn change(&self) -> RowChange {
        let value = self.state.as_ref().map(|it| it.value.clone());
        let kind = self.collection_kind().unwrap_or_default();
        RowChange { key: self.key.clone(), value, expiration: self.expiration(), kind }
    }

    /// The changes that must be applied together with the key's own row, and that row.
    pub fn key_changes(&self) -> impl Iterator<Item = RowChange> {
        let events = self.notable_events().map(|events| key_events_row(&self.key, events));
        std::iter::once(self.change()).chain(self.index_changes()).chain(events)
    }

    /// The size of the changes of the key and of its pages.
    pub fn changed_bytes(&self) -> usize {
        let key = self.is_changed.then(|| self.key_changes()).into_iter().flatten();
        let pages = self.pages.as_deref().map_or(0, PageChanges::bytes);
        key.map(|change| change.bytes()).sum::<usize>() + pages
    }

    pub fn page_changes(&mut self) -> Option<&mut PageChanges> {
        self.pages.as_deref_mut()
    }

    /// The changes that keep the indexes in step with the key's expirations (rules 43, 45 and 86).
    fn index_changes(&self) -> impl Iterator<Item = RowChange> {
        let old = [self.indexed, self.indexed_fields];
        let new = [self.expiration(), self.field_expiration()];
        // Equal deadlines share a row.
        let only_in = |[key, fields]: [Expiration; 2], other: [Expiration; 2]| {
            let distinct = std::iter::once(key).chain((fields != key).then_some(fields));
            let missing = distinct.filter(move |expiration| !other.contains(expiration));
            missing.filter_map(|expiration| IndexEntry::of(&self.key, expiration))
        };
        only_in(old, new).map(|it| it.delete()).chain(only_in(new, old).map(|it| it.put()))
    }
}

impl TaskRows {
    pub fn one(key: Key, access: KeyAccess) -> TaskRows {
        TaskRows(vec![TaskRow::new(key, access)])
    }

    /// Merges the accesses to the same key.
    pub fn of(accesses: impl Iterator<Item = (Key, KeyAccess)>) -> TaskRows {
        let mut rows: Vec<TaskRow> =
            accesses.map(|(key, access)| TaskRow::new(key, access)).collect();
        rows.sort_unstable_by(|one, other| one.key.cmp(&other.key));
        rows.dedup_by(|later, first| {
            let is_same = later.key == first.key;
            if is_same {
                first.access = first.access.union(later.access);
            }
            is_same
        });
        TaskRows(rows)
    }

    pub fn as_slice(&self) -> &[TaskRow] {
        &self.0
    }

    pub fn at(&mut self, index: usize) -> &mut TaskRow {
        &mut self.0[index]
    }

    /// # Panics
    /// If `key` is not one of the task's keys.
    pub fn get(&mut self, key: &Key) -> &mut TaskRow {
        let index = self.index_of(key).expect("a task declares all of its keys");
        &mut self.0[index]
    }

    pub fn find(&self, key: &Key) -> Option<&TaskRow> {
        self.index_of(key).map(|index| &self.0[index])
    }

    pub fn has(&self, key: &Key) -> bool {
        self.index_of(key).is_some()
    }

    /// Adds the rows of other keys.
    pub fn insert(&mut self, other: TaskRows) {
        self.0.extend(other.0);
        // This sort merges two ascending runs in linear time.
        self.0.sort_by(|one, next| one.key.cmp(&next.key));
    }

    /// Ends a command of a script, whose events `TaskRow::describe` then keeps.
    pub fn end_command(&mut self) {
        for row in &mut self.0 {
            row.earlier_events = row.events.as_ref().map_or(0, Vec::len);
        }
    }

    /// Ends one of the transactions of a script that share a commit (rule 24). Returns the bytes
    /// of the versions that this has kept.
    pub fn end_transaction(
        &mut self,
        transaction: u32,
        interest: impl Fn(&Key) -> WatchInterest,
    ) -> usize {
        let mut bytes = 0;
        for row in self.0.iter_mut().filter(|row| row.is_changed) {
            let mut versions = row.versions.take().unwrap_or_else(|| {
                let mut versions = Box::new(KeyVersions::new(&[], interest(&row.key)));
                versions.on_change();
                versions
            });
            bytes += versions.end_transaction(transaction, 0, || row.change());
            row.versions = Some(versions);
        }
        bytes
    }

    fn index_of(&self, key: &Key) -> Option<usize> {
        self.0.binary_search_by(|row| row.key.cmp(key)).ok()
    }

    /// Makes the task read the keys that it only overwrites too.
    pub fn require_metadata(&mut self) {
        for row in self.0.iter_mut().filter(|row| !is_notification(&row.key)) {
            row.access.needs = row.access.needs.max(RowNeed::Metadata);
        }
    }

    /// Makes the changes include their causes.
    pub fn record_events(&mut self) {
        self.0.iter_mut().for_each(|row| row.events = Some(Vec::new()));
    }

    /// Loads the keys that the window changes, in one pass over it.
    pub fn load_uncommitted(&mut self, state: &ReplicaState) {
        let mut missing = self.0.len();
        for entry in state.log.window().rev() {
            for change in entry.changes() {
                let index = match &self.0[..] {
                    [only] => (only.key == change.key).then_some(0),
                    _ => self.index_of(change.key),
                };
                let Some(row) = index.map(|it| &mut self.0[it]) else { continue };
                if row.uncommitted.is_none() {
                    row.uncommitted = Some(entry.op);
                    row.load(state.stored_value(entry.op, change), change.expiry);
                    missing -= 1;
                }
            }
            if missing == 0 {
                break;
            }
        }
    }

    /// The newest uncommitted entry that any of the rows comes from.
    pub fn newest_uncommitted(&self) -> Option<Op> {
        self.0.iter().filter_map(|row| row.uncommitted).max()
    }

    pub fn changes_pages(&self) -> bool {
        self.0.iter().any(|row| row.pages.is_some())
    }

    /// The changed rows, their index rows and their pages. A key that was created and deleted again
    /// by the task counts as deleted, so that `Only::AbsentSince` notices it.
    pub fn changes(&self) -> Vec<RowChange> {
        let changed = || self.0.iter().filter(|row| row.is_changed);
        let pages = changed().flat_map(|row| row.pages.iter().flat_map(|it| it.changes()));
        let indexes = changed().flat_map(TaskRow::index_changes);
        let events = changed().filter_map(|it| Some(key_events_row(&it.key, it.notable_events()?)));
        let versions = changed().filter_map(|it| Some((&it.key, it.versions.as_deref()?)));
        let notifications = events.chain(version_rows(versions));
        changed().map(TaskRow::change).chain(indexes).chain(pages).chain(notifications).collect()
    }
}
