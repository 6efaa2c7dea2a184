//! The memtable: an in-memory layer of writes and deletes that shadows older layers.
//!
//! A queue deletes most keys soon after it has written them. Their tombstones usually shadow
//! nothing, so they are kept apart: a scan does not visit them, and a checkpoint can omit them.

use std::collections::BTreeMap;
use std::collections::btree_map;
use std::ops::Bound;

use bytes::Bytes;
use tandem_protocol::row::{Expiration, StoredValue, ValueKind};
use tandem_protocol::types::{KeySet, Record, Revision, Value};
use tandem_store::change_log::ChangeLog;

/// The latest version of a key.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct KeyVersion {
    pub revision: Revision,
    /// `None` is a tombstone.
    pub value: Option<Value>,
    pub expiration: Expiration,
    pub kind: ValueKind,
}

impl KeyVersion {
    /// A string without an expiration.
    #[must_use]
    pub fn plain(value: Option<Value>, revision: Revision) -> KeyVersion {
        KeyVersion { revision, value, expiration: Expiration::Never, kind: ValueKind::String }
    }

    /// The stored value, unless this is a tombstone.
    #[must_use]
    pub fn stored(&self) -> Option<StoredValue> {
        let KeyVersion { revision, ref value, expiration, kind } = *self;
        Some(StoredValue { value: value.clone()?, revision, expiration, kind })
    }
}

/// The changes of one key set.
#[derive(Clone, Debug, Default)]
pub struct KeySetChanges {
    /// The key set was cleared, which hides all its records in older layers.
    pub cleared: bool,
    /// The change log has restarted, which hides the changes that earlier checkpoints have saved.
    pub has_restarted: bool,
    /// In a checkpoint, the part of the change log that no earlier checkpoint has saved.
    pub change_log: Option<ChangeLog>,
    keys: BTreeMap<Box<[u8]>, KeyVersion>,
    /// The tombstones of keys that had a value in this layer. No key is in both maps.
    transient: BTreeMap<Box<[u8]>, KeyVersion>,
}

/// The changes of all key sets.
#[derive(Clone, Debug)]
pub struct Overlay {
    sets: Vec<KeySetChanges>,
    /// The length of the longest key that was ever inserted.
    key_bytes: usize,
}

/// A range of changes, in key order.
pub type ChangeRange<'a> = btree_map::Range<'a, Box<[u8]>, KeyVersion>;

impl KeySetChanges {
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<&KeyVersion> {
        self.keys.get(key).or_else(|| self.transient.get(key))
    }

    /// Whether `key` was written and then deleted in this layer.
    #[must_use]
    pub fn is_transient(&self, key: &[u8]) -> bool {
        self.transient.contains_key(key)
    }

    /// The changes from `from` on, without the transient keys.
    pub fn lasting(&self, from: Bound<&[u8]>) -> ChangeRange<'_> {
        self.keys.range::<[u8], _>((from, Bound::Unbounded))
    }

    /// All changes from `from` on, in key order.
    pub fn range<'a>(
        &'a self,
        from: Bound<&[u8]>,
    ) -> impl Iterator<Item = (&'a [u8], &'a KeyVersion)> + use<'a> {
        let mut lasting = self.lasting(from).peekable();
        let mut transient = self.transient.range::<[u8], _>((from, Bound::Unbounded)).peekable();
        std::iter::from_fn(move || {
            let first = lasting.peek().map(|&(key, _)| key);
            let earlier = transient.next_if(|&(key, _)| first.is_none_or(|first| key < first));
            earlier.or_else(|| lasting.next()).map(|(key, changed)| (&key[..], changed))
        })
    }

    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &KeyVersion)> {
        self.range(Bound::Unbounded)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.transient.is_empty() && !self.cleared
    }

    fn insert(&mut self, key: &[u8], changed: KeyVersion) -> Option<KeyVersion> {
        let is_delete = changed.value.is_none();
        let (replaced, is_transient) = match self.keys.get_mut(key) {
            Some(existing) if !is_delete || existing.value.is_none() => {
                return Some(std::mem::replace(existing, changed));
            }
            Some(_) => (self.keys.remove_entry(key), true),
            None => {
                let deleted = self.transient.remove_entry(key);
                let stays_deleted = is_delete && deleted.is_some();
                (deleted, stays_deleted)
            }
        };
        let (owned_key, replaced) = replaced.unzip();
        let changes = if is_transient { &mut self.transient } else { &mut self.keys };
        changes.insert(owned_key.unwrap_or_else(|| Box::from(key)), changed);
        replaced
    }
}

impl Overlay {
    /// An empty overlay for the key sets `0..count`.
    #[must_use]
    pub fn new(count: usize) -> Overlay {
        Overlay { sets: vec![KeySetChanges::default(); count], key_bytes: 0 }
    }

    #[must_use]
    pub fn set(&self, set: KeySet) -> &KeySetChanges {
        &self.sets[usize::from(set.0)]
    }

    pub fn set_mut(&mut self, set: KeySet) -> &mut KeySetChanges {
        &mut self.sets[usize::from(set.0)]
    }

    pub fn sets(&self) -> impl Iterator<Item = (KeySet, &KeySetChanges)> {
        (0..).map(KeySet).zip(&self.sets)
    }

    /// The records whose keys are longer than `key_bytes_max`. In the usual case that there are
    /// none, this scans nothing. Only old versions accepted such keys, so none has an expiration.
    pub fn oversized(&self, key_bytes_max: usize) -> impl Iterator<Item = (KeySet, Record)> {
        let sets = self.sets().filter(move |_| self.key_bytes > key_bytes_max);
        let records = sets.flat_map(|(set, changes)| changes.iter().map(move |it| (set, it)));
        let long = records.filter(move |(_, (key, _))| key.len() > key_bytes_max);
        long.filter_map(|(set, (key, KeyVersion { revision, value, .. }))| {
            let (key, value) = (Bytes::copy_from_slice(key), value.clone()?);
            Some((set, Record { key, value, revision: *revision }))
        })
    }

    /// Records a write or delete, copying the value.
    pub fn put(&mut self, set: KeySet, key: &[u8], value: Option<&[u8]>, revision: Revision) {
        self.insert(set, key, KeyVersion::plain(value.map(Value::copy_from_slice), revision));
    }

    /// Records a new version of a key, and returns the version that it replaces in this overlay.
    pub fn insert(&mut self, set: KeySet, key: &[u8], changed: KeyVersion) -> Option<KeyVersion> {
        self.key_bytes = self.key_bytes.max(key.len());
        self.sets[usize::from(set.0)].insert(key, changed)
    }

    /// Drops the changes of `set`, and hides its records in older layers.
    pub fn clear(&mut self, set: KeySet) {
        self.sets[usize::from(set.0)] = KeySetChanges { cleared: true, ..KeySetChanges::default() };
    }
}
