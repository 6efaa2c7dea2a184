//! Outbound links to the metaserver and to followers, with reconnection.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tandem_config::Party;
use tandem_net::{
    self as net, CloseReason, FrameHandler, HandshakeError, QuicConnection, QuicEndpoint, SendError,
};
use tandem_os::clock;
use tandem_protocol::identity::{Identity, IdentityRole};
use tandem_protocol::message::{
    FEATURE_AUTOMATIC_FORMAT, FEATURE_FIELD_TTLS, Hello, LinkPurpose, ToMeta, ToServer,
};
use tandem_protocol::overload::OVERLOAD;
use tandem_protocol::row::FormatVersion;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::METASERVER_SILENCE;
use tandem_protocol::types::{ClusterId, Member, WorkerId};
use tandem_protocol::wire::{self, Frame, HelloRefusal};
use tandem_replication::effect::WorkerInput;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::super::WorkerReport;
use super::super::activity;
use super::super::context::ServerContext;
use super::super::runtime::WorkerRuntime;
use super::super::scrub;
use super::super::settings;
use super::super::thread::WorkerDriver;
use super::super::transaction_stats;
use super::accept::PeerReader;
use super::disk_report;
use super::failures::DialFailures;
use super::process_report::ProcessReporter;
use super::unreachable;
use crate::data::eviction;
use crate::mutex::lock;

/// The bounds of the exponential backoff between attempts.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(200);

/// The backoff after the metaserver has refused this server's certificate as revoked.
const BACKOFF_REVOKED: Duration = Duration::from_secs(1);

const STANDBY_RETRY: Duration = Duration::from_millis(100);

/// The reply to a registration waits for a commit, and each new connection registers again. So that
/// timeout doubles with every attempt, up to this bound.
const REGISTRATION_TIMEOUT_MAX: Span = Span::from_millis(32_000);

/// Keeps a link alive until `end` is called.
#[derive(Default)]
pub struct LinkStopSignal {
    ended: Cell<bool>,
    changed: Notify,
}

impl LinkStopSignal {
    pub fn end(&self) {
        self.ended.set(true);
        self.changed.notify_one();
    }

    /// Sleeps for `time`, or until the link is no longer wanted.
    async fn pause(&self, time: Duration) {
        // In both cases the caller checks `ended` next.
        let _ = timeout(time, self.changed.notified()).await;
    }
}

/// Exponential backoff.
struct RedialBackoff(Duration);

impl RedialBackoff {
    fn new() -> RedialBackoff {
        RedialBackoff(BACKOFF_MIN)
    }

    fn next(&mut self) -> Duration {
        let pause = self.0;
        self.0 = (pause * 2).min(BACKOFF_MAX);
        pause
    }
}

/// Maintains the control link to the metaserver, for the life of the worker.
pub async fn maintain_control_link(
    driver: WorkerDriver,
    context: Arc<ServerContext>,
    endpoint: Rc<QuicEndpoint>,
    worker: WorkerId,
) {
    let mut backoff = RedialBackoff::new();
    // A refusal may follow timeouts, and says more.
    let (mut reported, mut reported_outdated) = (false, false);
    let mut reported_revocation = None;
    let mut registration_timeout = METASERVER_SILENCE;
    let process_reporter = ProcessReporter::new(worker);
    loop {
        let (member, cluster) = driver.with(|_, runtime| (runtime.member, runtime.view.cluster));
        let from = member.or(Some(Member::unregistered(context.server.id)));
        let cluster = match context.registration.cluster {
            Some(known) if cluster == ClusterId::default() => known,
            Some(_) | None => cluster,
        };
        let purpose =
            lock(&context.voters).map_or(LinkPurpose::Control, LinkPurpose::FencedControl);
        let hello =
            Hello { cluster, purpose, from, from_worker: worker, ..wire::client_hello(None) };
        let addresses = context.book.find_all(Party::Meta);
        let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        // A server that has seen format 3 is in no upgrade, so an older metaserver is a mistake.
        let is_upgrading = context.stored_format < FormatVersion::LATEST
            && lock(&context.settings).get().is_none_or(|it| it.format < FormatVersion::LATEST);
        match dial_active(&endpoint, &addresses, &context.meta_identity, &hello).await {
            Ok(connection) if wire::check_version(connection.ack().features).is_err() => {
                connection.close(CloseReason::Done);
                if is_upgrading {
                    let report = WorkerReport::OlderCluster(None);
                    return driver.with(|_, runtime| runtime.report(report));
                }
                if !std::mem::replace(&mut reported_outdated, true) {
                    tracing::error!(
                        "ignoring the metaserver, because it runs a version before 0.2.0; \
                         upgrade it"
                    );
                }
            }
            Ok(connection) => {
                (reported, reported_outdated, reported_revocation) = (false, false, None);
                backoff = RedialBackoff::new();
                driver.with(|_, runtime| runtime.meta = Some(connection.clone()));
                // This is sent first. Its reply then precedes all other messages, so the server
                // never accepts larger keys and values than were agreed.
                let own = context.limits.sizes();
                let sizes = ToMeta::SizeLimits { own, accepts: context.accepts() };
                driver.with(|_, runtime| runtime.send_meta(&sizes, false));
                settings::report(&driver);
                if worker == WorkerId(0) {
                    let location = ToMeta::Location(context.location.clone());
                    driver.with(|_, runtime| runtime.send_meta(&location, false));
                }
                process_reporter.send(&driver);
                driver.submit(WorkerInput::MetaUp);
                // An older metaserver does not say whether all servers have been upgraded.
                if connection.ack().features & FEATURE_FIELD_TTLS == 0 {
                    let common = ToServer::CommonFeatures(connection.ack().features);
                    driver.submit(WorkerInput::FromMeta(common));
                }
                transaction_stats::report_again(&driver);
                scrub::report::report_again(&driver);
                unreachable::report_again(&driver);
                activity::report_history(&driver);
                let has_standbys = addresses.len() > 1;
                let heard = Rc::new(Cell::new(clock::now()));
                let reader = MetaserverMessageReader {
                    driver: driver.clone(),
                    context: context.clone(),
                    heard: heard.clone(),
                    checks_format: is_upgrading
                        && connection.ack().features & FEATURE_AUTOMATIC_FORMAT == 0,
                };
                let reason = tokio::select! {
                    biased;
                    reason = connection.clone().run(reader) => reason,
                    reason = report_credentials(&connection, &context, worker) => reason,
                    reason = process_reporter.repeat(&driver) => reason,
                    reason = disk_report::repeat(&driver) => reason,
                    () = until_silent(&driver, &heard, registration_timeout), if has_standbys => {
                        let doubled = registration_timeout.scaled(2, 1);
                        registration_timeout = doubled.min(REGISTRATION_TIMEOUT_MAX);
                        connection.close(CloseReason::Done);
                        CloseReason::TimedOut
                    }
                };
                driver.with(|_, runtime| runtime.meta = None);
                driver.submit(WorkerInput::MetaDown);
                if reason.is_shutdown() {
                    tracing::info!("connection to the metaserver closed: {reason}");
                } else {
                    tracing::warn!("connection to the metaserver closed: {reason}");
                }
            }
            Err(error) if let Some(reason) = error.revocation() => {
                if reported_revocation.as_ref() != Some(&reason) {
                    tracing::error!("the metaserver rejected this server: {reason}");
                    reported_revocation = Some(reason);
                }
                sleep(BACKOFF_REVOKED).await;
            }
            // This process is stopping, so the metaserver is not at fault.
            Err(HandshakeError::Ended(CloseReason::Shutdown)) => {}
            Err(error) => {
                let is_outdated =
                    matches!(error, HandshakeError::Refused(HelloRefusal::OutdatedVoters));
                if !reported || is_outdated && !reported_outdated {
                    (reported, reported_outdated) = (true, is_outdated);
                    let addresses = addresses.join(" and ");
                    tracing::warn!(
                        "cannot connect to the metaserver at {addresses}: {error}; retrying"
                    );
                }
            }
        }
        sleep(backoff.next()).await;
    }
}

/// Dials all metaservers. A standby that refuses is asked again for as long as the dial of a dead
/// metaserver takes, because it may be about to take over. An unlisted address that a standby
/// names is dialled too.
async fn dial_active(
    endpoint: &QuicEndpoint,
    addresses: &[String],
    identity: &Identity,
    hello: &Hello,
) -> Result<QuicConnection, HandshakeError> {
    let deadline = clock::now() + OVERLOAD.dial.quick_timeout;
    let dialled = RefCell::new(BTreeSet::new());
    let is_new = |address| dialled.borrow_mut().insert(address);
    let dial = async |address| loop {
        // Recording the address keeps a redirect from a standby from dialling it a second time.
        is_new(address);
        match endpoint.dial(address, identity, hello.clone()).await {
            Err(HandshakeError::Refused(HelloRefusal::ActiveAt(active))) if is_new(active) => {
                if let Ok(connection) = endpoint.dial(active, identity, hello.clone()).await {
                    tracing::warn!("cluster.toml lacks the active metaserver's address, {active}");
                    break Ok(connection);
                }
            }
            Err(HandshakeError::Refused(HelloRefusal::NotReady | HelloRefusal::ActiveAt(_)))
                if clock::now() < deadline =>
            {
                sleep(STANDBY_RETRY).await;
            }
            outcome => break outcome,
        }
    };
    net::dial_names(addresses, |_| {}, dial).await
}

/// Waits until the metaserver has been silent for so long that another one may be active.
async fn until_silent(driver: &WorkerDriver, heard: &Cell<Time>, registration_timeout: Span) {
    let limit = || match driver.with(|_, runtime| runtime.member) {
        Some(_) => METASERVER_SILENCE,
        None => registration_timeout,
    };
    while clock::now().since(heard.get()) < limit() {
        if driver.with(|machine, _| machine.is_idle()) {
            // An idle worker wakes up when an echo is missing, and then resumes its heartbeats.
            heard.set(heard.get().max(clock::now() - METASERVER_SILENCE.scaled(1, 2)));
        }
        sleep(METASERVER_SILENCE.scaled(1, 4).into()).await;
    }
}

/// Reports to the metaserver how long this process's credentials are valid, and reports again after
/// each renewal, while `connection` is open.
async fn report_credentials(
    connection: &QuicConnection,
    context: &ServerContext,
    worker: WorkerId,
) -> CloseReason {
    let mut renewals = context.credentials.renewals();
    while worker == WorkerId(0) {
        let message = ToMeta::Credentials(renewals.borrow_and_update().facts());
        let sent = connection.send(net::StreamLane::Control, |buffer, limits| {
            wire::encode_to_meta(buffer, limits, &message)
        });
        if let Err(SendError::Closed(reason)) = sent {
            return reason;
        }
        if renewals.changed().await.is_err() {
            break;
        }
    }
    // There is nothing more to report. The caller drops this future when the link ends.
    std::future::pending().await
}

/// Maintains a replication link to a follower for as long as it is wanted.
pub async fn maintain_peer_link(driver: WorkerDriver, peer: Member, wanted: Rc<LinkStopSignal>) {
    let mut backoff = RedialBackoff::new();
    let mut failures = DialFailures::default();
    while !wanted.ended.get() {
        match dial_peer(&driver, peer, LinkPurpose::Replication).await {
            // A newer task may already have a link to this peer, which must not be replaced.
            Ok(connection) if wanted.ended.get() => return connection.close(CloseReason::Done),
            Ok(connection) => {
                failures = DialFailures::default();
                backoff = RedialBackoff::new();
                let link = driver.with(|_, runtime| {
                    let link = runtime.next_link();
                    WorkerRuntime::open_shared_lanes(&connection);
                    runtime.peers.insert(link, connection.clone());
                    runtime.unreachable.remove(&peer);
                    link
                });
                let features = connection.ack().features;
                driver.submit(WorkerInput::PeerFeatures { peer, features });
                driver.submit(WorkerInput::PeerUp { peer, link });
                let reader = PeerReader::new(driver.clone(), link);
                let reason = tokio::select! {
                    biased;
                    reason = connection.clone().run(reader) => reason,
                    () = wanted.changed.notified() => {
                        connection.close(CloseReason::Done);
                        CloseReason::Done
                    }
                };
                tracing::debug!(%peer, "replication connection closed: {reason}");
                driver.with(|_, runtime| {
                    runtime.peers.remove(&link);
                    runtime.bulk.remove(&link);
                });
                driver.submit(WorkerInput::PeerDown { link });
            }
            Err(error) => {
                if let Some(span) = failures.record(clock::now()) {
                    tracing::warn!(
                        "cannot connect to server {} for {} s, still retrying: {error:#}",
                        peer.server.0,
                        Duration::from(span).as_secs()
                    );
                } else {
                    tracing::debug!(%peer, "cannot connect: {error:#}");
                }
                wanted.pause(backoff.next()).await;
            }
        }
    }
    if failures.is_lasting() {
        unreachable::report_while_unreachable(&driver, peer).await;
    }
}

pub(super) async fn dial_peer(
    driver: &WorkerDriver,
    peer: Member,
    purpose: LinkPurpose,
) -> Result<QuicConnection> {
    let address = driver.with(|_, runtime| {
        let entry = runtime.view.server(peer.server);
        let workers =
            &entry.context("the metaserver has not announced the peer's address")?.workers;
        workers.get(usize::from(runtime.worker().0)).copied().context(
            "it has fewer workers than this server, and replication needs the same number on \
             every server",
        )
    })?;
    dial_worker(driver, peer, address, purpose).await
}

/// Dials the worker of `peer` that has the advertised address `address`.
pub(super) async fn dial_worker(
    driver: &WorkerDriver,
    peer: Member,
    address: SocketAddr,
    purpose: LinkPurpose,
) -> Result<QuicConnection> {
    let (endpoint, from, from_worker, cluster, cluster_name) = driver.with(|_, runtime| {
        let name = runtime.context().cluster_name.clone();
        (runtime.endpoint.clone(), runtime.member, runtime.worker(), runtime.view.cluster, name)
    });
    let identity = Identity::new(&cluster_name, IdentityRole::Server, &peer.server.0.to_string())?;
    ensure!(from.is_some(), "this server is not registered");
    let hello = Hello { cluster, purpose, from, from_worker, ..wire::client_hello(Some(peer)) };
    let name =
        driver.with(|_, runtime| runtime.context().book.name_for_loopback(peer.server, address));
    match name {
        Some(name) => {
            let name = name.to_string();
            endpoint.dial_name(&name, &identity, hello).await.context(name)
        }
        None => endpoint.dial(address, &identity, hello).await.context(address),
    }
}

/// Reads the metaserver's messages.
struct MetaserverMessageReader {
    driver: WorkerDriver,
    context: Arc<ServerContext>,
    /// When the last message arrived.
    heard: Rc<Cell<Time>>,
    /// The metaserver may admit this server below format 3. Its settings tell, and precede the
    /// reply to the registration.
    checks_format: bool,
}

impl FrameHandler for MetaserverMessageReader {
    fn on_frame(&mut self, _: net::StreamLane, frame: Frame<'_>) -> Result<(), CloseReason> {
        self.heard.set(clock::now());
        self.context.redundancy.on_metaserver_message();
        match wire::decode_to_server(frame).map_err(CloseReason::Wire)? {
            ToServer::Settings(offered) => {
                if self.checks_format && offered.format < FormatVersion::LATEST {
                    let report = WorkerReport::OlderCluster(Some(offered.format));
                    self.driver.with(|_, runtime| runtime.report(report));
                    return Err(CloseReason::Done);
                }
                settings::receive(&self.driver, offered);
            }
            ToServer::OverQuota(entries) => self.context.access.set_over_quota(entries),
            ToServer::FullNamespaces(full) => self.context.access.set_full_namespaces(full),
            ToServer::NamespaceExcess(excess) => {
                eviction::on_excess(&self.driver, &self.context.access.current(), excess);
            }
            ToServer::Replicas(replicas) => {
                self.context.replicas.store(replicas.into(), Ordering::Relaxed);
            }
            ToServer::Voters(version) => {
                let mut known = lock(&self.context.voters);
                if *known < Some(version) {
                    *known = Some(version);
                    self.driver.with(|_, runtime| runtime.report(WorkerReport::Voters(version)));
                }
            }
            ToServer::Scrub(request) => scrub::on_request(&self.driver, request),
            ToServer::Restart => self.driver.with(|_, runtime| runtime.prepare_restart()),
            message => {
                // The driver and the state machine both enforce the size limits.
                if let ToServer::SizeLimits(limits) = message {
                    self.context.accept(limits);
                }
                self.driver.input(WorkerInput::FromMeta(message));
            }
        }
        Ok(())
    }

    fn on_datagram(&mut self, frame: Frame<'_>) -> Result<(), CloseReason> {
        self.on_frame(net::StreamLane::Control, frame)
    }

    fn on_batch_end(&mut self) {
        self.driver.settle();
    }
}
