//! Tells the metaserver how much the clients with a quota have stored (rule 25).
//!
//! Every member counts, so that a failover needs no scan. Only primaries report, so that each key
//! counts once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::message::ToMeta;
use tandem_protocol::time::Span;
use tandem_protocol::types::Key;

use super::access::Gate;
use super::worker::Driver;

/// Between two reports.
const EVERY: Span = Span::from_millis(500);

/// A scan works for this long, and then leaves the worker to others for `PAUSE`.
const TURN: Span = Span::from_micros(500);
const PAUSE: Duration = Duration::from_millis(4);

/// The prefixes of each entry with a quota.
type Quotas = BTreeMap<String, Vec<Key>>;

/// Counts and reports while there are quotas, for ever.
pub async fn watch(driver: Driver, gate: Arc<Gate>) {
    let mut rules = gate.subscribe();
    loop {
        let known = rules.borrow_and_update().clone();
        let entries = known.access.quotas();
        let quotas: Quotas =
            entries.map(|(name, it)| (name.clone(), outermost(&it.write))).collect();
        driver.with(|_, shell| shell.usage.count(quotas.values().flatten().cloned().collect()));
        tokio::select! {
            biased;
            // The gate lives as long as this task.
            _ = rules.changed() => {}
            () = follow(&driver, &quotas), if !quotas.is_empty() => {}
        }
    }
}

/// The prefixes that start with no other one.
fn outermost(prefixes: &[Key]) -> Vec<Key> {
    let mut sorted = prefixes.to_vec();
    sorted.sort_unstable();
    sorted.dedup_by(|longer, shorter| longer.starts_with(shorter));
    sorted
}

async fn follow(driver: &Driver, quotas: &Quotas) {
    loop {
        let next = clock::now() + EVERY;
        while scan(driver) && clock::now() < next {
            tokio::time::sleep(PAUSE).await;
        }
        driver.with(|machine, shell| {
            let led = machine.replicas().iter().filter(|it| it.is_primary());
            let sums = shell.usage.sums(led.map(|it| it.set()));
            let sum = |prefixes: &[Key]| prefixes.iter().filter_map(|it| sums.get(it)).sum();
            let stored = quotas.iter().map(|(name, prefixes)| (name.clone(), sum(prefixes)));
            let stored = stored.filter(|(_, bytes)| *bytes > 0).collect();
            shell.send_meta(&ToMeta::Stored(stored), false);
        });
        tokio::time::sleep(next.since(clock::now()).into()).await;
    }
}

/// Counts for one turn; false if everything is counted.
fn scan(driver: &Driver) -> bool {
    let until = clock::now() + TURN;
    driver.with(|machine, shell| {
        for replica in machine.replicas().iter().filter(|it| it.is_primary() || it.is_secondary()) {
            while shell.count_page(replica.set()) {
                if clock::now() >= until {
                    return true;
                }
            }
        }
        false
    })
}
