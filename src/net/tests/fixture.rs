//! Test fixtures: CAs, credentials, endpoints, and handlers that record every call.

use std::cell::Cell;
use std::future::Future;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, SignatureAlgorithm, date_time_ymd,
};
use tandem_protocol::identity::{Identity, NODE_NAME};
use tandem_protocol::message::{Hello, HelloAck, LinkPurpose, PeerMessage};
use tandem_protocol::types::{
    ClusterId, CopyRunId, Incarnation, KeySet, Member, ServerId, WorkerId,
};
use tandem_protocol::wire::{self, AcceptingNode, Frame, FrameBuf, HelloRefusal};
use tempfile::TempDir;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::tls::verifier::CertificateRefusalSlot;
use crate::*;

/// The timeout of each test.
const TEST_MAX: Duration = Duration::from_secs(60);

/// Runs a test on one thread, as `net` runs in production.
pub(super) fn on_one_thread(test: impl Future<Output = ()>) {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let bounded = async { tokio::time::timeout(TEST_MAX, test).await.expect("done in time") };
    tokio::task::LocalSet::new().block_on(&runtime, bounded);
}

/// A directory that is removed after the test.
pub(super) struct ScratchDirectory(TempDir);

impl ScratchDirectory {
    pub(super) fn new() -> ScratchDirectory {
        ScratchDirectory(tempfile::tempdir().expect("a directory for temporary files"))
    }

    /// A path in the directory.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }
}

/// A certificate authority.
pub(super) struct TestCa {
    issuer: Issuer<'static, KeyPair>,
    pub(super) pem: String,
}

/// A leaf in PEM: its certificate and its key.
pub(super) struct TestLeaf {
    pub(super) certificate: String,
    pub(super) key: String,
}

impl TestCa {
    pub(super) fn new(name: &str) -> TestCa {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate().expect("a key");
        let pem = params.self_signed(&key).expect("a certificate").pem();
        TestCa { issuer: Issuer::new(params, key), pem }
    }

    /// A leaf for `uri`, valid from 2020 to the end of year `until`.
    pub(super) fn leaf(&self, uri: &str, until: i32) -> TestLeaf {
        self.leaf_with(&PKCS_ECDSA_P256_SHA256, uri, until)
    }

    /// Like `leaf`, with a key for `algorithm`.
    pub(super) fn leaf_with(
        &self,
        algorithm: &'static SignatureAlgorithm,
        uri: &str,
        until: i32,
    ) -> TestLeaf {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "a test's leaf");
        params.subject_alt_names = vec![
            SanType::URI(uri.try_into().expect("plain text")),
            SanType::DnsName(NODE_NAME.try_into().expect("plain text")),
        ];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(until, 12, 31);
        let key = KeyPair::generate_for(algorithm).expect("a key");
        let certificate = params.signed_by(&key, &self.issuer).expect("a certificate").pem();
        TestLeaf { certificate, key: key.serialize_pem() }
    }

    /// Credentials that trust this CA and present `leaf`.
    pub(super) fn try_load(
        &self,
        leaf: &TestLeaf,
    ) -> Result<Arc<TlsCredentials>, CredentialsError> {
        let scratch = ScratchDirectory::new();
        let write = |name: &str, text: &str| {
            let file = scratch.path(name);
            std::fs::write(&file, text).expect("a temporary file");
            file
        };
        let (ca, certificate) = (write("ca.pem", &self.pem), write("leaf.pem", &leaf.certificate));
        TlsCredentials::load(&ca, &certificate, &write("leaf.key", &leaf.key)).map(Arc::new)
    }

    pub(super) fn load(&self, leaf: &TestLeaf) -> Arc<TlsCredentials> {
        self.try_load(leaf).expect("good credentials")
    }

    /// Valid credentials for `uri`.
    pub(super) fn credentials(&self, uri: &str) -> Arc<TlsCredentials> {
        self.load(&self.leaf(uri, 2_100))
    }
}

pub(super) fn identity(uri: &str) -> Identity {
    uri.parse().expect("a good identity")
}

pub(super) fn member(server: u16) -> Member {
    Member { server: ServerId(server), incarnation: Incarnation(10 + u64::from(server)) }
}

pub(super) const SERVER_1: &str = "tandem://demo/server/1";
pub(super) const SERVER_2: &str = "tandem://demo/server/2";
pub(super) const CLIENT: &str = "tandem://demo/client/app";
const CLUSTER: ClusterId = ClusterId([7; 16]);

/// Server 2's `Hello` to server 1.
pub(super) fn hello() -> Hello {
    Hello {
        version_min: wire::VERSION_MIN,
        version_max: wire::VERSION_MAX,
        features: 0,
        cluster: CLUSTER,
        purpose: LinkPurpose::Replication,
        from: Some(member(2)),
        from_worker: WorkerId(0),
        to: Some(member(1)),
    }
}

/// A client's `Hello` to server 1.
pub(super) fn client_hello() -> Hello {
    Hello { purpose: LinkPurpose::Client, from: None, ..hello() }
}

/// Server 1, listening. Channels report its connections and failed handshakes.
pub(super) struct TestServer {
    pub(super) address: SocketAddr,
    pub(super) endpoint: Rc<QuicEndpoint>,
    pub(super) connections: UnboundedReceiver<QuicConnection>,
    pub(super) failures: UnboundedReceiver<HandshakeError>,
    pub(super) ready: Rc<Cell<bool>>,
}

struct TestAcceptor {
    connections: UnboundedSender<QuicConnection>,
    failures: UnboundedSender<HandshakeError>,
    ready: Rc<Cell<bool>>,
}

impl ConnectionHandler for TestAcceptor {
    fn authorize(&self, _: &Identity, hello: &Hello) -> Result<HelloAck, HelloRefusal> {
        AcceptingNode { cluster: CLUSTER, member: Some(member(1)) }.admit(hello)
    }

    fn on_connection(&self, connection: QuicConnection) {
        // A test that ignores connections drops the other end of the channel.
        let _ = self.connections.send(connection);
    }

    fn is_ready(&self) -> bool {
        self.ready.get()
    }

    fn on_failed(&self, error: &HandshakeError) {
        let _ = self.failures.send(error.clone());
    }
}

pub(super) fn loopback() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

pub(super) fn listen(
    credentials: impl Into<LiveCredentials>,
    options: EndpointOptions,
) -> TestServer {
    listen_at(loopback(), credentials, options)
}

pub(super) fn listen_at(
    address: SocketAddr,
    credentials: impl Into<LiveCredentials>,
    options: EndpointOptions,
) -> TestServer {
    let endpoint = Rc::new(QuicEndpoint::bind(address, credentials, options).expect("a free port"));
    let address = endpoint.address().expect("a bound socket");
    let ((accepted, connections), (failed, failures)) = (unbounded_channel(), unbounded_channel());
    let (serving, ready) = (endpoint.clone(), Rc::new(Cell::new(true)));
    let server = TestAcceptor { connections: accepted, failures: failed, ready: ready.clone() };
    tokio::task::spawn_local(async move { serving.serve(Rc::new(server)).await });
    TestServer { address, endpoint, connections, failures, ready }
}

pub(super) fn dialler(
    credentials: impl Into<LiveCredentials>,
    options: EndpointOptions,
) -> QuicEndpoint {
    QuicEndpoint::bind(loopback(), credentials, options).expect("a free port")
}

/// Server 1 and an endpoint of `uri`, which trust the same CA and have the default options.
pub(super) fn server_and_dialler(uri: &str) -> (TestServer, QuicEndpoint) {
    let authority = TestCa::new("demo");
    let server = listen(authority.credentials(SERVER_1), EndpointOptions::default());
    (server, dialler(authority.credentials(uri), EndpointOptions::default()))
}

/// A bare QUIC endpoint with the certificate of server 1.
pub(super) fn bare_server(authority: &TestCa) -> quinn::Endpoint {
    let rejections = CertificateRefusalSlot::new(String::new());
    let tls = authority.credentials(SERVER_1).server_config(rejections).expect("a configuration");
    let tls = QuicServerConfig::try_from(tls).expect("QUIC's suite");
    let config = quinn::ServerConfig::with_crypto(Arc::new(tls));
    quinn::Endpoint::server(config, loopback()).expect("a free port")
}

/// The configuration of a bare QUIC client with the certificate of `uri`.
pub(super) fn bare_client_config(authority: &TestCa, uri: &str) -> quinn::ClientConfig {
    let rejections = CertificateRefusalSlot::new(String::new());
    let tls = authority.credentials(uri).client_config(rejections).expect("a configuration");
    quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).expect("QUIC's suite")))
}

/// A call of the handler.
#[derive(Debug, PartialEq)]
pub(super) enum HandlerEvent {
    Frame(StreamLane, FrameBuf),
    Datagram(FrameBuf),
    /// A request that was skipped.
    TooLong(u64),
    BatchEnd,
    Ended(CloseReason),
}

struct RecordingHandler(UnboundedSender<HandlerEvent>);

impl FrameHandler for RecordingHandler {
    fn on_frame(&mut self, lane: StreamLane, frame: Frame<'_>) -> Result<(), CloseReason> {
        let _ = self.0.send(HandlerEvent::Frame(lane, frame.into()));
        Ok(())
    }

    fn on_too_long(&mut self, request: u64) -> bool {
        self.0.send(HandlerEvent::TooLong(request)).is_ok()
    }

    fn on_datagram(&mut self, frame: Frame<'_>) -> Result<(), CloseReason> {
        let _ = self.0.send(HandlerEvent::Datagram(frame.into()));
        Ok(())
    }

    fn on_batch_end(&mut self) {
        let _ = self.0.send(HandlerEvent::BatchEnd);
    }
}

/// Runs a connection, and reports every call of its handler on the channel.
pub(super) fn tap(connection: QuicConnection) -> UnboundedReceiver<HandlerEvent> {
    let (events, receiver) = unbounded_channel();
    tokio::task::spawn_local(async move {
        let reason = connection.run(RecordingHandler(events.clone())).await;
        let _ = events.send(HandlerEvent::Ended(reason));
    });
    receiver
}

/// The next frame, ignoring batch boundaries.
pub(super) async fn next_frame(
    events: &mut UnboundedReceiver<HandlerEvent>,
) -> (StreamLane, FrameBuf) {
    loop {
        match events.recv().await {
            Some(HandlerEvent::Frame(lane, frame)) => return (lane, frame),
            Some(HandlerEvent::BatchEnd) => {}
            other => panic!("no frame but {other:?}"),
        }
    }
}

/// Skips frames until the connection closes, and returns the reason.
pub(super) async fn end(events: &mut UnboundedReceiver<HandlerEvent>) -> CloseReason {
    loop {
        match events.recv().await {
            Some(HandlerEvent::Ended(reason)) => return reason,
            Some(
                HandlerEvent::Frame(..)
                | HandlerEvent::Datagram(_)
                | HandlerEvent::TooLong(_)
                | HandlerEvent::BatchEnd,
            ) => {}
            None => panic!("a connection ended without a reason"),
        }
    }
}

/// A small message that is identified by `number`.
pub(super) fn numbered(set: KeySet, number: u64) -> PeerMessage {
    PeerMessage::RunLost { set, run: CopyRunId(number) }
}

/// Sends `numbered`.
pub(super) fn send_numbered(
    connection: &QuicConnection,
    set: KeySet,
    number: u64,
) -> Result<(), SendError> {
    connection.send(StreamLane::Set(set), |out, limits| {
        wire::encode_peer(out, limits, &numbered(set, number))
    })
}
