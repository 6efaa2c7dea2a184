//! `[[cache]]`: the keys that may be evicted (rule 71).

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

use serde::{Deserialize, Serialize};

use crate::database::{Database, is_functions_key, is_import_key};
use crate::keyspace::{Keyspace, NAMESPACES_END};
use crate::placement::Partitioner;
use crate::system::{SYSTEM_END, is_reserved};
use crate::types::{Key, KeySet};

/// The caches, by the prefix of their stored keys. A cache is in one database.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct CacheRules(pub BTreeMap<Key, CacheRule>);

/// The options of one cache.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct CacheRule {
    /// The limit on the bytes of keys and values in the whole cluster, not counting replication.
    pub bytes_max: Option<u64>,
    /// Prefixes of stored keys that do not belong to the cache. None starts with another.
    pub except: Vec<Key>,
    pub policy: EvictionPolicy,
}

/// Which keys a cache evicts, and in which order. Append-only, because it is stored.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum EvictionPolicy {
    /// Approximately the least recently used key first.
    #[default]
    AllKeysLru,
    /// The same, but never a key without a TTL.
    VolatileLru,
    /// The nearest deadline first, and keys without a TTL last.
    Expiry,
}

impl EvictionPolicy {
    pub const ALL: [EvictionPolicy; 3] =
        [EvictionPolicy::AllKeysLru, EvictionPolicy::VolatileLru, EvictionPolicy::Expiry];

    /// The name in options and files.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            EvictionPolicy::AllKeysLru => "allkeys-lru",
            EvictionPolicy::VolatileLru => "volatile-lru",
            EvictionPolicy::Expiry => "expiry",
        }
    }

    #[must_use]
    pub fn named(name: &str) -> Option<EvictionPolicy> {
        EvictionPolicy::ALL.into_iter().find(|policy| policy.name().eq_ignore_ascii_case(name))
    }
}

/// A request to free space in one key set.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct EvictionRequest {
    pub set: KeySet,
    /// The cache that exceeds its size, or `None` if a server needs the space of any cache.
    pub cache: Option<Key>,
    pub bytes: u64,
}

impl CacheRules {
    /// Primaries compare each written key with all prefixes.
    pub const COUNT_MAX: usize = 64;

    #[must_use]
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The prefix of the cache that a stored key belongs to.
    #[must_use]
    pub fn cache_of(&self, key: &[u8]) -> Option<&Key> {
        let database = Database::split(key).0;
        let contains =
            |prefix: &Key| key.starts_with(prefix) && Database::split(prefix).0 == database;
        // There may be thousands of namespaces, whose caches are whole databases.
        let (prefix, rule) = if database.keyspace() == Keyspace::Shared {
            let below = self.0.range::<[u8], _>((Unbounded, Excluded(SYSTEM_END)));
            let above = self.0.range::<[u8], _>((Included(NAMESPACES_END), Unbounded));
            below.chain(above).rfind(|(prefix, _)| contains(prefix))?
        } else {
            self.0.get_key_value(database.prefix())?
        };
        let is_internal = is_reserved(key) || is_import_key(key) || is_functions_key(key);
        let is_exception = rule.except.iter().any(|except| key.starts_with(except));
        (!is_internal && !is_exception).then_some(prefix)
    }

    /// Whether version 0.2.0 cannot decode these rules.
    #[must_use]
    pub fn have_policies(&self) -> bool {
        self.0.values().any(|rule| rule.policy != EvictionPolicy::default())
    }

    /// The caches that can have keys in `set`.
    pub fn in_key_set(
        &self,
        partitioner: Partitioner,
        set: KeySet,
    ) -> impl Iterator<Item = (&Key, &CacheRule)> {
        let is_in_set =
            move |prefix: &Key| partitioner.sole_key_set(prefix).is_none_or(|sole| sole == set);
        self.0.iter().filter(move |(prefix, _)| is_in_set(prefix))
    }
}

impl CacheRule {
    /// The limit in each key set of the cache. A numbered database has only one.
    #[must_use]
    pub fn bytes_per_key_set(&self, prefix: &Key, partitioner: Partitioner) -> Option<u64> {
        let sets = if Database::is_numbered(prefix) { 1 } else { partitioner.count };
        self.bytes_max?.checked_div(sets.into())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: no protected key belongs to a cache.
    //! Method: a cache of all of database 0, whose prefix every stored key has.

    use super::*;
    use crate::database::{IMPORT_CHECKPOINT_KEY, functions_key};
    use crate::system::TTL_INDEX_PREFIX;

    #[test]
    fn a_cache_has_no_key_of_another_database_and_no_internal_key() {
        let last = Database::ALL[15];
        let rule = CacheRule { except: vec!["lock:".into()], ..CacheRule::default() };
        let rules = CacheRules(
            [(Key::new(), rule), (Key::copy_from_slice(last.prefix()), CacheRule::default())]
                .into(),
        );
        assert_eq!(rules.cache_of(b"page"), Some(&Key::new()));
        assert_eq!(
            rules.cache_of(&last.key(&"lock:a".into())),
            Some(&Key::copy_from_slice(last.prefix()))
        );
        let (queue, functions) = (Database::ALL[1].key(&"queue".into()), functions_key("app"));
        for key in [&b"lock:a"[..], &queue, &functions, IMPORT_CHECKPOINT_KEY, TTL_INDEX_PREFIX] {
            assert_eq!(rules.cache_of(key), None, "{}", key.escape_ascii());
        }
    }
}
