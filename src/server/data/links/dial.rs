//! Links that a worker dials and keeps: to the metaserver and to its followers.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use tandem_config::Party;
use tandem_net::{self as net, CloseReason, Connection, Endpoint, FrameHandler, SendError};
use tandem_os::clock;
use tandem_protocol::identity::{Identity, PartyRole};
use tandem_protocol::message::FEATURES;
use tandem_protocol::message::{
    FEATURE_CREDENTIALS, FEATURE_TRANSACTIONS, Hello, Purpose, ToMeta, ToServer,
};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{ClusterId, Incarnation, Member, WorkerId};
use tandem_protocol::wire::{self, Frame, VERSION_MAX, VERSION_MIN};
use tandem_replication::effect::WorkerInput;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::super::plan::Plan;
use super::super::settings;
use super::super::shell::ServerShell;
use super::super::worker::Driver;
use super::accept::PeerReader;
use super::failures::DialFailures;

/// Pause before the second attempt, and the longest one; it doubles in between.
const PAUSE_FIRST: Duration = Duration::from_millis(20);
const PAUSE_LONGEST: Duration = Duration::from_millis(200);

/// Pause after the metaserver refused this server's certificate as revoked.
const PAUSE_REVOKED: Duration = Duration::from_secs(1);

/// If one of several metaservers says nothing for this long, all are dialled again. It answers each
/// heartbeat.
const SILENCE: Span = Span::from_millis(1_000);

/// A link that is kept until `end`.
#[derive(Default)]
pub struct Wanted {
    ended: Cell<bool>,
    changed: Notify,
}

impl Wanted {
    pub fn end(&self) {
        self.ended.set(true);
        self.changed.notify_one();
    }

    /// Waits for `time`, or until the link is not wanted any more.
    async fn pause(&self, time: Duration) {
        // Either way the caller looks at `ended` next.
        let _ = timeout(time, self.changed.notified()).await;
    }
}

/// Grows from the first pause to the longest.
struct Backoff(Duration);

impl Backoff {
    fn new() -> Backoff {
        Backoff(PAUSE_FIRST)
    }

    fn next(&mut self) -> Duration {
        let pause = self.0;
        self.0 = (pause * 2).min(PAUSE_LONGEST);
        pause
    }
}

fn hello(
    cluster: ClusterId,
    purpose: Purpose,
    from: Member,
    from_worker: WorkerId,
    to: Option<Member>,
) -> Hello {
    Hello {
        version_min: VERSION_MIN,
        version_max: VERSION_MAX,
        features: FEATURES,
        cluster,
        purpose,
        from: Some(from),
        from_worker,
        to,
    }
}

/// Keeps the control link to the metaserver for ever.
pub async fn keep_control_link(
    driver: Driver,
    plan: Arc<Plan>,
    endpoint: Rc<Endpoint>,
    worker: WorkerId,
) {
    let mut backoff = Backoff::new();
    let mut reported = false;
    let mut reported_revocation = None;
    loop {
        let (member, cluster) = driver.with(|_, shell| (shell.member, shell.view.cluster));
        let unregistered = Member { server: plan.server.id, incarnation: Incarnation(0) };
        let from = member.unwrap_or(unregistered);
        let cluster = match plan.registration.cluster {
            Some(known) if cluster == ClusterId::default() => known,
            Some(_) | None => cluster,
        };
        let hello = hello(cluster, Purpose::Control, from, worker, None);
        let addresses = plan.book.find_all(Party::Meta);
        let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        match endpoint.dial_any(&addresses, &plan.meta_identity, hello).await {
            Ok(connection) => {
                (reported, reported_revocation) = (false, None);
                backoff = Backoff::new();
                tell_sizes(&connection, &plan);
                driver.with(|_, shell| shell.meta = Some(connection.clone()));
                settings::report(&driver);
                driver.submit(WorkerInput::MetaUp);
                let heard = Rc::new(Cell::new(clock::now()));
                let (driver_here, heard_here) = (driver.clone(), heard.clone());
                let reader =
                    ControlReader { driver: driver_here, plan: plan.clone(), heard: heard_here };
                let reason = tokio::select! {
                    biased;
                    reason = connection.clone().run(reader) => reason,
                    reason = tell_credentials(&connection, &plan, worker) => reason,
                    () = until_silent(&driver, &heard), if addresses.len() > 1 => {
                        connection.close(CloseReason::Done);
                        CloseReason::TimedOut
                    }
                };
                driver.with(|_, shell| shell.meta = None);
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
                pause(PAUSE_REVOKED).await;
            }
            Err(error) => {
                if !reported {
                    reported = true;
                    let addresses = addresses.join(" and ");
                    tracing::warn!(
                        "cannot connect to the metaserver at {addresses}: {error}; retrying"
                    );
                }
            }
        }
        pause(backoff.next()).await;
    }
}

/// Waits until the metaserver has been silent for so long that another one may be active.
async fn until_silent(driver: &Driver, heard: &Cell<Time>) {
    while clock::now().since(heard.get()) < SILENCE {
        if driver.with(|machine, _| machine.is_idle()) {
            // It wakes up when an echo is missing.
            heard.set(clock::now());
        }
        pause(SILENCE.scaled(1, 4).into()).await;
    }
}

/// Reports to the metaserver which sizes of keys and values this server takes. The answer to this
/// message comes before any other, so the server never accepts anything longer than was agreed.
fn tell_sizes(connection: &Connection, plan: &Plan) {
    let message = ToMeta::Takes { own: plan.limits.sizes(), accepts: plan.accepts() };
    if let Some(message) = wire::compat::for_metaserver(connection.ack().features, &message) {
        let sent = connection.send(net::Lane::Control, |buffer, limits| {
            wire::encode_to_meta(buffer, limits, &message)
        });
        // If the link has ended, it is dialled again.
        drop(sent);
    }
}

/// Reports to the metaserver how long this process's credentials are valid, and reports again after
/// each renewal, while `connection` is open.
async fn tell_credentials(connection: &Connection, plan: &Plan, worker: WorkerId) -> CloseReason {
    let mut renewals = plan.credentials.renewals();
    let asked = connection.ack().features & FEATURE_CREDENTIALS != 0;
    while asked && worker == WorkerId(0) {
        let message = ToMeta::Credentials(renewals.borrow_and_update().facts());
        let sent = connection.send(net::Lane::Control, |buffer, limits| {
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

async fn pause(time: Duration) {
    tokio::time::sleep(time).await;
}

/// Keeps a replication link to a follower while it is wanted.
pub async fn keep_peer_link(driver: Driver, peer: Member, wanted: Rc<Wanted>) {
    let mut backoff = Backoff::new();
    let mut failures = DialFailures::default();
    while !wanted.ended.get() {
        match try_dial_peer(&driver, peer, Purpose::Replication).await {
            // A later task may already keep a link to the same peer, and this one must not replace
            // it.
            Ok(connection) if wanted.ended.get() => connection.close(CloseReason::Done),
            Ok(connection) => {
                failures = DialFailures::default();
                backoff = Backoff::new();
                let link = driver.with(|_, shell| {
                    let link = shell.next_link();
                    ServerShell::open_shared_lanes(&connection);
                    shell.peers.insert(link, connection.clone());
                    link
                });
                if connection.ack().features & FEATURE_TRANSACTIONS != 0 {
                    driver.submit(WorkerInput::PeerVersed { peer });
                }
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
                driver.with(|_, shell| {
                    shell.peers.remove(&link);
                    shell.bulk.remove(&link);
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
}

pub async fn dial_peer(driver: &Driver, peer: Member, purpose: Purpose) -> Option<Connection> {
    let dialled = try_dial_peer(driver, peer, purpose).await;
    dialled.inspect_err(|error| tracing::debug!(%peer, "cannot connect: {error:#}")).ok()
}

async fn try_dial_peer(driver: &Driver, peer: Member, purpose: Purpose) -> Result<Connection> {
    let (endpoint, from, worker, view, cluster) = driver.with(|_, shell| {
        let cluster = shell.plan().cluster_name.clone();
        (shell.endpoint.clone(), shell.member, shell.worker(), shell.view.clone(), cluster)
    });
    let address = view.server(peer.server).and_then(|it| it.workers.get(usize::from(worker.0)));
    let address = *address.context("the metaserver has not announced the peer's address")?;
    let identity = Identity::new(&cluster, PartyRole::Server, &peer.server.0.to_string())?;
    let from = from.context("this server is not registered")?;
    let hello = hello(view.cluster, purpose, from, worker, Some(peer));
    match driver.with(|_, shell| shell.plan().book.name_for_loopback(peer.server, address)) {
        Some(name) => {
            let name = name.to_string();
            endpoint.dial_name(&name, &identity, hello).await.context(name)
        }
        None => endpoint.dial(address, &identity, hello).await.context(address),
    }
}

/// Reads the metaserver's messages.
struct ControlReader {
    driver: Driver,
    plan: Arc<Plan>,
    /// When the last message came.
    heard: Rc<Cell<Time>>,
}

impl FrameHandler for ControlReader {
    fn on_frame(&mut self, _: net::Lane, frame: Frame<'_>) -> Result<(), CloseReason> {
        self.heard.set(clock::now());
        let message = wire::decode_to_server(frame).map_err(CloseReason::Wire)?;
        if let ToServer::Access(access) = message {
            self.plan.access.set(access, None);
            return Ok(());
        }
        if let ToServer::Settings(offered) = message {
            settings::receive(&self.driver, offered);
            return Ok(());
        }
        if let ToServer::OverQuota(entries) = message {
            self.plan.access.set_over_quota(entries);
            return Ok(());
        }
        if message == ToServer::StartOver {
            self.driver.with(|_, shell| shell.prepare_to_start_over());
            return Ok(());
        }
        if let ToServer::Accept(limits) = message {
            self.plan.accept(limits);
        }
        self.driver.input(WorkerInput::FromMeta(message));
        Ok(())
    }

    fn on_datagram(&mut self, frame: Frame<'_>) -> Result<(), CloseReason> {
        self.on_frame(net::Lane::Control, frame)
    }

    fn on_batch_end(&mut self) {
        self.driver.settle();
    }
}
