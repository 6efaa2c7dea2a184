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
    ClusterAnswer, ClusterRefusal, ClusterRequest, FEATURE_AUTOMATIC_FORMAT, FEATURE_NAMESPACES,
    Hello, HelloAck, LinkPurpose, SettingsRequest, SizeLimits, ToMeta, ToServer,
};
use tandem_protocol::records::MetaRecord;
use tandem_protocol::row::FormatVersion;
use tandem_protocol::settings::{NamespaceChange, NamespaceError, SettingsError};
use tandem_protocol::types::RequestHandle;
use tandem_protocol::types::{ClusterId, LinkId, ServerId, WorkerId};
use tandem_protocol::wire::{self, AcceptingNode, Frame, HelloRefusal};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::spawn_local;

use super::SharedView;
use super::clients::{MetaStatusSources, PendingClusterRequest};
use super::majority::MajorityNode;
use super::restart::RestartHandler;
use crate::console::events::EventLog;
use crate::driver::{DriverHandle, Tickable};
use crate::meta::monitoring::standbys::StandbyTracker;
use crate::meta::runtime::MetaRuntime;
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
    pub facts: MetaStatusSources,
    pub reset_seed: [u8; 32],
    pub settings: MetaOptions,
    pub records: Vec<MetaRecord>,
    pub disk: JournalThreadHandle,
    /// With `store = "majority"`. It already listens on the port for servers.
    pub majority: Option<MajorityNode>,
    pub view: SharedView,
    pub requests: mpsc::Receiver<PendingClusterRequest>,
    pub watchdog: Watchdog,
    /// The SIGCHLD stream. `None` on a simulated network, where this process has children other
    /// than servers. Port probes are then disabled too.
    pub child_ended: Option<Signal>,
    /// Counts server heartbeat timeouts, for the metrics.
    pub heartbeat_timeouts: Arc<AtomicU64>,
    pub quota_metrics: QuotaMetrics,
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
        let mut term = signal(SignalKind::terminate())?;
        let mut int = signal(SignalKind::interrupt())?;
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
    let ControlThread { view, mut requests, watchdog, child_ended, majority, facts, .. } = control;
    let waits = facts.own_space.waits.clone();
    let JournalThreadHandle { batches, mut events } = disk;
    let options = EndpointOptions { reset_seed: Some(reset_seed), ..EndpointOptions::default() };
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
    runtime.sidecars = facts.sidecars.clone();
    runtime.namespaces = facts.namespaces.clone();
    let standbys = facts.standbys.clone();
    runtime.replicas = machine.replicas();
    let driver: MetaDriver = DriverHandle::new(machine, runtime);
    let file = ConfigFileWatcher::start(driver.clone(), &config, &reset_seed, lists);
    driver.with(|machine, runtime| machine.cluster_settings().map(|it| runtime.enforce(it)));
    let mut servers =
        supervisor::ServerSupervisor::new(driver.clone(), &config, facts.endings.clone())?;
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
    let acceptor = Rc::new(ServerAcceptor { driver: driver.clone(), file, facts, older_cluster });
    if let Some(node) = &majority {
        let driver = driver.clone();
        let mut voters = node.voters.clone();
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
                return Ok(end_with_all(&endpoint, &left).await);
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
                    on_request(&driver, &standbys, other);
                }
            }
        }
    };
    tracing::info!("metaserver is shutting down; the servers that it spawned keep running");
    endpoint.shutdown().await;
    Ok(end)
}

/// Stops the metaserver at the end of a cluster shutdown. That succeeds even if servers are `left`,
/// because a service manager would restart a metaserver that fails.
async fn end_with_all(endpoint: &QuicEndpoint, left: &[ServerId]) -> StopReason {
    tracing::info!("metaserver is shutting down with the cluster");
    endpoint.shutdown().await;
    if !left.is_empty() {
        let left: Vec<String> = left.iter().map(|server| server.0.to_string()).collect();
        tracing::warn!(
            "the cluster was stopped, but these servers may still be running: {}; stop them on \
             their machines",
            left.join(", ")
        );
    }
    StopReason::Stopped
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

/// Refuses a change of the settings while a process runs that could not read it.
fn older_process(driver: &MetaDriver, standbys: &StandbyTracker) -> Option<ClusterRefusal> {
    let server = driver.with(|_, runtime| runtime.server_without(FEATURE_NAMESPACES));
    server.map(ClusterRefusal::OlderServer).or_else(|| {
        let error = NamespaceError::OlderMetaserver(standbys.voter_without(FEATURE_NAMESPACES)?);
        Some(ClusterRefusal::Settings(SettingsError::Namespace(error)))
    })
}

fn on_request(driver: &MetaDriver, standbys: &StandbyTracker, pending: PendingClusterRequest) {
    if pending.admin
        && let ClusterRequest::Settings(request) = &pending.request
        && request.is_after_0_2_0()
        && let Some(refusal) = older_process(driver, standbys)
    {
        // The client may be gone.
        let _ = pending.reply.send(ClusterAnswer::Refused(refusal));
        return;
    }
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
    let request = pending.request;
    let admin = pending.admin;
    driver.submit(MetaInput::Request { handle, request, admin });
}

/// Changes the settings, so that no process of version 0.2.0 starts or joins (rule 86).
fn note_field_ttls(driver: &MetaDriver, standbys: &StandbyTracker) {
    if !driver.with(|_, runtime| runtime.older_servers.had_field_ttls) {
        let change = SettingsRequest::Namespace(NamespaceChange::NoteFieldTtls);
        let (request, (reply, _)) =
            (ClusterRequest::Settings(change), tokio::sync::oneshot::channel());
        on_request(driver, standbys, PendingClusterRequest { request, admin: true, reply });
    }
}

/// Accepts the servers' control connections.
struct ServerAcceptor {
    driver: MetaDriver,
    file: ConfigFileWatcher,
    facts: MetaStatusSources,
    /// Ends the process with this message.
    older_cluster: mpsc::UnboundedSender<String>,
}

impl ConnectionHandler for ServerAcceptor {
    fn authorize(&self, _: &Identity, hello: &Hello) -> Result<HelloAck, HelloRefusal> {
        let cluster = self.driver.with(|machine, _| machine.cluster());
        self.driver.with(|_, runtime| runtime.cluster = cluster);
        let Some(server) = hello.from.map(|member| member.server) else {
            return Err(HelloRefusal::WrongPurpose { purpose: hello.purpose });
        };
        self.driver.with(|machine, runtime| match hello.purpose {
            // This metaserver must not catch up (rule 17), or two would be active.
            LinkPurpose::FencedControl(seen) if runtime.voters < Some(seen) => {
                Err(HelloRefusal::OutdatedVoters)
            }
            _ if machine.has_outdated_format()
                && hello.features & FEATURE_AUTOMATIC_FORMAT == 0
                && [ClusterId::default(), cluster].contains(&hello.cluster) =>
            {
                // A retired server does not show that the cluster is still running.
                if machine.has_server(server) {
                    let format =
                        wire::check_version(hello.features).ok().map(|()| machine.format());
                    let peer = format!("server {}", server.0);
                    let message = older_cluster_message("metaserver", &peer, format);
                    // The receiver is gone if the process is exiting already.
                    let _ = self.older_cluster.send(message);
                }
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
        self.facts.endings.on_connect(member.server);
        self.file.on_connect(member.server);
        let driver = self.driver.clone();
        let facts = self.facts.clone();
        spawn_local(async move {
            let link =
                driver.with(|_, runtime| runtime.add_server(member.server, connection.clone()));
            driver.submit(MetaInput::ServerUp { link, member, worker });
            let server = member.server;
            if worker == WorkerId(0) {
                facts.certificates.on_connect(server, link, &connection);
            }
            let reader = ServerMessageReader {
                driver: driver.clone(),
                facts: facts.clone(),
                server,
                worker,
                link,
                features: connection.hello().features,
            };
            let reason = connection.run(reader).await;
            facts.certificates.on_disconnect(server, link);
            facts.transactions.on_disconnect(link);
            facts.integrity.on_disconnect(link);
            facts.activity.on_disconnect(link);
            facts.namespaces.on_disconnect(link);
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
    facts: MetaStatusSources,
    server: ServerId,
    worker: WorkerId,
    link: LinkId,
    features: u64,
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
        let ServerMessageReader { ref driver, ref facts, server, worker, link, features } = *self;
        match wire::decode_to_meta(frame).map_err(CloseReason::Wire)? {
            ToMeta::Credentials(validity) => facts.certificates.on_report(server, link, validity),
            ToMeta::Transactions(report) => facts.transactions.on_report(link, *report),
            ToMeta::Integrity(report) => facts.integrity.on_report(link, (server, worker), *report),
            ToMeta::SlowDisk(latency) => {
                facts.slow_disks.on_report(clock::now(), (server, worker), latency)
            }
            ToMeta::EvictedKeys(count) => facts.transactions.on_evicted_keys(link, count),
            ToMeta::Activity(report) => {
                facts.activity.on_report(clock::now(), link, (server, worker), &report);
            }
            ToMeta::QuotaUsage(stored) => driver.with(|_, runtime| runtime.on_stored(link, stored)),
            ToMeta::NamespaceSizes(sizes) => {
                driver.with(|_, runtime| runtime.on_namespace_sizes(link, sizes))
            }
            ToMeta::FieldTtlsStored => note_field_ttls(driver, &facts.standbys),
            ToMeta::SizeLimits { own, accepts } => self.on_sizes(own, accepts),
            // This report precedes the server's registration.
            ToMeta::Settings(Some(held))
                if held.format == FormatVersion::V1 && features & FEATURE_AUTOMATIC_FORMAT == 0 =>
            {
                driver.with(|_, runtime| runtime.older_servers.refuse_format_1(server));
                return Err(CloseReason::Done);
            }
            message => {
                if let ToMeta::Process(_) = message {
                    // The report is compared with this host's wall clock, which may have been
                    // stepped.
                    driver.input(MetaInput::WallClock { ahead_ms: clock::wall_ahead_ms() });
                }
                if let ToMeta::Load(loads) = &message {
                    facts.activity.on_load(clock::now(), link, loads);
                }
                driver.input(MetaInput::FromServer { link, message });
            }
        }
        Ok(())
    }

    fn on_datagram(&mut self, frame: Frame<'_>) -> Result<(), CloseReason> {
        self.on_frame(StreamLane::Control, frame)
    }

    fn on_batch_end(&mut self) {
        self.driver.settle();
    }
}
