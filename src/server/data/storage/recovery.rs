//! The data that a worker finds at startup, before it knows whether it may recover from it.

use std::path::PathBuf;

use anyhow::Result;
use tandem_config as config;
use tandem_disk::durable::RecoveredEngine;
use tandem_protocol::message::StoredKeySetReport;
use tandem_protocol::types::{ServerId, WorkerId};
use tandem_replication::recovered_replica::{RecoveredReplica, WriteLoss};
use tandem_store::MemoryEngine;
use tokio::sync::mpsc as queue;

use super::super::context::ServerContext;
use super::super::inheritance::WorkerData;
use super::engine::WorkerStorage;
use super::opening;
use super::writer::{DiskEvent, DiskThreads};

/// The data that a worker starts with.
pub enum StartupData {
    /// An empty engine in memory.
    Empty(MemoryEngine),
    Found(Box<RecoveredEngine>),
}

/// An engine, its recovered replicas, and the events of its disk threads.
pub type StartedStorage =
    (WorkerStorage, Vec<RecoveredReplica>, Option<queue::UnboundedReceiver<DiskEvent>>);

impl StartupData {
    /// Opens the data of `worker` in the state directory.
    pub fn open(context: &ServerContext, worker: WorkerId) -> Result<StartupData> {
        match context.engine {
            config::Engine::Memory => Ok(StartupData::Empty(MemoryEngine::new(context.key_sets))),
            config::Engine::Durable => {
                let directory = directory(context, worker);
                let file_bytes = context.log_file_bytes;
                let found = opening::open(
                    &directory,
                    context.key_sets,
                    &context.limits,
                    file_bytes,
                    context.store_resources,
                )?;
                Ok(StartupData::Found(Box::new(found)))
            }
        }
    }

    /// The incarnation that wrote the data, and whether writes are missing.
    pub fn summary(&self) -> WorkerData {
        match self {
            StartupData::Empty(_) => WorkerData::default(),
            StartupData::Found(found) => WorkerData {
                identity: found.identity,
                has_lost_writes: found.log.write_loss() == Some(WriteLoss::Unreported),
            },
        }
    }

    /// The number of damaged files that were found, and repaired or set aside.
    pub fn damaged_files(&self) -> usize {
        let StartupData::Found(found) = self else { return 0 };
        found.log.damaged_files() + found.engine.base().repaired_at_open()
    }

    /// The key sets that this worker of `server` has stored.
    pub fn stored(&self, server: ServerId) -> Vec<StoredKeySetReport> {
        let StartupData::Found(found) = self else { return Vec::new() };
        // Here, other workers' key sets have no configuration.
        let replicas = found.recovered_replica.iter();
        let known = replicas.filter(|it| it.persistent_state.configuration.is_some());
        known.map(|it| it.stored_after(server, found.log.write_loss())).collect()
    }

    /// Durably records that this worker may lack acknowledged writes. Its data stays, as stale
    /// replicas.
    pub fn mark_write_loss(&mut self, context: &ServerContext, worker: WorkerId) -> Result<()> {
        let StartupData::Found(found) = self else { return Ok(()) };
        tracing::warn!("this worker may lack acknowledged writes; resyncing from other replicas");
        opening::mark_write_loss(&directory(context, worker), &mut found.log)
    }

    /// Starts the engine.
    pub fn start(self, context: &ServerContext, worker: WorkerId) -> Result<StartedStorage> {
        match self {
            StartupData::Empty(engine) => Ok((WorkerStorage::Memory(engine), Vec::new(), None)),
            StartupData::Found(found) => {
                let RecoveredEngine { mut engine, log, recovered_replica, identity } = *found;
                engine.set_lag_limit(context.log_lag_bytes);
                let (events, heard) = queue::unbounded_channel();
                let syncs = context.metrics[usize::from(worker.0)].syncs.clone();
                let hold = context.timing.hold().into();
                let disk = DiskThreads::start(log, engine.base(), events, hold, syncs)?;
                // A store that never had an incarnation has nothing to recover.
                let recovered_replica =
                    if identity.is_some() { recovered_replica } else { Vec::new() };
                Ok((WorkerStorage::Durable(Box::new(engine), disk), recovered_replica, Some(heard)))
            }
        }
    }
}

/// The directory with the data of `worker`.
pub fn directory(context: &ServerContext, worker: WorkerId) -> PathBuf {
    context.server.state.join(format!("worker-{}", worker.0))
}
