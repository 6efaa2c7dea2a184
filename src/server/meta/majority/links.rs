//! The connections between metaservers.
//!
//! Each metaserver dials all others in its `cluster.toml`, and sends on the connection that it has
//! dialled. Without one it uses the other's connection, so one up-to-date file suffices for a pair.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use tandem_config::ClusterConfig;
use tandem_metaserver::majority::MajorityInput;
use tandem_net::{
    CloseReason, ConnectionHandler, FrameHandler, QuicConnection, QuicEndpoint, StreamLane,
};
use tandem_os::clock;
use tandem_protocol::identity::Identity;
use tandem_protocol::majority::{ElectionRole, MetaserverId};
use tandem_protocol::message::{Hello, HelloAck, LinkPurpose};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::wire::{self, AcceptingNode, Frame, HelloRefusal};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::sleep;

use super::runtime::MajorityDriver;

/// The bounds of the exponential backoff between attempts.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// A metaserver is dialled again after this much silence, because QUIC's retransmissions back off.
const SILENCE: Span = Span::from_millis(1_500);

/// The connections to one other metaserver.
#[derive(Default)]
pub struct VoterLink {
    /// The listed address, and the task that dials it.
    dialler: Option<(String, JoinHandle<()>)>,
    dialled: Option<QuicConnection>,
    accepted: Option<QuicConnection>,
    heard: Time,
    /// When the process at the listed address has last reported.
    heard_at_listed: Option<Time>,
    logged_duplicate: Option<SocketAddr>,
}

impl VoterLink {
    /// Whether a report from `sender` counts. While the process at the listed address reports, any
    /// other one with its ID is a replaced host that has returned. Behind NAT, all reports count.
    fn admit(&mut self, id: MetaserverId, sender: SocketAddr, now: Time) -> bool {
        if self.dialled.as_ref().is_some_and(|listed| listed.remote() == sender) {
            self.heard_at_listed = Some(now);
        } else if self.heard_at_listed.is_some_and(|at| now.since(at) < SILENCE) {
            if self.logged_duplicate.replace(sender) != Some(sender) {
                tracing::warn!("ignoring a second metaserver {id} at {sender}: stop that process");
            }
            return false;
        }
        true
    }

    pub fn connection(&self) -> Option<&QuicConnection> {
        self.dialled.as_ref().or(self.accepted.as_ref())
    }
}

/// The address of each listed metaserver.
pub fn addresses(config: &ClusterConfig) -> BTreeMap<MetaserverId, String> {
    let listed = crate::meta::monitoring::standbys::listed(config);
    listed.into_iter().map(|(id, address)| (MetaserverId(id), address)).collect()
}

/// Dials the metaservers of `config`, and no longer dials any other address.
pub fn dial_listed(driver: &MajorityDriver, endpoint: &Rc<QuicEndpoint>, config: &ClusterConfig) {
    let listed = addresses(config);
    driver.with(|store, runtime| {
        for (id, link) in &mut runtime.links {
            if let Some((_, task)) = link.dialler.take_if(|(old, _)| listed.get(id) != Some(old)) {
                task.abort();
                link.dialled.take().inspect(|connection| connection.close(CloseReason::Done));
            }
        }
        for (&id, address) in listed.iter().filter(|&(&id, _)| id != store.id()) {
            runtime.links.entry(id).or_default().dialler.get_or_insert_with(|| {
                let peer =
                    DialledVoter { id, address: address.clone(), identity: config.meta_identity() };
                (address.clone(), spawn_local(peer.maintain(driver.clone(), endpoint.clone())))
            });
        }
    });
    driver.submit(MajorityInput::Listed(listed.into_keys().collect()));
}

struct DialledVoter {
    id: MetaserverId,
    address: String,
    identity: Identity,
}

impl DialledVoter {
    async fn maintain(self, driver: MajorityDriver, endpoint: Rc<QuicEndpoint>) {
        let DialledVoter { id, address, identity } = self;
        let hello = Hello { purpose: LinkPurpose::Voters, ..wire::client_hello(None) };
        let mut backoff = BACKOFF_MIN;
        let mut logged = String::new();
        loop {
            match endpoint.dial_name(&address, &identity, hello.clone()).await {
                Ok(connection) => {
                    (backoff, logged) = (BACKOFF_MIN, String::new());
                    with_link(&driver, id, |link| {
                        (link.dialled, link.heard) = (Some(connection.clone()), clock::now());
                    });
                    let reason = tokio::select! {
                        biased;
                        reason = read(driver.clone(), connection.clone()) => reason,
                        () = until_silent(&driver, id) => CloseReason::TimedOut,
                    };
                    connection.close(CloseReason::Done);
                    with_link(&driver, id, |link| {
                        (link.dialled, link.heard_at_listed) = (None, None)
                    });
                    if reason.is_shutdown() {
                        driver.submit(MajorityInput::PeerStopped(id));
                    }
                    tracing::info!("connection to metaserver {id} closed: {reason}");
                }
                Err(error) if error.to_string() != logged => {
                    logged = error.to_string();
                    tracing::warn!(
                        "cannot connect to metaserver {id} at {address}: {error}; retrying"
                    );
                }
                Err(_) => {}
            }
            sleep(backoff).await;
            backoff = (2 * backoff).min(BACKOFF_MAX);
        }
    }
}

fn with_link<R>(
    driver: &MajorityDriver,
    id: MetaserverId,
    action: impl FnOnce(&mut VoterLink) -> R,
) -> R {
    driver.with(|_, runtime| action(runtime.links.entry(id).or_default()))
}

async fn until_silent(driver: &MajorityDriver, id: MetaserverId) {
    while clock::now().since(with_link(driver, id, |link| link.heard)) < SILENCE {
        sleep(SILENCE.scaled(1, 3).into()).await;
    }
}

async fn read(driver: MajorityDriver, connection: QuicConnection) -> CloseReason {
    connection.clone().run(VoterReportReader { driver, connection }).await
}

struct VoterReportReader {
    driver: MajorityDriver,
    connection: QuicConnection,
}

impl FrameHandler for VoterReportReader {
    fn on_frame(&mut self, _: StreamLane, frame: Frame<'_>) -> Result<(), CloseReason> {
        let report = wire::decode_voter_report(frame).map_err(CloseReason::Wire)?;
        let id = report.from;
        let sender = self.connection.remote();
        if !with_link(&self.driver, id, |link| link.admit(id, sender, clock::now())) {
            return Ok(());
        }
        with_link(&self.driver, id, |link| {
            link.heard = clock::now();
            if !self.connection.dialled() {
                link.accepted = Some(self.connection.clone());
            }
        });
        self.driver.input(MajorityInput::Report(Box::new(report)));
        Ok(())
    }

    fn on_batch_end(&mut self) {
        self.driver.settle();
    }
}

/// Accepts the other metaservers, and servers once this metaserver is active.
pub struct SharedPortAcceptor {
    pub driver: MajorityDriver,
    pub servers: OnceCell<Rc<dyn ConnectionHandler>>,
}

impl SharedPortAcceptor {
    /// A server's file may not list the active metaserver yet, if that has moved. `None` at the
    /// active metaserver.
    pub fn active_address(&self) -> Option<SocketAddr> {
        self.driver.with(|store, runtime| {
            let reports = store.reports(clock::now());
            let active = reports.iter().find(|report| report.role == ElectionRole::Active)?;
            Some(runtime.links.get(&active.from)?.connection()?.remote())
        })
    }
}

impl ConnectionHandler for SharedPortAcceptor {
    fn authorize(&self, party: &Identity, hello: &Hello) -> Result<HelloAck, HelloRefusal> {
        match (hello.purpose, self.servers.get()) {
            (LinkPurpose::Voters, _) => {
                AcceptingNode { cluster: Default::default(), member: None }.admit(hello)
            }
            (_, Some(servers)) => servers.authorize(party, hello),
            (LinkPurpose::Client, None) => {
                Err(HelloRefusal::WrongPurpose { purpose: hello.purpose })
            }
            (_, None) => {
                // An older server could not decode `ActiveAt`.
                let is_current = |_: &_| wire::check_version(hello.features).is_ok();
                let active = self.active_address().filter(is_current);
                Err(active.map_or(HelloRefusal::NotReady, HelloRefusal::ActiveAt))
            }
        }
    }

    fn may_be_client(&self, _: SocketAddr) -> bool {
        false
    }

    fn on_connection(&self, connection: QuicConnection) {
        if connection.hello().purpose == LinkPurpose::Voters {
            spawn_local(read(self.driver.clone(), connection));
        } else if let Some(servers) = self.servers.get() {
            servers.on_connection(connection);
        }
    }
}
