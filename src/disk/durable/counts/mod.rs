//! Exact key counts, at a cost that depends on the recent writes and not on the size of the data.
//!
//! A put is blind: the worker does not know whether it creates a key. So for each key set,
//!
//! ```text
//!   count = keys of the older layers + live keys of the memtable - keys that the memtable shadows
//! ```
//!
//! The worker tallies the second term (`tally`). For the third, another thread looks up each key of
//! the memtable once, at the next count or checkpoint. A checkpoint *seals* the memtable: the sum
//! becomes the first term, and is stored atomically with the records. If the first term is unknown,
//! the next count starts a scan of the key set. Until that ends, the first term and the results of
//! counts are relative to the number that the scan will find.
//!
//! Jobs run in the order of their creation, and a checkpoint writes nothing before its seal has
//! run. A job therefore sees the older layers as they were at its creation, without a snapshot.
//! A scan is not a job, because a checkpoint must not wait for work that grows with the data.

mod older;
pub mod tally;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use tandem_protocol::key_counts::KeyCounts;
use tandem_protocol::types::{Key, KeySet};
use tandem_replication::effect::{ReadToken, WorkerInput};

use self::older::{OlderLayers, ScanStep};
use self::tally::{KeyList, MemtableTally};
use super::base::{BaseStore, BaseStoreError, StoredCounts};
use super::io_probe::IoProbe;
use super::layers::LayeredStore;
use super::overlay::Overlay;

/// A seal stops counting once its lookups have read this much from the disk. Otherwise every
/// overwrite of cold data would cost a random read, and the disk would limit the rate of writes.
/// A key set that is being counted is exempt, because its next count would read far more.
pub const SEAL_DISK_BYTES_MAX: u64 = 32 << 20;

/// A seal measures its disk reads after this many lookups.
const SEAL_STEP: usize = 256;

/// The worker's handle, which creates the jobs.
pub struct KeyCounter {
    shared: Arc<SharedCounter>,
    /// The number of jobs created.
    jobs: u64,
    /// Whether a count has been queued since the last call of `next_task`.
    has_new_counts: bool,
}

struct SharedCounter {
    base: Arc<dyn BaseStore>,
    probe: IoProbe,
    /// Never held during I/O, because the worker takes it.
    queue: Mutex<VecDeque<CountJob>>,
    /// Held while jobs run.
    state: Mutex<CounterState>,
}

#[derive(Default)]
struct CounterState {
    sets: Vec<SetCounts>,
    scans: BTreeMap<KeySet, KeyScan>,
    /// The changes of the last seal. Once they are freed, the base store has them.
    sealed: Weak<Overlay>,
    /// The number of completed jobs.
    done: u64,
    answers: Vec<CountAnswer>,
}

#[derive(Clone, Default)]
struct SetCounts {
    /// The keys of the layers below the memtable, if they are known.
    older: Option<KeyCounts>,
    /// The negated number of those keys that the memtable is known to shadow.
    shadowed: KeyCounts,
    /// Whether there has been a count since the last seal.
    is_counted: bool,
}

/// Counts the keys that the older layers had at its start.
struct KeyScan {
    from: Bound<Key>,
    found: KeyCounts,
    /// The answers to which `found` has yet to be added.
    waiting: Vec<CountAnswer>,
}

enum CountJob {
    Count {
        set: KeySet,
        token: ReadToken,
        tally: Box<MemtableTally>,
        /// The changes of the checkpoint that was in progress.
        frozen: Option<Arc<Overlay>>,
    },
    Seal {
        changes: Arc<Overlay>,
        tallies: Vec<MemtableTally>,
        /// The key sets that have lost rows, so that their counts are unknown.
        miscounted: BTreeSet<KeySet>,
    },
}

/// The result of a `StoreRead::Count`.
pub struct CountAnswer {
    set: KeySet,
    token: ReadToken,
    counts: KeyCounts,
}

impl From<CountAnswer> for WorkerInput {
    fn from(CountAnswer { set, token, counts }: CountAnswer) -> WorkerInput {
        WorkerInput::CountDone { set, token, counts: Box::new(counts) }
    }
}

/// The jobs up to some point, which run outside the worker's thread.
pub struct CountTask {
    shared: Arc<SharedCounter>,
    through: u64,
}

impl KeyCounter {
    /// Starts from the counts of the last checkpoint, if it has any.
    pub fn new(
        base: Arc<dyn BaseStore>,
        key_sets: u16,
        stored: Option<StoredCounts>,
        probe: IoProbe,
    ) -> KeyCounter {
        let older = (stored.is_some() || base.count() == 0).then(KeyCounts::default);
        let mut sets = vec![SetCounts { older, ..SetCounts::default() }; usize::from(key_sets)];
        for (set, older) in stored.into_iter().flatten() {
            if let Some(counts) = sets.get_mut(usize::from(set.0)) {
                counts.older = older;
            }
        }
        let state = Mutex::new(CounterState { sets, ..CounterState::default() });
        let shared = Arc::new(SharedCounter { base, probe, queue: Mutex::default(), state });
        KeyCounter { shared, jobs: 0, has_new_counts: false }
    }

    /// Answers a count of the current state, or queues it for `next_task`.
    pub fn count(
        &mut self,
        layers: &mut LayeredStore,
        set: KeySet,
        token: ReadToken,
    ) -> Option<WorkerInput> {
        let tally = &mut layers.tallies[usize::from(set.0)];
        if layers.recent.set(set).cleared {
            return Some(
                CountAnswer { set, token, counts: sum([&tally.live, &tally.oversized]) }.into(),
            );
        }
        let unchecked = std::mem::take(&mut tally.unchecked);
        let tally = Box::new(MemtableTally { unchecked, ..tally.clone() });
        self.push(CountJob::Count { set, token, tally, frozen: layers.frozen.clone() });
        self.has_new_counts = true;
        None
    }

    /// The task that answers the queued counts, if there are new ones.
    pub fn next_task(&mut self) -> Option<CountTask> {
        std::mem::take(&mut self.has_new_counts).then(|| self.task())
    }

    /// Seals the memtable that was just frozen as `changes`. The checkpoint must call
    /// `CountTask::sealed_counts` before it writes.
    pub fn seal(
        &mut self,
        layers: &mut LayeredStore,
        changes: Arc<Overlay>,
        miscounted: BTreeSet<KeySet>,
    ) -> CountTask {
        let tallies = layers.tallies.iter_mut().map(MemtableTally::take).collect();
        self.push(CountJob::Seal { changes, tallies, miscounted });
        self.task()
    }

    fn push(&mut self, job: CountJob) {
        self.jobs += 1;
        lock(&self.shared.queue).push_back(job);
    }

    fn task(&self) -> CountTask {
        CountTask { shared: self.shared.clone(), through: self.jobs }
    }
}

impl CountTask {
    /// Runs the jobs and all scans, and returns the answers that no other task has returned. Blocks
    /// on disk I/O. Only one thread may call this at a time.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn answers(self) -> Result<Vec<CountAnswer>, BaseStoreError> {
        while self.scan_page()? {}
        Ok(std::mem::take(&mut lock(&self.shared.state).answers))
    }

    /// Runs the jobs, and one page of a scan. Returns false if there is no scan.
    pub(super) fn scan_page(&self) -> Result<bool, BaseStoreError> {
        let state = self.run()?;
        let Some((&set, scan)) = state.scans.first_key_value() else { return Ok(false) };
        let (from, sealed, done) = (scan.from.clone(), state.sealed.upgrade(), state.done);
        drop(state);
        let frozen = sealed.as_deref().map(|it| it.set(set));
        let step = OlderLayers { base: &*self.shared.base, set, frozen }.count_page(&from)?;
        let mut state = lock(&self.shared.state);
        // After a seal, the page may include changes that `frozen` lacks.
        if state.done == done {
            state.advance_scan(set, step);
        }
        Ok(true)
    }

    /// Runs the jobs, and returns the counts that the checkpoint stores.
    pub(super) fn sealed_counts(&self) -> Result<StoredCounts, BaseStoreError> {
        let state = self.run()?;
        let sets = (0..).map(KeySet).zip(&state.sets);
        let sets = sets
            .map(|(set, it)| (set, it.older.clone().filter(|_| !state.scans.contains_key(&set))));
        Ok(sets.filter(|it| it.1 != Some(KeyCounts::default())).collect())
    }

    /// A job that fails stays first in the queue and has no effect, so no later job can run.
    fn run(&self) -> Result<MutexGuard<'_, CounterState>, BaseStoreError> {
        let shared = &*self.shared;
        let mut state = lock(&shared.state);
        while state.done < self.through {
            let job = lock(&shared.queue).pop_front().expect("the job was queued");
            if let Err(error) = shared.perform(&mut state, &job) {
                lock(&shared.queue).push_front(job);
                return Err(error);
            }
            state.done += 1;
        }
        Ok(state)
    }
}

impl CounterState {
    fn advance_scan(&mut self, set: KeySet, step: ScanStep) {
        let mut scan = self.scans.remove(&set).expect("the key set is being scanned");
        scan.found += &step.counts;
        if let Some(from) = step.next {
            self.scans.insert(set, KeyScan { from, ..scan });
            return;
        }
        let older = &mut self.sets[usize::from(set.0)].older;
        older.iter_mut().for_each(|it| *it += &scan.found);
        scan.waiting.iter_mut().for_each(|it| it.counts += &scan.found);
        self.answers.append(&mut scan.waiting);
    }
}

impl SharedCounter {
    fn perform(&self, state: &mut CounterState, job: &CountJob) -> Result<(), BaseStoreError> {
        match *job {
            CountJob::Count { set, token, ref tally, ref frozen } => {
                let frozen = frozen.as_deref().map(|it| it.set(set));
                let layers = OlderLayers { base: &*self.base, set, frozen };
                let known = &mut state.sets[usize::from(set.0)];
                known.shadowed += &layers.shadowed(&tally.unchecked.sorted())?;
                if known.older.is_none() {
                    let (from, found) = (Bound::Unbounded, KeyCounts::default());
                    state.scans.insert(set, KeyScan { from, found, waiting: Vec::new() });
                }
                known.is_counted = true;
                let older = known.older.get_or_insert_default();
                let counts = sum([older, &known.shadowed, &tally.live, &tally.oversized]);
                let scan = state.scans.get_mut(&set);
                let answers = scan.map_or(&mut state.answers, |it| &mut it.waiting);
                answers.push(CountAnswer { set, token, counts });
            }
            CountJob::Seal { ref changes, ref tallies, ref miscounted } => {
                for set in miscounted {
                    state.sets[usize::from(set.0)].older = None;
                    // The engine discards these answers.
                    let scan = state.scans.remove(set);
                    state.answers.extend(scan.into_iter().flat_map(|scan| scan.waiting));
                }
                let limit = (self.probe.disk_bytes)() + SEAL_DISK_BYTES_MAX;
                let (mut sealed, mut steps) = (Vec::with_capacity(tallies.len()), Vec::new());
                for (((set, changes), tally), known) in changes.sets().zip(tallies).zip(&state.sets)
                {
                    let layers = OlderLayers { base: &*self.base, set, frozen: None };
                    let scan = state.scans.get(&set);
                    if let Some(scan) = scan {
                        steps.push((set, layers.compensate(&scan.from, changes)?));
                    }
                    let older = match &known.older {
                        _ if changes.cleared => Some(tally.live.clone()),
                        None => None,
                        Some(older) => {
                            let shadowed = if scan.is_some() {
                                Some(layers.shadowed(&tally.unchecked.sorted())?)
                            } else {
                                let limit = if known.is_counted { u64::MAX } else { limit };
                                self.shadowed_within(&layers, &tally.unchecked, limit)?
                            };
                            shadowed.map(|it| sum([older, &known.shadowed, &it, &tally.live]))
                        }
                    };
                    sealed.push(SetCounts { older, ..SetCounts::default() });
                }
                steps.into_iter().for_each(|(set, step)| state.advance_scan(set, step));
                (state.sets, state.sealed) = (sealed, Arc::downgrade(changes));
            }
        }
        Ok(())
    }

    /// As `OlderLayers::shadowed`, or `None` once `IoProbe::disk_bytes` exceeds `limit`.
    fn shadowed_within(
        &self,
        layers: &OlderLayers<'_>,
        keys: &KeyList,
        limit: u64,
    ) -> Result<Option<KeyCounts>, BaseStoreError> {
        let mut shadowed = KeyCounts::default();
        let keys = keys.sorted();
        // Resyncs and sorted imports write into gaps. One seek then replaces all lookups, which
        // took a tenth of an import's CPU time. After an error, the lookups decide.
        if keys.len() > SEAL_STEP && matches!(layers.is_gap(&keys), Ok(true)) {
            return Ok(Some(shadowed));
        }
        for keys in keys.chunks(SEAL_STEP) {
            if (self.probe.disk_bytes)() > limit {
                return Ok(None);
            }
            match layers.shadowed(keys) {
                // A full disk has closed the store, and only the checkpoint reopens it.
                Err(BaseStoreError::Full(_)) => return Ok(None),
                found => shadowed += &found?,
            }
        }
        Ok(Some(shadowed))
    }
}

fn sum<const N: usize>(terms: [&KeyCounts; N]) -> KeyCounts {
    let mut total = KeyCounts::default();
    terms.into_iter().for_each(|term| total += term);
    total
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
