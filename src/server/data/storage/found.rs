//! What a worker finds on its disk, before it knows whether it may recover from it.

use std::path::PathBuf;

use anyhow::Result;
use tandem_config as config;
use tandem_disk::durable::RecoveredEngine;
use tandem_protocol::message::StoredSet;
use tandem_protocol::types::{Incarnation, WorkerId};
use tandem_replication::recovered_replica::RecoveredReplica;
use tandem_store::MemoryEngine;
use tokio::sync::mpsc as queue;

use super::super::plan::Plan;
use super::engine::WorkerStorage;
use super::opening;
use super::writer::{Disk, Told};

/// The data that a worker starts with.
pub enum Memory {
    /// An empty engine in memory.
    Empty(MemoryEngine),
    Found(Box<RecoveredEngine>),
}

/// An engine, what it recovered of each key set, and the outcomes of its disk's work.
pub type Started = (WorkerStorage, Vec<RecoveredReplica>, Option<queue::UnboundedReceiver<Told>>);

impl Memory {
    /// Opens what worker `worker` keeps in the state directory.
    pub fn open(plan: &Plan, worker: WorkerId) -> Result<Memory> {
        match plan.engine {
            config::Engine::Memory => Ok(Memory::Empty(MemoryEngine::new(plan.key_sets))),
            config::Engine::Durable => {
                let (folder, file_bytes) = (folder(plan, worker), plan.log_file_bytes);
                let files = plan.store_files;
                let found = opening::open(&folder, plan.key_sets, &plan.limits, file_bytes, files)?;
                Ok(Memory::Found(Box::new(found)))
            }
        }
    }

    /// The incarnation whose memory it is.
    pub fn identity(&self) -> Option<Incarnation> {
        match self {
            Memory::Empty(_) => None,
            Memory::Found(found) => found.identity,
        }
    }

    /// What it holds of each of this worker's key sets.
    pub fn stored(&self) -> Vec<StoredSet> {
        let recovered_replica = match self {
            Memory::Empty(_) => &[][..],
            Memory::Found(found) => &found.recovered_replica,
        };
        // Here, other workers' key sets have no configuration.
        let known =
            recovered_replica.iter().filter(|it| it.persistent_state.configuration.is_some());
        known.map(RecoveredReplica::stored).collect()
    }

    /// Puts the data of earlier incarnations aside, because the process does not recover from it.
    pub fn without_past(self, plan: &Plan, worker: WorkerId) -> Result<Memory> {
        if self.identity().is_none() {
            return Ok(self);
        }
        tracing::warn!("this worker's stored data is unusable; resyncing from other replicas");
        drop(self);
        opening::discard(&folder(plan, worker))?;
        Memory::open(plan, worker)
    }

    /// Starts the engine.
    pub fn start(self, plan: &Plan) -> Result<Started> {
        match self {
            Memory::Empty(engine) => Ok((WorkerStorage::Memory(engine), Vec::new(), None)),
            Memory::Found(found) => {
                let RecoveredEngine { mut engine, log, recovered_replica, identity } = *found;
                engine.allow_lag(plan.log_lag_bytes);
                let (told, heard) = queue::unbounded_channel();
                let syncs = plan.figures[0].syncs();
                let hold = plan.timing.hold().into();
                let disk = Disk::start(log, engine.base(), told, hold, syncs)?;
                // A store that never had an incarnation has nothing to recover.
                let recovered_replica =
                    if identity.is_some() { recovered_replica } else { Vec::new() };
                Ok((WorkerStorage::Durable(Box::new(engine), disk), recovered_replica, Some(heard)))
            }
        }
    }
}

/// The folder with the data of worker `worker`.
pub fn folder(plan: &Plan, worker: WorkerId) -> PathBuf {
    plan.server.state.join(format!("worker-{}", worker.0))
}
