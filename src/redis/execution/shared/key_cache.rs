//! The keys of recent optimistic transactions, as those have left them (rule 58).
//!
//! Other sidecars change the same keys, so an entry is never trusted. It only predicts which keys
//! and pages the next transaction will need, and whether that one would conflict.

use std::sync::Arc;

use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use tandem_client::engine::{BufferedTransaction, CachedKey};

const CACHE_BYTES_MAX: usize = 32 << 20;

/// A larger value is not cached, and neither are the pages of a key if they are larger.
const KEY_BYTES_MAX: usize = 32 << 10;

/// The keys of a larger transaction are not cached.
pub const CACHED_KEYS_MAX: usize = 1_024;

/// After a conflict, so many transactions on its keys reserve them before their first attempt.
/// Lasting contention then wastes one commit in a hundred, instead of almost every other one.
const RESERVING_TRANSACTIONS: u8 = 100;

pub struct KeyCache(Cache<Bytes, Arc<CacheEntry>, EntryWeighter>);

pub struct CacheEntry {
    pub key: CachedKey,
    /// The transactions that will still reserve the key.
    contention: u8,
}

#[derive(Clone)]
struct EntryWeighter;

impl Weighter<Bytes, Arc<CacheEntry>> for EntryWeighter {
    fn weight(&self, key: &Bytes, entry: &Arc<CacheEntry>) -> u64 {
        (key.len() + entry.key.bytes()) as u64
    }
}

/// For how many further transactions some keys count as contended.
#[derive(Clone, Copy)]
pub struct Contention(u8);

impl Contention {
    pub const AFTER_CONFLICT: Contention = Contention(RESERVING_TRANSACTIONS);

    pub fn is_expected(self) -> bool {
        self.0 > 0
    }
}

impl Default for KeyCache {
    fn default() -> KeyCache {
        let entries = CACHE_BYTES_MAX / 2_048;
        KeyCache(Cache::with_weighter(entries, CACHE_BYTES_MAX as u64, EntryWeighter))
    }
}

impl KeyCache {
    pub fn get(&self, key: &Bytes) -> Option<Arc<CacheEntry>> {
        self.0.get(key)
    }

    /// Whether a transaction that declares `keys` can start from the cache.
    pub fn has_any(&self, keys: &[Bytes]) -> bool {
        keys.len() <= CACHED_KEYS_MAX && keys.iter().any(|key| self.get(key).is_some())
    }

    pub fn contention<'a>(&self, keys: impl Iterator<Item = &'a Bytes>) -> Contention {
        let entries = keys.filter_map(|key| self.get(key));
        Contention(entries.map(|entry| entry.contention).max().unwrap_or(0))
    }

    /// Lets a transaction expect the operations that have last run on these keys.
    pub fn add_hints(&self, keys: &[Bytes], transaction: &mut BufferedTransaction) {
        for key in keys.iter().take(CACHED_KEYS_MAX) {
            self.get(key).inspect(|entry| transaction.expect_cached(key, &entry.key));
        }
    }

    /// Stores the keys of a transaction that is about to commit. It has had these locks.
    pub fn insert<'a>(
        &self,
        transaction: &BufferedTransaction,
        locked: impl Iterator<Item = &'a Bytes>,
        contention: Contention,
    ) {
        if transaction.known_keys() > CACHED_KEYS_MAX {
            return self.remove(locked);
        }
        let contention = contention.0.saturating_sub(1);
        for (name, key) in transaction.cached_keys(KEY_BYTES_MAX) {
            match key {
                Some(key) => self.0.insert(name, Arc::new(CacheEntry { key, contention })),
                None => drop(self.0.remove(&name)),
            }
        }
    }

    pub fn remove<'a>(&self, keys: impl Iterator<Item = &'a Bytes>) {
        keys.for_each(|key| drop(self.0.remove(key)));
    }
}
