//! The key counts and the data size that `INFO` reports.
//!
//! Libraries send `INFO` when they connect, so it must be fast on any cluster and must not fail
//! during an outage. For a user who may read only part of a database, a count is a scan. It
//! therefore stops at a limit, beyond which the metaserver's estimate is used. Results are cached,
//! and a measurement that takes long finishes in the background.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use tandem_client::{Error, ErrorKind};
use tandem_os::clock;
use tandem_protocol::database::Database;
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::message::{ClusterAnswer, ClusterRequest, NamespaceSize, Overview};
use tandem_protocol::space::{Resource, SpaceLevel, SpaceThresholds, SpaceUsage};
use tandem_protocol::time::{Span, Time};
use tokio::sync::Mutex;
use tokio::task::spawn_local;

use crate::execution::cluster::ClusterAccess;
use crate::execution::keyspace::database_range::DatabaseRange;
use crate::state::RespServer;

const DATABASES: usize = Database::COUNT as usize;

/// The most keys that are scanned in one database.
const COUNTED_KEYS_MAX: u64 = 10_000;

/// How long exact counts are reused while this sidecar does not write.
const EXACT_LIFETIME: Span = Span::from_millis(1_000);

/// How long the metaserver's figures, estimated counts and a failure to count are reused.
const ESTIMATE_LIFETIME: Span = Span::from_millis(5_000);

/// How long `INFO` waits for a measurement before it reports the previous one.
const PATIENCE: Duration = Duration::from_secs(1);

/// The metaserver is not on the data path, so its absence may delay the counts only briefly.
const METASERVER_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Clone, Default)]
pub struct ClusterUsage {
    /// By database.
    pub keys: Vec<u64>,
    pub totals: ClusterTotals,
}

/// The figures that the servers last reported to the metaserver.
#[derive(Clone, Copy, Default)]
pub struct ClusterTotals {
    keys: u64,
    /// The keys in the key set of each numbered database. Database 0 is in all key sets.
    keys_in_set: [u64; DATABASES],
    /// The approximate size of one replica of all data.
    pub bytes: u64,
    /// The highest size that this sidecar has seen.
    pub peak_bytes: u64,
    /// About the size at which the fullest server refuses writes, or 0 if there is no limit.
    pub bytes_max: u64,
    pub expired_keys: u64,
    pub evicted_keys: u64,
    /// Some server has no disk.
    pub is_in_memory: bool,
}

#[derive(Default)]
pub struct ClusterUsageCache {
    usage: RefCell<ClusterUsage>,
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
pub async fn current(server: &RespServer) -> ClusterUsage {
    // One thread measures for all. It has no result only while the sidecar exits.
    let user = server.user.clone();
    let measure =
        async move |first: Rc<RespServer>| Some(refreshed(&first.for_user(&user).ok()?).await);
    let mut usage = server.shared.threads.run(0, measure).await.flatten().unwrap_or_default();
    let state = server.cluster.user();
    if let Some(options) = &*state.namespace.read() {
        let NamespaceSize { bytes, removed, .. } = *state.namespace_size.lock();
        usage.totals = ClusterTotals {
            bytes,
            peak_bytes: bytes,
            bytes_max: options.bytes_max.unwrap_or(0),
            expired_keys: removed.expired,
            evicted_keys: removed.evicted,
            ..usage.totals
        };
    }
    usage
}

/// A library may ask this after each write, so keys are counted only for the first answer.
pub async fn is_in_memory(server: &RespServer) -> bool {
    match server.usage.totals_valid_until.get() {
        Some(_) => server.usage.usage.borrow().totals.is_in_memory,
        None => current(server).await.totals.is_in_memory,
    }
}

/// The number of writes of all threads.
async fn count_writes(server: &RespServer) -> u64 {
    server.call_all(|it| it.stats.borrow().writes).await.into_iter().sum()
}

async fn refreshed(server: &Rc<RespServer>) -> ClusterUsage {
    let cache = &server.usage;
    let writes = count_writes(server).await;
    // The first measurement has no previous one to fall back on, and may have to connect first.
    let is_first = cache.counts_valid_until.get().is_none();
    let patience = if is_first { PATIENCE.max(server.cluster.options.timeout) } else { PATIENCE };
    let is_stalled =
        cache.measuring_since.get().is_some_and(|it| clock::now().since(it) >= patience.into());
    if !cache.is_current(writes) && !is_stalled {
        let server = server.clone();
        let task = spawn_local(async move {
            let _turn = server.usage.turn.lock().await;
            if !server.usage.is_current(writes) {
                measure(&server).await;
            }
        });
        // After a timeout, the task continues.
        drop(tokio::time::timeout(patience, task).await);
    }
    cache.usage.borrow().clone()
}

async fn measure(server: &RespServer) {
    let cache = &server.usage;
    cache.measuring_since.set(Some(clock::now()));
    let writes = count_writes(server).await;
    // A primary serves only a few counts at a time.
    let counts = stream::iter(server.cluster.user().databases())
        .map(|database| count_keys(&server.cluster, database))
        .buffered(DATABASES)
        .collect::<Vec<_>>();
    let (results, ()) = tokio::join!(counts, refresh_totals(server));
    let ClusterUsage { keys: mut counts, totals } = cache.usage.borrow().clone();
    counts.resize(results.len(), 0);
    let mut is_exact = true;
    let mut needs_estimate = false;
    let is_damaged = results[0].as_ref().is_err_and(|it| it.kind() == ErrorKind::DataLost);
    for (count, result) in counts.iter_mut().zip(results) {
        match result {
            Ok(DatabaseCount::Exact(keys)) => *count = keys,
            Ok(DatabaseCount::AtLeast(keys)) => {
                (*count, is_exact, needs_estimate) = (keys, false, true);
            }
            Err(error) if error.kind() == ErrorKind::PermissionDenied => *count = 0,
            Err(error) => {
                tracing::debug!("cannot count the keys for INFO: {error}");
                is_exact = false;
            }
        }
    }
    // Damage may last, and hides the database of its keys. Those that no count has are in 0.
    if is_damaged {
        counts[0] = totals.keys.saturating_sub(counts[1..].iter().sum());
    }
    let keys = if needs_estimate { estimate(&counts, &totals) } else { counts };
    cache.usage.replace(ClusterUsage { keys, totals });
    let lifetime = if is_exact { EXACT_LIFETIME } else { ESTIMATE_LIFETIME };
    cache.counts_valid_until.set(Some(clock::now() + lifetime));
    cache.counted_after_writes.set(is_exact.then_some(writes));
    cache.measuring_since.set(None);
}

async fn refresh_totals(server: &RespServer) {
    let cache = &server.usage;
    // They would reveal the data of other users.
    let user = server.cluster.user();
    if user.restriction().is_some() || user.keyspace() != Keyspace::Shared {
        cache.usage.borrow_mut().totals = ClusterTotals::default();
        return;
    }
    if is_future(cache.totals_valid_until.get()) {
        return;
    }
    let answer = server.cluster.client.request(ClusterRequest::Overview, METASERVER_TIMEOUT).await;
    if let Ok(ClusterAnswer::Overview(overview)) = answer {
        let sizes = || overview.sizes.iter().map(|it| it.1);
        let bytes = sizes().map(|it| it.footprint()).fold(0, u64::saturating_add);
        let keys_in_set = Database::ALL.map(|database| {
            let set = server.cluster.known_partitioner().map(|it| it.key_set(database.prefix()));
            overview.sizes.iter().find(|it| Some(it.0) == set).map_or(0, |it| it.1.keys)
        });
        let namespaces = overview.namespaces.iter().map(|namespace| namespace.size);
        let others = namespaces.fold(NamespaceSize::default(), NamespaceSize::plus).removed;
        let expired_keys = overview.transactions.as_ref().map_or(0, |it| it.expired_keys);
        let totals = ClusterTotals {
            keys_in_set,
            keys: sizes().map(|it| it.keys).fold(0, u64::saturating_add),
            bytes,
            peak_bytes: bytes.max(cache.usage.borrow().totals.peak_bytes),
            bytes_max: free_bytes(&overview).map_or(0, |free| bytes.saturating_add(free).max(1)),
            evicted_keys: overview.evicted_keys.saturating_sub(others.evicted),
            expired_keys: expired_keys.saturating_sub(others.expired),
            is_in_memory: overview.spaces.iter().any(|(_, space)| space.of == Resource::Memory),
        };
        cache.usage.borrow_mut().totals = totals;
    }
    cache.totals_valid_until.set(Some(clock::now() + ESTIMATE_LIFETIME));
}

/// The data that can be added evenly until a server is full. `None` if none has a limit.
fn free_bytes(overview: &Overview) -> Option<u64> {
    let free = |(_, space): &(_, SpaceUsage)| match space.level {
        SpaceLevel::Hard => 0,
        _ => (space.capacity / 100 * u64::from(SpaceThresholds::default().hard))
            .saturating_sub(space.used),
    };
    let replicas = overview.cluster_details.as_ref().map_or(1, |details| details.replicas.max(1));
    let per_server = overview.spaces.iter().map(free).min()?;
    Some(per_server.saturating_mul(overview.status.servers.len() as u64) / u64::from(replicas))
}

enum DatabaseCount {
    Exact(u64),
    /// The scan stopped because it exceeded `COUNTED_KEYS_MAX`.
    AtLeast(u64),
}

async fn count_keys(cluster: &ClusterAccess, database: Database) -> Result<DatabaseCount, Error> {
    let session = &cluster.session;
    let restriction = cluster.user().restriction();
    if restriction.as_ref().is_none_or(|restriction| restriction.grant.reads(database.prefix())) {
        return session.engine().count_keys_in(Some(database)).await.map(DatabaseCount::Exact);
    }
    let mut scan =
        DatabaseRange::new(session, database, b"").await?.restricted(restriction.as_deref()).scan();
    let mut count = 0;
    while let Some(keys) = scan.next(session).await? {
        count += keys.len() as u64;
        if count > COUNTED_KEYS_MAX {
            return Ok(DatabaseCount::AtLeast(count));
        }
    }
    Ok(DatabaseCount::Exact(count))
}

/// Divides the remaining keys among the databases above the limit, in proportion to the keys in
/// their key sets. Only the shared keyspace has estimates.
fn estimate(counts: &[u64], totals: &ClusterTotals) -> Vec<u64> {
    let is_large = |database: &usize| counts[*database] > COUNTED_KEYS_MAX;
    let small: u64 = counts.iter().filter(|it| **it <= COUNTED_KEYS_MAX).sum();
    let remaining = totals.keys.saturating_sub(small) as f64;
    let mut weights = totals.keys_in_set.map(|it| it.max(1) as f64);
    let numbered: f64 = (1..DATABASES).filter(is_large).map(|it| weights[it]).sum();
    weights[0] = (remaining - numbered).max(1.0);
    let all: f64 = (0..DATABASES).filter(is_large).map(|it| weights[it]).sum();
    Vec::from_iter((0..DATABASES).map(|it| match is_large(&it) {
        true => counts[it].max((remaining * weights[it] / all).round() as u64),
        false => counts[it],
    }))
}

#[cfg(test)]
mod tests {
    //! Goal: an estimate keeps exact counts, and never falls below the keys that were seen.
    //! Method: one small and two large databases, with current and with missing totals.

    use super::*;

    #[test]
    fn only_large_databases_are_estimated() {
        let mut counts = [0; DATABASES];
        (counts[0], counts[1], counts[3]) = (COUNTED_KEYS_MAX + 1, 7, COUNTED_KEYS_MAX + 1);
        let mut totals = ClusterTotals::default();
        assert_eq!(estimate(&counts, &totals), counts);
        (totals.keys, totals.keys_in_set[3]) = (1_000_007, 200_000);
        assert_eq!(estimate(&counts, &totals)[..4], [800_000, 7, 0, 200_000]);
    }
}
