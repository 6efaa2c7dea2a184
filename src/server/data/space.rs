//! Measures how full this server is, and notifies its workers of changes.
//!
//! A durable engine is limited by the file system of its state directory, and by its capacity in
//! `cluster.toml` if it has one. An in-memory engine is limited only by its capacity. The fullest
//! resource determines the level, and at equal levels the one with less room is reported. The
//! writes between two measurements count against the free space: see `space_budget`.

use std::cmp::Reverse;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use anyhow::{Context as _, Result};
use tandem_config::Engine;
use tandem_disk::durable::base::BaseStore;
use tandem_disk::durable::files::{self, DiskSpaceUsage};
use tandem_disk::durable::{CHECKPOINT_FILES, RUNS_MAX, RUNS_MAX_WHEN_FULL, TABLE_BYTES};
use tandem_os::clock;
use tandem_protocol::space::{FreeSpace, Resource, SpaceLevel, SpaceThresholds, SpaceUsage};
use tandem_protocol::time::Span;
use tandem_protocol::types::WorkerId;
use tandem_replication::effect::WorkerInput;
use tokio::time::{sleep, timeout};

use super::context::ServerContext;
use super::eviction::{self, SpaceExcess};
use super::space_budget::SharedSpace;
use super::storage::compaction_retry::{CompactionRetry, CompactionTurns};
use super::storage::reclaim::{ReclaimTrigger, StoreFootprint};
use super::thread::WorkerDriver;

/// The interval between measurements. An idle worker still measures, because other processes fill
/// disks too.
const INTERVAL: Span = Span::from_millis(200);
/// A cache fills all free space, so its eviction must start soon.
const CACHE_INTERVAL: Span = Span::from_millis(50);
const IDLE_INTERVAL: Duration = Duration::from_secs(3);

/// The share of the capacity (1 / 32) that one log file of each worker may take, all workers
/// together.
const LOG_SHARE: u64 = 32;

/// The same for a table. That is less than the free space of an exhausted server.
const TABLE_SHARE: u64 = 64;

/// A log grows by whole files. Before a checkpoint can free any, it may start one for further
/// entries, and starts one for the checkpoint itself.
const LOG_FILES_AHEAD: u64 = 2;

/// The smallest size of a log file or a table.
const FILE_BYTES_MIN: u64 = 1 << 20;

/// With caches, a store gets space for garbage and for a compaction's copy: this multiple of its
/// live data. A large store is compacted in parts, and needs only a fraction and a fixed amount.
const COMPACTION_FACTOR: u64 = 3;
const LARGE_COMPACTION_SHARE: u64 = 4;
const LARGE_COMPACTION_BYTES: u64 = 1 << 30;

/// With more runs in level 0, no compaction has fitted for a long time. The server is then
/// exhausted, so that the remaining runs are left for the checkpoints of deletes.
const RUNS_EXHAUSTED: usize = RUNS_MAX.midpoint(RUNS_MAX_WHEN_FULL);

#[derive(Clone, Copy, Debug, Default)]
struct SpaceMeasurement {
    space: SpaceUsage,
    is_exhausted: bool,
    /// The cause is a store with more than `RUNS_EXHAUSTED` runs.
    awaits_compaction: bool,
    is_compacting: bool,
}

/// What a worker had written when it last measured, or the sum for all workers.
#[derive(Clone, Copy, Default)]
struct WriteProgress {
    /// As in `SpaceClaims`.
    written: u64,
    /// The bytes that checkpoints will still add to the store and to the log.
    backlog: u64,
    /// The part of `backlog` that may stay until further writes make a checkpoint due.
    idle_backlog: u64,
}

/// The limits on this server's space, and the memory that its workers use.
pub struct SpaceGauge {
    engine: Engine,
    thresholds: SpaceThresholds,
    disk_capacity: Option<u64>,
    memory_capacity: Option<u64>,
    state: Box<Path>,
    /// Bytes in memory, by worker.
    memory: Vec<AtomicU64>,
    /// By worker. `None` with the in-memory engine, and until a restarted store is counted.
    stores: Vec<Mutex<Option<StoreFootprint>>>,
    /// By worker.
    bases: Vec<Mutex<Option<Weak<dyn BaseStore>>>>,
    /// By worker.
    progress: Mutex<Vec<WriteProgress>>,
    retries: CompactionTurns,
    pub shared: SharedSpace,
}

impl SpaceGauge {
    pub fn new(
        context: &tandem_config::ClusterConfig,
        server: &tandem_config::ServerConfig,
    ) -> SpaceGauge {
        SpaceGauge {
            engine: context.engine(),
            thresholds: context.thresholds(),
            disk_capacity: server.disk_capacity,
            memory_capacity: server.memory_capacity,
            state: server.state.as_path().into(),
            memory: server.workers.iter().map(|_| AtomicU64::new(0)).collect(),
            stores: server.workers.iter().map(|_| Mutex::default()).collect(),
            bases: server.workers.iter().map(|_| Mutex::default()).collect(),
            progress: Mutex::new(vec![WriteProgress::default(); server.workers.len()]),
            retries: CompactionTurns::default(),
            shared: SharedSpace::default(),
        }
    }

    /// The size of a worker's log files. It is less than `usual` on a small disk, because six or
    /// more files exist at a time.
    pub fn log_file_bytes(&self, usual: u64) -> u64 {
        self.file_bytes(usual, LOG_SHARE)
    }

    /// The size of a store's tables. It is less on a small disk, so that a table can be rewritten
    /// when the disk is full.
    pub fn table_bytes(&self) -> u64 {
        self.file_bytes(TABLE_BYTES, TABLE_SHARE)
    }

    fn file_bytes(&self, usual: u64, divisor: u64) -> u64 {
        let all = files::usage(&self.state).map_or(u64::MAX, |it| it.capacity);
        let capacity = all.min(self.disk_capacity.unwrap_or(u64::MAX));
        let share = capacity / divisor / self.memory.len().max(1) as u64;
        share.clamp(FILE_BYTES_MIN.min(usual), usual)
    }

    /// Whether there is anything to measure.
    fn measures(&self) -> bool {
        match self.engine {
            Engine::Durable => true,
            Engine::Memory => self.memory_capacity.is_some(),
        }
    }

    /// Records how much a worker's engine holds in memory.
    fn hold(&self, worker: WorkerId, bytes: u64) {
        self.memory[usize::from(worker.0)].store(bytes, Ordering::Relaxed);
    }

    fn store(&self, worker: usize) -> MutexGuard<'_, Option<StoreFootprint>> {
        self.stores[worker].lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn base(&self, worker: usize) -> MutexGuard<'_, Option<Weak<dyn BaseStore>>> {
        self.bases[worker].lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn bases(&self) -> impl Iterator<Item = Arc<dyn BaseStore>> {
        (0..self.bases.len()).filter_map(|worker| self.base(worker).as_ref()?.upgrade())
    }

    fn has_unreclaimed_tables(&self, worker: WorkerId) -> bool {
        let base = self.base(worker.0.into()).as_ref().and_then(Weak::upgrade);
        base.is_some_and(|base| base.has_unreclaimed_tables())
    }

    fn compaction_bytes(&self) -> u64 {
        self.bases().map(|base| base.compaction_bytes()).sum()
    }

    /// Records a worker's progress, and returns the sum for all workers.
    fn record(&self, worker: WorkerId, own: WriteProgress) -> WriteProgress {
        let mut all = self.progress.lock().unwrap_or_else(PoisonError::into_inner);
        all[usize::from(worker.0)] = own;
        all.iter().fold(WriteProgress::default(), |sum, it| WriteProgress {
            written: sum.written + it.written,
            backlog: sum.backlog + it.backlog,
            idle_backlog: sum.idle_backlog + it.idle_backlog,
        })
    }

    /// The bytes to evict, so that the usage stays below the soft threshold. Deleted data occupies
    /// a disk until it is compacted, so a durable engine counts its live data instead.
    fn excess(&self, space: &SpaceUsage) -> Option<u64> {
        let limit = self.thresholds.eviction_bytes(space.capacity);
        if self.engine == Engine::Memory {
            return space.used.checked_sub(limit);
        }
        let mut needed = space.used;
        for worker in 0..self.stores.len() {
            let StoreFootprint { stored_bytes, live_bytes, .. } = (*self.store(worker))?;
            let large = live_bytes / LARGE_COMPACTION_SHARE + LARGE_COMPACTION_BYTES;
            needed += live_bytes + large.min(COMPACTION_FACTOR * live_bytes);
            needed = needed.saturating_sub(stored_bytes);
        }
        Some(needed.checked_sub(limit)? / (COMPACTION_FACTOR + 1))
    }

    /// The space that is left for writes (rule 79). Whatever a store gets is first in its worker's
    /// log, which can grow to `log_bytes_max`.
    fn free_space(&self, space: &SpaceUsage, backlog: u64, log_bytes_max: u64) -> FreeSpace {
        let free = FreeSpace::of(space, self.thresholds);
        if self.engine == Engine::Memory {
            return free;
        }
        let logs = log_bytes_max * self.memory.len() as u64;
        free.less(backlog).map(|bytes| bytes - logs.min(bytes / 2))
    }

    /// Measures the server's space. The server is also full if its checkpoints, which cannot be
    /// refused, will fill it with `backlog`.
    ///
    /// The output of running compactions makes it neither full nor exhausted, as they soon end.
    /// It is in the bytes used, so a burst of writes waits instead of being refused.
    fn measure(&self, previous: SpaceMeasurement, backlog: u64) -> Result<SpaceMeasurement> {
        let before = previous.space.level;
        let temporary_before = self.compaction_bytes();
        let spaces = match self.engine {
            Engine::Memory => {
                let used = self.memory.iter().map(|it| it.load(Ordering::Relaxed)).sum();
                let capacity = self.memory_capacity.unwrap_or(u64::MAX);
                [Some((Resource::Memory, DiskSpaceUsage { used, capacity })), None]
            }
            Engine::Durable => {
                let shown = || format!("cannot measure the disk usage of {}", self.state.display());
                let all = disk_usage(&self.state).with_context(shown)?;
                let own = match self.disk_capacity {
                    Some(capacity) => {
                        let used = files::held(&self.state).with_context(shown)?;
                        Some(DiskSpaceUsage { used, capacity })
                    }
                    None => None,
                };
                [Some((Resource::Disk, all)), own.map(|own| (Resource::Disk, own))]
            }
        };
        let temporary = temporary_before.max(self.compaction_bytes());
        let space = |(of, DiskSpaceUsage { used, capacity })| {
            let level = |used: u64| self.thresholds.level(used, capacity, before);
            let with_backlog = |used| match level(used + backlog) {
                SpaceLevel::Hard => SpaceLevel::Hard,
                _ => level(used),
            };
            // The level falls only once the space is free.
            let lasting = with_backlog(used.saturating_sub(temporary));
            SpaceUsage { level: lasting.max(with_backlog(used).min(before)), of, used, capacity }
        };
        let room = |it: &SpaceUsage| {
            (it.capacity / 100 * u64::from(self.thresholds.hard)).saturating_sub(it.used)
        };
        let scarcest = spaces
            .into_iter()
            .flatten()
            .map(space)
            .max_by_key(|it| (it.level, Reverse(room(it)), it.per_mille()));
        let mut space = scarcest.unwrap_or_default();
        let lasting = SpaceUsage { used: space.used.saturating_sub(temporary), ..space };
        let awaits_compaction = self.bases().any(|base| base.runs() > RUNS_EXHAUSTED);
        let is_exhausted = awaits_compaction
            || lasting.is_exhausted()
            || previous.is_exhausted && space.is_exhausted();
        if awaits_compaction {
            space.level = SpaceLevel::Hard;
        }
        Ok(SpaceMeasurement {
            space,
            is_exhausted,
            awaits_compaction,
            is_compacting: temporary > 0,
        })
    }
}

/// The usage of the file system that contains `path`.
///
/// Tests share the developer's disk, and fill only a tmpfs. With the hook, any other file system
/// counts as at most half full.
pub fn disk_usage(path: &Path) -> io::Result<DiskSpaceUsage> {
    const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;
    let usage = files::usage(path)?;
    if cfg!(feature = "hooks")
        && std::env::var_os("TANDEM_SHARED_DISK").is_some()
        && rustix::fs::statfs(path)?.f_type != TMPFS_MAGIC
    {
        let free = usage.capacity - usage.used;
        let used = usage.used.min(free);
        return Ok(DiskSpaceUsage { used, capacity: used + free });
    }
    Ok(usage)
}

/// Measures for one worker as long as it runs.
pub async fn watch(driver: WorkerDriver, context: Arc<ServerContext>, worker: WorkerId) {
    let mut rules = context.access.subscribe();
    let workers = context.metrics.len();
    let mut known: Option<SpaceMeasurement> = None;
    let mut retry = CompactionRetry::default();
    let mut next = clock::now();
    let mut trigger = ReclaimTrigger::new(clock::now());
    loop {
        let has_caches = !rules.borrow_and_update().caches.is_empty();
        if !has_caches && !context.gauge.measures() {
            // The sender lives as long as this task.
            let _ = rules.changed().await;
            continue;
        }
        let _ = timeout(IDLE_INTERVAL, driver.until(|machine| !machine.is_idle())).await;
        sleep(next.since(clock::now()).into()).await;
        next = clock::now() + if has_caches { CACHE_INTERVAL } else { INTERVAL };
        let progress = driver.with(|machine, runtime| {
            context.gauge.hold(worker, runtime.engine.memory_bytes());
            let store = runtime.engine.durable().and_then(|it| StoreFootprint::of(it));
            *context.gauge.store(worker.0.into()) = store;
            let base = runtime.engine.durable().map(|engine| Arc::downgrade(&engine.base()));
            *context.gauge.base(worker.0.into()) = base;
            let files = LOG_FILES_AHEAD * context.log_file_bytes;
            let (backlog, idle_backlog) = match runtime.engine.durable() {
                Some(engine) if engine.frozen().is_some() => {
                    (engine.backlog() + files + CHECKPOINT_FILES * context.log_file_bytes, 0)
                }
                Some(engine) => (engine.backlog() + files, engine.backlog() + files),
                None => (0, 0),
            };
            let written = machine.space_claims().written;
            context.gauge.record(worker, WriteProgress { written, backlog, idle_backlog })
        });
        let previous = known.unwrap_or_default();
        let before = previous.space.level;
        // A hung disk must not block requests that are served from memory.
        let measuring = context.clone();
        let measure = move || measuring.gauge.measure(previous, progress.idle_backlog);
        let measured = tokio::task::spawn_blocking(measure).await;
        let measured = match measured {
            Ok(Ok(measured)) => measured,
            Ok(Err(error)) => {
                tracing::warn!("{error:#}");
                continue;
            }
            Err(_) => continue,
        };
        let SpaceMeasurement { space, is_exhausted, awaits_compaction, is_compacting } = measured;
        if has_caches {
            let bytes = context.gauge.excess(&space).unwrap_or(0);
            let excess = SpaceExcess { bytes, workers: workers as u64 };
            eviction::request(&driver, &context.access.current(), excess);
        }
        if !context.gauge.measures() {
            continue;
        }
        let log_bytes_max = CHECKPOINT_FILES * context.log_file_bytes + context.log_lag_bytes;
        let free = context.gauge.free_space(&space, progress.backlog, log_bytes_max);
        context.gauge.shared.on_measured(free, progress.written);
        // Even without an input, the worker gets its new budget.
        driver.inputs([]);
        driver.settle();
        let free_bytes = space.capacity.saturating_sub(space.used);
        let is_low_on_space = space.level >= SpaceLevel::High;
        if is_low_on_space || before >= SpaceLevel::High {
            let free_bytes = is_low_on_space.then_some(free_bytes);
            driver.with(|machine, runtime| runtime.set_low_on_space(machine, free_bytes));
        }
        if awaits_compaction && !previous.awaits_compaction && worker == WorkerId(0) {
            tracing::error!(
                "compactions do not fit on the disk, so overwrites are rejected too: add capacity, \
                 or delete keys until the rest fits in the free space"
            );
        }
        let awaits_space = is_low_on_space && context.gauge.has_unreclaimed_tables(worker);
        if is_compacting {
            // The result may end the need for a retry.
        } else if !awaits_compaction && !awaits_space {
            retry = CompactionRetry::default();
        } else if context.gauge.retries.take(&mut retry, clock::now(), free_bytes) {
            driver.with(|_, runtime| runtime.engine.retry_compaction());
        }
        reclaim_if_due(&driver, &mut trigger, &context, &space, has_caches);
        // Whole percents are shown, so smaller changes are not reported.
        let shown = |SpaceMeasurement { space, is_exhausted, .. }| {
            (space.level, space.of, space.capacity, space.per_mille() / 10, is_exhausted)
        };
        if known.replace(measured).map(shown) == Some(shown(measured)) {
            continue;
        }
        if worker == WorkerId(0) {
            log_level_change(before, &space);
        }
        context.metrics[usize::from(worker.0)].on_space(&space);
        driver.submit(WorkerInput::Space { space, is_exhausted });
    }
}

/// Frees the space of deleted data. Unless space is short, the second copy of the live data must
/// not make the server nearly full. On a server that is nearly full already, the engine also does
/// this after many deletes of any size.
fn reclaim_if_due(
    driver: &WorkerDriver,
    trigger: &mut ReclaimTrigger,
    context: &ServerContext,
    space: &SpaceUsage,
    has_caches: bool,
) {
    let thresholds = context.gauge.thresholds;
    let workers = context.metrics.len();
    driver.with(|machine, runtime| {
        let Some(store) = runtime.engine.durable().and_then(|it| StoreFootprint::of(it)) else {
            return;
        };
        // After a mass delete, all workers compact at the same time.
        let copies = store.live_bytes * workers as u64;
        let peak = thresholds.level(space.used + copies, space.capacity, space.level);
        let has_space = peak < SpaceLevel::High;
        trigger.on_space(has_space);
        // A cache is never quiet, so its garbage is compacted before the copy would no longer fit.
        let is_urgent = has_caches
            && trigger.has_garbage(store)
            && space.used + 2 * copies >= thresholds.eviction_bytes(space.capacity);
        // Otherwise garbage could keep a server just below `space_high` for good.
        let is_short = space.level == SpaceLevel::Soft && trigger.has_garbage(store);
        let fits = has_space || is_short && peak < SpaceLevel::Hard;
        let is_due = (trigger.observe(clock::now(), store) || is_urgent) && fits;
        let share = space.capacity / workers as u64;
        let has_restarted = trigger.is_restarted(store, share) && space.level >= SpaceLevel::High;
        let has_shrunk = trigger.has_shrunk(store, share) && space.level >= SpaceLevel::Soft;
        if is_due || has_restarted || has_shrunk {
            runtime.engine.reclaim(machine);
            trigger.on_started(store, has_space);
        }
    });
}

/// Logs a change of the level.
fn log_level_change(before: SpaceLevel, space: &SpaceUsage) {
    let percent = space.per_mille() / 10;
    let of = space.of;
    let capacity = space.capacity;
    match space.level {
        level if level == before => {}
        SpaceLevel::Ok => tracing::info!(percent, ?of, capacity, "space usage is back to normal"),
        SpaceLevel::Soft => tracing::warn!(percent, ?of, capacity, "space usage is high"),
        SpaceLevel::High => tracing::warn!(
            percent,
            ?of,
            capacity,
            "server is nearly full: not accepting new replicas"
        ),
        SpaceLevel::Hard => tracing::error!(
            percent,
            ?of,
            capacity,
            "server is full: writes that need more space are rejected until keys are deleted or \
             capacity is added"
        ),
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the fullest resource determines the level, and the usage of an in-memory engine is the
    //! sum over all workers.
    //! Method: gauges with small capacities, on this module's directory.

    use super::*;

    fn gauge(engine: Engine, capacity: Option<u64>) -> SpaceGauge {
        SpaceGauge {
            engine,
            thresholds: SpaceThresholds { soft: 99, high: 100, hard: 100 },
            disk_capacity: capacity.filter(|_| engine == Engine::Durable),
            memory_capacity: capacity.filter(|_| engine == Engine::Memory),
            state: Path::new(env!("CARGO_MANIFEST_DIR")).join("data").into(),
            memory: (0..2).map(|_| AtomicU64::new(0)).collect(),
            stores: (0..2).map(|_| Mutex::default()).collect(),
            bases: (0..2).map(|_| Mutex::default()).collect(),
            progress: Mutex::new(vec![WriteProgress::default(); 2]),
            retries: CompactionTurns::default(),
            shared: SharedSpace::default(),
        }
    }

    fn measure(gauge: &SpaceGauge, backlog: u64) -> SpaceUsage {
        gauge.measure(SpaceMeasurement::default(), backlog).expect("it can be measured").space
    }

    #[test]
    fn used_memory_is_the_sum_over_all_workers() {
        assert!(!gauge(Engine::Memory, None).measures());
        let gauge = gauge(Engine::Memory, Some(1_000));
        gauge.hold(WorkerId(0), 500);
        let space = measure(&gauge, 0);
        assert_eq!((space.level, space.used), (SpaceLevel::Ok, 500));
        let space = measure(&gauge, 500);
        assert_eq!((space.level, space.used), (SpaceLevel::Hard, 500), "a backlog counts");
        gauge.hold(WorkerId(1), 500);
        let space = measure(&gauge, 0);
        assert_eq!(
            (space.level, space.of, space.used),
            (SpaceLevel::Hard, Resource::Memory, 1_000)
        );
    }

    #[test]
    fn the_fuller_of_capacity_and_file_system_counts() {
        let all = measure(&gauge(Engine::Durable, None), 0);
        assert_eq!(all.of, Resource::Disk);
        assert!(all.used > 0 && all.used <= all.capacity, "{all:?}");
        let own = measure(&gauge(Engine::Durable, Some(1)), 0);
        assert_eq!(
            (own.level, own.capacity),
            (SpaceLevel::Hard, 1),
            "its files are more than a byte"
        );
        assert!(own.used < all.used, "{own:?} compared with {all:?}");
        let roomy = measure(&gauge(Engine::Durable, Some(64 << 20)), 0);
        assert_eq!(roomy.capacity, 64 << 20, "it is emptier, but is reached first");
    }
}
