//! The key counts and the data size that `INFO` reports.
//!
//! Libraries send `INFO` when they connect, so it must be fast on any cluster and must not fail
//! during an outage. Keys are therefore counted only up to a limit, beyond which the metaserver's
//! estimate is used. Results are cached, and a measurement that takes long finishes in the
//! background.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tandem_client::{Error, ScanOptions, Session};
use tandem_os::clock;
use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_protocol::time::{Span, Time};
use tokio::sync::Mutex;
use tokio::task::spawn_local;

use crate::server::RespServer;

const DATABASES: usize = 16;

/// The most keys that are counted in one database.
const COUNTED_KEYS_MAX: u64 = 10_000;

/// How long exact counts are reused while this sidecar does not write.
const EXACT_LIFETIME: Span = Span::from_millis(1_000);

/// How long the metaserver's figures, estimated counts and a failure to count are reused.
const ESTIMATE_LIFETIME: Span = Span::from_millis(5_000);

/// How long `INFO` waits for a measurement before it reports the previous one.
const PATIENCE: Duration = Duration::from_secs(1);

/// The metaserver is not on the data path, so its absence may delay the counts only briefly.
const METASERVER_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Default)]
pub struct ClusterUsage {
    /// By database.
    pub keys: [u64; DATABASES],
    pub totals: ClusterTotals,
}

/// The figures that the servers last reported to the metaserver.
#[derive(Clone, Copy, Default)]
pub struct ClusterTotals {
    keys: u64,
    /// The approximate size of one replica of all data.
    pub bytes: u64,
    /// The highest size that this sidecar has seen.
    pub peak_bytes: u64,
    pub expired_keys: u64,
}

#[derive(Default)]
pub struct ClusterUsageCache {
    usage: Cell<ClusterUsage>,
    counts_valid_until: Cell<Option<Time>>,
    /// If the counts are exact, the sidecar's number of writes before they were taken.
    counted_after_writes: Cell<Option<u64>>,
    totals_valid_until: Cell<Option<Time>>,
    /// The start of the measurement in progress, which holds `turn`.
    measuring_since: Cell<Option<Time>>,
    turn: Mutex<()>,
}

impl ClusterUsageCache {
    fn is_current(&self, writes: u64) -> bool {
        is_future(self.counts_valid_until.get())
            && self.counted_after_writes.get().is_none_or(|it| it >= writes)
    }
}

fn is_future(time: Option<Time>) -> bool {
    time.is_some_and(|it| clock::now() < it)
}

/// The current usage. Exact counts include every write that this sidecar has acknowledged.
pub async fn current(server: &Rc<RespServer>) -> ClusterUsage {
    let cache = &server.usage;
    let writes = server.stats.borrow().writes;
    let is_stalled =
        cache.measuring_since.get().is_some_and(|it| clock::now().since(it) >= PATIENCE.into());
    if !cache.is_current(writes) && !is_stalled {
        let server = server.clone();
        let task = spawn_local(async move {
            let _turn = server.usage.turn.lock().await;
            if !server.usage.is_current(writes) {
                measure(&server).await;
            }
        });
        // After a timeout, the task continues.
        drop(tokio::time::timeout(PATIENCE, task).await);
    }
    cache.usage.get()
}

async fn measure(server: &RespServer) {
    let cache = &server.usage;
    cache.measuring_since.set(Some(clock::now()));
    let writes = server.stats.borrow().writes;
    let (counts, ()) = tokio::join!(count_keys(&server.session), refresh_totals(server));
    let is_exact = counts.as_ref().is_ok_and(|it| it.iter().all(|it| *it <= COUNTED_KEYS_MAX));
    match counts {
        Ok(counts) => {
            cache.usage.update(|it| ClusterUsage { keys: estimate(counts, it.totals.keys), ..it })
        }
        Err(error) => tracing::debug!("cannot count the keys for INFO: {error}"),
    }
    let lifetime = if is_exact { EXACT_LIFETIME } else { ESTIMATE_LIFETIME };
    cache.counts_valid_until.set(Some(clock::now() + lifetime));
    cache.counted_after_writes.set(is_exact.then_some(writes));
    cache.measuring_since.set(None);
}

async fn refresh_totals(server: &RespServer) {
    let cache = &server.usage;
    if is_future(cache.totals_valid_until.get()) {
        return;
    }
    let answer = server.client.request(ClusterRequest::Overview, METASERVER_TIMEOUT).await;
    if let Ok(ClusterAnswer::Overview(overview)) = answer {
        let sizes = || overview.sizes.iter().map(|it| it.1);
        let bytes = sizes().map(|it| it.footprint()).fold(0, u64::saturating_add);
        let totals = ClusterTotals {
            keys: sizes().map(|it| it.keys).fold(0, u64::saturating_add),
            bytes,
            peak_bytes: bytes.max(cache.usage.get().totals.peak_bytes),
            expired_keys: overview.transactions.as_ref().map_or(0, |it| it.expired_keys),
        };
        cache.usage.update(|it| ClusterUsage { totals, ..it });
    }
    cache.totals_valid_until.set(Some(clock::now() + ESTIMATE_LIFETIME));
}

/// The keys of each database. A count stops just above `COUNTED_KEYS_MAX`.
async fn count_keys(session: &Session) -> Result<[u64; DATABASES], Error> {
    let mut counts = [0; DATABASES];
    let options = ScanOptions { page_items_max: 256, ..ScanOptions::default() };
    let mut scan = session.scan_keys(Bytes::new(), options);
    while counts[0] <= COUNTED_KEYS_MAX && scan.next().await?.is_some() {
        counts[0] += 1;
    }
    Ok(counts)
}

/// Divides the keys that were not counted equally among the databases above the limit.
fn estimate(counts: [u64; DATABASES], total: u64) -> [u64; DATABASES] {
    let uncounted = total.saturating_sub(counts.iter().sum());
    let large = counts.iter().filter(|it| **it > COUNTED_KEYS_MAX).count() as u64;
    counts.map(|count| if count > COUNTED_KEYS_MAX { count + uncounted / large } else { count })
}

#[cfg(test)]
mod tests {
    //! Goal: an estimate keeps exact counts, and never falls below the keys that were seen.
    //! Method: one small and one large database, with a current and an outdated total.

    use super::*;

    #[test]
    fn only_large_databases_are_estimated() {
        let mut counts = [0; DATABASES];
        (counts[0], counts[3]) = (7, COUNTED_KEYS_MAX + 1);
        assert_eq!(estimate(counts, 1_000_007)[..4], [7, 0, 0, 1_000_000]);
        assert_eq!(estimate(counts, 0), counts);
    }
}
