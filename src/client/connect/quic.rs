//! The QUIC implementation of `Transport`: one connection per link, with one stream for all
//! requests.
//!
//! The requests of one turn of the event loop accumulate in the connection's send queue, and are
//! flushed in one write when the event loop yields.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::rc::Rc;
use std::time::Duration;

use tandem_net::{
    self as net, CloseReason, EndpointOptions, FrameHandler, HandshakeError, LiveCredentials,
    QuicConnection, SendError, StreamLane,
};
use tandem_os::clock;
use tandem_protocol::identity::IdentityRole;
use tandem_protocol::message::{
    ClusterAnswer, ClusterRefusal, ClusterRequest, FEATURE_COMMANDS, Hello, HelloAck, Refusal,
    Reply, Request, SidecarRequest,
};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{ClusterId, LinkId, Member};
use tandem_protocol::wire::{self, Frame, HelloRefusal, Kind, Limits};
use tokio::task::{JoinHandle, spawn_local};

use super::learned::{ClusterLimits, LearnedCluster};
use super::logins::NamespaceLogins;
use super::redirects::dial_active;
use super::sockets::LocalEndpoints;
use super::transport::{Endpoint, Event, Events, QueuedTransportEvent, Transport};
use crate::compat::{self, MetaRequest};
use crate::connect::addresses::EndpointResolver;
use crate::connect::dialler::SharedDialState;
use crate::connect::keepalive::KeepaliveCounters;
use crate::connect::request_ids::{
    FAILOVER_POLL_ID, LOGIN_ID, METASERVERS_ID, PING_ID, SIZE_LIMITS_ID,
};

/// If a connection has more unsent bytes than this, further requests are refused as busy and
/// retried.
const QUEUE_BYTES_MAX: usize = 16 << 20;

/// If one of several metaservers does not respond within this time, another one may have taken
/// over.
const STANDBY_TIMEOUT: Span = Span::from_millis(2_000);

/// A request to the metaserver also refreshes the `LearnedCluster`, at most this often.
const LEARN_INTERVAL: Span = Span::from_millis(5_000);

/// How long a closing client waits until its peers have been notified.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(100);

/// The established connections, sorted by link. There are few, and they rarely change.
type OpenLinks = Rc<RefCell<Vec<(LinkId, OpenLink)>>>;

struct OpenLink {
    connection: QuicConnection,
    keepalive: Rc<KeepaliveCounters>,
    /// When the metaserver was last asked for the `LearnedCluster`. `None` for a server.
    learned_at: Cell<Option<Time>>,
    logins_sent: Cell<usize>,
}

/// The send time of the oldest unanswered cluster request on each link.
type OldestUnansweredByLink = Rc<RefCell<BTreeMap<LinkId, Time>>>;

/// The options of a `ClientBuilder` that only this transport uses.
#[derive(Clone, Debug)]
pub(crate) struct QuicOptions {
    pub(crate) resolver: EndpointResolver,
    /// Uses small packets, which makes connections cheaper and slower.
    pub(crate) is_brief: bool,
    /// Follows the metaserver's size limits, because the application has not set any.
    pub(crate) learns_limits: bool,
    pub(crate) learned: LearnedCluster,
    pub(crate) logins: NamespaceLogins,
    /// The features to announce in the handshake.
    pub(crate) features: u64,
}

/// Connections over QUIC.
pub(crate) struct QuicTransport {
    options: Rc<QuicOptions>,
    sockets: Rc<LocalEndpoints>,
    /// The limits with which the client has started.
    limits: Limits,
    /// Runs `LearnedCluster::follow`, from the first dial on.
    follower: Option<JoinHandle<()>>,
    random: u64,
    events: Events,
    dialler: Rc<SharedDialState>,
    links: OpenLinks,
    unanswered: OldestUnansweredByLink,
}

impl QuicTransport {
    pub(crate) fn new(
        credentials: LiveCredentials,
        limits: Limits,
        quic: QuicOptions,
        random: u64,
        events: Events,
    ) -> QuicTransport {
        let dialler = Rc::new(SharedDialState::new(random, events.overload.clone()));
        // The limits of an endpoint are fixed, and those of the cluster can be raised.
        let tandem_config::Limits { key_bytes_max, value_bytes_max } = tandem_config::Limits::MAX;
        let frames =
            if quic.learns_limits { Limits { key_bytes_max, value_bytes_max } } else { limits };
        // Twice the limit above, plus the request that exceeds it, so that requests are refused as
        // busy before the connection would be closed as too slow.
        let defaults = EndpointOptions::default();
        let options = EndpointOptions {
            packet_bytes_max: if quic.is_brief { defaults.mtu } else { defaults.packet_bytes_max },
            limits: frames,
            queue_bytes_max: 2 * QUEUE_BYTES_MAX + frames.body_bytes_max(Kind::Command),
            ..defaults
        };
        let sockets = Rc::new(LocalEndpoints::new(credentials, options));
        let links = OpenLinks::default();
        let unanswered = OldestUnansweredByLink::default();
        events.known_servers.replace(quic.learned.servers());
        QuicTransport {
            options: Rc::new(quic),
            sockets,
            limits,
            follower: None,
            random,
            events,
            dialler,
            links,
            unanswered,
        }
    }
}

impl Drop for QuicTransport {
    fn drop(&mut self) {
        self.follower.iter().for_each(JoinHandle::abort);
    }
}

fn find(links: &[(LinkId, OpenLink)], link: LinkId) -> Option<&OpenLink> {
    let index = links.binary_search_by_key(&link, |(link, _)| *link).ok()?;
    Some(&links[index].1)
}

fn insert(links: &mut Vec<(LinkId, OpenLink)>, link: LinkId, open: OpenLink) {
    let index = links.partition_point(|(known, _)| *known < link);
    links.insert(index, (link, open));
}

impl Transport for QuicTransport {
    fn dial(&mut self, link: LinkId, endpoint: &Endpoint, peer: Option<Member>) {
        let options = self.options.clone();
        self.follower.get_or_insert_with(|| {
            spawn_local(options.learned.clone().follow(self.events.clone(), self.random))
        });
        let is_metaserver = endpoint.identity.role == IdentityRole::Meta;
        let mut addresses = options.resolver.find(endpoint);
        if is_metaserver {
            addresses = options.learned.add_metaservers(addresses);
        }
        let sockets = self.sockets.clone();
        let events = self.events.clone();
        let links = self.links.clone();
        let endpoint = endpoint.clone();
        let dialler = self.dialler.clone();
        let unanswered = self.unanswered.clone();
        let names: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        spawn_local(async move {
            let identity = &endpoint.identity;
            let address = endpoint.address;
            // One name may resolve to several metaservers.
            let has_standby = Cell::new(names.len() > 1);
            let on_resolved = |count: usize| {
                if count > 1 && is_metaserver {
                    has_standby.set(true);
                }
            };
            let dial = async |mode| {
                let dial_address = async |to| {
                    // Accept any incarnation. The `HelloAck` names the incarnation that was
                    // reached.
                    let hello = Hello { features: options.features, ..wire::client_hello(None) };
                    sockets.towards(to)?.dial_with(to, identity, hello, mode).await
                };
                match addresses.as_slice() {
                    _ if is_metaserver => dial_active(&names, on_resolved, dial_address).await,
                    [address] if let Some(ip) = address.ip() => dial_address(ip).await,
                    _ => net::dial_names(&names, on_resolved, dial_address).await,
                }
            };
            let describe = |error: &dyn Display| {
                let names = names.join(" and ");
                format!("{identity} at {names}: {error}")
            };
            let certificate = sockets.certificate();
            let dialled = dialler
                .dial(address, peer.is_none(), dial, |error| {
                    events.on_dial_rejected(describe(error))
                })
                .await;
            let reason = match dialled {
                // The reply has only the features that this client has announced.
                Ok(connection)
                    if wire::check_version(connection.ack().features | !options.features)
                        .is_err() =>
                {
                    connection.close(CloseReason::Done);
                    describe(
                        &"it runs a version before 0.2.0: use a client of that version, and \
                          upgrade the cluster to 0.2.0 first",
                    )
                }
                // Its incarnations and positions must not be mistaken for those of this cluster.
                Ok(connection) if is_of_other_cluster(connection.ack(), events.cluster.get()) => {
                    connection.close(CloseReason::Done);
                    describe(&format_args!(
                        "the peer belongs to another cluster (ID {})",
                        connection.ack().cluster
                    ))
                }
                Ok(connection) => {
                    if is_metaserver {
                        events.metaserver_certificate.set(connection.certificate().map(|it| it.id));
                        // As the first requests, they precede the client's first view.
                        ask_metaserver(&connection, &options);
                    }
                    let ack = connection.ack();
                    let from = ack.from;
                    let bases = ack.bases.clone();
                    let keepalive = Rc::new(KeepaliveCounters::default());
                    let open = OpenLink {
                        connection: connection.clone(),
                        keepalive: keepalive.clone(),
                        learned_at: Cell::new(is_metaserver.then(clock::now)),
                        logins_sent: Cell::new(0),
                    };
                    insert(&mut links.borrow_mut(), link, open);
                    events.push(Event::Up { link, peer: from, bases });
                    let handler = ResponseHandler {
                        link,
                        events: events.clone(),
                        unanswered: unanswered.clone(),
                        keepalive: keepalive.clone(),
                        connection: connection.clone(),
                        learned: options.learned.clone(),
                    };
                    let until_replaced = async {
                        if !has_standby.get() {
                            options.learned.until_standbys_are_known().await;
                        }
                        until_unanswered(link, &unanswered).await;
                    };
                    // Keep the link through a partition unless the server has moved. This avoids a
                    // reconnect storm when the partition heals.
                    let on_silence = || {
                        events.on_silence();
                        from.is_some() && options.resolver.is_still_at(&endpoint, &addresses)
                    };
                    let reason = tokio::select! {
                        biased;
                        reason = connection.clone().run(handler) => reason,
                        () = until_replaced, if is_metaserver => CloseReason::TimedOut,
                        () = keepalive.until_dead(&connection, &on_silence) => {
                            CloseReason::TimedOut
                        }
                    };
                    connection.close(CloseReason::Done);
                    reason.to_string()
                }
                Err(error) => {
                    // If the certificate was renewed during the dial, the next dial may succeed.
                    if let Some(reason) = error.revocation()
                        && certificate == sockets.certificate()
                    {
                        events.on_revoked(reason);
                    }
                    if let HandshakeError::Refused(HelloRefusal::Role { .. }) = error {
                        events.on_role_refused(link);
                    }
                    describe(&error)
                }
            };
            unanswered.borrow_mut().remove(&link);
            links.borrow_mut().retain(|(known, _)| *known != link);
            events.push(Event::Down { link, reason });
        });
    }

    fn send(&mut self, _: LinkId, _: u64, _: &compat::Request) {
        unreachable!("the client calls `send_command`, which this transport overrides");
    }

    fn send_command(&mut self, link: LinkId, id: u64, request: &Request) -> Result<(), Refusal> {
        let links = self.links.borrow();
        let Some(OpenLink { connection, keepalive, logins_sent, .. }) = find(&links, link) else {
            return Ok(());
        };
        self.options.logins.present(connection, logins_sent);
        let refused =
            |refusal| QueuedTransportEvent::Reply { link, id, reply: Reply::Refused(refusal) };
        tracing::debug!(request = connection.request_name(id),
            operation = request.command.name(), to = %connection.identity(), "sent");
        if connection.queued_bytes() > QUEUE_BYTES_MAX {
            self.events.report(refused(Refusal::Busy));
            return Ok(());
        }
        let older = wire::compat::request_for_server(connection.ack().features, request);
        let request = older.as_ref().unwrap_or(request);
        let send = |limits: &Limits| {
            Ok(if self.options.features & FEATURE_COMMANDS == 0 {
                send_legacy(connection, limits, id, &wire::compat::downgrade_request(request)?)
            } else if wire::is_large_command(request) {
                connection
                    .send_pieces(StreamLane::Control, |_| wire::command_pieces(limits, id, request))
            } else {
                connection.send(StreamLane::Control, |buffer, _| {
                    wire::encode_command(buffer, limits, id, request)
                })
            })
        };
        let mut limits = self.limits;
        let mut sent = send(&limits)?;
        // Only a request that is too large takes the lock of the learned limits.
        if let Err(SendError::Frame(_)) = sent
            && let Some(learned) = self.options.learned.limits()
        {
            limits = learned.raise(limits);
            sent = send(&limits)?;
        }
        match sent {
            // A closed connection is reported by its own task.
            Ok(()) | Err(SendError::Closed(_)) => keepalive.on_sent(),
            Err(SendError::Frame(_) | SendError::DatagramTooLarge { .. }) => {
                self.events.report(refused(too_large(request, &limits)));
            }
        }
        Ok(())
    }

    fn ask(&mut self, link: LinkId, id: u64, request: &MetaRequest) {
        self.request(link, id, &request.clone().into());
    }

    fn request(&mut self, link: LinkId, id: u64, request: &ClusterRequest) {
        let links = self.links.borrow();
        let Some(OpenLink { connection, keepalive, learned_at, logins_sent }) = find(&links, link)
        else {
            return;
        };
        self.options.logins.present(connection, logins_sent);
        if learned_at.get().is_some_and(|at| clock::now().since(at) >= LEARN_INTERVAL) {
            learned_at.set(Some(clock::now()));
            ask_metaserver(connection, &self.options);
        }
        let refused = |refusal| self.events.answer(link, id, ClusterAnswer::Refused(refusal));
        if !wire::compat::is_known_request(connection.ack().features, request) {
            return refused(ClusterRefusal::Older);
        }
        // A long poll is not expected to be answered soon.
        let is_awaited = id != FAILOVER_POLL_ID
            && !matches!(
                *request,
                ClusterRequest::Sidecar(SidecarRequest::AwaitSubscribers { .. })
            );
        if is_awaited {
            self.unanswered.borrow_mut().entry(link).or_insert_with(clock::now);
        }
        let sent = connection.send(StreamLane::Control, |buffer, limits| {
            wire::encode_cluster_request(buffer, limits, id, request)
        });
        match sent {
            Ok(()) | Err(SendError::Closed(_)) if is_awaited => keepalive.on_sent(),
            Ok(()) | Err(SendError::Closed(_)) => {}
            Err(SendError::Frame(_) | SendError::DatagramTooLarge { .. }) => {
                // Only a request with absurdly many key sets is that large.
                refused(ClusterRefusal::TooLarge);
            }
        }
    }

    async fn shutdown(&mut self) {
        for socket in self.sockets.bound() {
            // A server that misses the notification runs into its idle timeout.
            let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, socket.shutdown()).await;
        }
    }
}

/// Requests the content of the `LearnedCluster`.
fn ask_metaserver(connection: &QuicConnection, options: &QuicOptions) {
    let limits = options.learns_limits.then_some((SIZE_LIMITS_ID, ClusterRequest::SizeLimits));
    for (id, request) in limits.into_iter().chain([(METASERVERS_ID, ClusterRequest::Metaservers)]) {
        if wire::compat::is_known_request(connection.ack().features, &request) {
            // A closed connection is reported by its own task.
            let _ = connection.send(StreamLane::Control, |buffer, limits| {
                wire::encode_cluster_request(buffer, limits, id, &request)
            });
        }
    }
}

/// Whether a registered server of another cluster than `known` has answered a dial.
fn is_of_other_cluster(ack: &HelloAck, known: Option<ClusterId>) -> bool {
    ack.from.is_some() && known.is_some_and(|known| known != ack.cluster)
}

/// Sends a request as version 0.1.1 does, for `ClientBuilder::without_features`.
fn send_legacy(
    connection: &QuicConnection,
    limits: &Limits,
    id: u64,
    request: &compat::Request,
) -> Result<(), SendError> {
    use wire::compat::{encode_request, is_large_request, request_pieces};
    if is_large_request(request) {
        connection.send_pieces(StreamLane::Control, |_| request_pieces(limits, id, request))
    } else {
        connection
            .send(StreamLane::Control, |buffer, _| encode_request(buffer, limits, id, request))
    }
}

/// The refusal that a server would give to a request that does not fit into a frame.
fn too_large(request: &Request, limits: &Limits) -> Refusal {
    let bytes_max = limits.key_bytes_max;
    match request.command.key() {
        Some(key) if key.len() > bytes_max as usize => Refusal::KeyTooLarge { bytes_max },
        Some(_) => Refusal::ValueTooLarge { bytes_max: limits.value_bytes_max },
        None => Refusal::KeyTooLarge { bytes_max },
    }
}

/// Waits until a cluster request on `link` has been unanswered for `STANDBY_TIMEOUT`.
async fn until_unanswered(link: LinkId, unanswered: &OldestUnansweredByLink) {
    let is_late = || {
        let asked = unanswered.borrow().get(&link).copied();
        asked.is_some_and(|it| clock::now().since(it) > STANDBY_TIMEOUT)
    };
    while !is_late() {
        tokio::time::sleep(STANDBY_TIMEOUT.scaled(1, 4).into()).await;
    }
}

/// Decodes the frames of a link, and reports them to the event loop.
struct ResponseHandler {
    link: LinkId,
    events: Events,
    unanswered: OldestUnansweredByLink,
    keepalive: Rc<KeepaliveCounters>,
    connection: QuicConnection,
    learned: LearnedCluster,
}

impl ResponseHandler {
    /// Takes an answer to `ask_metaserver`.
    fn learn(&self, answer: ClusterAnswer) {
        let (rows, paged_bytes_max) = match answer {
            ClusterAnswer::SizeLimits(rows) => (rows, 0),
            ClusterAnswer::PagedSizeLimits { rows, paged_bytes_max } => (rows, paged_bytes_max),
            ClusterAnswer::Metaservers(named) => return self.learned.on_metaservers(&named),
            _ => return,
        };
        self.learned.on_limits(ClusterLimits { rows, paged_bytes_max });
        // `LearnedCluster::follow` could run only after the view has been delivered.
        if let Some(limits) = self.learned.limits() {
            self.events.on_size_limits(limits);
        }
    }
}

impl FrameHandler for ResponseHandler {
    fn on_frame(&mut self, _: StreamLane, frame: Frame<'_>) -> Result<(), CloseReason> {
        let link = self.link;
        let id = frame.request;
        if matches!(id, PING_ID | LOGIN_ID) {
            return Ok(());
        }
        if matches!(id, SIZE_LIMITS_ID | METASERVERS_ID) && frame.kind == Kind::ClusterAnswer {
            self.learn(wire::decode_cluster_answer(frame).map_err(CloseReason::Wire)?);
            return Ok(());
        }
        if id != FAILOVER_POLL_ID {
            self.keepalive.on_answer();
        }
        match frame.kind {
            Kind::Reply => {
                let reply = wire::decode_reply(frame).map_err(CloseReason::Wire)?;
                tracing::debug!(
                    request = self.connection.request_name(id),
                    outcome = reply.name(),
                    "answered"
                );
                self.events.report(QueuedTransportEvent::Reply { link, id, reply });
            }
            Kind::Answer => {
                let answer = wire::compat::decode_answer(frame).map_err(CloseReason::Wire)?;
                tracing::debug!(
                    request = self.connection.request_name(id),
                    outcome = answer.name(),
                    "answered"
                );
                self.events.push(Event::Answer { link, id, answer });
            }
            Kind::ClusterAnswer => {
                let answer = wire::decode_cluster_answer(frame).map_err(CloseReason::Wire)?;
                self.unanswered.borrow_mut().remove(&link);
                if let ClusterAnswer::View(view) = &answer {
                    self.learned.on_view(view);
                }
                self.events.answer(link, id, answer);
            }
            Kind::Hello
            | Kind::HelloAck
            | Kind::HelloRefused
            | Kind::Lane
            | Kind::Peer
            | Kind::ToMeta
            | Kind::ToServer
            | Kind::VoterReport
            | Kind::Request
            | Kind::Command
            | Kind::ClusterRequest => {
                return Err(CloseReason::ProtocolViolation(
                    "the server sent a message that is not a response",
                ));
            }
        }
        Ok(())
    }

    fn on_datagram(&mut self, _: Frame<'_>) -> Result<(), CloseReason> {
        Err(CloseReason::ProtocolViolation("the server sent an unexpected datagram"))
    }

    fn on_batch_end(&mut self) {
        if let Some(from) = self.connection.ack().from {
            self.events.queueing.borrow_mut().record(from.server, self.connection.queueing());
        }
    }
}
