//! Decides when a worker compacts its store to free the space of deleted data.
//!
//! Leveled compaction runs only as checkpoints add tables, so it stops with the writes. The trigger
//! here is space amplification: the size of the store divided by the size of its live data. A major
//! compaction therefore writes no more than it frees. The trigger needs no state on disk, so it
//! also finds data that was deleted before a restart.
//!
//! A major compaction cannot be interrupted, and level 0 is not compacted while it runs. It waits
//! for a quiet period that grows with the store.
//!
//! Tombstones take little space, but every scan has to skip them, and a queue is never quiet. So
//! their number is a second trigger, which does not wait. Neither does the third, for a server that
//! is short of space: its live data has shrunk by a part of the disk.

use tandem_disk::durable::{DurableEngine, RUNS_MAX, RUNS_MAX_WHEN_FULL};
use tandem_protocol::time::{Span, Time};

/// A compaction is due at this multiple of the space amplification that it can achieve.
const AMPLIFICATION_FACTOR: f64 = 2.0;

/// The same if space is short.
const URGENT_FACTOR: f64 = 1.5;

/// A worker is quiet below this write rate, at which level 0 takes more than an hour to fill.
const QUIET_BYTES_PER_SECOND: u64 = 256 << 10;

/// The shortest interval over which the write rate is measured.
const RATE_INTERVAL: Span = Span::from_millis(1_000);

/// The quiet period: a minimum, and about the time to read the store.
const QUIET_MIN: Span = Span::from_millis(5_000);
const QUIET_BYTES_PER_MS: u64 = 100_000;
const QUIET_MAX: Span = Span::from_millis(600_000);

/// A scan skips this many tombstones in about 10 ms.
const TOMBSTONES_MIN: u64 = 32 << 10;

/// A compaction for tombstones rewrites at most this much for each, about the cost of its delete.
const BYTES_PER_TOMBSTONE: u64 = 512;

/// If space is short, it is reclaimed once this fraction of a worker's share has been deleted.
/// Each request may read the whole store.
const SHRINK_DIVISOR: u64 = 16;

/// Each request adds a run to level 0. If no compaction fits, the last runs are left to the engine.
const RUNS_FOR_REQUESTS: usize = RUNS_MAX_WHEN_FULL - 4;

/// A measurement of a durable engine.
#[derive(Clone, Copy)]
pub struct StoreFootprint {
    pub stored_bytes: u64,
    /// The estimated size of the store after a major compaction.
    pub live_bytes: u64,
    /// As `DurableEngine::backlog`.
    backlog: u64,
    tombstones: u64,
    /// The number of runs in level 0.
    runs: usize,
}

impl StoreFootprint {
    /// `None` until all key sets have been recounted after a restart.
    pub fn of(engine: &DurableEngine) -> Option<StoreFootprint> {
        let (stored_bytes, backlog) = (engine.base().bytes(), engine.backlog());
        let (tombstones, runs) = (engine.base().tombstones(), engine.base().runs());
        let live_bytes = engine.live_bytes()?;
        Some(StoreFootprint { stored_bytes, live_bytes, backlog, tombstones, runs })
    }

    fn amplification(self) -> f64 {
        self.stored_bytes as f64 / self.live_bytes as f64
    }
}

/// The state of the trigger for one worker.
pub struct ReclaimTrigger {
    /// The start of the current interval, and the backlog at that time.
    measured_at: Time,
    backlog: u64,
    quiet_since: Time,
    /// The lowest amplification since the last compaction started, and at least 1. A compaction
    /// that is still running, or that could not free the space, is therefore not repeated.
    achievable: f64,
    /// Likewise the lowest number of tombstones.
    tombstones_left: u64,
    /// The last compaction had so little space that the store may have freed only a part.
    lacked_space: bool,
    /// The most live data since the last compaction started. It starts at the size of the store,
    /// which includes the data that was deleted before a restart.
    live_bytes_peak: Option<u64>,
}

impl ReclaimTrigger {
    pub fn new(now: Time) -> ReclaimTrigger {
        ReclaimTrigger {
            measured_at: now,
            backlog: 0,
            quiet_since: now,
            achievable: 1.0,
            tombstones_left: 0,
            lacked_space: false,
            live_bytes_peak: None,
        }
    }

    /// Records a measurement, and returns whether a major compaction is due.
    pub fn observe(&mut self, now: Time, store: StoreFootprint) -> bool {
        let interval = now.since(self.measured_at);
        if interval < RATE_INTERVAL {
            return false;
        }
        // A checkpoint resets the backlog.
        let written = store.backlog.abs_diff(self.backlog);
        if written > QUIET_BYTES_PER_SECOND * interval.as_millis() / 1_000 {
            self.quiet_since = now;
        }
        (self.measured_at, self.backlog) = (now, store.backlog);
        self.achievable = self.achievable.min(store.amplification()).max(1.0);
        let quiet = QUIET_MIN + Span::from_millis(store.stored_bytes / QUIET_BYTES_PER_MS);
        self.tombstones_left = self.tombstones_left.min(store.tombstones);
        let tombstones_max = (store.stored_bytes / BYTES_PER_TOMBSTONE).max(TOMBSTONES_MIN);
        store.tombstones - self.tombstones_left >= tombstones_max
            || now.since(self.quiet_since) >= quiet.min(QUIET_MAX)
                && store.amplification() >= AMPLIFICATION_FACTOR * self.achievable
    }

    /// Whether a compaction is worthwhile if space is short.
    pub fn has_garbage(&mut self, store: StoreFootprint) -> bool {
        self.achievable = self.achievable.min(store.amplification()).max(1.0);
        store.amplification() >= URGENT_FACTOR * self.achievable
    }

    /// Whether this is the first measurement of a store whose size matters. The estimates cannot
    /// show what was deleted just before the restart.
    pub fn is_restarted(&self, store: StoreFootprint, share_bytes: u64) -> bool {
        let is_large = store.stored_bytes > share_bytes / SHRINK_DIVISOR;
        self.live_bytes_peak.is_none() && is_large && store.runs <= RUNS_MAX
    }

    /// Records a measurement, and returns whether enough has been deleted to be reclaimed if space
    /// is short. `share_bytes` is the capacity of the server divided by its workers.
    pub fn has_shrunk(&mut self, store: StoreFootprint, share_bytes: u64) -> bool {
        let peak = self.live_bytes_peak.unwrap_or(store.stored_bytes).max(store.live_bytes);
        self.live_bytes_peak = Some(peak);
        store.runs < RUNS_FOR_REQUESTS && peak - store.live_bytes > share_bytes / SHRINK_DIVISOR
    }

    /// Records whether a compaction would make the server nearly full. One that has started in
    /// that state is repeated afterwards, if it has freed nothing.
    pub fn on_space(&mut self, has_space: bool) {
        if has_space && std::mem::take(&mut self.lacked_space) {
            self.achievable = 1.0;
        }
    }

    pub fn on_started(&mut self, store: StoreFootprint, has_space: bool) {
        self.lacked_space = !has_space;
        self.achievable = store.amplification();
        self.tombstones_left = store.tombstones;
        self.live_bytes_peak = Some(store.live_bytes);
    }
}

#[cfg(test)]
mod tests {
    //! Goal: only a quiet store that is mostly garbage, or one with many tombstones, is compacted.
    //! A compaction that frees nothing is not repeated.
    //! Method: one measurement per second of a manually advanced clock.

    use super::*;

    const MB: u64 = 1_000_000;

    struct ObservedStore {
        trigger: ReclaimTrigger,
        now: Time,
        backlog: u64,
        tombstones: u64,
        has_space: bool,
    }

    impl ObservedStore {
        fn new() -> ObservedStore {
            ObservedStore {
                trigger: ReclaimTrigger::new(Time(0)),
                now: Time(0),
                backlog: 0,
                tombstones: 0,
                has_space: true,
            }
        }

        /// The seconds until a compaction starts, if that happens within an hour.
        fn run(&mut self, stored_mb: u64, live_mb: u64, bytes_per_second: u64) -> Option<u64> {
            (1..=3_600).find(|_| {
                self.now += RATE_INTERVAL;
                self.backlog = (self.backlog + bytes_per_second) % (64 * MB);
                let (stored_bytes, live_bytes) = (stored_mb * MB, live_mb * MB);
                let store = StoreFootprint {
                    stored_bytes,
                    live_bytes,
                    backlog: self.backlog,
                    tombstones: self.tombstones,
                    runs: 0,
                };
                self.trigger.on_space(self.has_space);
                let is_due = self.trigger.observe(self.now, store);
                if is_due {
                    self.trigger.on_started(store, self.has_space);
                }
                is_due
            })
        }
    }

    #[test]
    fn a_compaction_needs_garbage_and_a_quiet_period() {
        assert_eq!(ObservedStore::new().run(200, 5, 0), Some(7));
        assert_eq!(ObservedStore::new().run(200, 5, 1_000), Some(7));
        assert_eq!(ObservedStore::new().run(500_000, 5, 0), Some(600));
        assert_eq!(ObservedStore::new().run(200, 5, MB), None);
        assert_eq!(ObservedStore::new().run(200, 101, 0), None);
    }

    #[test]
    fn tombstones_are_compacted_under_load_in_proportion_to_the_store() {
        let mut store = ObservedStore { tombstones: 100_000, ..ObservedStore::new() };
        assert_eq!(store.run(10_000, 10_000, MB), None);
        assert_eq!(store.run(20, 20, MB), Some(1));
        assert_eq!(store.run(20, 20, MB), None, "it is running");
    }

    #[test]
    fn a_compaction_that_lacked_space_is_repeated_once_there_is_space() {
        let mut store = ObservedStore::new();
        for has_space in [false, true] {
            store.has_space = has_space;
            assert!(store.run(900, 100, 0).is_some());
            assert_eq!(store.run(900, 100, 0), None);
        }
    }

    #[test]
    fn each_part_of_the_disk_that_is_deleted_is_reclaimed_once() {
        let requests = |runs, live_mb: &[u64]| {
            let mut trigger = ReclaimTrigger::new(Time(0));
            let is_requested = |live_mb: &u64| {
                let (stored_bytes, live_bytes) = (600 * MB, live_mb * MB);
                let store =
                    StoreFootprint { stored_bytes, live_bytes, backlog: 0, tombstones: 0, runs };
                let has_shrunk = trigger.has_shrunk(store, 640 * MB);
                has_shrunk.then(|| trigger.on_started(store, false)).is_some()
            };
            Vec::from_iter(live_mb.iter().copied().filter(is_requested))
        };
        assert_eq!(requests(0, &[600, 570, 559, 550, 620, 579, 500]), [559, 579, 500]);
        assert_eq!(requests(0, &[300, 300]), [300], "deleted before a restart");
        assert_eq!(requests(RUNS_FOR_REQUESTS, &[600, 100]), [0; 0]);
    }

    #[test]
    fn a_restart_counts_once_and_only_while_level_0_has_space() {
        let mut trigger = ReclaimTrigger::new(Time(0));
        let bytes = 600 * MB;
        let store = StoreFootprint {
            stored_bytes: bytes,
            live_bytes: bytes,
            backlog: 0,
            tombstones: 0,
            runs: 1,
        };
        assert!(!trigger.is_restarted(StoreFootprint { runs: RUNS_MAX + 1, ..store }, bytes));
        assert!(!trigger.is_restarted(store, 100 * bytes), "other files fill the disk");
        assert!(trigger.is_restarted(store, bytes));
        assert!(!trigger.has_shrunk(store, bytes));
        assert!(!trigger.is_restarted(store, bytes));
    }

    #[test]
    fn a_compaction_is_repeated_only_for_new_garbage() {
        let mut store = ObservedStore::new();
        assert!(store.run(900, 100, 0).is_some());
        assert_eq!(store.run(900, 100, 0), None, "it is running, or has freed nothing");
        assert_eq!(store.run(100, 100, 0), None);
        assert!(store.run(100, 50, 0).is_some());
    }
}
