//! Reports to the metaserver how much each client with a quota has stored (rule 25), and the size
//! of each namespace (rule 84).
//!
//! Every member keeps the counts, so that a failover needs no scan. Only primaries report them, so
//! that each key is counted once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::database::functions_key;
use tandem_protocol::message::{KeySetSizes, NamespaceReport, ToMeta};
use tandem_protocol::settings::{CacheRules, Namespaces};
use tandem_protocol::time::Span;
use tandem_protocol::types::Key;
use tandem_replication::worker::Worker;

use super::access::AccessControl;
use super::eviction;
use super::storage::namespace_usage::NamespaceUsage;
use super::storage::usage::CountedBytes;
use super::thread::WorkerDriver;

/// The interval between reports.
const INTERVAL: Span = Span::from_millis(500);

/// A scan runs for this long, and then yields for `PAUSE`.
const TIME_SLICE: Span = Span::from_micros(500);
const PAUSE: Duration = Duration::from_millis(4);

/// The terms of one quota. A cache must not stop its client's other writes, so it does not count.
struct QuotaPrefixes {
    written: Vec<Key>,
    /// The evictable keys under these prefixes are subtracted, except those under `exceptions`.
    cached: Vec<Key>,
    exceptions: Vec<Key>,
}

impl QuotaPrefixes {
    fn new(written: Vec<Key>, caches: &CacheRules) -> QuotaPrefixes {
        let (cached, exceptions): (Vec<_>, Vec<_>) =
            written.iter().map(|prefix| eviction::cached_within(caches, prefix)).unzip();
        QuotaPrefixes { written, cached: cached.concat(), exceptions: exceptions.concat() }
    }

    fn all(&self) -> impl Iterator<Item = &Key> {
        self.written.iter().chain(&self.cached).chain(&self.exceptions)
    }

    fn usage(&self, under: impl Fn(&Key) -> CountedBytes) -> u64 {
        let evictable = |prefixes: &[Key]| prefixes.iter().map(|it| under(it).evictable).sum();
        let written: u64 = self.written.iter().map(|prefix| under(prefix).all).sum();
        written.saturating_add(evictable(&self.exceptions)).saturating_sub(evictable(&self.cached))
    }
}

/// Counts and reports whenever quotas, sized caches or namespaces exist.
pub async fn watch(driver: WorkerDriver, access: Arc<AccessControl>) {
    let mut rules = access.subscribe();
    loop {
        let known = rules.borrow_and_update().clone();
        let entries = known.access.quotas();
        let quotas: BTreeMap<String, QuotaPrefixes> = entries
            .map(|(name, it)| {
                let written = outermost(it.written_prefixes().chain([functions_key(name)]));
                (name.clone(), QuotaPrefixes::new(written, &known.caches))
            })
            .collect();
        let mut prefixes = BTreeSet::from_iter(eviction::counted_prefixes(&known.caches));
        prefixes.extend(quotas.values().flat_map(QuotaPrefixes::all).cloned());
        let namespaces = known.namespaces.namespaces();
        let is_counting = !prefixes.is_empty() || !quotas.is_empty() || !namespaces.is_unused();
        driver.with(|_, runtime| {
            runtime.usage.count(prefixes);
            if !namespaces.is_unused() {
                runtime.usage.namespaces.get_or_insert_default();
            }
        });
        tokio::select! {
            biased;
            // The sender lives as long as this task.
            _ = rules.changed() => {}
            () = follow(&driver, &quotas, namespaces), if is_counting => {}
        }
    }
}

/// The prefixes that no other prefix covers.
fn outermost(prefixes: impl Iterator<Item = Key>) -> Vec<Key> {
    let mut sorted = Vec::from_iter(prefixes);
    sorted.sort_unstable();
    sorted.dedup_by(|longer, shorter| longer.starts_with(shorter));
    sorted
}

async fn follow(
    driver: &WorkerDriver,
    quotas: &BTreeMap<String, QuotaPrefixes>,
    namespaces: &Namespaces,
) {
    loop {
        let next = clock::now() + INTERVAL;
        while scan(driver) && clock::now() < next {
            tokio::time::sleep(PAUSE).await;
        }
        driver.with(|machine, runtime| {
            let led = || machine.replicas().iter().filter(|it| it.is_primary()).map(|it| it.set());
            if let Some(usage) = &runtime.usage.namespaces {
                let report = namespace_report(machine, usage, namespaces);
                runtime.send_meta(&ToMeta::NamespaceSizes(report), false);
            }
            let sums = runtime.usage.sums(led());
            let under = |prefix: &Key| sums.get(prefix).copied().unwrap_or_default();
            let stored = quotas.iter().map(|(name, quota)| (name.clone(), quota.usage(under)));
            let stored = stored.filter(|(_, bytes)| *bytes > 0).collect();
            runtime.send_meta(&ToMeta::QuotaUsage(stored), false);
        });
        tokio::time::sleep(next.since(clock::now()).into()).await;
    }
}

fn namespace_report(
    machine: &Worker,
    usage: &NamespaceUsage,
    namespaces: &Namespaces,
) -> NamespaceReport {
    let led = machine.replicas().iter().filter(|it| it.is_primary() && usage.has_counted(it.set()));
    let key_sets = led.map(|replica| KeySetSizes {
        set: replica.set(),
        epoch: replica.epoch(),
        sizes: usage.sizes([replica.set()].into_iter(), namespaces).into_iter().collect(),
    });
    let removed = machine.removed_keys().iter().map(|(prefix, removed)| (*prefix, *removed));
    NamespaceReport {
        key_sets: key_sets.collect(),
        removed: removed.filter(|(prefix, _)| namespaces.live.contains_key(prefix)).collect(),
    }
}

/// Scans for one time slice. Returns false if everything is counted.
fn scan(driver: &WorkerDriver) -> bool {
    let until = clock::now() + TIME_SLICE;
    driver.with(|machine, runtime| {
        for replica in machine.replicas().iter().filter(|it| it.is_primary() || it.is_secondary()) {
            while runtime.count_page(replica.set()) {
                if clock::now() >= until {
                    return true;
                }
            }
        }
        false
    })
}

#[cfg(test)]
mod tests {
    //! Goal: a key counts against a quota once, unless it is in a cache and has no lease.
    //! Method: the sum of the terms that cover a key, for grants inside and around caches.

    use tandem_protocol::database::Database;
    use tandem_protocol::settings::CacheRule;

    use super::*;

    #[test]
    fn the_keys_of_caches_do_not_count() {
        let rule = CacheRule { except: vec!["a:lock".into()], ..CacheRule::default() };
        let [queue, cache] =
            [1, 2].map(|index| Key::copy_from_slice(Database::ALL[index].prefix()));
        for first in ["", "a"] {
            let caches = [(Key::from(first), rule.clone()), (cache.clone(), CacheRule::default())];
            let caches = CacheRules(caches.into());
            let keys = [
                Key::new(),
                "a:".into(),
                "a:lock".into(),
                "b".into(),
                queue.clone(),
                cache.clone(),
            ];
            for (prefix, key) in
                keys.iter().flat_map(|prefix| keys.iter().map(move |key| (prefix, key)))
            {
                let quota = QuotaPrefixes::new(vec![prefix.clone()], &caches);
                let usage = |evictable| {
                    let bytes = CountedBytes { all: 1, evictable, expiring: 0 };
                    quota.usage(
                        |it| if key.starts_with(it) { bytes } else { CountedBytes::default() },
                    )
                };
                let (is_own, is_cached) = (key.starts_with(prefix), caches.cache_of(key).is_some());
                assert_eq!(usage(1), u64::from(is_own && !is_cached), "{key:?} under {prefix:?}");
                assert_eq!(usage(0), u64::from(is_own), "leased {key:?} under {prefix:?}");
            }
        }
    }
}
