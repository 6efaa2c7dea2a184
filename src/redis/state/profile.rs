//! Finds a user's hottest and largest keys, while somebody looks at them in the console.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use tandem_client::Error;
use tandem_client::engine::BatchOutcome;
use tandem_os::clock;
use tandem_protocol::database::Database;
use tandem_protocol::message::{
    Batch, PROFILE_ITEMS_MAX, PROFILE_TEXT_BYTES_MAX, Profiling, SidecarProfile, Step, StepResult,
};
use tandem_protocol::time::Time;

use super::RespServer;
use crate::commands::CommandCall;
use crate::execution::keyspace::database_range::{DatabaseRange, RangePageSize};
use crate::execution::shared::cursors::ScanPosition;

/// The counters of one thread. A key with more than this share of the commands keeps its counter.
const COUNTERS_MAX: usize = 1_024;

/// The keys that the search for large keys examines per database and report.
const SEARCH_PAGE: RangePageSize = RangePageSize { keys_wanted: 1_000, keys_per_set_max: 1_000 };

/// The search must not delay the report.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);

/// Counts the keys of commands with the Misra-Gries algorithm, so a count is a lower bound.
#[derive(Default)]
pub struct KeyCounters(HashMap<Bytes, u64>);

impl KeyCounters {
    pub fn count(&mut self, call: &CommandCall) {
        for name in call.key_names() {
            // A slice would keep the whole request in memory.
            let name = Bytes::copy_from_slice(&name[..name.len().min(PROFILE_TEXT_BYTES_MAX / 2)]);
            *self.0.entry(call.database.key(&name)).or_default() += 1;
            if self.0.len() > COUNTERS_MAX {
                self.0.retain(|_, count| {
                    *count -= 1;
                    *count > 0
                });
            }
        }
    }
}

pub struct Profiler {
    server: Rc<RespServer>,
    profiling: Profiling,
    counted_since: Time,
    largest: Vec<(Bytes, u64)>,
    /// By database. The search starts again at its end.
    positions: BTreeMap<Database, ScanPosition>,
}

fn top(keys: impl IntoIterator<Item = (Bytes, u64)>) -> Vec<(Bytes, u64)> {
    let mut keys = Vec::from_iter(keys);
    keys.sort_unstable_by_key(|(key, amount)| (Reverse(*amount), key.clone()));
    keys.truncate(PROFILE_ITEMS_MAX);
    keys
}

impl Profiler {
    pub fn new(server: Rc<RespServer>) -> Profiler {
        let (profiling, largest, positions) = Default::default();
        Profiler { server, profiling, counted_since: clock::now(), largest, positions }
    }

    pub fn set(&mut self, profiling: Profiling) {
        if std::mem::replace(&mut self.profiling, profiling) == Profiling::Off {
            self.counted_since = clock::now();
        }
        self.server.user.is_profiled.store(profiling != Profiling::Off, Relaxed);
    }

    pub async fn profile(&mut self) -> SidecarProfile {
        let counters = self.server.call_all(|server| server.key_counters.take().0).await;
        if self.profiling == Profiling::Off {
            return SidecarProfile::default();
        }
        let now = clock::now();
        let elapsed = now.since(std::mem::replace(&mut self.counted_since, now));
        let mut rates = HashMap::<Bytes, u64>::new();
        // A single command gives no rate.
        for (key, count) in counters.into_iter().flatten().filter(|(_, count)| *count > 1) {
            *rates.entry(key).or_default() += count * 60_000 / elapsed.as_millis().max(1);
        }
        let restriction = self.server.cluster.user().restriction();
        rates.retain(|key, _| restriction.as_ref().is_none_or(|it| it.grant.reads(key)));
        let hottest = top(rates);
        // After an error or a timeout, the search continues with the next report.
        drop(tokio::time::timeout(SEARCH_TIMEOUT, self.measure_sizes(&hottest)).await);
        let shortened = |(key, bytes): &(Bytes, u64)| {
            (key.slice(..key.len().min(PROFILE_TEXT_BYTES_MAX)), *bytes)
        };
        SidecarProfile {
            slow_commands: self.server.user.slowlog.latest(),
            hottest,
            largest: self.largest.iter().map(shortened).collect(),
        }
    }

    /// Measures the largest keys so far again, the hottest keys, and the next keys of the search.
    async fn measure_sizes(&mut self, hottest: &[(Bytes, u64)]) -> Result<(), Error> {
        let cluster = self.server.cluster.clone();
        let known = std::mem::take(&mut self.largest);
        self.measure(known.iter().chain(hottest).map(|(key, _)| key.clone()).collect()).await?;
        let restriction = cluster.user().restriction();
        if self.profiling != Profiling::CommandsAndKeys {
            return Ok(());
        }
        for database in cluster.user().databases() {
            let range = DatabaseRange::new(&cluster.session, database, b"").await?;
            let position = self.positions.entry(database).or_default();
            let range = range.restricted(restriction.as_deref());
            let (found, next) = range.page(&cluster.session, position.clone(), SEARCH_PAGE).await?;
            *position = next.unwrap_or_default();
            self.measure(found.into_iter().map(|scanned| scanned.key).collect()).await?;
        }
        Ok(())
    }

    /// One read for each key set, because a read of several would be a transaction.
    async fn measure(&mut self, keys: BTreeSet<Bytes>) -> Result<(), Error> {
        let session = &self.server.cluster.session;
        let partitioner = session.engine().spread().await?;
        let mut keys = Vec::from_iter(keys);
        keys.sort_by_cached_key(|key| partitioner.key_set(key));
        for keys in keys.chunk_by(|one, next| partitioner.key_set(one) == partitioner.key_set(next))
        {
            let steps = keys.iter().cloned().map(Step::stat).collect();
            let outcome =
                session.engine().execute_batch(Batch { conditions: Vec::new(), steps }).await?;
            let BatchOutcome::Committed { results, .. } = outcome else { continue };
            let mut sizes = HashMap::<_, _>::from_iter(std::mem::take(&mut self.largest));
            for (key, result) in keys.iter().zip(results) {
                if let StepResult::Stat(metadata) = result {
                    sizes.insert(Bytes::copy_from_slice(key), metadata.bytes);
                }
            }
            self.largest = top(sizes);
        }
        Ok(())
    }
}
