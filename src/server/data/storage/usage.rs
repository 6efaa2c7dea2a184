//! Counts the bytes of each key set under the prefixes that have a quota (rule 25), or are a cache
//! with a size (rule 71).
//!
//! A scan counts the existing keys, one page at a time. A write to a key that the scan has passed
//! corrects the count, at the cost of reading the old value. Other writes cost nothing. Counts are
//! not stored, so a restart or a resync restarts the scan. System rows are not counted, but a
//! collection's header states the size of its pages.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use anyhow::Result;
use tandem_protocol::keyspace::{has_prefix, skip_hidden};
use tandem_protocol::row::{Expiration, ValueKind, stored_bytes};
use tandem_protocol::settings::EvictionPolicy;
use tandem_protocol::system::is_system;
use tandem_protocol::types::{Key, KeySet, Value};
use tandem_replication::effect::{PageLimits, StoreEffect, WorkerInput};

use super::engine::WorkerStorage;
use super::namespace_usage::NamespaceUsage;

pub(super) const PAGE: PageLimits = PageLimits::new(256, 64 << 10);

/// The bytes of some keys and their values.
#[derive(Clone, Copy, Debug, Default)]
pub struct CountedBytes {
    pub all: u64,
    /// Without the keys that have a lease, which belong to no cache.
    pub evictable: u64,
    /// Of the keys with a TTL.
    pub expiring: u64,
}

impl CountedBytes {
    pub fn of(key: &[u8], kind: ValueKind, value: &Value, expiration: Expiration) -> CountedBytes {
        let all = key.len() as u64 + stored_bytes(kind, value);
        let evictable = if expiration.lease().is_some() { 0 } else { all };
        CountedBytes { all, evictable, expiring: expiration.deadline().map_or(0, |_| all) }
    }

    /// What a database with this policy may evict. One without a policy is no cache.
    pub fn evictable_by(self, policy: Option<EvictionPolicy>) -> u64 {
        match policy {
            Some(EvictionPolicy::AllKeysLru | EvictionPolicy::Expiry) => self.evictable,
            Some(EvictionPolicy::VolatileLru) => self.expiring,
            None => 0,
        }
    }

    pub(super) fn add(&mut self, other: CountedBytes) {
        self.all += other.all;
        self.evictable += other.evictable;
        self.expiring += other.expiring;
    }

    pub(super) fn subtract(&mut self, other: CountedBytes) {
        self.all = self.all.saturating_sub(other.all);
        self.evictable = self.evictable.saturating_sub(other.evictable);
        self.expiring = self.expiring.saturating_sub(other.expiring);
    }
}

/// The quota usage of one worker's key sets.
#[derive(Default)]
pub struct WorkerQuotaUsage {
    /// The prefixes that have a quota, sorted.
    prefixes: Vec<Key>,
    /// The distinct lengths of the prefixes. A key is looked up once for each length.
    lengths: BTreeSet<usize>,
    sets: BTreeMap<KeySet, KeySetQuotaUsage>,
    /// `None` until the cluster has had a namespace.
    pub namespaces: Option<NamespaceUsage>,
}

/// The quota usage of one key set.
#[derive(Default)]
struct KeySetQuotaUsage {
    /// The index of the prefix that is being scanned, and the last key counted under that prefix.
    scanning: usize,
    through: Option<Key>,
    /// The bytes under each prefix, by the index of the prefix.
    bytes: BTreeMap<usize, CountedBytes>,
}

impl KeySetQuotaUsage {
    fn has_passed(&self, prefix: usize, key: &Key) -> bool {
        (prefix, Some(key)) <= (self.scanning, self.through.as_ref())
    }
}

impl WorkerQuotaUsage {
    /// Counts these prefixes from now on.
    pub fn count(&mut self, prefixes: BTreeSet<Key>) {
        if !prefixes.iter().eq(&self.prefixes) {
            let lengths = prefixes.iter().map(Key::len).collect();
            *self = WorkerQuotaUsage {
                prefixes: Vec::from_iter(prefixes),
                lengths,
                sets: BTreeMap::new(),
                namespaces: self.namespaces.take(),
            };
        }
    }

    /// Counts the next page of `set`. Returns false if the scan is complete.
    ///
    /// # Errors
    /// The disk cannot be read.
    pub fn scan(&mut self, engine: &WorkerStorage, set: KeySet) -> Result<bool> {
        let count = self.sets.entry(set).or_default();
        let Some(prefix) = self.prefixes.get(count.scanning) else {
            return self.namespaces.as_mut().map_or(Ok(false), |usage| usage.scan(engine, set));
        };
        let page = engine.page(set, prefix, count.through.as_deref(), PAGE)?;
        for record in
            page.records.iter().filter(|it| !is_system(&it.key) && has_prefix(&it.key, prefix))
        {
            let bytes =
                CountedBytes::of(&record.key, record.kind, &record.value, record.expiration);
            count.bytes.entry(count.scanning).or_default().add(bytes);
        }
        count.scanning += usize::from(page.through.is_none());
        count.through = page.through.map(|key| skip_hidden(key, prefix));
        Ok(true)
    }

    /// Performs an effect on `engine`, and updates the counts.
    ///
    /// # Errors
    /// The disk cannot be read.
    pub fn perform(
        &mut self,
        engine: &mut WorkerStorage,
        effect: StoreEffect,
        inputs: &mut VecDeque<WorkerInput>,
    ) -> Result<()> {
        if self.prefixes.is_empty() && self.namespaces.is_none() {
            return engine.perform(effect, inputs);
        }
        let (mut before, mut in_namespaces) = (BTreeMap::new(), BTreeMap::new());
        match &effect {
            StoreEffect::Apply { set, entry, .. } => {
                for key in entry.changes().map(|it| it.key).filter(|key| !is_system(key)) {
                    if self.namespaces.as_ref().is_some_and(|usage| usage.includes(*set, key)) {
                        in_namespaces.insert((*set, key.clone()), engine.bytes_of(*set, key)?);
                    }
                    for prefix in self.counted(*set, key) {
                        before.insert((*set, prefix, key.clone()), engine.bytes_of(*set, key)?);
                    }
                }
            }
            StoreEffect::StoreChunk { set, .. }
            | StoreEffect::StoreChanges { set, .. }
            | StoreEffect::Repair { set, .. }
            | StoreEffect::Clear { set, .. } => {
                self.sets.remove(set);
                self.namespaces.iter_mut().for_each(|usage| usage.forget(*set));
            }
            StoreEffect::Append { .. }
            | StoreEffect::Cut { .. }
            | StoreEffect::DropTombstones { .. }
            | StoreEffect::MarkDamaged { .. }
            | StoreEffect::Rebase { .. }
            | StoreEffect::TakeSnapshot { .. }
            | StoreEffect::ReadSnapshot { .. }
            | StoreEffect::ReleaseSnapshot { .. }
            | StoreEffect::Expire { .. }
            | StoreEffect::StoreOutcomes { .. }
            | StoreEffect::Persist { .. }
            | StoreEffect::Settle => {}
        }
        engine.perform(effect, inputs)?;
        for ((set, prefix, key), before) in before {
            let bytes = self.sets.entry(set).or_default().bytes.entry(prefix).or_default();
            bytes.add(engine.bytes_of(set, &key)?);
            bytes.subtract(before);
        }
        if let Some(usage) = &mut self.namespaces {
            for ((set, key), before) in in_namespaces {
                usage.on_written(set, &key, before, engine.bytes_of(set, &key)?);
            }
        }
        Ok(())
    }

    /// The prefixes whose counts include `key`.
    fn counted(&self, set: KeySet, key: &Key) -> impl Iterator<Item = usize> {
        let count = self.sets.get(&set);
        let starts = self.lengths.iter().map_while(|&length| key.get(..length));
        let starts = starts.filter(|start| has_prefix(key, start));
        let found =
            starts.filter_map(|it| self.prefixes.binary_search_by(|known| known[..].cmp(it)).ok());
        found.filter(move |&prefix| count.is_some_and(|it| it.has_passed(prefix, key)))
    }

    /// The evictable bytes under one prefix in one key set, once its scan has ended.
    pub fn complete_count(&self, set: KeySet, prefix: &Key) -> Option<u64> {
        let index = self.prefixes.binary_search(prefix).ok()?;
        let count = self.sets.get(&set).filter(|count| count.scanning > index)?;
        Some(count.bytes.get(&index).map_or(0, |bytes| bytes.evictable))
    }

    /// The bytes under each prefix in these key sets, as counted so far.
    pub fn sums(&self, sets: impl Iterator<Item = KeySet>) -> BTreeMap<&Key, CountedBytes> {
        let mut sums = BTreeMap::<_, CountedBytes>::new();
        for (&prefix, bytes) in sets.filter_map(|set| self.sets.get(&set)).flat_map(|it| &it.bytes)
        {
            sums.entry(&self.prefixes[prefix]).or_default().add(*bytes);
        }
        sums
    }
}

#[cfg(test)]
mod tests {
    //! Goal: counts are exact, whether a key is written before, during or after the scan.
    //! Method: seeded puts and deletes between the pages, compared with a table of all keys. A
    //! quarter of the keys are system rows, and a quarter are in a namespace.

    use std::rc::Rc;

    use tandem_protocol::keyspace::{Keyspace, NamespaceId, NamespacePrefix};
    use tandem_protocol::system::TTL_INDEX_PREFIX;
    use tandem_protocol::types::{EntryChange, Op, ReplicationLogEntry, Revision};
    use tandem_replication::worker::harness::entry;
    use tandem_store::MemoryEngine;
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;

    #[test]
    fn writes_during_the_scan_are_counted_once() {
        let (mut engine, set) = (WorkerStorage::Memory(MemoryEngine::new(1)), KeySet(0));
        let (mut usage, mut stored) = (WorkerQuotaUsage::default(), BTreeMap::new());
        let prefixes = ["", "1", "12", "3"].map(Key::from);
        let namespace = Keyspace::Namespace(NamespacePrefix::new(NamespaceId([1; 6]), None));
        let database = namespace.databases(4)[3];
        usage.namespaces = Some(NamespaceUsage::default());
        usage.count(prefixes.clone().into());
        for op in (1..24_000).map(Op) {
            let drawn = xxh3_64(&op.0.to_le_bytes());
            let (key, length) = (Key::from((drawn % 4_000).to_string()), (drawn >> 58) as usize);
            let key = match (drawn >> 32) % 4 {
                0 => [TTL_INDEX_PREFIX, &key].concat().into(),
                1 => database.key(&key),
                _ => key,
            };
            let change = match length {
                0..16 => EntryChange::Delete,
                _ => EntryChange::Put(vec![0; length].into()),
            };
            stored.insert(key.clone(), if length < 16 { 0 } else { (key.len() + length) as u64 });
            let template = Rc::unwrap_or_clone(entry(1, op.0));
            let entry = Rc::new(ReplicationLogEntry { key, change, ..template });
            let revision = Revision { op, ..Revision::default() };
            let effect = StoreEffect::Apply { set, revision, entry, keep_tombstone: false };
            usage.perform(&mut engine, effect, &mut VecDeque::new()).expect("it is in memory");
            if op.0 > 5_000 && op.0 % 400 == 0 {
                usage.scan(&engine, set).expect("it is in memory");
            }
        }
        assert!(!usage.scan(&engine, set).expect("it is in memory"), "the scan has completed");
        let sums = usage.sums([set].into_iter());
        for prefix in &prefixes {
            let under = stored.iter().filter(|(key, _)| has_prefix(key, prefix) && !is_system(key));
            assert_eq!(sums[prefix].all, under.map(|it| it.1).sum::<u64>(), "{prefix:?}");
        }
        let own = stored.iter().filter(|(key, _)| Keyspace::of(key) == namespace);
        let counted = usage.namespaces.iter().flat_map(|it| it.databases(set));
        let counted = Vec::from_iter(counted.map(|(database, bytes)| (database, bytes.all)));
        assert_eq!(counted, [(database, own.map(|it| it.1).sum())]);
    }
}
