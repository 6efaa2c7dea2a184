//! `--role server`: one thread for each worker, with its own port, state machine and engine.
//!
//! ```text
//!   main thread: state directory, signals, exit
//!   worker 0 ... worker n: runtime, endpoint, Handle<Worker, ServerShell>
//! ```
//!
//! Worker 0 registers the process. The other workers start with the metaserver's answer. The
//! process ends once every worker may exit, or at once if the metaserver refuses it.

mod access;
mod codec;
mod failovers;
mod figures;
mod files;
mod links;
mod load;
mod plan;
mod quotas;
mod settings;
mod shell;
mod sizes;
mod space;
pub mod storage;
mod turn;
mod warmup;
mod worker;

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use tokio::sync::mpsc;

use self::plan::Plan;
pub use self::shell::ANSWERS_BYTES_MAX;
use tandem_config::ClusterConfig;
use tandem_net as net;
use tandem_os::clock;
use tandem_protocol::message::{RegistrationRefusal, StoredSet};
use tandem_protocol::settings::VersionedSettings;
use tandem_protocol::ttl_clock::TtlClock;
use tandem_protocol::types::{
    Age, ClusterId, Epoch, Incarnation, KeySet, Member, ServerId, WorkerId,
};
use tandem_protocol::view::View;

use crate::metrics;
use crate::process::notify::Watchdog;
use crate::process::{
    self, KnownCluster, OwnIdentity, StateDir, StateError, inherited, notify, open_files,
};
use crate::{finish_logs, process_config};

/// Sends reports to the main thread.
pub(super) type Reports = mpsc::UnboundedSender<Report>;

/// A message from a worker to the main thread.
pub(super) enum Report {
    /// The worker has read what its disk holds. `identity` is the incarnation whose memory that is,
    /// if any.
    Recovered {
        worker: WorkerId,
        identity: Option<Incarnation>,
        /// What the worker holds of each of its key sets.
        stored: Vec<StoredSet>,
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
    /// The worker asks for a new age of the disk, and waits for it.
    GrowsOlder {
        worker: WorkerId,
        /// The worker ends after this age.
        last: bool,
    },
    HeldUp {
        sets: Vec<KeySet>,
    },
    Deposed {
        reason: RegistrationRefusal,
    },
    /// Worker 0 has accepted these cluster settings.
    Settings(Box<VersionedSettings>),
    /// A signal asks to stop.
    StopAsked,
    /// The metaserver asks the process to start over. The program in its place has this version, or
    /// the restart is refused for this reason.
    StartOverAsked {
        version: Result<String, String>,
    },
    Failed {
        worker: WorkerId,
        error: anyhow::Error,
    },
}

/// Runs one server until it may exit.
///
/// # Errors
/// The server cannot start, or the metaserver refuses it. The message says what to do.
pub fn run(config: &ClusterConfig, id: ServerId) -> Result<()> {
    open_files::raise();
    process::remember_program();
    let (reports, mut inbox) = mpsc::unbounded_channel();
    let mut main = Main::start(config, id, std::process::id(), &reports, |index, body| {
        let thread = std::thread::Builder::new().name(format!("worker-{index}"));
        thread.spawn(move || body.run()).context("cannot start a worker thread")?;
        Ok(())
    })?;
    watch_signals(reports, main.watchdog.clone())?;
    tracing::info!(server = id.0, process = std::process::id(), "server starts");
    while let Some(report) = inbox.blocking_recv() {
        if main.on_report(report)? {
            if !main.starts_over {
                return Ok(());
            }
            // Its next process locks the state directory.
            drop(main);
            finish_logs();
            return Err(process::restart_in_place()).context("cannot restart the server");
        }
    }
    bail!("all workers of server {} have exited", id.0)
}

/// Test builds only: like `run`, but within the current `LocalSet` and as process number `process`.
/// A message on `stop` stands for a signal. Dropping the `LocalSet` kills the server.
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
    let mut main = Main::start(config, id, process, &reports, |_, body| {
        tokio::task::spawn_local(body.run_here());
        Ok(())
    })?;
    loop {
        let report = tokio::select! {
            biased;
            Some(report) = inbox.recv() => report,
            Some(()) = stop.recv() => Report::StopAsked,
        };
        if main.on_report(report)? {
            return Ok(());
        }
    }
}

/// The state of the main thread.
struct Main {
    id: ServerId,
    state: StateDir,
    /// The age of the server's disk.
    age: Age,
    workers: Workers,
    /// The incarnation whose memory each worker has, for the workers that have reported it.
    found: BTreeMap<WorkerId, Option<Incarnation>>,
    inherits: Option<Incarnation>,
    /// What the workers found of each key set.
    stored: Vec<StoredSet>,
    /// Workers that may not exit yet.
    waiting: usize,
    /// Worker 0 has written everything. It gets its last age once all other workers have ended.
    wants_last_age: bool,
    stopping: bool,
    /// A new process follows once this one may end.
    starts_over: bool,
    watchdog: Watchdog,
}

impl Main {
    /// Locks the state directory, and starts each worker with `start`.
    fn start(
        config: &ClusterConfig,
        id: ServerId,
        process: u32,
        reports: &Reports,
        start: impl FnMut(usize, worker::Body) -> Result<()>,
    ) -> Result<Main> {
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
        let state = plan::lock(server)?;
        let plan = Arc::new(Plan::new(config, server, &state, process)?);
        let age = plan.disk.map_or(Age(0), |disk| disk.age);
        let workers = Workers::start(&plan, reports, start)?;
        let (found, waiting) = (BTreeMap::new(), server.workers.len());
        if let Some(address) = plan.metrics {
            metrics::start(
                address,
                process_config::metrics_tls(config),
                figures::Server(plan.clone()),
            );
        }
        let watchdog = plan.watchdog.clone();
        Ok(Main {
            id,
            state,
            age,
            workers,
            found,
            inherits: None,
            stored: Vec::new(),
            waiting,
            wants_last_age: false,
            stopping: false,
            starts_over: false,
            watchdog,
        })
    }

    /// Handles a report; true = the process may end.
    fn on_report(&mut self, report: Report) -> Result<bool> {
        match report {
            Report::Recovered { worker, identity, stored } => {
                self.found.insert(worker, identity);
                self.stored.extend(stored);
                if self.found.len() == self.waiting {
                    self.inherits = self.past()?;
                    let mut stored = std::mem::take(&mut self.stored);
                    stored.sort_unstable_by_key(|it| it.set);
                    self.workers.register(self.inherits, stored);
                    notify::ready();
                    notify::status("registering with the metaserver");
                }
            }
            Report::Registered { member, cluster, view, clock } => {
                self.state.store_cluster(KnownCluster { cluster, highest_epoch: Epoch(0) })?;
                let oldest = self.found.values().copied().min().flatten();
                let memory = oldest.filter(|_| self.inherits.is_some());
                let memory = memory.unwrap_or(member.incarnation);
                self.state.store_identity(OwnIdentity { member, memory })?;
                tracing::info!(%member, %cluster, "registered");
                notify::status(&format!("serving as {member}"));
                let inherits = self.inherits;
                self.workers.attach(&worker::Identified { member, cluster, view, inherits, clock });
            }
            Report::KnowsEpoch { cluster, epoch } => {
                self.state.store_cluster(KnownCluster { cluster, highest_epoch: epoch })?;
            }
            Report::MayExit { worker } => {
                tracing::info!(worker = worker.0, "worker stopped serving");
                // Workers that wait for an identity serve nothing either.
                self.waiting -= 1 + self.workers.remove_surplus();
                self.tend_last_age();
            }
            Report::GrowsOlder { worker: WorkerId(0), last: true } => {
                self.wants_last_age = true;
                self.tend_last_age();
            }
            Report::GrowsOlder { worker, .. } => self.grow_older(worker),
            Report::HeldUp { sets } => tracing::warn!(
                sets = sets.len(),
                "shutdown delayed: no other replica can take over these key sets; a second signal \
                 forces an immediate exit and may lose their data"
            ),
            Report::Settings(current) => settings::store(&self.state, &current),
            Report::Deposed { reason } => bail!(deposed(reason)),
            // It hands over already, and no new process is to follow.
            Report::StopAsked if self.starts_over => {
                self.starts_over = false;
                tracing::info!("shutdown requested");
                notify::stopping();
            }
            Report::StopAsked if self.stopping => bail!("shutdown forced by a second signal"),
            // The process is not registered yet, and a worker may be waiting for disk space.
            Report::StopAsked if self.found.len() < self.waiting => return Ok(true),
            Report::StopAsked => {
                self.stopping = true;
                tracing::info!("shutdown requested: handing over key sets");
                notify::stopping();
                self.workers.stop();
            }
            Report::StartOverAsked { .. } if self.stopping => {}
            Report::StartOverAsked { version: Ok(version) } => {
                // To a service manager, the process goes on.
                (self.stopping, self.starts_over) = (true, true);
                tracing::info!(%version, "restart requested: handing over key sets");
                notify::status("handing over key sets before a restart");
                self.workers.stop();
            }
            Report::StartOverAsked { version: Err(error) } => {
                tracing::error!("restart refused; the server keeps running because {error}");
            }
            Report::Failed { worker, error } => {
                return Err(error.context(format!("worker {} of server {}", worker.0, self.id.0)));
            }
        }
        Ok(self.waiting == 0)
    }

    /// Gives worker 0 its last age if all other workers have ended.
    fn tend_last_age(&mut self) {
        if self.wants_last_age && self.waiting == 1 {
            self.wants_last_age = false;
            self.grow_older(WorkerId(0));
        }
    }

    /// Gives the disk a new age. If that fails, the disk keeps its age and the server goes on: an
    /// older copy of this disk is then harder to detect.
    fn grow_older(&mut self, worker: WorkerId) {
        let next = Age(self.age.0 + 1);
        match self.state.store_age(next, clock::wall_clock().unix_timestamp()) {
            Ok(()) => self.age = next,
            Err(error) => tracing::warn!(
                "cannot write to the state directory: {error}; the server continues, but a \
                 rollback of this directory may go undetected. Check its space and permissions"
            ),
        }
        let aged = |asked| worker::Order::Aged { age: self.age, asked };
        self.workers.tell(worker, aged(true));
        // Worker 0 reports the age to the metaserver.
        if worker != WorkerId(0) {
            self.workers.tell(WorkerId(0), aged(false));
        }
    }

    /// The incarnation whose memory the process has, if any.
    fn past(&self) -> Result<Option<Incarnation>> {
        match self.state.identity() {
            Err(error @ StateError::Corrupt { .. }) => {
                tracing::error!("{error}; resyncing this server's data from other replicas");
                Ok(None)
            }
            read => {
                let registered = read?.filter(|it| it.member.server == self.id);
                Ok(past(self.found.values().copied(), registered))
            }
        }
    }
}

/// The incarnation whose memory a process has: the last one that was registered here, if every
/// worker has all the data that it stored.
///
/// An incarnation that wrote nothing in a worker acknowledged nothing there, and that worker's log
/// still names an earlier incarnation. The log is complete if that one is not older than the oldest
/// one that the last incarnation found ([`OwnIdentity::memory`]). Without a record of the
/// registration, all workers must name the same incarnation.
fn past(
    found: impl Iterator<Item = Option<Incarnation>> + Clone,
    registered: Option<OwnIdentity>,
) -> Option<Incarnation> {
    let oldest = found.clone().min().flatten()?;
    let newest = found.max().flatten();
    match registered {
        Some(it) if oldest < it.memory => None,
        Some(it) => newest.max(Some(it.member.incarnation)),
        None => newest.filter(|&newest| newest == oldest),
    }
}

/// The message for a person whose server the metaserver refuses.
fn deposed(reason: RegistrationRefusal) -> String {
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
        RegistrationRefusal::Superseded => {
            "this incarnation of the server was declared dead or replaced: restart the server to \
             rejoin as a new incarnation"
                .to_owned()
        }
    }
}

/// The worker threads.
struct Workers {
    /// Starts worker 0's registration; none once that has begun.
    register: Option<tokio::sync::oneshot::Sender<worker::Recovered>>,
    starts: Vec<tokio::sync::oneshot::Sender<worker::Identified>>,
    orders: Vec<mpsc::UnboundedSender<worker::Order>>,
}

impl Workers {
    fn start(
        plan: &Arc<Plan>,
        reports: &Reports,
        mut start_body: impl FnMut(usize, worker::Body) -> Result<()>,
    ) -> Result<Workers> {
        let mut workers = Workers { register: None, starts: Vec::new(), orders: Vec::new() };
        for index in 0..plan.server.workers.len() {
            let worker = WorkerId(u16::try_from(index).context("too many workers")?);
            let (order, orders) = mpsc::unbounded_channel();
            workers.orders.push(order);
            let start = if index == 0 {
                let (register, found) = tokio::sync::oneshot::channel();
                workers.register = Some(register);
                worker::Starting::Registers(found)
            } else {
                let (start, identified) = tokio::sync::oneshot::channel();
                workers.starts.push(start);
                worker::Starting::Attaches(identified)
            };
            let (plan, reports) = (plan.clone(), reports.clone());
            start_body(index, worker::Body { plan, worker, start, orders, reports })?;
        }
        Ok(workers)
    }

    fn register(&mut self, inherits: Option<Incarnation>, stored: Vec<StoredSet>) {
        if let Some(register) = self.register.take() {
            // A worker that failed has reported it.
            let _ = register.send(worker::Recovered { inherits, stored });
        }
    }

    fn attach(&mut self, identified: &worker::Identified) {
        for start in self.starts.drain(..) {
            // A worker that failed has reported it.
            let _ = start.send(identified.clone());
        }
    }

    /// Ends the workers that still wait for an identity, and returns their number.
    fn remove_surplus(&mut self) -> usize {
        std::mem::take(&mut self.starts).len()
    }

    fn stop(&self) {
        for order in &self.orders {
            let _ = order.send(worker::Order::Stop);
        }
    }

    fn tell(&self, worker: WorkerId, order: worker::Order) {
        if let Some(orders) = self.orders.get(usize::from(worker.0)) {
            // A worker that failed has reported it.
            let _ = orders.send(order);
        }
    }
}

/// Reports SIGTERM and SIGINT to the main thread, and reads the certificates again on SIGHUP. Also
/// reaps child processes that this process inherited, and feeds the watchdog.
fn watch_signals(reports: Reports, watchdog: Watchdog) -> Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut term, mut int, mut hangup, mut child) = {
        let _inside = runtime.enter();
        let (hangup, child) = (signal(SignalKind::hangup())?, signal(SignalKind::child())?);
        (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?, hangup, child)
    };
    inherited::leave_signals_to_role();
    std::thread::Builder::new().name("signals".to_owned()).spawn(move || {
        runtime.block_on(async {
            // Some children may have ended before this thread listened for SIGCHLD.
            inherited::reap_children();
            let mut feeding = std::pin::pin!(watchdog.feed());
            loop {
                tokio::select! {
                    _ = term.recv() => {}
                    _ = int.recv() => {}
                    _ = hangup.recv() => {
                        net::read_credentials_again();
                        continue;
                    }
                    _ = child.recv() => {
                        inherited::reap_children();
                        continue;
                    }
                    () = &mut feeding => return,
                }
                if reports.send(Report::StopAsked).is_err() {
                    return;
                }
            }
        });
    })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    //! Goal: a server counts as recovered exactly if every worker has all that it acknowledged, and
    //! the last age covers what every worker wrote.
    //! Method: the test makes up what the workers report and what the state directory says.

    use super::*;

    #[test]
    fn the_last_age_is_given_after_all_other_workers_ended() {
        let folder = tempfile::tempdir().expect("a folder");
        let mut workers = Workers { register: None, starts: Vec::new(), orders: Vec::new() };
        let (order, mut orders) = mpsc::unbounded_channel();
        workers.orders.push(order);
        let mut main = Main {
            id: ServerId(1),
            state: StateDir::lock(folder.path()).expect("no process has it"),
            age: Age(5),
            workers,
            found: BTreeMap::new(),
            inherits: None,
            stored: Vec::new(),
            waiting: 3,
            wants_last_age: false,
            stopping: false,
            starts_over: false,
            watchdog: Watchdog::new(3),
        };
        let mut report = |report| {
            let over = main.on_report(report).expect("nothing fails");
            let told = std::iter::from_fn(|| orders.try_recv().ok());
            let ages = told.map(|it| match it {
                worker::Order::Aged { age, asked } => (age.0, asked),
                worker::Order::Stop => panic!("no signal was sent"),
            });
            (over, ages.collect::<Vec<_>>())
        };
        let aged = |worker, last| Report::GrowsOlder { worker: WorkerId(worker), last };
        let ended = |worker| Report::MayExit { worker: WorkerId(worker) };
        assert_eq!(report(aged(0, false)), (false, vec![(6, true)]));
        assert_eq!(report(aged(0, true)), (false, vec![]), "two others may still write");
        assert_eq!(report(aged(1, true)), (false, vec![(7, false)]));
        assert_eq!(report(ended(1)), (false, vec![]));
        assert_eq!(report(ended(2)), (false, vec![(8, true)]));
        assert_eq!(report(ended(0)), (true, vec![]));
    }

    fn past_of(found: &[u64], registered: Option<(u64, u64)>) -> Option<u64> {
        let found = found.iter().map(|&it| (it > 0).then_some(Incarnation(it)));
        let registered = registered.map(|(incarnation, memory)| OwnIdentity {
            member: Member { server: ServerId(1), incarnation: Incarnation(incarnation) },
            memory: Incarnation(memory),
        });
        past(found, registered).map(|it| it.0)
    }

    #[test]
    fn a_server_recovers_if_every_worker_has_its_data() {
        assert_eq!(past_of(&[5, 5], Some((5, 3))), Some(5));
        // The power failed before both workers, or any of them, had written down the last
        // incarnation.
        assert_eq!(past_of(&[5, 3], Some((5, 3))), Some(5));
        assert_eq!(past_of(&[3, 3], Some((5, 3))), Some(5));
        assert_eq!(past_of(&[7, 3], Some((9, 3))), Some(9));
        // The power failed before the state directory named the last incarnation.
        assert_eq!(past_of(&[5, 3], Some((3, 3))), Some(5));
    }

    #[test]
    fn a_server_does_not_recover_if_a_worker_lost_data() {
        assert_eq!(past_of(&[5, 0], Some((5, 3))), None);
        assert_eq!(past_of(&[0, 0], Some((5, 3))), None);
        // One worker's files are older than what the last incarnation found.
        assert_eq!(past_of(&[5, 2], Some((5, 3))), None);
        assert_eq!(past_of(&[2, 2], Some((5, 3))), None);
        // No record says how old the memory may be.
        assert_eq!(past_of(&[5, 3], None), None);
        assert_eq!(past_of(&[5, 5], None), Some(5));
    }
}
