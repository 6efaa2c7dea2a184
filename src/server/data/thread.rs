//! One worker thread: its async runtime, its endpoint, its driver and its background tasks.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use tandem_net::{self as net, EndpointOptions, QuicEndpoint};
use tandem_os::clock;
use tandem_protocol::message::{Registration, StoredKeySetReport, ToServer};
use tandem_protocol::placement;
use tandem_protocol::ttl_clock::TtlClock;
use tandem_protocol::types::{ClusterId, DiskGeneration, KeySet, Member, WorkerId};
use tandem_protocol::view::View;
use tandem_protocol::wire;
use tandem_replication::effect::WorkerInput;
use tandem_replication::worker::{Worker, WorkerIdentitySource, WorkerSettings};
use tokio::sync::{mpsc as queue, oneshot};
use tokio::task::spawn_local;

use super::context::ServerContext;
use super::inheritance::Inheritance;
use super::links::accept::LinkAcceptor;
use super::links::{calls, dial};
use super::runtime::WorkerRuntime;
use super::storage::recovery::StartupData;
use super::storage::remains;
use super::storage::writer::DiskEvent;
use super::{
    WorkerReport, WorkerReportSender, access, activity, load, metrics, quotas, redundancy, scrub,
    settings, sizes, space, transaction_stats,
};
use crate::driver::{DriverHandle, Tickable};

/// How long an exiting worker waits for its last replies to be sent.
const LAST_REPLIES: Duration = Duration::from_millis(100);

/// The identity that the process received when worker 0 registered it.
#[derive(Clone)]
pub struct ProcessIdentity {
    pub member: Member,
    pub cluster: ClusterId,
    pub view: View,
    pub inheritance: Inheritance,
    pub clock: Option<TtlClock>,
}

/// A worker's driver.
pub type WorkerDriver = DriverHandle<Worker, WorkerRuntime>;

impl Tickable for Worker {
    fn tick() -> WorkerInput {
        WorkerInput::Tick
    }
}

/// The data that the workers of a process found on disk.
pub struct RecoveredDataSummary {
    pub inheritance: Inheritance,
    pub stored: Vec<StoredKeySetReport>,
}

/// The signal that a worker waits for before it starts.
pub enum WorkerStartSignal {
    /// Worker 0 waits until all workers have opened their data.
    Register(oneshot::Receiver<RecoveredDataSummary>),
    /// Any other worker waits until worker 0 has registered the process.
    Attach(oneshot::Receiver<ProcessIdentity>),
}

/// A message from the main thread to a worker.
#[derive(Clone, Copy, Debug)]
pub enum WorkerCommand {
    Stop,
    /// The disk has a new generation. `asked` is true if this worker requested it.
    DiskGenerationSynced {
        generation: DiskGeneration,
        asked: bool,
    },
}

/// The parameters of a worker thread.
pub struct WorkerThread {
    pub context: Arc<ServerContext>,
    pub worker: WorkerId,
    pub start: WorkerStartSignal,
    pub commands: queue::UnboundedReceiver<WorkerCommand>,
    pub reports: WorkerReportSender,
}

impl WorkerThread {
    /// Runs the worker on this thread until it may exit, and reports if it failed.
    pub fn run(self) {
        let reported = self.reports.clone();
        let worker = self.worker;
        let executors = self.context.script_executors;
        let served = net::run_on_thread(serve(self, executors)).map_err(anyhow::Error::from);
        if let Err(error) = served.flatten() {
            // The main thread drops its receiver only when the process exits.
            let _ = reported.send(WorkerReport::Failed { worker, error });
        }
    }

    /// Like `run`, but within the current `LocalSet`.
    #[cfg(feature = "hooks")]
    pub async fn run_here(self) {
        let reported = self.reports.clone();
        let worker = self.worker;
        // The binary of a test cannot run as an executor.
        if let Err(error) = serve(self, 0).await {
            let _ = reported.send(WorkerReport::Failed { worker, error });
        }
    }
}

async fn serve(thread: WorkerThread, executors: usize) -> Result<()> {
    let WorkerThread { context, worker, start, mut commands, reports } = thread;
    let address = context.server.workers[usize::from(worker.0)];
    let options = EndpointOptions {
        limits: wire::Limits {
            key_bytes_max: context.limits.key_bytes_max,
            value_bytes_max: context.limits.value_bytes_max,
        },
        queue_bytes_max: context.limits.link_bytes_max(),
        lanes_max: u32::from(context.key_sets) + 8,
        idle_timeout: net::IDLE_TIMEOUT + Duration::from(context.limits.large_read_allowance()),
        reset_seed: Some(context.reset_seed),
        ..EndpointOptions::default()
    };
    // The endpoint is bound before registration: a registered server listens (rule 11).
    let endpoint = Rc::new(QuicEndpoint::bind(address, context.credentials.clone(), options)?);
    let mut stored_data = StartupData::open(&context, worker)?;
    // The main thread drops its receiver only when the process exits.
    let _ = reports.send(WorkerReport::Recovered {
        worker,
        data: stored_data.summary(),
        stored: stored_data.stored(context.server.id),
    });
    let mut all_stored = Vec::new();
    spawn_local(context.watchdog.clone().follow(usize::from(worker.0)));
    let workers = u16::try_from(context.server.workers.len()).unwrap_or(u16::MAX);
    let (start, inheritance, ttl_clock) = match start {
        WorkerStartSignal::Register(found) => {
            let Ok(RecoveredDataSummary { inheritance, stored }) = found.await else {
                return Ok(());
            };
            all_stored = stored;
            let inherits = inheritance.incarnation;
            let registration = Registration { inherits, ..context.registration.clone() };
            let is_lost =
                |&set: &KeySet| inheritance.lost.contains(&placement::worker(set, workers));
            let lost = (0..context.key_sets).map(KeySet).filter(is_lost).collect();
            (WorkerIdentitySource::register(registration, lost), inheritance, None)
        }
        WorkerStartSignal::Attach(identity) => {
            let Ok(known) = identity.await else { return Ok(()) };
            let ProcessIdentity { member, cluster, view, inheritance, clock } = known;
            (WorkerIdentitySource::Attached { member, cluster, view }, inheritance, clock)
        }
    };
    let has_lost_writes = inheritance.lost.contains(&worker);
    if has_lost_writes {
        stored_data.mark_write_loss(&context, worker)?;
    }
    let damaged_files = stored_data.damaged_files();
    let (engine, recovered_replica, disk_events) = stored_data.start(&context, worker)?;
    let settings = WorkerSettings {
        worker,
        workers,
        timing: context.timing,
        limits: context.limits,
        start,
        recovered_replica,
        disk: context.disk,
        stored: all_stored,
        written: inheritance.incarnation.zip(context.written).filter(|_| !has_lost_writes),
    };
    let machine = Worker::new(settings, clock::now());
    let (done, mut finished) = queue::unbounded_channel();
    let endpoint_here = endpoint.clone();
    let reports_here = reports.clone();
    let mut runtime =
        WorkerRuntime::new(context.clone(), worker, endpoint_here, reports_here, done, engine);
    runtime.scrub.count_replaced_files(damaged_files);
    let driver = DriverHandle::new(machine, runtime);
    driver.with(|machine, runtime| runtime.begin(&driver, machine, executors));
    if let Some(clock) = ttl_clock {
        driver.input(WorkerInput::InheritClock(clock));
    }
    spawn_tasks(&driver, &context, &endpoint, worker, disk_events);
    loop {
        tokio::select! {
            biased;
            Some(command) = commands.recv() => match command {
                WorkerCommand::Stop => driver.submit(WorkerInput::Stop),
                WorkerCommand::DiskGenerationSynced { generation, asked } => {
                    driver.submit(WorkerInput::DiskGenerationSynced { generation, asked });
                }
            },
            _ = finished.recv() => break,
        }
    }
    // Replies may still be in flight, so the endpoint stays open a little longer.
    let _ = tokio::time::timeout(LAST_REPLIES, std::future::pending::<()>()).await;
    endpoint.shutdown().await;
    // The main thread drops its receiver only when the process exits.
    let _ = reports.send(WorkerReport::MayExit { worker });
    Ok(())
}

/// Spawns the tasks that produce the worker's inputs. Each runs as long as the worker.
fn spawn_tasks(
    driver: &WorkerDriver,
    context: &Arc<ServerContext>,
    endpoint: &Rc<QuicEndpoint>,
    worker: WorkerId,
    disk_events: Option<queue::UnboundedReceiver<DiskEvent>>,
) {
    if context.had_format_1 {
        driver.input(WorkerInput::HadFormat1);
    }
    driver.input(WorkerInput::WallClock { ahead_ms: clock::wall_ahead_ms() });
    driver.input(WorkerInput::MayIdle { after: context.idle_after });
    driver.inputs(driver.with(|_, runtime| runtime.engine.changed_resync_capacity()));
    // The limits that worker 0 may have received before this worker started.
    driver.input(WorkerInput::FromMeta(ToServer::SizeLimits(context.accepts())));
    spawn_local(driver.clone().run_timer());
    if let Some(disk_events) = disk_events {
        spawn_local(forward_disk_events(driver.clone(), disk_events));
    }
    spawn_local(dial::maintain_control_link(
        driver.clone(),
        context.clone(),
        endpoint.clone(),
        worker,
    ));
    spawn_local(calls::serve_inbox(driver.clone()));
    if worker == WorkerId(0) {
        spawn_local(redundancy::watch(driver.clone(), context.clone()));
    }
    spawn_local(remains::remove_when_unneeded(driver.clone(), context.clone(), worker));
    spawn_local(space::watch(driver.clone(), context.clone(), worker));
    spawn_local(metrics::watch(driver.clone(), context.clone(), worker));
    spawn_local(access::watch(driver.clone(), context.access.clone()));
    spawn_local(settings::follow_key_rules(driver.clone(), context.access.clone()));
    spawn_local(sizes::watch(driver.clone(), context.key_sets));
    spawn_local(scrub::run(driver.clone()));
    spawn_local(scrub::report::watch(driver.clone()));
    spawn_local(load::report(driver.clone()));
    spawn_local(activity::report(driver.clone()));
    spawn_local(transaction_stats::watch(driver.clone()));
    spawn_local(quotas::watch(driver.clone(), context.access.clone()));
    let listener = endpoint.clone();
    let acceptor = Rc::new(LinkAcceptor { driver: driver.clone() });
    spawn_local(async move { listener.serve(acceptor).await });
}

/// Forwards the events of the disk threads to the driver.
async fn forward_disk_events(
    driver: WorkerDriver,
    mut disk_events: queue::UnboundedReceiver<DiskEvent>,
) {
    while let Some(disk_events) = disk_events.recv().await {
        let done = driver.with(|machine, runtime| runtime.on_disk_event(disk_events, machine));
        driver.inputs(done);
        driver.settle();
    }
}
