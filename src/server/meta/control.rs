//! The control thread. It runs the state machine, and handles the servers' connections and events
//! from the other threads.

use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use tandem_config::ClusterConfig;
use tandem_metaserver::effect::MetaInput;
use tandem_metaserver::{MetaOptions, MetaServer};
use tandem_net::{
    self as net, CloseReason, ConnectionHandler, EndpointOptions, FrameHandler, LiveCredentials,
    QuicConnection, QuicEndpoint, StreamLane,
};
use tandem_os::clock;
use tandem_protocol::identity::Identity;
use tandem_protocol::message::{
    ClusterRequest, FEATURE_AUTOMATIC_FORMAT, Hello, HelloAck, LinkPurpose, SizeLimits, ToMeta,
    ToServer,
};
use tandem_protocol::records::MetaRecord;
use tandem_protocol::types::RequestHandle;
use tandem_protocol::types::{ClusterId, LinkId, ServerId, WorkerId};
use tandem_protocol::wire::{self, AcceptingNode, Frame, HelloRefusal};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::spawn_local;

use super::SharedView;
use super::clients::PendingClusterRequest;
use super::majority::MajorityNode;
use super::restart::RestartHandler;
use crate::console::events::EventLog;
use crate::driver::{DriverHandle, Tickable};
use crate::meta::monitoring::activity::ActivityTracker;
use crate::meta::monitoring::certificates::CertificateExpiries;
use crate::meta::monitoring::integrity::IntegrityReports;
use crate::meta::monitoring::transactions::TransactionReports;
use crate::meta::runtime::MetaRuntime;
use crate::meta::servers::exits::LastServerExits;
use crate::meta::servers::{port_probe, supervisor};
use crate::meta::settings::file_watcher::ConfigFileWatcher;
use crate::meta::settings::quotas::QuotaMetrics;
use crate::meta::state::writer::{JournalEvent, JournalThreadHandle};
use crate::older_cluster::older_cluster_message;
use crate::process::notify::Watchdog;
use crate::process::{inherited, notify};

/// The metaserver's driver.
pub type MetaDriver = DriverHandle<MetaServer, MetaRuntime>;

impl Tickable for MetaServer {
    fn tick() -> MetaInput {
        MetaInput::Tick
    }
}

/// The configuration, initial state and channels of the control thread.
pub struct ControlThread {
    pub config: ClusterConfig,
    pub event_log: EventLog,
    pub credentials: LiveCredentials,
    pub certificates: CertificateExpiries,
    pub endings: LastServerExits,
    pub transactions: TransactionReports,
    pub integrity: IntegrityReports,
    pub activity: ActivityTracker,
    pub reset_seed: [u8; 32],
    pub settings: MetaOptions,
    pub records: Vec<MetaRecord>,
    pub disk: JournalThreadHandle,
    /// With `store = "majority"`. It already listens on the port for servers.
    pub majority: Option<MajorityNode>,
    pub view: SharedView,
    pub requests: mpsc::Receiver<PendingClusterRequest>,
    /// Shared with the client thread: whether decisions are blocked because the store is full.
    pub waits: Arc<AtomicBool>,
    pub watchdog: Watchdog,
    /// The SIGCHLD stream. `None` on a simulated network, where this process has children other
    /// than servers. Port probes are then disabled too.
    pub child_ended: Option<Signal>,
    /// Counts server heartbeat timeouts, for the metrics.
    pub heartbeat_timeouts: Arc<AtomicU64>,
    pub quota_metrics: QuotaMetrics,
    pub sidecars: super::sidecars::SidecarRegistry,
}

/// Why the control thread stopped.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum StopReason {
    Stopped,
    /// An administrator requested an in-place restart.
    Restart,
}

/// Runs until a signal, or until the journal fails. `activation` is `None` if a standby must exit.
pub fn run(
    activation: impl Future<Output = Result<Option<ControlThread>>> + 'static,
) -> Result<StopReason> {
    net::run_on_thread(async move {
        let child_ended = Some(signal(SignalKind::child())?);
        let (mut term, mut int) =
            (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        let mut hangup = signal(SignalKind::hangup())?;
        spawn_local(async move {
            while hangup.recv().await.is_some() {
                net::reload_credentials();
            }
        });
        inherited::disable_default_termination();
        let mut stop = pin!(async {
            tokio::select! {
                biased;
                _ = term.recv() => {}
                _ = int.recv() => {}
            }
            notify::stopping();
        });
        let control = tokio::select! {
            biased;
            () = &mut stop => None,
            activated = activation => activated?,
        };
        match control {
            Some(control) => serve(ControlThread { child_ended, ..control }, stop).await,
            None => Ok(StopReason::Stopped),
        }
    })?
}

/// Runs within the current `LocalSet` until `stop`, or until the journal fails.
pub async fn serve(control: ControlThread, stop: impl Future<Output = ()>) -> Result<StopReason> {
    let ControlThread { config, credentials, reset_seed, settings, records, disk, .. } = control;
    let (view, mut requests, waits) = (control.view, control.requests, control.waits);
    let (watchdog, child_ended) = (control.watchdog, control.child_ended);
    let JournalThreadHandle { batches, mut events } = disk;
    let options = EndpointOptions { reset_seed: Some(reset_seed), ..EndpointOptions::default() };
    let majority = control.majority;
    let endpoint = match &majority {
        Some(node) => node.endpoint.clone(),
        None => Rc::new(QuicEndpoint::bind(config.meta().listen, credentials.clone(), options)?),
    };
    let (spawns, spawn_requests) = mpsc::unbounded_channel();
    let (ends, mut ended) = mpsc::unbounded_channel();
    let (older_cluster, mut found_older_cluster) = mpsc::unbounded_channel();
    let (lists, listed) = mpsc::unbounded_channel();
    let known = !records.is_empty();
    let heartbeat = settings.timing.heartbeat;
    let machine = MetaServer::new(settings, records, clock::now());
    if known {
        // The whole state is durable, so clients need not wait for the first change.
        view.store(Arc::new(machine.view()));
    }
    let mut runtime = MetaRuntime::new(
        view,
        batches,
        spawns,
        ends,
        control.heartbeat_timeouts,
        control.event_log,
        credentials,
    );
    runtime.quotas.metrics = control.quota_metrics;
    runtime.sidecars = control.sidecars;
    runtime.replicas = machine.replicas();
    let driver: MetaDriver = DriverHandle::new(machine, runtime);
    let file = ConfigFileWatcher::start(driver.clone(), &config, &reset_seed, lists);
    driver.with(|machine, runtime| machine.cluster_settings().map(|it| runtime.enforce(it)));
    let mut servers =
        supervisor::ServerSupervisor::new(driver.clone(), &config, control.endings.clone())?;
    servers.find();
    if child_ended.is_some() {
        let interval = Duration::from(heartbeat.scaled(1, 2));
        spawn_local(port_probe::watch(driver.clone(), interval));
    }
    spawn_local(servers.run(spawn_requests, listed, child_ended));
    spawn_local(file.clone().watch());
    spawn_local(watchdog.clone().follow(0));
    spawn_local(watchdog.feed());
    spawn_local(driver.clone().run_timer());
    let (certificates, endings) = (control.certificates, control.endings);
    let acceptor = Rc::new(ServerAcceptor {
        driver: driver.clone(),
        file,
        certificates,
        endings,
        transactions: control.transactions,
        integrity: control.integrity,
        activity: control.activity,
        older_cluster,
    });
    if let Some(node) = &majority {
        let (driver, mut voters) = (driver.clone(), node.voters.clone());
        driver.with(|_, runtime| runtime.voters = *voters.borrow());
        node.accept_servers(acceptor);
        spawn_local(async move {
            while voters.changed().await.is_ok() {
                driver.with(|_, runtime| runtime.announce_voters(*voters.borrow()));
            }
        });
    } else {
        let listener = endpoint.clone();
        spawn_local(async move { listener.serve(acceptor).await });
    }
    let mut migration = pin!(async {
        match &majority {
            Some(node) => node.migrate(&driver).await,
            None => std::future::pending().await,
        }
    });
    notify::ready();
    let restarts = RestartHandler::new(majority.clone());
    let mut stop = pin!(stop);
    let end = loop {
        tokio::select! {
            biased;
            () = &mut stop => break StopReason::Stopped,
            Some(left) = ended.recv() => {
                if let Some(node) = &majority {
                    node.stop_standbys().await;
                }
                return end_with_all(&endpoint, &left).await;
            }
            Some(message) = found_older_cluster.recv() => {
                endpoint.shutdown().await;
                bail!(message);
            }
            error = &mut migration => {
                endpoint.shutdown().await;
                return Err(error.into());
            }
            outcome = events.recv() => match outcome {
                Some(Ok(event)) => on_writer_event(&driver, &waits, event),
                Some(Err(error)) => {
                    // Closing the connections makes servers fail over to the active metaserver
                    // immediately.
                    endpoint.shutdown().await;
                    if super::is_deposed(&error) {
                        return Err(error);
                    }
                    return Err(error).context(
                        "the metaserver cannot persist its state and is exiting. Repair the disk \
                         and restart the metaserver",
                    );
                }
                None => bail!("the journal thread exited unexpectedly"),
            },
            () = restarts.until_due() => break StopReason::Restart,
            Some(pending) = requests.recv() => {
                if let Some(other) = restarts.take(&driver, pending) {
                    on_request(&driver, other);
                }
            }
        }
    };
    tracing::info!("metaserver is shutting down; the servers that it spawned keep running");
    endpoint.shutdown().await;
    Ok(end)
}

/// Stops the metaserver at the end of a cluster shutdown.
async fn end_with_all(endpoint: &QuicEndpoint, left: &[ServerId]) -> Result<StopReason> {
    tracing::info!("metaserver is shutting down with the cluster");
    endpoint.shutdown().await;
    if left.is_empty() {
        return Ok(StopReason::Stopped);
    }
    let left: Vec<String> = left.iter().map(|server| server.0.to_string()).collect();
    bail!(
        "the cluster was stopped, but these servers may still be running: {}; stop them on \
         their machines",
        left.join(", ")
    )
}

fn on_writer_event(driver: &MetaDriver, waits: &AtomicBool, event: JournalEvent) {
    match event {
        JournalEvent::Persisted(number) => driver.submit(MetaInput::Persisted { number }),
        JournalEvent::Full(durable) => {
            waits.store(true, Ordering::Relaxed);
            driver.submit(MetaInput::DiskFull { durable });
        }
        JournalEvent::SpaceAvailable => {
            waits.store(false, Ordering::Relaxed);
            driver.submit(MetaInput::DiskWritable);
        }
    }
}

fn on_request(driver: &MetaDriver, pending: PendingClusterRequest) {
    if pending.admin
        && let ClusterRequest::Scrub(request) = pending.request
    {
        // The client may be gone.
        let _ = pending.reply.send(driver.with(|_, runtime| runtime.forward_scrub(request)));
        return;
    }
    let handle = driver.with(|_, runtime| {
        let handle = RequestHandle { link: runtime.next_link(), request: 0 };
        runtime.waiting.insert(handle, pending.reply);
        handle
    });
    let (request, admin) = (pending.request, pending.admin);
    driver.submit(MetaInput::Request { handle, request, admin });
}

/// Accepts the servers' control connections.
struct ServerAcceptor {
    driver: MetaDriver,
    file: ConfigFileWatcher,
    certificates: CertificateExpiries,
    endings: LastServerExits,
    transactions: TransactionReports,
    integrity: IntegrityReports,
    activity: ActivityTracker,
    /// Ends the process with this message.
    older_cluster: mpsc::UnboundedSender<String>,
}

impl ConnectionHandler for ServerAcceptor {
    fn authorize(&self, _: &Identity, hello: &Hello) -> Result<HelloAck, HelloRefusal> {
        let cluster = self.driver.with(|machine, _| machine.cluster());
        self.driver.with(|_, runtime| runtime.cluster = cluster);
        if hello.from.is_none() {
            return Err(HelloRefusal::WrongPurpose { purpose: hello.purpose });
        }
        self.driver.with(|machine, runtime| match hello.purpose {
            // This metaserver must not catch up (rule 17), or two would be active.
            LinkPurpose::FencedControl(seen) if runtime.voters < Some(seen) => {
                Err(HelloRefusal::OutdatedVoters)
            }
            _ if machine.has_outdated_format()
                && hello.features & FEATURE_AUTOMATIC_FORMAT == 0
                && [ClusterId::default(), cluster].contains(&hello.cluster) =>
            {
                let format = wire::check_version(hello.features).ok().map(|()| machine.format());
                // The receiver is gone if the process is exiting already.
                let _ = self.older_cluster.send(older_cluster_message("metaserver", format));
                Err(HelloRefusal::NotReady)
            }
            _ => runtime.older_servers.check(hello),
        })?;
        // The state machine rejects a server of another cluster, because it can give the reason.
        let hello = Hello { cluster: Default::default(), ..hello.clone() };
        AcceptingNode { cluster, member: None }.admit(&hello)
    }

    fn may_be_client(&self, _: SocketAddr) -> bool {
        false
    }

    fn on_connection(&self, connection: QuicConnection) {
        let Some(member) = connection.hello().from else { return };
        let worker = connection.hello().from_worker;
        self.endings.on_connect(member.server);
        self.file.on_connect(member.server);
        let (driver, certificates) = (self.driver.clone(), self.certificates.clone());
        let (transactions, activity) = (self.transactions.clone(), self.activity.clone());
        let integrity = self.integrity.clone();
        spawn_local(async move {
            let link = driver.with(|_, runtime| {
                let link = runtime.next_link();
                runtime.servers.insert(link, connection.clone());
                runtime.send_rules(link);
                link
            });
            driver.submit(MetaInput::ServerUp { link, member, worker });
            let server = member.server;
            if worker == WorkerId(0) {
                certificates.on_connect(server, link, &connection);
            }
            let (driver_here, certificates_here) = (driver.clone(), certificates.clone());
            let reader = ServerMessageReader {
                driver: driver_here,
                certificates: certificates_here,
                transactions: transactions.clone(),
                integrity: integrity.clone(),
                activity: activity.clone(),
                server,
                worker,
                link,
            };
            let reason = connection.run(reader).await;
            certificates.on_disconnect(server, link);
            transactions.on_disconnect(link);
            integrity.on_disconnect(link);
            activity.on_disconnect(link);
            tracing::debug!(%member, "control connection closed: {reason}");
            driver.with(|_, runtime| {
                runtime.servers.remove(&link);
                runtime.size_limits.on_disconnect(link);
                runtime.quotas.on_disconnect(clock::now(), link);
            });
            driver.submit(MetaInput::ServerDown { link });
        });
    }
}

/// Reads a server's messages.
struct ServerMessageReader {
    driver: MetaDriver,
    certificates: CertificateExpiries,
    transactions: TransactionReports,
    integrity: IntegrityReports,
    activity: ActivityTracker,
    server: ServerId,
    worker: WorkerId,
    link: LinkId,
}

impl ServerMessageReader {
    /// Handles a server's size limits, and announces the limits that all servers support.
    fn on_sizes(&self, own: SizeLimits, accepts: SizeLimits) {
        self.driver.with(|machine, runtime| {
            let sets = machine.view().sets;
            let named = sets.iter().filter_map(|it| it.configuration.as_ref());
            let members = named.flat_map(|it| it.members()).map(|it| it.server).collect();
            let (accepted, links) =
                runtime.size_limits.on_report(self.server, self.link, own, accepts, &members);
            links
                .into_iter()
                .for_each(|it| runtime.send(it, &ToServer::SizeLimits(accepted), false));
        });
    }
}

impl FrameHandler for ServerMessageReader {
    fn on_frame(&mut self, _: StreamLane, frame: Frame<'_>) -> Result<(), CloseReason> {
        let message = wire::decode_to_meta(frame).map_err(CloseReason::Wire)?;
        if let ToMeta::Credentials(facts) = message {
            self.certificates.on_report(self.server, self.link, facts);
            return Ok(());
        }
        if let ToMeta::Transactions(report) = message {
            self.transactions.on_report(self.link, *report);
            return Ok(());
        }
        if let ToMeta::Integrity(report) = message {
            self.integrity.on_report(self.link, (self.server, self.worker), *report);
            return Ok(());
        }
        if let ToMeta::EvictedKeys(count) = message {
            self.transactions.on_evicted_keys(self.link, count);
            return Ok(());
        }
        if let ToMeta::Activity(report) = message {
            self.activity.on_report(clock::now(), self.link, (self.server, self.worker), &report);
            return Ok(());
        }
        if let ToMeta::Process(_) = message {
            // The report is compared with this host's wall clock, which may have been stepped.
            self.driver.input(MetaInput::WallClock { ahead_ms: clock::wall_ahead_ms() });
        }
        if let ToMeta::Load(loads) = &message {
            self.activity.on_load(clock::now(), self.link, loads);
        }
        if let ToMeta::QuotaUsage(stored) = message {
            self.driver.with(|_, runtime| runtime.on_stored(self.link, stored));
            return Ok(());
        }
        if let ToMeta::SizeLimits { own, accepts } = message {
            self.on_sizes(own, accepts);
            return Ok(());
        }
        self.driver.input(MetaInput::FromServer { link: self.link, message });
        Ok(())
    }

    fn on_datagram(&mut self, frame: Frame<'_>) -> Result<(), CloseReason> {
        self.on_frame(StreamLane::Control, frame)
    }

    fn on_batch_end(&mut self) {
        self.driver.settle();
    }
}
