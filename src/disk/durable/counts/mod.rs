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
//! the next count scans the key set.
//!
//! Jobs run in the order of their creation, and a checkpoint writes nothing before its seal has
//! run. A job therefore sees the older layers as they were at its creation, without a snapshot.

pub mod tally;

use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tandem_protocol::database::KeyCounts;
use tandem_protocol::types::{Key, KeySet};
use tandem_replication::effect::{ReadToken, WorkerInput};

use self::tally::{KeyList, MemtableTally};
use super::base::{BaseStore, BaseStoreError, ScanLimit, StoredCounts};
use super::io_probe::IoProbe;
use super::layers::LayeredStore;
use super::overlay::{KeySetChanges, Overlay};
use super::store::rows::KEY_MAX;

/// A seal stops counting once its lookups have read this much from the disk. Otherwise every
/// overwrite of cold data would cost a random read, and the disk would limit the rate of writes.
pub const SEAL_DISK_BYTES_MAX: u64 = 32 << 20;

/// A seal measures its disk reads after this many lookups.
const SEAL_STEP: usize = 256;

/// Small, because completing a checkpoint waits for a running read, and requests queue behind that.
const PAGE: ScanLimit = ScanLimit { rows: 1_024, bytes: 128 << 10 };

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

struct CounterState {
    sets: Vec<SetCounts>,
    /// The number of completed jobs.
    done: u64,
    answers: Vec<CountAnswer>,
}

#[derive(Clone, Copy, Default)]
struct SetCounts {
    /// The keys of the layers below the memtable, if they are known.
    older: Option<KeyCounts>,
    /// The negated number of those keys that the memtable is known to shadow.
    shadowed: KeyCounts,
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
        let state = Mutex::new(CounterState { sets, done: 0, answers: Vec::new() });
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
                CountAnswer { set, token, counts: sum([tally.live, tally.oversized]) }.into(),
            );
        }
        let unchecked = std::mem::take(&mut tally.unchecked);
        let tally = Box::new(MemtableTally { unchecked, ..*tally });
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
    pub fn seal(&mut self, layers: &mut LayeredStore, changes: Arc<Overlay>) -> CountTask {
        let tallies = layers.tallies.iter_mut().map(MemtableTally::take).collect();
        self.push(CountJob::Seal { changes, tallies });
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
    /// Runs the jobs, and returns the answers that no other task has returned. Blocks on disk I/O.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn answers(self) -> Result<Vec<CountAnswer>, BaseStoreError> {
        Ok(std::mem::take(&mut self.run()?.answers))
    }

    /// Runs the jobs, and returns the counts that the checkpoint stores.
    pub(super) fn sealed_counts(&self) -> Result<StoredCounts, BaseStoreError> {
        let state = self.run()?;
        let sets = (0..).map(KeySet).zip(state.sets.iter().map(|it| it.older));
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

impl SharedCounter {
    fn perform(&self, state: &mut CounterState, job: &CountJob) -> Result<(), BaseStoreError> {
        match *job {
            CountJob::Count { set, token, ref tally, ref frozen } => {
                let frozen = frozen.as_deref().map(|it| it.set(set));
                let layers = OlderLayers { base: &*self.base, set, frozen };
                let known = &mut state.sets[usize::from(set.0)];
                let older = known.older.map_or_else(|| layers.scan(), Ok)?;
                let shadowed = sum([known.shadowed, layers.shadowed(&tally.unchecked.sorted())?]);
                *known = SetCounts { older: Some(older), shadowed };
                let counts = sum([older, shadowed, tally.live, tally.oversized]);
                state.answers.push(CountAnswer { set, token, counts });
            }
            CountJob::Seal { ref changes, ref tallies } => {
                let limit = (self.probe.disk_bytes)() + SEAL_DISK_BYTES_MAX;
                let mut sealed = Vec::with_capacity(tallies.len());
                for (((set, changes), tally), known) in changes.sets().zip(tallies).zip(&state.sets)
                {
                    let older = match known.older {
                        _ if changes.cleared => Some(tally.live),
                        None => None,
                        Some(older) => self
                            .shadowed_within(set, &tally.unchecked, limit)?
                            .map(|shadowed| sum([older, known.shadowed, shadowed, tally.live])),
                    };
                    sealed.push(SetCounts { older, ..SetCounts::default() });
                }
                state.sets = sealed;
            }
        }
        Ok(())
    }

    /// As `OlderLayers::shadowed`, or `None` once `IoProbe::disk_bytes` exceeds `limit`.
    fn shadowed_within(
        &self,
        set: KeySet,
        keys: &KeyList,
        limit: u64,
    ) -> Result<Option<KeyCounts>, BaseStoreError> {
        let layers = OlderLayers { base: &*self.base, set, frozen: None };
        let mut shadowed = KeyCounts::default();
        for keys in keys.sorted().chunks(SEAL_STEP) {
            if (self.probe.disk_bytes)() > limit {
                return Ok(None);
            }
            match layers.shadowed(keys) {
                // A full disk has closed the store, and only the checkpoint reopens it.
                Err(BaseStoreError::Full(_)) => return Ok(None),
                found => shadowed += found?,
            }
        }
        Ok(Some(shadowed))
    }
}

/// The layers below the memtable, for one key set. Their content is the same before, during and
/// after the checkpoint of `frozen`.
struct OlderLayers<'a> {
    base: &'a dyn BaseStore,
    set: KeySet,
    frozen: Option<&'a KeySetChanges>,
}

impl OlderLayers<'_> {
    /// The negated counts of those of `keys` that exist.
    fn shadowed(&self, keys: &[&[u8]]) -> Result<KeyCounts, BaseStoreError> {
        let mut counts = KeyCounts::default();
        for key in keys {
            let exists = match self.frozen.and_then(|it| it.get(key)) {
                Some(version) => version.value.is_some(),
                None => !self.is_cleared() && self.base.get(self.set, key)?.is_some(),
            };
            if exists {
                counts.remove(key);
            }
        }
        Ok(counts)
    }

    /// Counts all keys.
    fn scan(&self) -> Result<KeyCounts, BaseStoreError> {
        let changed = self.frozen.into_iter().flat_map(KeySetChanges::iter);
        let live = changed.filter(|(key, it)| it.value.is_some() && key.len() <= KEY_MAX);
        let mut counts: KeyCounts = live.map(|it| it.0).collect();
        let mut next = (!self.is_cleared()).then_some(Bound::<Key>::Unbounded);
        while let Some(from) = next {
            let page = self.base.range(self.set, from.as_ref().map(|key| &key[..]), PAGE)?;
            let keys = page.records.iter().map(|it| &it.key[..]);
            let unchanged = keys.filter(|key| self.frozen.is_none_or(|it| it.get(key).is_none()));
            counts += unchanged.collect::<KeyCounts>();
            next = page.through.map(Bound::Excluded);
        }
        Ok(counts)
    }

    fn is_cleared(&self) -> bool {
        self.frozen.is_some_and(|it| it.cleared)
    }
}

fn sum<const N: usize>(terms: [KeyCounts; N]) -> KeyCounts {
    let mut total = KeyCounts::default();
    terms.into_iter().for_each(|term| total += term);
    total
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
