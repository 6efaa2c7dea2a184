//! The TTL table of one key set: the expiry time of each key that has one.
//!
//! Every replica derives the same table, because it changes only when an entry commits. An expiry
//! has no effect by itself: the primary replicates a delete, so that all replicas remove the key at
//! the same op.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::types::{EntryChange, Expiry, Key, ReplicationLogEntry};

/// The expiries of one key set, indexed by key and by time.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct ExpiryIndex {
    by_key: BTreeMap<Key, Expiry>,
    by_time: BTreeSet<(Expiry, Key)>,
    bytes: usize,
}

/// The accounted size of an expiry, in addition to its key.
const EXPIRY_BYTES: usize = 16;

impl ExpiryIndex {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    /// The accounted size of the table.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// When the key expires, if ever.
    #[must_use]
    pub fn of(&self, key: &[u8]) -> Option<Expiry> {
        self.by_key.get(key).copied()
    }

    /// Records a committed entry. A row of format 2 stores its own deadline, and leaves the table.
    pub fn record(&mut self, entry: &ReplicationLogEntry) {
        let is_format_1 = !matches!(entry.change, EntryChange::Rows(_));
        entry.changes().for_each(|it| self.set(it.key, it.expiry.filter(|_| is_format_1)));
    }

    fn set(&mut self, key: &Key, expiry: Option<Expiry>) {
        if self.by_key.is_empty() && expiry.is_none() {
            return;
        }
        if let Some(old) = self.by_key.remove(key) {
            self.by_time.remove(&(old, key.clone()));
            self.bytes -= key.len() + EXPIRY_BYTES;
        }
        if let Some(expiry) = expiry {
            // The key may be a slice of a large network buffer, which must not stay in memory.
            let key = Key::copy_from_slice(key);
            self.by_time.insert((expiry, key.clone()));
            self.bytes += key.len() + EXPIRY_BYTES;
            self.by_key.insert(key, expiry);
        }
    }

    /// The earliest expiry.
    #[must_use]
    pub fn next(&self) -> Option<Expiry> {
        self.by_time.first().map(|&(expiry, _)| expiry)
    }

    /// The keys that have expired by `now`, the longest overdue first.
    pub fn due(&self, now: Expiry) -> impl Iterator<Item = &Key> {
        self.by_time.iter().take_while(move |(expiry, _)| *expiry <= now).map(|(_, key)| key)
    }

    /// The whole table, in the order of the keys.
    #[must_use]
    pub fn snapshot(&self) -> Vec<(Key, Expiry)> {
        self.by_key.iter().map(|(key, &expiry)| (key.clone(), expiry)).collect()
    }

    /// The table that a snapshot describes.
    #[must_use]
    pub fn from_snapshot(snapshot: &[(Key, Expiry)]) -> ExpiryIndex {
        let mut expiries = ExpiryIndex::default();
        expiries.extend(snapshot);
        expiries
    }

    /// Adds a part of the primary's table during a resync.
    pub fn extend(&mut self, part: &[(Key, Expiry)]) {
        part.iter().for_each(|(key, expiry)| self.set(key, Some(*expiry)));
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the table has the newest expiry of every key, and lists expired keys in order.
    //! Method: record writes that set, change and remove TTLs.

    use tandem_protocol::types::{Epoch, Op, Value, Written};

    use super::*;

    fn entry(key: &'static str, change: EntryChange) -> ReplicationLogEntry {
        let (epoch, op) = (Epoch(1), Op(1));
        let key = Key::from_static(key.as_bytes());
        let written = Written::Stored;
        ReplicationLogEntry { epoch, first_epoch: epoch, op, origin: None, key, change, written }
    }

    fn until(key: &'static str, expiry: u64) -> ReplicationLogEntry {
        entry(key, EntryChange::Expiring(Value::new(), Expiry(expiry)))
    }

    #[test]
    fn the_newest_write_determines_the_expiry() {
        let mut expiries = ExpiryIndex::default();
        expiries.record(&entry("a", EntryChange::Put(Value::new())));
        assert!(expiries.is_empty());
        for write in [until("a", 30), until("b", 20), until("c", 10), until("a", 5)] {
            expiries.record(&write);
        }
        expiries.record(&entry("b", EntryChange::Put(Value::new())));
        assert_eq!((expiries.bytes(), expiries.of(b"a")), (34, Some(Expiry(5))));
        let due = |now| expiries.due(Expiry(now)).map(|key| key.to_vec()).collect::<Vec<_>>();
        assert_eq!(due(4), Vec::<Vec<u8>>::new());
        assert_eq!(due(10), [b"a".to_vec(), b"c".to_vec()]);
        let mut copy = ExpiryIndex::from_snapshot(&expiries.snapshot());
        assert_eq!(copy, expiries);
        copy.record(&entry("a", EntryChange::Delete));
        copy.record(&entry("c", EntryChange::Delete));
        assert_eq!(copy, ExpiryIndex::default());
        assert_eq!(copy.bytes(), 0);
    }
}
