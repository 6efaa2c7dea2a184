//! Publishes a worker's transaction statistics to the metrics, and to the metaserver for `status`.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::message::{ToMeta, TransactionReport};
use tandem_replication::stats::TransactionStats;
use tandem_replication::worker::Worker;

use super::metrics::WorkerMetrics;
use super::thread::WorkerDriver;
use crate::metrics::{MetricsSnapshot, catalog};

const INTERVAL: Duration = Duration::from_secs(1);

/// Publishes changes every second, for the life of the worker. An idle worker has none.
pub async fn watch(driver: WorkerDriver) {
    let mut field_ttl_writes = 0;
    loop {
        driver.until(|machine| !machine.is_idle()).await;
        tokio::time::sleep(INTERVAL).await;
        driver.with(|machine, runtime| {
            if std::mem::replace(&mut field_ttl_writes, machine.field_ttl_writes())
                != field_ttl_writes
            {
                runtime.send_meta(&ToMeta::FieldTtlsStored, false);
            }
            let (report, evicted) = measure(machine);
            if runtime.metrics.evicted_keys.swap(evicted, Relaxed) != evicted {
                runtime.send_meta(&ToMeta::EvictedKeys(evicted), false);
            }
            let old = std::mem::replace(&mut *runtime.metrics.transactions(), report.clone());
            if report != old {
                runtime.send_meta(&ToMeta::Transactions(Box::new(report)), false);
            }
        });
    }
}

/// Repeats the last report on a new link to the metaserver.
pub fn report_again(driver: &WorkerDriver) {
    driver.with(|machine, runtime| {
        if machine.field_ttl_writes() > 0 {
            runtime.send_meta(&ToMeta::FieldTtlsStored, false);
        }
        let report = Box::new(runtime.metrics.transactions().clone());
        runtime.send_meta(&ToMeta::Transactions(report), false);
        let evicted = runtime.metrics.evicted_keys.load(Relaxed);
        runtime.send_meta(&ToMeta::EvictedKeys(evicted), false);
    });
}

/// Also returns the number of evicted keys.
fn measure(machine: &Worker) -> (TransactionReport, u64) {
    let TransactionStats { counters, intents, records, leases, lock_waiters, blocked } =
        machine.transaction_stats(clock::now());
    let report = TransactionReport {
        commits: counters.commits,
        lock_waits: counters.lock_waits,
        conflict_aborts: counters.lock_conflicts,
        recovery_aborts: counters.timeouts,
        expired_keys: counters.expired_keys,
        lock_waiters,
        intents,
        records,
        leases,
        blocked,
    };
    (report, counters.evicted_keys)
}

/// Adds the sums over all workers.
pub fn add_metrics<'a>(
    sheet: &mut MetricsSnapshot,
    workers: impl Iterator<Item = &'a WorkerMetrics>,
) {
    let (reports, evicted): (Vec<TransactionReport>, Vec<u64>) =
        workers.map(|it| (it.transactions().clone(), it.evicted_keys.load(Relaxed))).unzip();
    let sum: TransactionReport = reports.iter().sum();
    sheet.counter(catalog::LOCK_WAITS, sum.lock_waits);
    sheet.gauge(catalog::LOCK_WAITERS, sum.lock_waiters as f64);
    sheet.counter(catalog::TRANSACTION_COMMITS, sum.commits);
    let aborts = [("conflict", sum.conflict_aborts), ("recovery", sum.recovery_aborts)];
    let aborts = aborts.map(|(cause, count)| ([cause], count));
    sheet.counters(catalog::TRANSACTION_ABORTS, aborts);
    sheet.gauge(catalog::TRANSACTION_INTENTS, sum.intents as f64);
    sheet.gauge(catalog::TRANSACTION_RECORDS, sum.records as f64);
    let blocked = sum.blocked.iter();
    let blocked = blocked.map(|(set, count)| ([set.0], *count as f64));
    sheet.gauges(catalog::TRANSACTION_INTENTS_BLOCKED, blocked);
    sheet.gauge(catalog::LEASES, sum.leases as f64);
    sheet.counter(catalog::EXPIRED_KEYS, sum.expired_keys);
    sheet.counter(catalog::EVICTED_KEYS, evicted.iter().sum());
}
