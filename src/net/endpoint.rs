//! A QUIC endpoint: one UDP port that dials and accepts connections.
//!
//! An initial packet is nearly free for its sender, but its handshake costs the receiver a thousand
//! times as much. Incoming attempts therefore pass through `admission`.

use std::cell::Cell;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{ConnectionError, Incoming, ValidationTokenConfig};
use tandem_protocol::identity::{Identity, IdentityRole, NODE_NAME};
use tandem_protocol::message::{Hello, HelloAck, LinkPurpose};
use tandem_protocol::wire::{HelloRefusal, Limits};
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::admission::dial_mode::DialMode;
use crate::admission::queue::{AdmissionQueue, HandshakePermit};
use crate::connection::error::{CloseReason, HandshakeError};
use crate::connection::handle::QuicConnection;
use crate::connection::handshake::Handshake;
use crate::connection::quic_config::{self, ConnectionProfile};
use crate::socket::udp;
use crate::tls::credentials::TlsCredentials;
use crate::tls::reload::LiveCredentials;
use crate::tls::verifier::CertificateRefusalSlot;

/// The failed handshakes that are logged per second. Further failures are only counted.
const FAILURES_LOGGED_MAX: u32 = 10;

/// The incoming attempts that are queued or rejected before the accept loop yields.
const TURN_DIALS_MAX: usize = 64;

/// How long `shutdown` waits for the peers' acknowledgements.
const SHUTDOWN_MAX: Duration = Duration::from_secs(1);

/// The bytes buffered per queued attempt beyond its first packet, and for all attempts together.
const INCOMING_BYTES_MAX: u64 = 16 << 10;
const INCOMING_BYTES_TOTAL_MAX: u64 = 16 << 20;

/// The limits of an endpoint.
#[derive(Clone, Debug)]
pub struct EndpointOptions {
    pub limits: Limits,
    /// The initial packet size, which path MTU discovery increases. Every QUIC path supports 1,200
    /// bytes. With a larger value, a new connection could lose its first packets and stall.
    pub mtu: u16,
    /// The upper bound of path MTU discovery. Probing does not pay off for short connections.
    pub packet_bytes_max: u16,
    /// The limit of a connection's send queues.
    pub queue_bytes_max: usize,
    /// The number of key set streams per connection.
    pub lanes_max: u32,
    /// The limit of handshakes in progress. From half of this number, diallers must validate their
    /// address with a QUIC Retry.
    pub handshakes_max: usize,
    /// The limit of open connections, incoming and outgoing.
    pub connections_max: usize,
    /// The timeout from the first response to `HelloAck`. It is long, because a retry makes a busy
    /// machine busier.
    pub handshake_timeout: Duration,
    /// The idle timeout.
    pub idle_timeout: Duration,
    /// The persistent secret for stateless resets, by which peers detect a restart immediately.
    /// Each endpoint derives its own key from this secret and its address. `None` uses a random
    /// key.
    pub reset_seed: Option<[u8; 32]>,
}

impl Default for EndpointOptions {
    fn default() -> EndpointOptions {
        EndpointOptions {
            limits: Limits::default(),
            mtu: 1_200,
            packet_bytes_max: quic_config::PACKET_BYTES_MAX,
            queue_bytes_max: 32 << 20,
            lanes_max: 256,
            handshakes_max: 256,
            connections_max: 16_384,
            handshake_timeout: Duration::from_secs(10),
            idle_timeout: quic_config::IDLE_TIMEOUT,
            reset_seed: None,
        }
    }
}

/// The result of `ConnectionHandler::redirect`.
pub type PendingRedirect<'a> = Pin<Box<dyn Future<Output = Option<HelloRefusal>> + 'a>>;

/// Authorizes incoming connections, and takes ownership of them.
pub trait ConnectionHandler: 'static {
    /// Checks a `Hello` that is consistent with the dialler's certificate; see
    /// `wire::Local::admit`.
    ///
    /// # Errors
    /// The reason for the refusal, which is sent to the dialler.
    fn authorize(&self, party: &Identity, hello: &Hello) -> Result<HelloAck, HelloRefusal>;

    /// Takes an established connection. The acceptor must spawn its `run` to receive frames.
    fn on_connection(&self, connection: QuicConnection);

    /// Whether handshakes may start. Until then, incoming attempts are queued.
    fn is_ready(&self) -> bool {
        true
    }

    /// Whether this is a standby, which passes each `Hello` to `redirect` first.
    fn is_standing_by(&self) -> bool {
        false
    }

    /// A standby's refusal, or `None` if it has taken over meanwhile. Revocations are checked only
    /// afterwards: those of a standby may be outdated, and a dialler takes them as final.
    fn redirect(&self, _hello: &Hello) -> PendingRedirect<'_> {
        Box::pin(std::future::ready(None))
    }

    /// Whether the address belongs to a cluster member, whose handshakes have priority.
    fn is_member(&self, _remote: SocketAddr) -> bool {
        false
    }

    /// Whether a client may dial from this address. If so, the connection gets the transport
    /// parameters for clients.
    fn may_be_client(&self, remote: SocketAddr) -> bool {
        !self.is_member(remote)
    }

    /// Reports a failed handshake, which has already been logged.
    fn on_failed(&self, _error: &HandshakeError) {}
}

/// Why an endpoint cannot be created.
#[derive(Debug)]
pub struct BindError {
    pub address: SocketAddr,
    pub cause: io::Error,
}

impl fmt::Display for BindError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BindError { address, cause } = self;
        write!(
            f,
            "cannot listen on UDP {address}: {cause}; check that the address belongs to this \
             machine and that no other process uses the port"
        )
    }
}

impl std::error::Error for BindError {}

/// One UDP port. An endpoint belongs to one thread.
pub struct QuicEndpoint {
    quinn: quinn::Endpoint,
    credentials: LiveCredentials,
    options: Rc<EndpointOptions>,
    /// The base configuration of incoming connections. Each gets its own TLS configuration.
    accepted: quinn::ServerConfig,
}

impl QuicEndpoint {
    /// Listens on `address`; port 0 selects a free one. This needs a running runtime.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub fn bind(
        address: SocketAddr,
        credentials: impl Into<LiveCredentials>,
        options: EndpointOptions,
    ) -> Result<QuicEndpoint, BindError> {
        let failed = |cause| BindError { address, cause };
        let credentials = credentials.into();
        let initial = credentials.current();
        let socket = udp::bind(address, options.packet_bytes_max).map_err(failed)?;
        let accepted = server_config(&initial, &options).map_err(failed)?;
        let bound = socket.socket.local_addr().map_err(failed)?;
        let mut config = quic_config::endpoint(initial.provider(), &options, bound);
        config.rng_seed(socket.seed);
        let quinn = quinn::Endpoint::new_with_abstract_socket(
            config,
            Some(accepted.clone()),
            socket.socket,
            socket.runtime,
        )
        .map_err(failed)?;
        Ok(QuicEndpoint { quinn, credentials, accepted, options: Rc::new(options) })
    }

    /// The address on which the endpoint listens.
    ///
    /// # Errors
    /// The socket is broken.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.quinn.local_addr()
    }

    /// Connects to `expected` at `address`, in `DialMode::Quick`.
    ///
    /// # Errors
    /// The peer does not respond, has a different identity, or refuses the connection.
    pub async fn dial(
        &self,
        address: SocketAddr,
        expected: &Identity,
        hello: Hello,
    ) -> Result<QuicConnection, HandshakeError> {
        self.dial_with(address, expected, hello, DialMode::Quick).await
    }

    /// Like `dial`, in the given mode.
    ///
    /// # Errors
    /// As for `dial`.
    pub async fn dial_with(
        &self,
        address: SocketAddr,
        expected: &Identity,
        hello: Hello,
        mode: DialMode,
    ) -> Result<QuicConnection, HandshakeError> {
        let credentials = self.credentials.current();
        let rejections = CertificateRefusalSlot::new(expected.to_string());
        let not_started = |message: String| HandshakeError::NotStarted(message);
        let own = self.address().map_err(|error| not_started(error.to_string()))?;
        if !can_reach(own, address) {
            return Err(not_started(format!(
                "cannot reach {address} from {own}: the IP versions differ; listen on [::] to \
                 use both IPv4 and IPv6"
            )));
        }
        let tls = credentials
            .client_config(rejections.clone())
            .map_err(|error| not_started(error.to_string()))?;
        let tls = QuicClientConfig::try_from(tls).map_err(|e| not_started(e.to_string()))?;
        let mut config = quinn::ClientConfig::new(Arc::new(tls));
        let client = hello.purpose == LinkPurpose::Client;
        // A client rarely contacts the metaserver, so that connection may expire when idle.
        let keep_alive = !(client && expected.role == IdentityRole::Meta);
        let path = ConnectionProfile { remote: address, client, mode, streams: 0, keep_alive };
        config.transport_config(path.settings(&self.options));
        mode.announce(&mut config);
        let connecting = match self.quinn.connect_with(config, address, NODE_NAME) {
            Ok(connecting) => connecting,
            Err(quinn::ConnectError::EndpointStopping) => {
                return Err(HandshakeError::Ended(CloseReason::Shutdown));
            }
            Err(error) => return Err(not_started(error.to_string())),
        };
        let (live, options) = (&self.credentials, &*self.options);
        let handshake = Handshake { live, credentials: &credentials, options, rejections };
        handshake.dial(connecting, mode, expected, hello).await
    }

    /// Accepts connections until the endpoint is shut down. Requires support for `spawn_local`.
    pub async fn serve(&self, acceptor: Rc<impl ConnectionHandler>) {
        let log = Rc::new(HandshakeFailureLog::default());
        let mut queue = AdmissionQueue::new(self.options.clone());
        let mut seconds = interval(Duration::from_secs(1));
        seconds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let first = tokio::select! {
                biased;
                _ = seconds.tick() => {
                    log.on_second();
                    None
                }
                incoming = self.quinn.accept() => {
                    let Some(incoming) = incoming else { return };
                    Some(incoming)
                }
                () = queue.wait(acceptor.is_ready()) => None,
            };
            let more = std::iter::from_fn(|| self.quinn.accept().now_or_never().flatten());
            for incoming in first.into_iter().chain(more).take(TURN_DIALS_MAX) {
                let is_member = acceptor.is_member(remote_of(&incoming));
                if !queue.offer(incoming, is_member, self.quinn.open_connections()) {
                    log.on_rejected(1);
                }
            }
            log.on_rejected(queue.expire());
            // One handshake per turn, so that heartbeats and established connections keep running.
            if acceptor.is_ready()
                && let Some((incoming, permit)) = queue.next()
            {
                self.admit(incoming, permit, acceptor.clone(), log.clone());
            }
            tokio::task::yield_now().await;
        }
    }

    /// Starts one handshake.
    fn admit(
        &self,
        incoming: Incoming,
        permit: HandshakePermit,
        acceptor: Rc<impl ConnectionHandler>,
        log: Rc<HandshakeFailureLog>,
    ) {
        let (remote, mode) = (remote_of(&incoming), DialMode::of(&incoming));
        let credentials = self.credentials.current();
        let cluster = &credentials.identity().cluster;
        let rejections = CertificateRefusalSlot::new(format!(
            "an identity in cluster {cluster} (tandem://{cluster}/...)"
        ));
        let started = credentials
            .server_config(rejections.clone())
            .map_err(|error| error.to_string())
            .and_then(|tls| QuicServerConfig::try_from(tls).map_err(|error| error.to_string()))
            .map_err(HandshakeError::NotStarted)
            .and_then(|tls| {
                let mut config = self.accepted.clone();
                config.crypto = Arc::new(tls);
                let client = acceptor.may_be_client(remote);
                // Only a client knows whether its connection should be kept alive.
                let path =
                    ConnectionProfile { remote, client, mode, streams: 1, keep_alive: !client };
                config.transport_config(path.settings(&self.options));
                incoming.accept_with(Arc::new(config)).map_err(accept_failure)
            });
        let connecting = match started {
            Ok(connecting) => connecting,
            Err(error) => {
                log.on_failed(remote, &error);
                return acceptor.on_failed(&error);
            }
        };
        let (live, options) = (self.credentials.clone(), self.options.clone());
        tokio::task::spawn_local(async move {
            let handshake =
                Handshake { live: &live, credentials: &credentials, options: &options, rejections };
            let accepted =
                timeout(options.handshake_timeout, handshake.accept(connecting, &*acceptor)).await;
            drop(permit);
            match accepted.unwrap_or(Err(HandshakeError::TimedOut)) {
                Ok(connection) => acceptor.on_connection(connection),
                // Clients dial all metaservers, and abandon the standbys at any step.
                Err(error) if acceptor.is_standing_by() => {
                    tracing::debug!(%remote, "handshake failed: {error}");
                }
                Err(error) => {
                    log.on_failed(remote, &error);
                    acceptor.on_failed(&error);
                }
            }
        });
    }

    /// Closes all connections, and waits briefly until the peers have been notified.
    pub async fn shutdown(&self) {
        // A closed endpoint would refuse new dials, which a client takes for overload. The client
        // would then wait for seconds at this address, so the dials are ignored instead.
        let mut saturated = self.accepted.clone();
        saturated.max_incoming(0);
        self.quinn.set_server_config(Some(saturated));
        let reason = CloseReason::Shutdown;
        self.quinn.close(reason.code(), reason.to_string().as_bytes());
        // A peer that misses the notification runs into its idle timeout.
        let _ = timeout(SHUTDOWN_MAX, self.quinn.wait_idle()).await;
    }
}

fn server_config(
    credentials: &TlsCredentials,
    options: &EndpointOptions,
) -> io::Result<quinn::ServerConfig> {
    let rejections = CertificateRefusalSlot::new(String::new());
    let tls = credentials.server_config(rejections).map_err(io::Error::other)?;
    let tls = QuicServerConfig::try_from(tls).map_err(io::Error::other)?;
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(tls));
    let mut tokens = ValidationTokenConfig::default();
    // Diallers do not store address validation tokens.
    tokens.sent(0);
    config
        .validation_token_config(tokens)
        .max_incoming(options.connections_max)
        .incoming_buffer_size(INCOMING_BYTES_MAX)
        .incoming_buffer_size_total(INCOMING_BYTES_TOTAL_MAX);
    Ok(config)
}

/// Whether a socket that is bound to `own` can send to `remote`. Only `[::]` is dual-stack.
fn can_reach(own: SocketAddr, remote: SocketAddr) -> bool {
    own.ip().to_canonical().is_ipv4() == remote.ip().to_canonical().is_ipv4()
        || own.is_ipv6() && own.ip().is_unspecified()
}

/// The dialler's address. A dual-stack socket reports IPv4 addresses as IPv4-mapped IPv6.
fn remote_of(incoming: &Incoming) -> SocketAddr {
    let remote = incoming.remote_address();
    SocketAddr::new(remote.ip().to_canonical(), remote.port())
}

/// A delayed packet of a handshake that has ended looks like a new attempt. It cannot be decrypted,
/// because the keys derive from the connection ID of the first packet.
fn accept_failure(error: ConnectionError) -> HandshakeError {
    match error {
        ConnectionError::TransportError(it) if it.reason == "authentication failed" => {
            HandshakeError::Abandoned
        }
        error => HandshakeError::NotStarted(error.to_string()),
    }
}

/// A rate-limited log of failed handshakes.
#[derive(Default)]
struct HandshakeFailureLog {
    logged: Cell<u32>,
    unlogged: Cell<u64>,
    turned_away: Cell<u64>,
}

impl HandshakeFailureLog {
    fn on_failed(&self, remote: SocketAddr, error: &HandshakeError) {
        // Servers dial all metaservers, and every standby refuses them. A process that restarts
        // finds the attempts that timed out meanwhile, which their diallers have logged. On a node,
        // `wait --ready` contacts the workers with the node's certificate.
        if let HandshakeError::Refused(
            HelloRefusal::NotReady
            | HelloRefusal::ActiveAt(_)
            | HelloRefusal::Role { purpose: LinkPurpose::Client, .. },
        )
        | HandshakeError::Abandoned = error
        {
            tracing::debug!(%remote, "handshake failed: {error}");
        } else if self.logged.get() < FAILURES_LOGGED_MAX {
            self.logged.set(self.logged.get() + 1);
            tracing::warn!(%remote, "handshake failed: {error}");
        } else {
            self.unlogged.set(self.unlogged.get() + 1);
        }
    }

    fn on_rejected(&self, count: u64) {
        self.turned_away.set(self.turned_away.get() + count);
    }

    fn on_second(&self) {
        self.logged.set(0);
        let (failed, turned_away) = (self.unlogged.take(), self.turned_away.take());
        if failed + turned_away > 0 {
            tracing::warn!(
                failed,
                turned_away,
                "additional handshakes failed or were rejected in the last second"
            );
        }
    }
}
