//! An endpoint: one UDP port, which dials and accepts.
//!
//! A packet that asks for a handshake costs its sender next to nothing, and the accepting side a
//! thousand times as much. So `admission` decides when a handshake begins.

use std::cell::Cell;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{Incoming, ValidationTokenConfig};
use tandem_os::clock;
use tandem_protocol::identity::{Identity, NODE_NAME, PartyRole};
use tandem_protocol::message::{Hello, HelloAck, Purpose};
use tandem_protocol::time::Span;
use tandem_protocol::wire::{HelloRefusal, Limits};
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::admission::dial_mode::Patience;
use crate::admission::queue::{Door, Place};
use crate::connection::error::{CloseReason, HandshakeError};
use crate::connection::handle::Connection;
use crate::connection::handshake::Handshake;
use crate::connection::quic_config::{self as transport, ConnectionProfile};
use crate::socket::backlog;
use crate::socket::udp as socket;
use crate::tls::credentials::Credentials;
use crate::tls::reload::LiveCredentials;
use crate::tls::verifier::RejectionRecorder;

/// Failed handshakes that are logged in a second; further ones are only counted.
const REFUSALS_LOGGED_MAX: u32 = 10;

/// Diallers that are put in line or refused in one turn.
const TURN_DIALLERS_MAX: usize = 64;

/// The longest time for which handshakes begin in one turn.
const TURN_MAX: Span = Span::from_millis(10);

/// While many packets are unread, one handshake begins in this time. The dialler of a packet that
/// is read late has given up, and its handshake is wasted.
const BEHIND_EVERY: Span = Span::from_millis(25);

/// How long `shutdown` waits for the other sides.
const SHUTDOWN_MAX: Duration = Duration::from_secs(1);

/// Bytes buffered for a waiting dialler beyond its first packet, and for all of them together.
const INCOMING_BYTES_MAX: u64 = 16 << 10;
const INCOMING_BYTES_TOTAL_MAX: u64 = 16 << 20;

/// The limits of an endpoint.
#[derive(Clone, Debug)]
pub struct EndpointOptions {
    pub limits: Limits,
    /// Packet size at the start; probes find larger sizes. Every path takes 1,200 bytes. If the
    /// first packets were too large, each new connection would lose several of them and wait.
    pub mtu: u16,
    /// Largest packet size. For a short connection, probes for larger packets cost more than they
    /// gain.
    pub packet_bytes_max: u16,
    /// Bytes that may be queued for a peer that does not read.
    pub queue_bytes_max: usize,
    /// Key sets that may have a stream of their own on a connection.
    pub lanes_max: u32,
    /// Handshakes under way; further diallers wait. From half of this number on, diallers have to
    /// prove their address first.
    pub handshakes_max: usize,
    /// Open connections in both directions.
    pub connections_max: usize,
    /// Time limit from the first packet to `HelloAck`. It is long, because a dialler that gives up
    /// and starts again makes a busy machine busier.
    pub handshake_time_max: Duration,
    /// Silence after which a connection counts as dead.
    pub silence_max: Duration,
    /// Secret that is stored beside the state, so that others notice a restart at once. The
    /// endpoints of a process share it, and each derives its own key from it and its address. None
    /// = a new one.
    pub reset_seed: Option<[u8; 32]>,
}

impl Default for EndpointOptions {
    fn default() -> EndpointOptions {
        EndpointOptions {
            limits: Limits::default(),
            mtu: 1_200,
            packet_bytes_max: transport::PACKET_BYTES_MAX,
            queue_bytes_max: 32 << 20,
            lanes_max: 256,
            handshakes_max: 256,
            connections_max: 16_384,
            handshake_time_max: Duration::from_secs(10),
            silence_max: transport::SILENCE_MAX,
            reset_seed: None,
        }
    }
}

/// Decides which diallers are admitted, and takes the connections.
pub trait Acceptor: 'static {
    /// Judges a `Hello` that fits the dialler's certificate; see `wire::Local::admit`.
    ///
    /// # Errors
    /// The dialler is refused, and gets this reason.
    fn judge(&self, party: &Identity, hello: &Hello) -> Result<HelloAck, HelloRefusal>;

    /// Takes a connection whose handshake is done. To receive its frames, the acceptor spawns its
    /// `run`.
    fn on_connection(&self, connection: Connection);

    /// Whether diallers can be admitted yet; until then they wait.
    fn is_ready(&self) -> bool {
        true
    }

    /// Whether this is the address of a party that must get a connection before all others.
    fn knows(&self, _remote: SocketAddr) -> bool {
        false
    }

    /// Whether a client may dial from this address. Its connection then gets cheaper settings.
    fn may_be_client(&self, remote: SocketAddr) -> bool {
        !self.knows(remote)
    }

    /// Counts a failed handshake, which is logged already.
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

/// One UDP port. It belongs to one thread, and runs in one `LocalSet`.
pub struct Endpoint {
    quinn: quinn::Endpoint,
    credentials: LiveCredentials,
    options: Rc<EndpointOptions>,
    /// The settings of all accepted connections; the TLS part is replaced for each.
    accepted: quinn::ServerConfig,
}

impl Endpoint {
    /// Listens on `address`; port 0 selects a free one. This needs a running runtime.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub fn bind(
        address: SocketAddr,
        credentials: impl Into<LiveCredentials>,
        options: EndpointOptions,
    ) -> Result<Endpoint, BindError> {
        let failed = |cause| BindError { address, cause };
        let credentials = credentials.into();
        let at_first = credentials.now();
        let ground = socket::bind(address, options.packet_bytes_max).map_err(failed)?;
        let accepted = server_config(&at_first, &options).map_err(failed)?;
        let bound = ground.socket.local_addr().map_err(failed)?;
        let mut config = transport::endpoint(at_first.provider(), &options, bound);
        config.rng_seed(ground.seed);
        let quinn = quinn::Endpoint::new_with_abstract_socket(
            config,
            Some(accepted.clone()),
            ground.socket,
            ground.runtime,
        )
        .map_err(failed)?;
        Ok(Endpoint { quinn, credentials, accepted, options: Rc::new(options) })
    }

    /// The address on which the endpoint listens.
    ///
    /// # Errors
    /// The socket is broken.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.quinn.local_addr()
    }

    /// Connects to `expected` at `address`.
    ///
    /// # Errors
    /// There is no answer, another party answers, or this side is refused.
    pub async fn dial(
        &self,
        address: SocketAddr,
        expected: &Identity,
        hello: Hello,
    ) -> Result<Connection, HandshakeError> {
        self.dial_with(address, expected, hello, Patience::Brief).await
    }

    /// Like `dial`, with more patience if the other side is known to run and to be busy.
    ///
    /// # Errors
    /// As for `dial`.
    pub async fn dial_with(
        &self,
        address: SocketAddr,
        expected: &Identity,
        hello: Hello,
        patience: Patience,
    ) -> Result<Connection, HandshakeError> {
        let credentials = self.credentials.now();
        let rejections = RejectionRecorder::new(expected.to_string());
        let not_started = |words: String| HandshakeError::NotStarted(words);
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
        let client = hello.purpose == Purpose::Client;
        // A client asks the metaserver now and then. That is not worth a lasting connection.
        let keep_alive = !(client && expected.role == PartyRole::Meta);
        let path = ConnectionProfile { remote: address, client, patience, streams: 0, keep_alive };
        config.transport_config(path.settings(&self.options));
        patience.tell(&mut config);
        let connecting = self
            .quinn
            .connect_with(config, address, NODE_NAME)
            .map_err(|error| not_started(error.to_string()))?;
        let (live, options) = (&self.credentials, &*self.options);
        let handshake = Handshake { live, credentials: &credentials, options, rejections };
        // The wait in the other side's line must not use up the time of the handshake itself.
        let in_line =
            if patience == Patience::Brief { Duration::ZERO } else { patience.answer_max() };
        timeout(
            in_line + self.options.handshake_time_max,
            handshake.dial(connecting, patience, expected, hello),
        )
        .await
        .unwrap_or(Err(HandshakeError::TimedOut))
    }

    /// Accepts connections until the endpoint is shut down. Must run where `spawn_local` works.
    pub async fn serve(&self, acceptor: Rc<impl Acceptor>) {
        let log = Rc::new(RefusalLog::default());
        let mut door = Door::new(self.options.clone());
        let mut seconds = interval(Duration::from_secs(1));
        seconds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // How long other tasks took after the last turn of this one.
        let (mut others, mut admitted) = (Span::ZERO, clock::now());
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
                () = door.change(acceptor.is_ready()) => None,
            };
            let more = std::iter::from_fn(|| self.quinn.accept().now_or_never().flatten());
            for incoming in first.into_iter().chain(more).take(TURN_DIALLERS_MAX) {
                let known = acceptor.knows(remote_of(&incoming));
                if !door.receive(incoming, known, self.quinn.open_connections()) {
                    log.on_turned_away(1);
                }
            }
            log.on_turned_away(door.turn_away());
            // Handshakes get as much time as all other work. With one in each turn, the clients
            // that are connected would keep the others out.
            let until = clock::now() + others.min(TURN_MAX);
            while acceptor.is_ready()
                && !(backlog::is_deep() && clock::now() < admitted + BEHIND_EVERY)
                && let Some((incoming, place)) = door.next()
            {
                self.admit(incoming, place, acceptor.clone(), log.clone());
                admitted = clock::now();
                if admitted >= until {
                    break;
                }
            }
            let ended = clock::now();
            tokio::task::yield_now().await;
            others = clock::now().since(ended);
        }
    }

    /// Starts one handshake.
    fn admit(
        &self,
        incoming: Incoming,
        place: Place,
        acceptor: Rc<impl Acceptor>,
        log: Rc<RefusalLog>,
    ) {
        let (remote, patience) = (remote_of(&incoming), Patience::of(&incoming));
        let credentials = self.credentials.now();
        let cluster = &credentials.identity().cluster;
        let rejections = RejectionRecorder::new(format!(
            "an identity in cluster {cluster} (tandem://{cluster}/...)"
        ));
        let started = credentials
            .server_config(rejections.clone())
            .map_err(|error| error.to_string())
            .and_then(|tls| QuicServerConfig::try_from(tls).map_err(|error| error.to_string()))
            .and_then(|tls| {
                let mut config = self.accepted.clone();
                config.crypto = Arc::new(tls);
                let client = acceptor.may_be_client(remote);
                let patience = if client && place.is_crowded {
                    Patience::Long { waited: Span::ZERO }
                } else {
                    patience
                };
                // Of a client's connection, only the client knows whether it should last.
                let path =
                    ConnectionProfile { remote, client, patience, streams: 1, keep_alive: !client };
                config.transport_config(path.settings(&self.options));
                incoming.accept_with(Arc::new(config)).map_err(|error| error.to_string())
            });
        let connecting = match started {
            Ok(connecting) => connecting,
            Err(words) => return log.on_failed(remote, &HandshakeError::NotStarted(words)),
        };
        let (live, options) = (self.credentials.clone(), self.options.clone());
        tokio::task::spawn_local(async move {
            let handshake =
                Handshake { live: &live, credentials: &credentials, options: &options, rejections };
            let judge = |party: &Identity, hello: &Hello| acceptor.judge(party, hello);
            let accepted =
                timeout(options.handshake_time_max, handshake.accept(connecting, judge)).await;
            drop(place);
            match accepted.unwrap_or(Err(HandshakeError::TimedOut)) {
                Ok(connection) => acceptor.on_connection(connection),
                Err(error) => {
                    log.on_failed(remote, &error);
                    acceptor.on_failed(&error);
                }
            }
        });
    }

    /// Closes all connections and waits, for a limited time, until the other sides know.
    pub async fn shutdown(&self) {
        let reason = CloseReason::Shutdown;
        self.quinn.close(reason.code(), reason.to_string().as_bytes());
        // A peer that has not answered by then notices the silence.
        let _ = timeout(SHUTDOWN_MAX, self.quinn.wait_idle()).await;
    }
}

fn server_config(
    credentials: &Credentials,
    options: &EndpointOptions,
) -> io::Result<quinn::ServerConfig> {
    let rejections = RejectionRecorder::new(String::new());
    let tls = credentials.server_config(rejections).map_err(io::Error::other)?;
    let tls = QuicServerConfig::try_from(tls).map_err(io::Error::other)?;
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(tls));
    let mut tokens = ValidationTokenConfig::default();
    // Diallers keep no tokens between connections.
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

/// The dialler's address. A socket for both versions of IP reports IPv4 addresses as IPv6.
fn remote_of(incoming: &Incoming) -> SocketAddr {
    let remote = incoming.remote_address();
    SocketAddr::new(remote.ip().to_canonical(), remote.port())
}

/// Logs failed handshakes, up to `REFUSALS_LOGGED_MAX` in a second.
#[derive(Default)]
struct RefusalLog {
    logged: Cell<u32>,
    unlogged: Cell<u64>,
    turned_away: Cell<u64>,
}

impl RefusalLog {
    fn on_failed(&self, remote: SocketAddr, error: &HandshakeError) {
        if self.logged.get() < REFUSALS_LOGGED_MAX {
            self.logged.set(self.logged.get() + 1);
            tracing::warn!(%remote, "handshake failed: {error}");
        } else {
            self.unlogged.set(self.unlogged.get() + 1);
        }
    }

    fn on_turned_away(&self, count: u64) {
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
