//! A worker's storage engine: in memory, where every effect completes immediately, or durable.

use std::collections::VecDeque;

use anyhow::Result;
use tandem_disk::durable::DurableEngine;
use tandem_disk::durable::base::MajorCompaction;
use tandem_protocol::row::StoredValue;
use tandem_protocol::space::DataSize;
use tandem_protocol::types::{Incarnation, KeySet};
use tandem_replication::effect::{PageLimits, StoreEffect, StoreRead, WorkerInput};
use tandem_replication::worker::Worker;
use tandem_store::{MemoryEngine, RangeReadPage};

use super::usage::CountedBytes;
use super::writer::{DiskEvent, DiskThreads};
use crate::data::executors::unpin_worker;

/// A larger snapshot of the in-memory engine is freed outside the worker's thread.
const INLINE_FREE_BYTES_MAX: u64 = 4 << 20;

/// The storage engine of one worker.
pub enum WorkerStorage {
    Memory(MemoryEngine),
    Durable(Box<DurableEngine>, DiskThreads),
}

impl WorkerStorage {
    /// Performs an effect, and appends any immediate completion to `inputs`.
    ///
    /// # Errors
    /// The disk cannot be read. The worker must not reply to anything after that.
    pub fn perform(
        &mut self,
        effect: StoreEffect,
        inputs: &mut VecDeque<WorkerInput>,
    ) -> Result<()> {
        match (self, effect) {
            (WorkerStorage::Memory(engine), StoreEffect::ReleaseSnapshot { set }) => {
                let snapshot = engine.release_snapshot(set);
                if let Some(large) = snapshot.filter(|it| it.bytes() > INLINE_FREE_BYTES_MAX) {
                    unpin_worker();
                    // If no thread can be started, the snapshot is freed here.
                    let thread = std::thread::Builder::new().name("snapshot".to_owned());
                    let _ = thread.spawn(move || drop(large));
                }
            }
            (WorkerStorage::Memory(engine), effect) => inputs.extend(engine.perform(effect)),
            (
                WorkerStorage::Durable(engine, disk),
                effect @ StoreEffect::ReleaseSnapshot { .. },
            ) => {
                engine.perform(effect)?;
                disk.on_snapshot_released();
            }
            (WorkerStorage::Durable(engine, _), effect) => engine.perform(effect)?,
        }
        Ok(())
    }

    /// Starts a read, and appends any immediate completion to `inputs`.
    ///
    /// # Errors
    /// As for `perform`.
    pub fn read(&mut self, read: StoreRead, inputs: &mut VecDeque<WorkerInput>) -> Result<()> {
        match self {
            WorkerStorage::Memory(engine) => inputs.push_back(engine.read(read)),
            WorkerStorage::Durable(engine, disk) => {
                let done = engine.read(read)?;
                inputs.extend(engine.new_damage());
                match done {
                    Some(done) => inputs.push_back(done),
                    None => disk.start_reads(engine)?,
                }
            }
        }
        Ok(())
    }

    /// The bytes of a key and its value; 0 if it is absent. This waits for the disk.
    ///
    /// # Errors
    /// As `perform`.
    pub fn bytes_of(&self, set: KeySet, key: &[u8]) -> Result<CountedBytes> {
        let found = match self {
            WorkerStorage::Memory(engine) => engine.get(set, key),
            WorkerStorage::Durable(engine, _) => engine.layers().get(set, key)?,
        };
        let count = |it: StoredValue| CountedBytes::of(key, it.kind, &it.value, it.expiration);
        Ok(found.map(count).unwrap_or_default())
    }

    /// A page of the records with a prefix. This waits for the disk.
    ///
    /// # Errors
    /// As `perform`.
    pub fn page(
        &self,
        set: KeySet,
        prefix: &[u8],
        after: Option<&[u8]>,
        size: PageLimits,
    ) -> Result<RangeReadPage> {
        Ok(match self {
            WorkerStorage::Memory(engine) => engine.range(set, prefix, after, size),
            WorkerStorage::Durable(engine, _) => engine.layers().range(set, prefix, after, size)?,
        })
    }

    /// Loads the records of these keys into the CPU cache.
    pub fn prefetch(&self, keys: &[(KeySet, &[u8])]) {
        match self {
            WorkerStorage::Memory(engine) => engine.prefetch_keys(keys),
            WorkerStorage::Durable(..) => {}
        }
    }

    /// The size of an in-memory engine, or 0 for a durable one.
    pub fn memory_bytes(&self) -> u64 {
        match self {
            WorkerStorage::Memory(engine) => engine.stats().footprint() + engine.snapshot_bytes(),
            WorkerStorage::Durable(..) => 0,
        }
    }

    /// The size of `set`, or `None` while a durable engine recounts it after a restart.
    pub fn size(&self, set: KeySet) -> Option<DataSize> {
        match self {
            WorkerStorage::Memory(engine) => Some(engine.set_stats(set)),
            WorkerStorage::Durable(engine, _) => engine.layers().size(set),
        }
    }

    pub fn durable(&mut self) -> Option<&mut DurableEngine> {
        match self {
            WorkerStorage::Memory(_) => None,
            WorkerStorage::Durable(engine, _) => Some(engine),
        }
    }

    /// Attributes all later writes to `incarnation`.
    pub fn set_incarnation(&mut self, incarnation: Incarnation) {
        match self {
            WorkerStorage::Memory(_) => {}
            WorkerStorage::Durable(engine, _) => engine.set_incarnation(incarnation),
        }
    }

    /// Notifies the engine of the free space if the disk is nearly full.
    pub fn set_low_on_space(&mut self, free_bytes: Option<u64>) {
        match self {
            WorkerStorage::Memory(_) => {}
            WorkerStorage::Durable(engine, _) => engine.set_low_on_space(free_bytes),
        }
    }

    /// Starts a checkpoint if one is due, the log has a file for it, and the replicas have taken
    /// over the recovered state.
    pub fn checkpoint_if_due(&mut self, machine: &Worker) {
        let WorkerStorage::Durable(engine, disk) = self else { return };
        if !engine.wants_checkpoint() {
            return;
        }
        if !disk.can_checkpoint() {
            disk.free_log_space(engine.log_from());
        } else if let Some(replicas) = machine.snapshot_replicas() {
            let (batch, checkpoint) = engine.begin_checkpoint(replicas);
            disk.checkpoint(batch, checkpoint);
        }
    }

    /// Frees the space of deleted records, as soon as a checkpoint can start.
    pub fn reclaim(&mut self, machine: &Worker) {
        if let WorkerStorage::Durable(engine, _) = self {
            engine.request_reclaim();
        }
        self.checkpoint_if_due(machine);
    }

    /// Starts the compactions that have not fitted on the disk.
    pub fn retry_compaction(&mut self) {
        if let WorkerStorage::Durable(engine, disk) = self {
            disk.compact(MajorCompaction { live_bytes: engine.live_bytes() });
        }
    }

    /// Whether writes are waiting to be submitted.
    pub fn is_due(&self) -> bool {
        match self {
            WorkerStorage::Memory(_) => false,
            WorkerStorage::Durable(engine, _) => engine.is_due(),
        }
    }

    /// Submits the waiting writes to the disk threads.
    pub fn settle(&mut self) {
        if let WorkerStorage::Durable(engine, disk) = self
            && let Some(batch) = engine.next_batch()
        {
            disk.write(batch, engine.strain());
        }
    }

    /// Handles an event from the disk threads, and returns the completions.
    ///
    /// # Errors
    /// The disk failed.
    pub fn on_disk_event(
        &mut self,
        event: DiskEvent,
        machine: &Worker,
    ) -> Result<Vec<WorkerInput>> {
        let WorkerStorage::Durable(engine, disk) = self else { return Ok(Vec::new()) };
        let mut done = match event {
            DiskEvent::Synced(number) => engine.synced(number).collect(),
            DiskEvent::Checkpointed(log_from) => {
                let written = engine.frozen();
                disk.on_checkpointed(engine.end_checkpoint(log_from), written);
                Vec::new()
            }
            DiskEvent::OutOfSpace => {
                disk.free_log_space(engine.log_from());
                Vec::new()
            }
            DiskEvent::Found(rows) => {
                let done = engine.on_disk_read(rows)?;
                disk.start_reads(engine)?;
                done
            }
            DiskEvent::Counted(answers) => engine.on_counted(answers),
            DiskEvent::Salvaged => Vec::new(),
            DiskEvent::Failed(error) => return Err(error),
        };
        done.splice(0..0, self.new_damage(machine));
        if let Some(capacity) = self.changed_resync_capacity() {
            done.insert(0, capacity);
        }
        Ok(done)
    }

    /// As `DurableEngine::new_damage`, once the worker has replicas. Also starts a checkpoint if
    /// one is due.
    pub fn new_damage(&mut self, machine: &Worker) -> Vec<WorkerInput> {
        let engine = self.durable().filter(|_| machine.member().is_some());
        let damage = engine.map(DurableEngine::new_damage).unwrap_or_default();
        self.checkpoint_if_due(machine);
        damage
    }

    /// As `DurableEngine::changed_resync_capacity`. The in-memory engine has no limit.
    pub fn changed_resync_capacity(&mut self) -> Option<WorkerInput> {
        self.durable()?.changed_resync_capacity().map(WorkerInput::ResyncCapacity)
    }
}

#[cfg(test)]
mod tests;
