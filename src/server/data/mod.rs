//! `--role server`: one thread for each worker, with its own port, state machine and engine.
//!
//! ```text
//!   main thread: registration, signals, exit
//!   state-writer: the small files of the state directory
//!   worker 0 ... worker n: runtime, endpoint, DriverHandle<Worker, WorkerRuntime>
//! ```
//!
//! Worker 0 registers the process. The other workers start with the metaserver's reply. The process
//! exits once every worker has stopped, or immediately if the metaserver refuses it.

mod access;
mod activity;
mod batch;
mod client_usage;
mod closed_primaries;
mod codec;
mod context;
mod eviction;
mod executors;
mod failovers;
mod files;
mod in_flight;
mod inheritance;
mod links;
mod load;
mod metrics;
mod nonces;
mod quotas;
mod redundancy;
mod request_observer;
mod runtime;
mod scrub;
mod settings;
mod sizes;
mod slow_log;
pub(crate) mod space;
mod space_budget;
mod state_writer;
pub mod storage;
mod thread;
mod transaction_stats;
mod warmup;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use tandem_config::ClusterConfig;
use tandem_net as net;
use tandem_protocol::majority::VotersVersion;
use tandem_protocol::message::{RegistrationRefusal, StoredKeySetReport};
use tandem_protocol::placement;
use tandem_protocol::row::FormatVersion;
use tandem_protocol::settings::VersionedSettings;
use tandem_protocol::ttl_clock::TtlClock;
use tandem_protocol::types::{
    ClusterId, DiskGeneration, Epoch, KeySet, Member, ServerId, WorkerId,
};
use tandem_protocol::view::View;
use tokio::sync::mpsc;

use self::context::ServerContext;
pub(crate) use self::context::check_restart;
use self::inheritance::{Inheritance, WorkerData};
use self::redundancy::RedundancyMonitor;
pub use self::runtime::ANSWERS_BYTES_MAX;
use self::state_writer::{StateFiles, StateWrite, StateWriter};
use crate::older_cluster::older_cluster_message;
use crate::process::notify::Watchdog;
use crate::process::{self, StateDir, StateDirError, inherited, notify, open_files};
use crate::{finish_logs, process_config};

/// The channel from the workers to the main thread.
pub(super) type WorkerReportSender = mpsc::UnboundedSender<WorkerReport>;

/// A message to the main thread.
pub(super) enum WorkerReport {
    /// The worker has opened its data.
    Recovered {
        worker: WorkerId,
        data: WorkerData,
        /// The key sets that the worker found.
        stored: Vec<StoredKeySetReport>,
    },
    /// Worker 0: the process has its identity.
    Registered {
        member: Member,
        cluster: ClusterId,
        view: View,
        clock: Option<TtlClock>,
    },
    /// The worker has seen an epoch above 0 for the first time.
    KnowsEpoch {
        cluster: ClusterId,
        epoch: Epoch,
    },
    /// The worker has stopped serving.
    MayExit {
        worker: WorkerId,
    },
    /// The worker requests a new generation for the disk, and waits for it.
    DiskGenerationRequested {
        worker: WorkerId,
        /// The worker exits after this generation.
        last: bool,
    },
    StopDelayed {
        sets: Vec<KeySet>,
    },
    Deposed {
        reason: RegistrationRefusal,
    },
    /// Worker 0 has learned of later voters.
    Voters(VotersVersion),
    /// Worker 0 has accepted these cluster settings.
    Settings(Box<VersionedSettings>),
    /// The metaserver is older than version 0.2.0, or else runs the cluster at this old format.
    OlderCluster(Option<FormatVersion>),
    /// Asks the main thread to verify the small files of the state directory, and to rewrite the
    /// damaged ones. `repaired` receives their names.
    CheckStateFiles {
        repaired: tokio::sync::oneshot::Sender<Result<Vec<String>, StateDirError>>,
    },
    /// A signal requests a shutdown.
    StopRequested,
    /// The metaserver requests a restart. `version` is that of the installed binary, or the reason
    /// to refuse the restart.
    RestartRequested {
        version: Result<String, String>,
    },
    Failed {
        worker: WorkerId,
        error: anyhow::Error,
    },
    IdentityStored(Box<thread::ProcessIdentity>),
    StateWriteFailed(StateDirError),
}

/// Runs one server until it may exit. After a signal, the handover starts once it is safe, or after
/// `stop_wait`.
///
/// # Errors
/// The server cannot start, or the metaserver refuses it. The message includes the remedy.
pub fn run(config: &ClusterConfig, id: ServerId, stop_wait: Duration) -> Result<()> {
    open_files::raise();
    process::record_executable();
    let (reports, mut inbox) = mpsc::unbounded_channel();
    let start = |index, thread: thread::WorkerThread| {
        let builder = std::thread::Builder::new().name(format!("worker-{index}"));
        builder.spawn(move || thread.run()).context("cannot start a worker thread")?;
        Ok(())
    };
    let process = std::process::id();
    let mut main = MainThread::start(config, id, process, &reports, start, StateWriter::spawn)?;
    watch_signals(reports, main.watchdog.clone(), main.redundancy.clone(), stop_wait)?;
    tracing::info!(server = id.0, process, "server starts");
    while let Some(report) = inbox.blocking_recv() {
        if main.on_report(report)? {
            if !main.is_restarting || main.redundancy.is_stop_pending() {
                return Ok(());
            }
            // The next process must be able to lock the state directory.
            drop(main);
            finish_logs();
            return Err(process::restart_in_place()).context("cannot restart the server");
        }
    }
    bail!("all workers of server {} have exited", id.0)
}

/// Test builds only: like `run`, but within the current `LocalSet` and as process number `process`.
/// A message on `stop` simulates a signal. Dropping the `LocalSet` kills the server.
///
/// # Errors
/// As for `run`.
#[cfg(feature = "hooks")]
pub async fn run_here(
    config: &ClusterConfig,
    id: ServerId,
    process: u32,
    mut stop: mpsc::UnboundedReceiver<()>,
) -> Result<()> {
    let (reports, mut inbox) = mpsc::unbounded_channel();
    let start = |_, thread: thread::WorkerThread| {
        tokio::task::spawn_local(thread.run_here());
        Ok(())
    };
    let writer = |files| Ok(StateWriter::Inline(files));
    let mut main = MainThread::start(config, id, process, &reports, start, writer)?;
    loop {
        let report = tokio::select! {
            biased;
            Some(report) = inbox.recv() => report,
            Some(()) = stop.recv() => WorkerReport::StopRequested,
        };
        if main.on_report(report)? {
            return Ok(());
        }
    }
}

/// The state of the main thread.
struct MainThread {
    id: ServerId,
    /// Only `writer` writes to it.
    state: Arc<StateDir>,
    writer: StateWriter,
    workers: WorkerChannels,
    /// The data of the workers that have reported it.
    found: BTreeMap<WorkerId, WorkerData>,
    inheritance: Inheritance,
    /// The key sets that the workers found on disk.
    stored: Vec<StoredKeySetReport>,
    /// The number of workers that are still running.
    waiting: usize,
    /// Worker 0 has flushed its data. It gets its final generation once all other workers have
    /// exited.
    wants_final_disk_generation: bool,
    stopping: bool,
    /// The process restarts in place once all workers have exited.
    is_restarting: bool,
    watchdog: Watchdog,
    redundancy: Arc<RedundancyMonitor>,
}

impl MainThread {
    /// Locks the state directory, and starts each worker with `start`.
    fn start(
        config: &ClusterConfig,
        id: ServerId,
        process: u32,
        reports: &WorkerReportSender,
        start: impl FnMut(usize, thread::WorkerThread) -> Result<()>,
        start_writer: impl FnOnce(StateFiles) -> Result<StateWriter>,
    ) -> Result<MainThread> {
        let Some(server) = config.server(id) else {
            let known: Vec<String> =
                config.servers().iter().map(|it| it.id.0.to_string()).collect();
            bail!(
                "{} does not list server {}; the listed servers are {}",
                config.path().display(),
                id.0,
                known.join(", ")
            );
        };
        let state = Arc::new(context::lock(server)?);
        let context = Arc::new(ServerContext::new(config, server, &state, process)?);
        let generation = context.disk.map_or(DiskGeneration(0), |disk| disk.generation);
        let workers = WorkerChannels::start(&context, reports, start)?;
        let writer = start_writer(StateFiles {
            state: state.clone(),
            generation,
            commands: workers.commands.clone(),
            reports: reports.clone(),
        })?;
        let found = BTreeMap::new();
        let waiting = server.workers.len();
        if let Some(address) = context.metrics_address {
            crate::metrics::start(
                address,
                process_config::metrics_tls(config),
                metrics::ServerMetrics(context.clone()),
            );
        }
        let watchdog = context.watchdog.clone();
        Ok(MainThread {
            id,
            state,
            writer,
            workers,
            found,
            inheritance: Inheritance::default(),
            stored: Vec::new(),
            waiting,
            wants_final_disk_generation: false,
            stopping: false,
            is_restarting: false,
            watchdog,
            redundancy: context.redundancy.clone(),
        })
    }

    /// Handles a report. Returns true if the process may exit.
    fn on_report(&mut self, report: WorkerReport) -> Result<bool> {
        match report {
            WorkerReport::Recovered { worker, data, stored } => {
                self.found.insert(worker, data);
                self.stored.extend(stored);
                if self.found.len() == self.waiting {
                    self.register()?;
                    notify::ready();
                    notify::status("registering with the metaserver");
                }
            }
            WorkerReport::Registered { member, cluster, view, clock } => {
                let inheritance = self.inheritance.clone();
                let identity =
                    thread::ProcessIdentity { member, cluster, view, inheritance, clock };
                self.writer.submit(StateWrite::Identity(Box::new(identity)));
            }
            WorkerReport::IdentityStored(identity) => {
                let thread::ProcessIdentity { member, cluster, .. } = *identity;
                tracing::info!(%member, %cluster, "registered");
                notify::status(&format!("serving as {member}"));
                self.workers.attach(&identity);
            }
            WorkerReport::KnowsEpoch { cluster, epoch } => {
                self.writer.submit(StateWrite::Epoch { cluster, highest: epoch });
            }
            WorkerReport::MayExit { worker } => {
                tracing::info!(worker = worker.0, "worker stopped serving");
                // Workers that are still waiting for an identity serve nothing either.
                self.waiting -= 1 + self.workers.cancel_unstarted();
                self.grant_final_age_if_due();
            }
            WorkerReport::DiskGenerationRequested { worker: WorkerId(0), last: true } => {
                self.wants_final_disk_generation = true;
                self.grant_final_age_if_due();
            }
            WorkerReport::DiskGenerationRequested { worker, .. } => {
                self.writer.submit(StateWrite::Generation(worker));
            }
            WorkerReport::StopDelayed { sets } => tracing::warn!(
                sets = sets.len(),
                "shutdown delayed: no other replica has taken over these key sets yet; check in \
                 `tandem status` that another server runs and has space for them. A second signal \
                 forces an immediate exit and may lose their data"
            ),
            WorkerReport::Settings(current) => self.writer.submit(StateWrite::Settings(current)),
            WorkerReport::OlderCluster(format) => {
                bail!(older_cluster_message("server", "the metaserver", format))
            }
            WorkerReport::Voters(version) => self.writer.submit(StateWrite::Voters(version)),
            WorkerReport::CheckStateFiles { repaired } => {
                self.writer.submit(StateWrite::Repair(repaired))
            }
            WorkerReport::Deposed { reason } => bail!(refusal_message(reason)),
            // The handover is already in progress, and the restart is cancelled.
            WorkerReport::StopRequested if self.is_restarting => {
                self.is_restarting = false;
                tracing::info!("shutdown requested");
                notify::stopping();
            }
            WorkerReport::StopRequested if self.stopping => {
                bail!("shutdown forced by a second signal")
            }
            // The process is not registered yet, and a worker may be waiting for disk space.
            WorkerReport::StopRequested if self.found.len() < self.waiting => return Ok(true),
            WorkerReport::StopRequested => {
                self.stopping = true;
                tracing::info!("shutdown requested: handing over key sets");
                notify::stopping();
                self.workers.stop();
            }
            WorkerReport::RestartRequested { .. } if self.stopping => {}
            WorkerReport::RestartRequested { version: Ok(version) } => {
                // For the service manager, the process keeps running.
                (self.stopping, self.is_restarting) = (true, true);
                tracing::info!(%version, "restart requested: handing over key sets");
                notify::status("handing over key sets before a restart");
                self.workers.stop();
            }
            WorkerReport::RestartRequested { version: Err(error) } => {
                tracing::error!("restart refused; the server keeps running because {error}");
            }
            WorkerReport::Failed { worker, error } => {
                return Err(error.context(format!("worker {} of server {}", worker.0, self.id.0)));
            }
            WorkerReport::StateWriteFailed(error) => return Err(error.into()),
        }
        Ok(self.waiting == 0)
    }

    /// Gives worker 0 its final generation if all other workers have exited.
    fn grant_final_age_if_due(&mut self) {
        if self.wants_final_disk_generation && self.waiting == 1 {
            self.wants_final_disk_generation = false;
            self.writer.submit(StateWrite::Generation(WorkerId(0)));
        }
    }

    /// Starts the registration, once all workers have opened their data.
    fn register(&mut self) -> Result<()> {
        let registered = match self.state.identity() {
            Err(error @ StateDirError::Corrupt { .. }) => {
                tracing::warn!("{error}; using the identity in the workers' logs");
                None
            }
            read => read?.filter(|it| it.member.server == self.id),
        };
        self.inheritance = Inheritance::of(&self.found, registered);
        let workers = u16::try_from(self.found.len()).unwrap_or(u16::MAX);
        let mut stored = std::mem::take(&mut self.stored);
        stored.sort_unstable_by_key(|it| it.set);
        for report in &mut stored {
            report
                .end
                .take_if(|it| self.inheritance.lost.contains(&placement::worker(it.set, workers)));
        }
        self.workers.register(self.inheritance.clone(), stored);
        Ok(())
    }
}

/// The error message for a server that the metaserver refuses.
fn refusal_message(reason: RegistrationRefusal) -> String {
    match reason {
        RegistrationRefusal::UnknownServer => {
            "the metaserver does not list this server: add the server to the metaserver's \
             cluster.toml or, if it is forbidden, run `tandem admin servers allow` with its ID"
                .to_owned()
        }
        RegistrationRefusal::OtherCluster { ours } => format!(
            "this server's state directory belongs to another cluster ({ours}) than the \
             metaserver: use an empty state directory, or configure that cluster's metaserver"
        ),
        RegistrationRefusal::MetaserverEmpty => {
            "the metaserver has lost its state, but this server belongs to an existing cluster: \
             stop the metaserver, then restore its state directory or run `tandem --role meta \
             rebuild`"
                .to_owned()
        }
        RegistrationRefusal::MetaserverOutdated => {
            "the metaserver's state is older than this server's and must catch up from all \
             servers; if the metaserver's log does not report a catch-up, stop it and start the \
             metaserver that has the most recent state"
                .to_owned()
        }
        RegistrationRefusal::WorkerCount { other, workers } => format!(
            "the metaserver refuses this server: replication needs the same number of workers on \
             every server, and server {} has {workers}. List {workers} `workers` in cluster.toml, \
             and start this server with an empty state directory",
            other.0
        ),
        RegistrationRefusal::Superseded => {
            "this incarnation of the server was declared dead or replaced: restart the server to \
             rejoin as a new incarnation"
                .to_owned()
        }
    }
}

/// The worker threads.
#[derive(Default)]
struct WorkerChannels {
    /// Starts the registration by worker 0. `None` once it has been used.
    register: Option<tokio::sync::oneshot::Sender<thread::RecoveredDataSummary>>,
    starts: Vec<tokio::sync::oneshot::Sender<thread::ProcessIdentity>>,
    commands: Vec<mpsc::UnboundedSender<thread::WorkerCommand>>,
}

impl WorkerChannels {
    fn start(
        context: &Arc<ServerContext>,
        reports: &WorkerReportSender,
        mut start_thread: impl FnMut(usize, thread::WorkerThread) -> Result<()>,
    ) -> Result<WorkerChannels> {
        let mut workers = WorkerChannels::default();
        for index in 0..context.server.workers.len() {
            let worker = WorkerId(u16::try_from(index).context("too many workers")?);
            let (command, commands) = mpsc::unbounded_channel();
            workers.commands.push(command);
            let start = if index == 0 {
                let (register, found) = tokio::sync::oneshot::channel();
                workers.register = Some(register);
                thread::WorkerStartSignal::Register(found)
            } else {
                let (start, identity) = tokio::sync::oneshot::channel();
                workers.starts.push(start);
                thread::WorkerStartSignal::Attach(identity)
            };
            let context = context.clone();
            let reports = reports.clone();
            start_thread(
                index,
                thread::WorkerThread { context, worker, start, commands, reports },
            )?;
        }
        Ok(workers)
    }

    fn register(&mut self, inheritance: Inheritance, stored: Vec<StoredKeySetReport>) {
        if let Some(register) = self.register.take() {
            // If the worker has failed, it has already reported the error.
            let _ = register.send(thread::RecoveredDataSummary { inheritance, stored });
        }
    }

    fn attach(&mut self, identity: &thread::ProcessIdentity) {
        for start in self.starts.drain(..) {
            // If the worker has failed, it has already reported the error.
            let _ = start.send(identity.clone());
        }
    }

    /// Cancels the workers that still wait for an identity, and returns their number.
    fn cancel_unstarted(&mut self) -> usize {
        std::mem::take(&mut self.starts).len()
    }

    fn stop(&self) {
        for command in &self.commands {
            let _ = command.send(thread::WorkerCommand::Stop);
        }
    }
}

/// Reports SIGTERM and SIGINT to the main thread, and reads the certificates again on SIGHUP. Also
/// reaps child processes that this process inherited, and feeds the watchdog.
fn watch_signals(
    reports: WorkerReportSender,
    watchdog: Watchdog,
    redundancy: Arc<RedundancyMonitor>,
    stop_wait: Duration,
) -> Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut term, mut int, mut hangup, mut child) = {
        let _inside = runtime.enter();
        let hangup = signal(SignalKind::hangup())?;
        let child = signal(SignalKind::child())?;
        (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?, hangup, child)
    };
    inherited::disable_default_termination();
    std::thread::Builder::new().name("signals".to_owned()).spawn(move || {
        runtime.block_on(async {
            // Some children may have exited before this thread listened for SIGCHLD.
            inherited::reap_children();
            let mut feeding = std::pin::pin!(watchdog.feed());
            let mut safe = std::pin::pin!(redundancy.until_safe_to_stop(stop_wait));
            let mut may_wait = !stop_wait.is_zero();
            let mut is_waiting = false;
            loop {
                tokio::select! {
                    _ = term.recv() => {}
                    _ = int.recv() => {}
                    () = &mut safe, if is_waiting => {}
                    _ = hangup.recv() => {
                        net::reload_credentials();
                        continue;
                    }
                    _ = child.recv() => {
                        inherited::reap_children();
                        continue;
                    }
                    () = &mut feeding => return,
                }
                // Only the first signal waits. A second signal starts the handover.
                is_waiting = std::mem::take(&mut may_wait);
                if is_waiting {
                    tracing::info!("shutdown requested: checking that the cluster can take over");
                } else if reports.send(WorkerReport::StopRequested).is_err() {
                    return;
                }
            }
        });
    })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    //! Goal: the final generation covers the writes of every worker.
    //! Method: synthetic worker reports.

    use super::*;

    #[test]
    fn the_final_age_is_granted_after_all_other_workers_have_ended() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut workers = WorkerChannels::default();
        let (command, mut commands) = mpsc::unbounded_channel();
        workers.commands.push(command);
        let state = Arc::new(StateDir::lock(directory.path()).expect("no process has it"));
        let writer = StateWriter::Inline(StateFiles {
            state: state.clone(),
            generation: DiskGeneration(5),
            commands: workers.commands.clone(),
            reports: mpsc::unbounded_channel().0,
        });
        let mut main = MainThread {
            id: ServerId(1),
            state,
            writer,
            workers,
            found: BTreeMap::new(),
            inheritance: Inheritance::default(),
            stored: Vec::new(),
            waiting: 3,
            wants_final_disk_generation: false,
            stopping: false,
            is_restarting: false,
            redundancy: Arc::default(),
            watchdog: Watchdog::new(3),
        };
        let mut report = |report| {
            let over = main.on_report(report).expect("nothing fails");
            let commands_sent = std::iter::from_fn(|| commands.try_recv().ok());
            let ages = commands_sent.map(|it| match it {
                thread::WorkerCommand::DiskGenerationSynced { generation, asked } => {
                    (generation.0, asked)
                }
                other => panic!("unexpected {other:?}"),
            });
            (over, ages.collect::<Vec<_>>())
        };
        let requested =
            |worker, last| WorkerReport::DiskGenerationRequested { worker: WorkerId(worker), last };
        let ended = |worker| WorkerReport::MayExit { worker: WorkerId(worker) };
        assert_eq!(report(requested(0, false)), (false, vec![(6, true)]));
        assert_eq!(report(requested(0, true)), (false, vec![]), "two others may still write");
        assert_eq!(report(requested(1, true)), (false, vec![(7, false)]));
        assert_eq!(report(ended(1)), (false, vec![]));
        assert_eq!(report(ended(2)), (false, vec![(8, true)]));
        assert_eq!(report(ended(0)), (true, vec![]));
    }
}
