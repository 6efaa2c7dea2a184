//! Reports to the metaserver how much each client with a quota has stored (rule 25).
//!
//! Every member keeps the counts, so that a failover needs no scan. Only primaries report them, so
//! that each key is counted once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::database::functions_key;
use tandem_protocol::message::ToMeta;
use tandem_protocol::settings::CacheRules;
use tandem_protocol::time::Span;
use tandem_protocol::types::Key;

use super::access::AccessControl;
use super::eviction;
use super::thread::WorkerDriver;

/// The interval between reports.
const INTERVAL: Span = Span::from_millis(500);

/// A scan runs for this long, and then yields for `PAUSE`.
const TIME_SLICE: Span = Span::from_micros(500);
const PAUSE: Duration = Duration::from_millis(4);

/// For each entry with a quota: the prefixes whose bytes are added, and those that are subtracted.
type QuotaPrefixes = BTreeMap<String, [Vec<Key>; 2]>;

/// Counts and reports whenever quotas or sized caches exist, for the life of the worker.
pub async fn watch(driver: WorkerDriver, access: Arc<AccessControl>) {
    let mut rules = access.subscribe();
    loop {
        let known = rules.borrow_and_update().clone();
        let entries = known.access.quotas();
        let quotas: QuotaPrefixes = entries
            .map(|(name, it)| {
                let written = outermost(it.written_prefixes().chain([functions_key(name)]));
                (name.clone(), without_caches(written, &known.caches))
            })
            .collect();
        let mut prefixes = BTreeSet::from_iter(eviction::counted_prefixes(&known.caches));
        prefixes.extend(quotas.values().flatten().flatten().cloned());
        let is_counting = !prefixes.is_empty() || !quotas.is_empty();
        driver.with(|_, runtime| runtime.usage.count(prefixes));
        tokio::select! {
            biased;
            // The sender lives as long as this task.
            _ = rules.changed() => {}
            () = follow(&driver, &quotas), if is_counting => {}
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

/// A cache must not stop its client's other writes, so it does not count.
fn without_caches(written: Vec<Key>, caches: &CacheRules) -> [Vec<Key>; 2] {
    let (mut added, mut subtracted) = (written.clone(), Vec::new());
    for (cached, exceptions) in written.iter().map(|it| eviction::cached_within(caches, it)) {
        subtracted.extend(cached);
        added.extend(exceptions);
    }
    [added, subtracted]
}

async fn follow(driver: &WorkerDriver, quotas: &QuotaPrefixes) {
    loop {
        let next = clock::now() + INTERVAL;
        while scan(driver) && clock::now() < next {
            tokio::time::sleep(PAUSE).await;
        }
        driver.with(|machine, runtime| {
            let led = machine.replicas().iter().filter(|it| it.is_primary());
            let sums = runtime.usage.sums(led.map(|it| it.set()));
            let sum = |prefixes: &[Key]| prefixes.iter().filter_map(|it| sums.get(it)).sum::<u64>();
            let stored = quotas.iter().map(|(name, [added, subtracted])| {
                (name.clone(), sum(added).saturating_sub(sum(subtracted)))
            });
            let stored = stored.filter(|(_, bytes)| *bytes > 0).collect();
            runtime.send_meta(&ToMeta::QuotaUsage(stored), false);
        });
        tokio::time::sleep(next.since(clock::now()).into()).await;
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
    //! Goal: a key counts against a quota once, unless it is in a cache.
    //! Method: the sum of the terms that cover a key, for grants inside and around caches.

    use tandem_protocol::database::Database;
    use tandem_protocol::settings::CacheRule;

    use super::*;

    #[test]
    fn the_keys_of_caches_do_not_count() {
        let rule = CacheRule { bytes_max: None, except: vec!["a:lock".into()] };
        let [queue, cache] = [1, 2].map(|index| Key::from(Database::ALL[index].prefix()));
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
                let [added, subtracted] = without_caches(vec![prefix.clone()], &caches)
                    .map(|terms| terms.iter().filter(|it| key.starts_with(it)).count());
                let counts = key.starts_with(prefix) && caches.cache_of(key).is_none();
                assert_eq!(added - subtracted, usize::from(counts), "{key:?} under {prefix:?}");
            }
        }
    }
}
