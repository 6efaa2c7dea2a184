//! The writes of a running server to its state directory.
//!
//! They run in order on a thread of their own. The main thread therefore handles signals while the
//! disk hangs, and the server can hand over its key sets and exit.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::{Context as _, Result};
use tandem_os::clock;
use tandem_protocol::majority::VotersVersion;
use tandem_protocol::row::FormatVersion;
use tandem_protocol::settings::VersionedSettings;
use tandem_protocol::types::{ClusterId, DiskGeneration, Epoch, WorkerId};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;

use super::thread::{ProcessIdentity, WorkerCommand};
use super::{WorkerReport, WorkerReportSender, settings};
use crate::process::{KnownCluster, StateDir, StateDirError, StoredIdentity};

/// How long an exit waits for the queued writes. Each write is atomic, so abandoning one has the
/// effect of a crash.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) enum StateWrite {
    /// The result of the registration. The other workers start when it is durable.
    Identity(Box<ProcessIdentity>),
    Epoch {
        cluster: ClusterId,
        highest: Epoch,
    },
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
            StateWrite::Identity(identity) => self.report(match self.store_identity(&identity) {
                Ok(()) => WorkerReport::IdentityStored(identity),
                Err(error) => WorkerReport::StateWriteFailed(error),
            }),
            StateWrite::Epoch { cluster, highest } => {
                if let Err(error) = self.store_cluster(cluster, highest) {
                    self.report(WorkerReport::StateWriteFailed(error));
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

    fn report(&self, report: WorkerReport) {
        // The main thread drops its receiver only when the process exits.
        let _ = self.reports.send(report);
    }

    fn store_identity(&self, identity: &ProcessIdentity) -> Result<(), StateDirError> {
        let member = identity.member;
        self.state.remember_format_1()?;
        self.store_cluster(identity.cluster, Epoch(0))?;
        let memory = identity.inheritance.oldest.unwrap_or(member.incarnation);
        self.state.store_identity(StoredIdentity { member, memory })
    }

    /// A server is admitted only at the latest format. Its line in the file makes the versions
    /// before 0.2.0 refuse the directory (rule 35).
    fn store_cluster(&self, cluster: ClusterId, highest_epoch: Epoch) -> Result<(), StateDirError> {
        let format = FormatVersion::LATEST;
        self.state.store_cluster(KnownCluster { cluster, highest_epoch, format })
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
