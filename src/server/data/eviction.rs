//! Measures how much the caches must shrink, and asks the worker's key sets to evict that much
//! (rule 71).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use tandem_protocol::database::Database;
use tandem_protocol::keyspace::{Keyspace, NamespacePrefix, has_prefix};
use tandem_protocol::settings::{CacheRule, CacheRules, EvictionRequest, Namespaces};
use tandem_protocol::space::DataSize;
use tandem_protocol::types::{Key, KeySet};
use tandem_replication::effect::WorkerInput;
use tandem_replication::worker::Worker;

use super::access::AccessSnapshot;
use super::runtime::WorkerRuntime;
use super::storage::namespace_usage::NamespaceUsage;
use super::thread::WorkerDriver;

/// The part of a server's data that must be evicted.
#[derive(Clone, Copy, Debug)]
pub struct SpaceExcess {
    pub bytes: u64,
    /// The server's workers, each of which frees its share.
    pub workers: u64,
}

/// The prefixes whose bytes `request` needs.
pub fn counted_prefixes(caches: &CacheRules) -> impl Iterator<Item = Key> {
    let sized = caches.0.iter().filter(|(_, rule)| rule.bytes_max.is_some());
    sized.flat_map(|(prefix, rule)| excluded(prefix, rule).chain([prefix.clone()]))
}

/// The prefixes of the keys that start with a cache's prefix, but are not in the cache.
fn excluded(prefix: &Key, rule: &CacheRule) -> impl Iterator<Item = Key> {
    let databases = Database::ALL[1..].iter().filter(|_| prefix.is_empty());
    databases.map(|database| database.key_prefix(&Key::new())).chain(rule.except.iter().cloned())
}

/// The keys of caches that start with `prefix`: some prefixes, without some longer ones.
pub fn cached_within(caches: &CacheRules, prefix: &Key) -> (Vec<Key>, Vec<Key>) {
    let (mut cached, mut exceptions) = (Vec::new(), Vec::new());
    for (cache, rule) in &caches.0 {
        let start = match caches.cache_of(prefix) {
            _ if has_prefix(cache, prefix) => cache,
            Some(own) if own == cache => prefix,
            _ => continue,
        };
        cached.push(start.clone());
        exceptions.extend(excluded(cache, rule).filter(|it| it.starts_with(start)));
    }
    (cached, exceptions)
}

/// Submits the requests for one measurement.
pub fn request(driver: &WorkerDriver, rules: &AccessSnapshot, excess: SpaceExcess) {
    let (caches, namespaces) = (&rules.caches, rules.namespaces.namespaces());
    let requests = driver.with(|machine, runtime| {
        let mut requests = for_space(machine, runtime, caches, excess);
        requests.extend(led_sets(machine).flat_map(|set| for_sizes(runtime, caches, set)));
        if let Some(usage) = &runtime.usage.namespaces {
            // This also bounds a sharded namespace while there is no metaserver.
            let sizes = usage.sizes(led_sets(machine), namespaces).into_iter();
            let excess = sizes.map(|(it, size)| (it, size.excess(&namespaces.live[&it].options)));
            let excess = excess.filter(|(_, bytes)| *bytes > 0).collect();
            requests.extend(for_namespaces(machine, usage, namespaces, excess));
        }
        requests
    });
    if !requests.is_empty() {
        driver.submit(WorkerInput::Evict(requests));
    }
}

/// Divides the excess among the key sets that have caches, in proportion to their sizes. If one has
/// too little to evict, the next measurement divides the rest.
fn for_space(
    machine: &Worker,
    runtime: &WorkerRuntime,
    caches: &CacheRules,
    excess: SpaceExcess,
) -> Vec<EvictionRequest> {
    if excess.bytes == 0 {
        return Vec::new();
    }
    let members = machine.replicas().iter().filter(|it| it.is_primary() || it.is_secondary());
    let sets = members.map(|replica| replica.set());
    let sets = sets.filter(|set| caches.in_key_set(runtime.view.spread(), *set).next().is_some());
    let size = |set| runtime.engine.size(set).map_or(0, DataSize::footprint);
    let sizes = Vec::from_iter(sets.map(|set| (set, size(set))).filter(|(_, size)| *size > 0));
    let total = u128::from(excess.workers * sizes.iter().map(|(_, size)| size).sum::<u64>());
    let share = |size| (u128::from(excess.bytes) * u128::from(size)).div_ceil(total) as u64;
    let request = |(set, size): (_, u64)| EvictionRequest { set, cache: None, bytes: share(size) };
    sizes.into_iter().map(request).collect()
}

/// Evicts this worker's part of what the metaserver has found in excess in sharded namespaces.
pub fn on_excess(
    driver: &WorkerDriver,
    rules: &AccessSnapshot,
    excess: Vec<(NamespacePrefix, u64)>,
) {
    let namespaces = rules.namespaces.namespaces();
    let requests = driver.with(|machine, runtime| {
        let Some(usage) = &runtime.usage.namespaces else { return Vec::new() };
        for_namespaces(machine, usage, namespaces, excess.into_iter().collect())
    });
    driver.submit(WorkerInput::Evict(requests));
}

fn led_sets(machine: &Worker) -> impl Iterator<Item = KeySet> {
    machine.replicas().iter().filter(|it| it.is_primary()).map(|it| it.set())
}

/// Divides the excess of each namespace among its cache databases in this worker's key sets.
///
/// Each request evicts at least one key, so a small excess goes to few of them: the largest give up
/// to a quarter of their bytes each, or a larger part if all of them must.
fn for_namespaces(
    machine: &Worker,
    usage: &NamespaceUsage,
    namespaces: &Namespaces,
    excess: BTreeMap<NamespacePrefix, u64>,
) -> Vec<EvictionRequest> {
    let mut requests = Vec::new();
    let mut caches = BTreeMap::<_, Vec<_>>::new();
    for set in led_sets(machine).filter(|_| !excess.is_empty()) {
        for (database, counted) in usage.databases(set) {
            if let Keyspace::Namespace(prefix) = database.keyspace()
                && let Some(namespace) = namespaces.live.get(&prefix)
                && let bytes @ 1.. =
                    counted.evictable_by(namespace.options.policy_of(database.index()))
            {
                caches.entry(prefix).or_default().push((bytes, set, database));
            }
        }
    }
    for (prefix, wanted) in excess {
        let mut parts = caches.remove(&prefix).unwrap_or_default();
        parts.sort_unstable_by_key(|part| Reverse(*part));
        let total: u64 = parts.iter().map(|(size, ..)| size).sum();
        let mut left = wanted;
        for (size, set, database) in parts {
            let share =
                (u128::from(wanted.max(total / 4)) * u128::from(size)).div_ceil(total.into());
            let bytes = left.min(share as u64);
            left -= bytes;
            let cache = Some(database.key_prefix(&Key::new()));
            requests.extend((bytes > 0).then_some(EvictionRequest { set, cache, bytes }));
        }
    }
    requests
}

fn for_sizes(
    runtime: &WorkerRuntime,
    caches: &CacheRules,
    set: KeySet,
) -> impl Iterator<Item = EvictionRequest> {
    let partitioner = runtime.view.spread();
    caches.in_key_set(partitioner, set).filter_map(move |(prefix, rule)| {
        let bytes_max = rule.bytes_per_key_set(prefix, partitioner)?;
        let counted = |prefix: &Key| runtime.usage.complete_count(set, prefix);
        let others: Option<u64> = excluded(prefix, rule).map(|prefix| counted(&prefix)).sum();
        let bytes = counted(prefix)?.checked_sub(others?.saturating_add(bytes_max))?;
        (bytes > 0).then(|| EvictionRequest { set, cache: Some(prefix.clone()), bytes })
    })
}
