//! The client thread. It answers requests that need no decision, such as those for the view, and
//! forwards all others to the control thread.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc as std_mpsc;

use anyhow::Result;
use tandem_disk::durable::files::DiskSpaceUsage;
use tandem_disk::journal::missing_reserve_bytes;
use tandem_net::{
    self as net, CloseReason, ConnectionHandler, EndpointOptions, FrameHandler, LiveCredentials,
    QuicConnection, QuicEndpoint, StreamLane,
};
use tandem_os::clock;
use tandem_protocol::identity::{Identity, IdentityRole};
use tandem_protocol::keyspace::NamespacePrefix;
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::{
    ClusterAnswer, ClusterRefusal, ClusterRequest, Hello, HelloAck, LinkPurpose, MetaserverSpace,
    MetaserverStatus, NamespaceAnswer, NamespaceRequest, Overview, SettingsRequest, SidecarAnswer,
};
use tandem_protocol::settings::{ConfigParameters, ConnectionLogins, NamespaceChange};
use tandem_protocol::space::{Resource, SpaceLevel, SpaceThresholds, SpaceUsage};
use tandem_protocol::view::View;
use tandem_protocol::wire::{self, AcceptingNode, Frame, HelloRefusal};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_local;

use super::SharedView;
use crate::data::space;
use crate::meta::monitoring::activity::ActivityTracker;
use crate::meta::monitoring::backups::LastBackup;
use crate::meta::monitoring::certificates::CertificateExpiries;
use crate::meta::monitoring::deployment::DeploymentSource;
use crate::meta::monitoring::integrity::IntegrityReports;
use crate::meta::monitoring::slow_disks::SlowDiskReports;
use crate::meta::monitoring::standbys::StandbyTracker;
use crate::meta::monitoring::transactions::TransactionReports;
use crate::meta::namespaces::NamespaceTracker;
use crate::meta::servers::exits::LastServerExits;
use crate::meta::sidecars::SidecarRegistry;
use crate::process::notify::Watchdog;

/// The capacity of the queue to the control thread. Further requests are refused as busy.
pub const REQUESTS_WAITING_MAX: usize = 64;

/// The maximum number of concurrent client handshakes.
const HANDSHAKES_MAX: usize = 64;

/// The channel for a request's response.
pub type ReplySender = oneshot::Sender<ClusterAnswer>;

/// A request that is waiting for the state machine.
pub struct PendingClusterRequest {
    pub request: ClusterRequest,
    pub admin: bool,
    pub reply: ReplySender,
}

/// The configuration and shared state of the client thread.
pub struct ClientListener {
    pub address: SocketAddr,
    pub credentials: LiveCredentials,
    pub facts: MetaStatusSources,
    pub limits: ServerLimits,
    pub reset_seed: [u8; 32],
    pub view: SharedView,
    pub requests: mpsc::Sender<PendingClusterRequest>,
    pub watchdog: Watchdog,
}

/// Status that the process tracks outside the state machine. Clones share the state.
#[derive(Clone)]
pub struct MetaStatusSources {
    pub own_space: MetaDiskMonitor,
    pub certificates: CertificateExpiries,
    pub endings: LastServerExits,
    pub standbys: StandbyTracker,
    pub transactions: TransactionReports,
    pub integrity: IntegrityReports,
    pub slow_disks: SlowDiskReports,
    pub activity: ActivityTracker,
    pub sidecars: SidecarRegistry,
    pub namespaces: NamespaceTracker,
    pub backups: LastBackup,
    pub deployment: DeploymentSource,
    /// This process, if its store allows no standby.
    pub sole_metaserver: Option<MetaserverStatus>,
}

impl MetaStatusSources {
    /// Completes the state machine's overview.
    pub fn add_to(&self, overview: &mut Overview) {
        overview.metaserver_space = Some(self.own_space.measure());
        overview.certificates = Some(self.certificates.report());
        overview.process_exits = self.endings.report();
        overview.metaservers = self.standbys.report();
        overview.majority = self.standbys.majority();
        overview.transactions = self.transactions.total();
        overview.sidecars = self.sidecars.status();
        overview.unreachable_servers = self.sidecars.unreachable_servers(&overview.status);
        overview.channel_mismatches = self.sidecars.channel_mismatches();
        overview.namespaces = self.namespaces.status(&self.sidecars.namespace_activity());
        overview.integrity = self.integrity.by_server(false);
        overview.slow_disks = self.slow_disks.current(clock::now());
        overview.evicted_keys = self.transactions.evicted_keys();
        self.activity.add_to(clock::now(), overview);
        self.deployment.add_to(overview);
        if let Some(cluster) = &mut overview.cluster_details {
            cluster.last_backup = self.backups.newest();
            cluster.sole_metaserver.clone_from(&self.sole_metaserver);
        }
        overview.metaserver_locations = self.standbys.locations();
        overview.standby_certificates = self.standbys.certificates();
    }
}

/// Measures the usage of the disk that holds the metaserver's state.
#[derive(Clone)]
pub struct MetaDiskMonitor {
    pub directory: PathBuf,
    pub thresholds: SpaceThresholds,
    /// Whether decisions are blocked because the disk or etcd is full.
    pub waits: Arc<AtomicBool>,
    pub is_in_etcd: bool,
    /// Detects a full etcd before a write fails.
    pub standbys: StandbyTracker,
}

impl MetaDiskMonitor {
    pub fn is_full(&self) -> bool {
        self.waits.load(Ordering::Relaxed) || self.standbys.is_etcd_full()
    }

    fn measure(&self) -> MetaserverSpace {
        let usage = space::disk_usage(&self.directory).unwrap_or_else(|error| {
            tracing::warn!(
                "cannot measure the disk usage of {}: {error}",
                self.directory.display()
            );
            DiskSpaceUsage { used: 0, capacity: u64::MAX }
        });
        let waits = self.is_full();
        let DiskSpaceUsage { used, capacity } = usage;
        // Spending the reserve frees space, but the disk still needs an operator.
        let spent = if self.is_in_etcd { 0 } else { missing_reserve_bytes(&self.directory) };
        let level = self.thresholds.level(used.saturating_add(spent), capacity, SpaceLevel::Ok);
        let level = if waits && !self.is_in_etcd { SpaceLevel::Hard } else { level };
        let directory = self.directory.display().to_string();
        MetaserverSpace {
            space: SpaceUsage { level, of: Resource::Disk, used, capacity },
            directory,
            waits,
        }
    }
}

/// The options of the client port.
pub fn endpoint_options(reset_seed: [u8; 32]) -> EndpointOptions {
    EndpointOptions {
        handshakes_max: HANDSHAKES_MAX,
        reset_seed: Some(reset_seed),
        ..EndpointOptions::default()
    }
}

impl ClientListener {
    /// Starts the thread, and returns once it is listening.
    pub fn start(self) -> Result<()> {
        let (listening, started) = std_mpsc::channel();
        std::thread::Builder::new().name("clients".to_owned()).spawn(move || {
            let errors = listening.clone();
            if let Err(error) = net::run_on_thread(self.serve(listening)) {
                // The starting thread is waiting for this result.
                let _ = errors.send(Err(error.into()));
            }
        })?;
        started.recv()?
    }

    /// Serves within the current `LocalSet`. Reports the result of binding on `listening`.
    pub async fn serve(self, listening: std_mpsc::Sender<Result<()>>) {
        let options = endpoint_options(self.reset_seed);
        let endpoint = QuicEndpoint::bind(self.address, self.credentials.clone(), options);
        match endpoint {
            Ok(endpoint) => {
                // The starting thread is waiting for this result.
                let _ = listening.send(Ok(()));
                spawn_local(self.watchdog.clone().follow(1));
                endpoint.serve(Rc::new(self)).await;
            }
            Err(error) => drop(listening.send(Err(error.into()))),
        }
    }
}

impl ConnectionHandler for ClientListener {
    fn authorize(&self, _: &Identity, hello: &Hello) -> Result<HelloAck, HelloRefusal> {
        if hello.purpose != LinkPurpose::Client {
            return Err(HelloRefusal::WrongPurpose { purpose: hello.purpose });
        }
        AcceptingNode { cluster: self.view.load().cluster, member: None }.admit(hello)
    }

    fn on_connection(&self, connection: QuicConnection) {
        let admin = connection.identity().role == IdentityRole::Admin;
        let reader = ClusterRequestReader {
            admin,
            logins: Arc::new(ConnectionLogins::new(admin)),
            connection: connection.clone(),
            view: self.view.clone(),
            limits: self.limits,
            requests: self.requests.clone(),
            facts: self.facts.clone(),
        };
        spawn_local(connection.run(reader));
    }
}

struct ClusterRequestReader {
    connection: QuicConnection,
    admin: bool,
    logins: Arc<ConnectionLogins>,
    view: SharedView,
    limits: ServerLimits,
    requests: mpsc::Sender<PendingClusterRequest>,
    facts: MetaStatusSources,
}

fn answer(connection: &QuicConnection, id: u64, answer: ClusterAnswer) {
    let answer = wire::compat::answer_for(connection.hello().features, answer);
    let sent = connection.send(StreamLane::Control, |buffer, limits| {
        wire::encode_cluster_answer(buffer, limits, id, &answer)
    });
    if let Err(error) = sent {
        tracing::debug!("cannot send a response: {error}");
    }
}

impl FrameHandler for ClusterRequestReader {
    fn on_frame(&mut self, _: StreamLane, frame: Frame<'_>) -> Result<(), CloseReason> {
        let id = frame.request;
        let request = wire::decode_cluster_request(frame).map_err(CloseReason::Wire)?;
        let request = wire::compat::upgrade_cluster_request(request);
        let response = match request {
            ClusterRequest::Ping => ClusterAnswer::Noted,
            ClusterRequest::View => ClusterAnswer::View(View::clone(&self.view.load())),
            ClusterRequest::SizeLimits => {
                match (self.limits.sizes(), self.limits.paged_bytes_max) {
                    (rows, 0) => ClusterAnswer::SizeLimits(rows),
                    (rows, paged_bytes_max) => {
                        ClusterAnswer::PagedSizeLimits { rows, paged_bytes_max }
                    }
                }
            }
            ClusterRequest::Metaservers => {
                ClusterAnswer::Metaservers(self.facts.standbys.client_addresses())
            }
            ClusterRequest::OwnSpace => ClusterAnswer::OwnSpace(self.facts.own_space.measure()),
            ClusterRequest::Credentials => {
                ClusterAnswer::Credentials(self.facts.certificates.report())
            }
            ClusterRequest::Endings => ClusterAnswer::Endings(self.facts.endings.report()),
            ClusterRequest::Namespaces(NamespaceRequest::Configure { prefix, parameters }) => {
                self.configure(id, prefix, parameters);
                return Ok(());
            }
            ClusterRequest::Namespaces(request) => {
                let directory = self.facts.namespaces.directory();
                crate::logins::answer(Arc::make_mut(&mut self.logins), &directory, &request)
            }
            ClusterRequest::Sidecar(request) => {
                let connection = self.connection.clone();
                let sidecars = self.facts.sidecars.clone();
                let (namespaces, logins) = (self.facts.namespaces.clone(), self.logins.clone());
                spawn_local(async move {
                    let mut response =
                        sidecars.answer(connection.identity(), logins, request).await;
                    if let ClusterAnswer::Sidecar(sidecar) = &mut response
                        && let SidecarAnswer::Namespaces { sizes, .. } = &mut **sidecar
                    {
                        for (prefix, size) in sizes {
                            *size = namespaces.size(*prefix);
                        }
                    }
                    answer(&connection, id, response);
                });
                return Ok(());
            }
            request => {
                self.forward(id, request);
                return Ok(());
            }
        };
        answer(&self.connection, id, response);
        Ok(())
    }
}

impl ClusterRequestReader {
    /// Passes a request to the control thread, and sends its response later.
    fn forward(&self, id: u64, request: ClusterRequest) {
        if let ClusterRequest::BackedUp { at } = request
            && self.admin
        {
            // The state machine answers, once the time is durable.
            self.facts.backups.record(at);
        }
        let (facts, admin) = (self.facts.clone(), self.admin);
        self.submit(id, request, admin, move |mut response| {
            if let ClusterAnswer::Overview(overview) = &mut response {
                facts.add_to(overview);
                if admin {
                    overview.integrity = facts.integrity.by_server(true);
                }
            }
            response
        });
    }

    /// An application may change the parameters of its namespace, and sees no other setting.
    fn configure(&self, id: u64, prefix: NamespacePrefix, parameters: ConfigParameters) {
        if self.logins.check(&self.facts.namespaces.directory(), prefix).is_err() {
            let refusal = ClusterAnswer::Refused(ClusterRefusal::NotAdministrator);
            return answer(&self.connection, id, refusal);
        }
        let change = SettingsRequest::Namespace(NamespaceChange::Configure { prefix, parameters });
        self.submit(id, ClusterRequest::Settings(change), true, move |response| match response {
            ClusterAnswer::Settings(mut report) => {
                let namespace = report.current.namespaces.live.remove(&prefix);
                let parameters = namespace.map(|it| it.options.parameters).unwrap_or_default();
                let version = report.current.version;
                ClusterAnswer::Namespaces(
                    NamespaceAnswer::Configured { version, parameters }.into(),
                )
            }
            refusal => refusal,
        });
    }

    fn submit(
        &self,
        id: u64,
        request: ClusterRequest,
        admin: bool,
        finish: impl FnOnce(ClusterAnswer) -> ClusterAnswer + 'static,
    ) {
        let (reply, answered) = oneshot::channel();
        let pending = PendingClusterRequest { request, admin, reply };
        // A closed queue drops the reply, as happens when the metaserver stops.
        if let Err(TrySendError::Full(_)) = self.requests.try_send(pending) {
            return answer(&self.connection, id, ClusterAnswer::Refused(ClusterRefusal::Busy));
        }
        let connection = self.connection.clone();
        spawn_local(async move {
            // No reply means that the metaserver is stopping. The client sees its connection close.
            if let Ok(response) = answered.await {
                answer(&connection, id, finish(response));
            }
        });
    }
}
