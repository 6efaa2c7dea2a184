//! Counts the bytes in each database of each namespace (rule 84).
//!
//! As for quotas (`usage.rs`), a scan counts the stored keys, and writes correct the counts. The
//! keys of all namespaces are one range, so a new namespace needs no scan.

use std::collections::BTreeMap;

use anyhow::Result;
use tandem_protocol::database::Database;
use tandem_protocol::keyspace::{Keyspace, NamespacePrefix};
use tandem_protocol::message::NamespaceSize;
use tandem_protocol::settings::Namespaces;
use tandem_protocol::system::SYSTEM_END;
use tandem_protocol::types::{Key, KeySet};

use super::engine::WorkerStorage;
use super::usage::{CountedBytes, PAGE};

/// The sizes of the namespaces in one worker's key sets.
#[derive(Default)]
pub struct NamespaceUsage(BTreeMap<KeySet, KeySetUsage>);

#[derive(Default)]
struct KeySetUsage {
    /// The last key that the scan has counted.
    through: Option<Key>,
    is_complete: bool,
    /// Without the empty databases.
    databases: BTreeMap<Database, CountedBytes>,
}

impl KeySetUsage {
    fn correct(&mut self, key: &[u8], before: CountedBytes, after: CountedBytes) {
        let database = Database::split(key).0;
        let bytes = self.databases.entry(database).or_default();
        bytes.add(after);
        bytes.subtract(before);
        if bytes.all == 0 {
            self.databases.remove(&database);
        }
    }
}

impl NamespaceUsage {
    /// Counts the next page of `set`. Returns false if the scan is complete.
    ///
    /// # Errors
    /// The disk cannot be read.
    pub fn scan(&mut self, engine: &WorkerStorage, set: KeySet) -> Result<bool> {
        let usage = self.0.entry(set).or_default();
        if usage.is_complete {
            return Ok(false);
        }
        let page =
            engine.page(set, &Key::from_static(SYSTEM_END), usage.through.as_deref(), PAGE)?;
        for row in page.records.iter().filter(|row| Keyspace::of(&row.key) != Keyspace::Shared) {
            let bytes = CountedBytes::of(&row.key, row.kind, &row.value, row.expiration);
            usage.correct(&row.key, CountedBytes::default(), bytes);
        }
        (usage.is_complete, usage.through) = (page.through.is_none(), page.through);
        Ok(true)
    }

    pub fn has_counted(&self, set: KeySet) -> bool {
        self.0.get(&set).is_some_and(|usage| usage.is_complete)
    }

    /// Whether a write of `key` must be passed to `on_written`.
    #[inline]
    pub fn includes(&self, set: KeySet, key: &Key) -> bool {
        Keyspace::of(key) != Keyspace::Shared
            && self.0.get(&set).is_some_and(|it| it.is_complete || Some(key) <= it.through.as_ref())
    }

    pub fn on_written(
        &mut self,
        set: KeySet,
        key: &Key,
        before: CountedBytes,
        after: CountedBytes,
    ) {
        self.0.entry(set).or_default().correct(key, before, after);
    }

    /// Restarts the scan of a key set whose rows have been replaced.
    pub fn forget(&mut self, set: KeySet) {
        self.0.remove(&set);
    }

    /// The databases that have keys in `set`, as counted so far. Those of a namespace are adjacent.
    pub fn databases(&self, set: KeySet) -> impl Iterator<Item = (Database, CountedBytes)> {
        let databases = self.0.get(&set).into_iter().flat_map(|usage| &usage.databases);
        databases.map(|(database, bytes)| (*database, *bytes))
    }

    /// The sum over `sets`, for each live namespace that has keys there.
    pub fn sizes(
        &self,
        sets: impl Iterator<Item = KeySet>,
        namespaces: &Namespaces,
    ) -> BTreeMap<NamespacePrefix, NamespaceSize> {
        let mut sizes = BTreeMap::<_, NamespaceSize>::new();
        for (database, bytes) in sets.flat_map(|set| self.databases(set)) {
            let Keyspace::Namespace(prefix) = database.keyspace() else { continue };
            let Some(namespace) = namespaces.live.get(&prefix) else { continue };
            let cache_bytes = bytes.evictable_by(namespace.options.policy_of(database.index()));
            let sum = sizes.entry(prefix).or_default();
            *sum = sum.plus(NamespaceSize {
                bytes: bytes.all,
                cache_bytes,
                ..NamespaceSize::default()
            });
        }
        sizes
    }
}
