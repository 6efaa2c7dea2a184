//! The writes of a running server to its state directory.
//!
//! They run in order on a thread of their own. The main thread therefore handles signals while the
//! disk hangs, and the server can hand over its key sets and exit.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::{Context as _, Result};
use tandem_os::clock;
use tandem_protocol::majority::VotersVersion;
use tandem_protocol::settings::VersionedSettings;
use tandem_protocol::types::{DiskGeneration, WorkerId};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;

use super::thread::WorkerCommand;
use super::{WorkerReport, WorkerReportSender, settings};
use crate::process::{KnownCluster, StateDir, StateDirError};

/// How long an exit waits for the queued writes. Each write is atomic, so abandoning one has the
/// effect of a crash.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) enum StateWrite {
    Cluster(KnownCluster),
    /// The next generation of the disk, for which this worker waits.
    Generation(WorkerId),
    Settings(Box<VersionedSettings>),
    Voters(VotersVersion),
    /// Rewrites the damaged files, and replies with their names.
    Repair(oneshot::Sender<Result<Vec<String>, StateDirError>>),
}

pub(super) enum StateWriter {
    /// Writes on the caller's thread, which keeps tests deterministic.
    #[cfg(any(test, feature = "hooks"))]
    Inline(StateFiles),
    Thread(WriterThread),
}

pub(super) struct WriterThread {
    /// `None` ends the thread.
    writes: mpsc::Sender<Option<StateWrite>>,
    /// Disconnects when the thread has released the directory.
    ended: mpsc::Receiver<()>,
}

pub(super) struct StateFiles {
    pub state: Arc<StateDir>,
    /// The generation of the server's disk.
    pub generation: DiskGeneration,
    /// Indexed by worker.
    pub commands: Vec<UnboundedSender<WorkerCommand>>,
    pub reports: WorkerReportSender,
}

impl StateWriter {
    pub fn spawn(mut files: StateFiles) -> Result<StateWriter> {
        let (writes, queue) = mpsc::channel();
        let (running, ended) = mpsc::channel();
        let run = move || {
            queue.iter().map_while(|write| write).for_each(|write| files.write(write));
            drop((files, running));
        };
        let builder = std::thread::Builder::new().name("state-writer".to_owned());
        builder.spawn(run).context("cannot start the thread that writes the state directory")?;
        Ok(StateWriter::Thread(WriterThread { writes, ended }))
    }

    pub fn submit(&mut self, write: StateWrite) {
        match self {
            #[cfg(any(test, feature = "hooks"))]
            StateWriter::Inline(files) => files.write(write),
            // The thread runs until this writer is dropped.
            StateWriter::Thread(thread) => drop(thread.writes.send(Some(write))),
        }
    }
}

impl Drop for WriterThread {
    fn drop(&mut self) {
        if self.writes.send(None).is_ok()
            && self.ended.recv_timeout(EXIT_TIMEOUT) == Err(mpsc::RecvTimeoutError::Timeout)
        {
            tracing::warn!("exiting although a write to the state directory has not finished");
        }
    }
}

impl StateFiles {
    fn write(&mut self, write: StateWrite) {
        match write {
            StateWrite::Cluster(known) => {
                if let Err(error) = self.state.store_cluster(known) {
                    // The main thread drops its receiver only when the process exits.
                    let _ = self.reports.send(WorkerReport::StateWriteFailed(error));
                }
            }
            StateWrite::Generation(worker) => self.advance_generation(worker),
            StateWrite::Settings(current) => settings::store(&self.state, &current),
            StateWrite::Voters(version) => {
                if let Err(error) = self.state.store_voters(version) {
                    tracing::warn!("cannot store the version of the metaservers' voters: {error}");
                }
            }
            // The receiver is gone if its worker has stopped.
            StateWrite::Repair(repaired) => drop(repaired.send(self.state.verify())),
        }
    }

    /// After a failure the server continues with the old generation, which makes a rollback of this
    /// disk harder to detect.
    fn advance_generation(&mut self, worker: WorkerId) {
        let next = DiskGeneration(self.generation.0 + 1);
        match self.state.store_age(next, clock::wall_clock().unix_timestamp()) {
            Ok(()) => self.generation = next,
            Err(error) => tracing::warn!(
                "cannot write to the state directory: {error}; the server continues, but a \
                 rollback of this directory may go undetected. Check its space and permissions"
            ),
        }
        self.announce_generation(worker, true);
        // Worker 0 reports the generation to the metaserver.
        if worker != WorkerId(0) {
            self.announce_generation(WorkerId(0), false);
        }
    }

    fn announce_generation(&self, worker: WorkerId, asked: bool) {
        if let Some(commands) = self.commands.get(usize::from(worker.0)) {
            let generation = self.generation;
            // If the worker has failed, it has already reported the error.
            let _ = commands.send(WorkerCommand::DiskGenerationSynced { generation, asked });
        }
    }
}
