//! One worker thread: its runtime, endpoint and driver, and the tasks around them.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use tandem_net::{self as net, Endpoint, EndpointOptions};
use tandem_os::clock;
use tandem_protocol::message::{Registration, StoredSet, ToServer};
use tandem_protocol::ttl_clock::TtlClock;
use tandem_protocol::types::{Age, ClusterId, Incarnation, Member, WorkerId};
use tandem_protocol::view::View;
use tandem_protocol::wire;
use tandem_replication::effect::WorkerInput;
use tandem_replication::worker::{Start, Worker, WorkerSettings};
use tokio::sync::{mpsc as queue, oneshot};
use tokio::task::spawn_local;

use super::links::accept::LinkAcceptor;
use super::links::dial;
use super::plan::Plan;
use super::shell::ServerShell;
use super::storage::found::Memory;
use super::storage::writer::Told;
use super::{Report, Reports, access, figures, load, quotas, settings, sizes, space};
use crate::driver::{DriverHandle, Tickable};

/// How long a worker that exits waits for its last answers to leave.
const LAST_ANSWERS: Duration = Duration::from_millis(100);

/// The identity that worker 0's registration gave the process.
#[derive(Clone)]
pub struct Identified {
    pub member: Member,
    pub cluster: ClusterId,
    pub view: View,
    /// The incarnation whose memory the process has, if any.
    pub inherits: Option<Incarnation>,
    pub clock: Option<TtlClock>,
}

/// A worker's driver.
pub type Driver = DriverHandle<Worker, ServerShell>;

impl Tickable for Worker {
    fn tick() -> WorkerInput {
        WorkerInput::Tick
    }
}

/// What the workers of a process found on their disks.
pub struct Recovered {
    /// The incarnation whose memory it is, if any.
    pub inherits: Option<Incarnation>,
    pub stored: Vec<StoredSet>,
}

/// What a worker waits for before it starts.
pub enum Starting {
    /// Worker 0 waits for what all workers found on their disks.
    Registers(oneshot::Receiver<Recovered>),
    /// Any other worker waits for the identity that worker 0's registration gave the process.
    Attaches(oneshot::Receiver<Identified>),
}

/// A message from the main thread to a worker.
#[derive(Clone, Copy, Debug)]
pub enum Order {
    Stop,
    /// The disk has a new age; `asked` = this worker waits for it.
    Aged {
        age: Age,
        asked: bool,
    },
}

/// A worker that is to be run.
pub struct Body {
    pub plan: Arc<Plan>,
    pub worker: WorkerId,
    pub start: Starting,
    pub orders: queue::UnboundedReceiver<Order>,
    pub reports: Reports,
}

impl Body {
    /// Runs the worker on this thread until it may exit, and reports if it failed.
    pub fn run(self) {
        let reported = self.reports.clone();
        let worker = self.worker;
        let served = net::run_on_thread(serve(self)).map_err(anyhow::Error::from);
        if let Err(error) = served.flatten() {
            // The main thread is gone only when the process ends.
            let _ = reported.send(Report::Failed { worker, error });
        }
    }

    /// Like `run`, but within the current `LocalSet`.
    #[cfg(feature = "hooks")]
    pub async fn run_here(self) {
        let (reported, worker) = (self.reports.clone(), self.worker);
        if let Err(error) = serve(self).await {
            let _ = reported.send(Report::Failed { worker, error });
        }
    }
}

async fn serve(body: Body) -> Result<()> {
    let Body { plan, worker, start, mut orders, reports } = body;
    let address = plan.server.workers[usize::from(worker.0)];
    let options = EndpointOptions {
        limits: wire::Limits {
            key_bytes_max: plan.limits.key_bytes_max,
            value_bytes_max: plan.limits.value_bytes_max,
        },
        queue_bytes_max: plan.limits.link_bytes_max(),
        lanes_max: u32::from(plan.key_sets) + 8,
        silence_max: net::SILENCE_MAX + Duration::from(plan.limits.silence()),
        reset_seed: Some(plan.reset_seed),
        ..EndpointOptions::default()
    };
    // The endpoint is bound before registration: a registered server listens (rule 11).
    let endpoint = Rc::new(Endpoint::bind(address, plan.credentials.clone(), options)?);
    let mut memory = Memory::open(&plan, worker)?;
    // The main thread is gone only when the process ends.
    let _ = reports.send(Report::Recovered {
        worker,
        identity: memory.identity(),
        stored: memory.stored(),
    });
    let mut all_stored = Vec::new();
    spawn_local(plan.watchdog.clone().follow(usize::from(worker.0)));
    let (start, inherits, ttl_clock) = match start {
        Starting::Registers(found) => {
            let Ok(Recovered { inherits, stored }) = found.await else { return Ok(()) };
            all_stored = stored;
            let registration = Registration { inherits, ..plan.registration.clone() };
            (Start::Register(registration), inherits, None)
        }
        Starting::Attaches(identified) => {
            let Ok(known) = identified.await else { return Ok(()) };
            let Identified { member, cluster, view, inherits, clock } = known;
            (Start::Attached { member, cluster, view }, inherits, clock)
        }
    };
    if inherits.is_none() {
        memory = memory.without_past(&plan, worker)?;
    }
    let (engine, recovered_replica, told) = memory.start(&plan)?;
    let settings = WorkerSettings {
        worker,
        workers: u16::try_from(plan.server.workers.len()).unwrap_or(u16::MAX),
        timing: plan.timing,
        limits: plan.limits,
        start,
        recovered_replica,
        disk: plan.disk,
        stored: all_stored,
        written: inherits.zip(plan.written),
    };
    let machine = Worker::new(settings, clock::now());
    let (done, mut finished) = queue::unbounded_channel();
    let (endpoint_here, reports_here) = (endpoint.clone(), reports.clone());
    let shell = ServerShell::new(plan.clone(), worker, endpoint_here, reports_here, done, engine);
    let driver = DriverHandle::new(machine, shell);
    driver.with(|machine, shell| shell.begin(&driver, machine));
    if let Some(clock) = ttl_clock {
        driver.input(WorkerInput::InheritClock(clock));
    }
    spawn_tasks(&driver, &plan, &endpoint, worker, told);
    loop {
        tokio::select! {
            biased;
            Some(order) = orders.recv() => driver.submit(match order {
                Order::Stop => WorkerInput::Stop,
                Order::Aged { age, asked } => WorkerInput::Aged { age, asked },
            }),
            _ = finished.recv() => break,
        }
    }
    // The last answers may still be in flight. The endpoint closes after they had time to leave.
    let _ = tokio::time::timeout(LAST_ANSWERS, std::future::pending::<()>()).await;
    endpoint.shutdown().await;
    // The main thread is gone only when the process ends.
    let _ = reports.send(Report::MayExit { worker });
    Ok(())
}

/// Starts the tasks that bring inputs to the worker. Each runs as long as the worker.
fn spawn_tasks(
    driver: &Driver,
    plan: &Arc<Plan>,
    endpoint: &Rc<Endpoint>,
    worker: WorkerId,
    told: Option<queue::UnboundedReceiver<Told>>,
) {
    driver.input(WorkerInput::WallClock { ahead_ms: clock::wall_ahead_ms() });
    driver.input(WorkerInput::MayIdle { after: plan.idle_after });
    // The limits that worker 0 may have received before this worker started.
    driver.input(WorkerInput::FromMeta(ToServer::Accept(plan.accepts())));
    spawn_local(driver.clone().run_timer());
    if let Some(told) = told {
        spawn_local(hear_disk(driver.clone(), told));
    }
    spawn_local(dial::keep_control_link(driver.clone(), plan.clone(), endpoint.clone(), worker));
    spawn_local(space::watch(driver.clone(), plan.clone(), worker));
    spawn_local(figures::watch(driver.clone(), plan.clone(), worker));
    spawn_local(access::watch(driver.clone(), plan.access.clone()));
    spawn_local(settings::follow_key_rules(driver.clone(), plan.access.clone()));
    spawn_local(sizes::watch(driver.clone()));
    spawn_local(load::report(driver.clone()));
    spawn_local(quotas::watch(driver.clone(), plan.access.clone()));
    let (listener, doorman) = (endpoint.clone(), Rc::new(LinkAcceptor::new(driver.clone())));
    spawn_local(async move { listener.serve(doorman).await });
}

/// Passes the outcomes of the disk's work to the driver.
async fn hear_disk(driver: Driver, mut told: queue::UnboundedReceiver<Told>) {
    while let Some(told) = told.recv().await {
        let done = driver.with(|machine, shell| shell.on_told(told, machine));
        done.into_iter().for_each(|completion| driver.input(completion));
        driver.settle();
    }
}
