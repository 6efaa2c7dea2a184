//! Misbehaving peers that stop in the middle of a frame.
//!
//! Goal: a truncated frame, followed by a stream reset, a stream end or a connection close, affects
//! only that connection. The other side reconnects, and no data is lost.
//! Method: a test peer with valid certificates acts first as a client and then as a server, while a
//! ledger checks the reads of correct clients.

use std::cell::Cell;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use bytes::BytesMut;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{ConnectionError, Endpoint, EndpointConfig, VarInt};
use rustls::RootCertStore;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::version::TLS13;
use tandem_local::CLIENT;
use tandem_net::ALPN;
use tandem_net::memory::{InMemoryNetwork, LocalRuntime};
use tandem_protocol::identity::{Identity, NODE_NAME};
use tandem_protocol::message::{HelloAck, Refusal, Reply};
use tandem_protocol::types::ServerId;
use tandem_protocol::wire::{self, Limits};
use tandem_sim::{ClientId, Node};
use tokio::task::spawn_local;

use super::load::{Load, LoadSettings};
use super::network::host;
use super::process::Process;
use super::world::{Settings, World, run};
use super::{busiest, until_healthy, wait};

/// How a peer aborts the connection.
#[derive(Clone, Copy, Debug)]
enum Abort {
    Reset,
    End,
    Close,
}

const ABORTS: [Abort; 3] = [Abort::Reset, Abort::End, Abort::Close];

/// A peer's certificates, as the TLS library reads them.
struct PeerCredentials {
    roots: Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl PeerCredentials {
    fn of(world: &World, identity: &Identity) -> PeerCredentials {
        let read = |path: &Path| {
            let certificates = CertificateDer::pem_file_iter(path).expect("a readable file");
            certificates.map(|it| it.expect("a certificate")).collect::<Vec<_>>()
        };
        let mut roots = RootCertStore::empty();
        for root in read(&world.config.ca_file()) {
            roots.add(root).expect("a CA");
        }
        let files = world.config.credential_files(identity);
        let key = PrivateKeyDer::from_pem_file(&files.key).expect("a key");
        PeerCredentials { roots: Arc::new(roots), chain: read(&files.certificate), key }
    }

    fn dialling(self) -> quinn::ClientConfig {
        let mut tls = rustls::ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_protocol_versions(&[&TLS13])
            .expect("TLS 1.3")
            .with_root_certificates(self.roots)
            .with_client_auth_cert(self.chain, self.key)
            .expect("the key fits");
        tls.alpn_protocols = vec![ALPN.to_vec()];
        let quic = QuicClientConfig::try_from(tls).expect("the suites fit QUIC");
        quinn::ClientConfig::new(Arc::new(quic))
    }

    fn accepting(self) -> quinn::ServerConfig {
        let provider = Arc::new(default_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(self.roots, provider.clone());
        let mut tls = rustls::ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .expect("TLS 1.3")
            .with_client_cert_verifier(verifier.build().expect("a CA"))
            .with_single_cert(self.chain, self.key)
            .expect("the key fits");
        tls.alpn_protocols = vec![ALPN.to_vec()];
        let quic = QuicServerConfig::try_from(tls).expect("the suites fit QUIC");
        quinn::ServerConfig::with_crypto(Arc::new(quic))
    }
}

/// A test endpoint at `address`, which accepts connections if it has a `config`.
fn endpoint(world: &World, address: SocketAddr, config: Option<quinn::ServerConfig>) -> Endpoint {
    let port = world.net.clone().bind(address).expect("a free address");
    let runtime = Arc::new(LocalRuntime);
    Endpoint::new_with_abstract_socket(EndpointConfig::default(), config, port, runtime)
        .expect("a bound port")
}

/// A truncated frame.
fn truncated_frame(encode: impl FnOnce(&mut BytesMut, &Limits)) -> BytesMut {
    let mut frame = BytesMut::new();
    encode(&mut frame, &Limits::default());
    frame.truncate(frame.len() - 1);
    frame
}

/// Aborts the connection, and waits until the other side has closed it.
async fn abort(
    how: Abort,
    connection: &quinn::Connection,
    send: &mut quinn::SendStream,
) -> ConnectionError {
    match how {
        Abort::Reset => send.reset(VarInt::from_u32(1)).expect("an open stream"),
        Abort::End => send.finish().expect("an open stream"),
        Abort::Close => connection.close(VarInt::from_u32(77), b"enough"),
    }
    connection.closed().await
}

/// Connects to a server as a client, and aborts in the middle of a request.
async fn hostile_client(world: &World, to: SocketAddr, how: Abort) {
    let identity = world.config.client_or_admin(CLIENT).expect("a listed client");
    world.net.enter(Node::Client(ClientId(9)));
    let endpoint = endpoint(world, SocketAddr::from(([0, 0, 0, 0], 0)), None);
    let config = PeerCredentials::of(world, &identity).dialling();
    let connecting = endpoint.connect_with(config, to, NODE_NAME).expect("a good address");
    let connection = connecting.await.expect("the server listens");
    let (mut send, mut recv) = connection.open_bi().await.expect("a stream");
    let hello = wire::client_hello(None);
    let mut frame = BytesMut::new();
    wire::encode_hello(&mut frame, &Limits::default(), &hello).expect("a small message");
    send.write_all(&frame).await.expect("the server listens");
    let answered = recv.read_chunk(usize::MAX, true).await.expect("the server answers");
    assert!(answered.is_some(), "the server refused the hello");
    let half = truncated_frame(|out, limits| {
        let request = tandem_protocol::message::ClusterRequest::View;
        wire::encode_cluster_request(out, limits, 1, &request).expect("a small message");
    });
    send.write_all(&half).await.expect("the server listens");
    // The server must receive the truncated frame before the abort.
    wait::pause(tandem_protocol::time::Span::from_millis(20)).await;
    let closed = abort(how, &connection, &mut send).await;
    match (how, closed) {
        (Abort::Close, ConnectionError::LocallyClosed) => {}
        (Abort::Reset | Abort::End, ConnectionError::ApplicationClosed(_)) => {}
        (how, closed) => panic!("after {how:?} the server closed with {closed}"),
    }
}

/// Accepts every handshake at a server's address, aborts in the middle of the first response, and
/// counts the aborts.
async fn hostile_server(world: Rc<World>, id: ServerId, broken: Rc<Cell<usize>>) {
    let identity = world.config.server_identity(id);
    let address = SocketAddr::new(host(Node::Server(id)), 4_700);
    let endpoint =
        endpoint(&world, address, Some(PeerCredentials::of(&world, &identity).accepting()));
    while let Some(incoming) = endpoint.accept().await {
        let broken = broken.clone();
        spawn_local(async move {
            let Ok(connection) = incoming.await else { return };
            let Ok((mut send, mut recv)) = connection.accept_bi().await else { return };
            let mut received = BytesMut::new();
            let decoder = wire::FrameDecoder::new(Limits::default());
            let hello = loop {
                if let Ok(Some(frame)) = decoder.next(&mut received) {
                    break wire::decode_hello(&frame).expect("an honest dialler");
                }
                let Ok(Some(chunk)) = recv.read_chunk(usize::MAX, true).await else { return };
                received.extend_from_slice(&chunk.bytes);
            };
            let ack = HelloAck {
                version: wire::VERSION_MAX,
                features: 0,
                cluster: hello.cluster,
                from: hello.to,
                bases: Vec::new(),
            };
            let mut frame = BytesMut::new();
            wire::encode_hello_ack(&mut frame, &Limits::default(), &ack).expect("small");
            let half = truncated_frame(|out, limits| {
                let refused = Reply::Refused(Refusal::Busy);
                wire::encode_reply(out, limits, 1, &refused).expect("a small message");
            });
            frame.extend_from_slice(&half);
            if send.write_all(&frame).await.is_err() {
                return;
            }
            // Abort only after the other side has sent something.
            drop(recv.read_chunk(usize::MAX, true).await);
            let how = ABORTS[broken.get() % ABORTS.len()];
            broken.set(broken.get() + 1);
            abort(how, &connection, &mut send).await;
        });
    }
}

#[test]
fn a_client_that_aborts_mid_frame_affects_only_its_own_connection() {
    run(Settings::new(8), async |world| {
        let client = world.client(0);
        until_healthy(&client).await;
        let load = Load::start(&world, &client, LoadSettings::default(), 2);
        load.until_progress(20).await;
        let to = SocketAddr::new(host(Node::Server(ServerId(1))), 4_700);
        for how in ABORTS {
            hostile_client(&world, to, how).await;
            load.until_progress(20).await;
        }
        load.finish_without_failures(&world, &client).await;
    });
}

#[test]
fn a_server_that_aborts_mid_frame_loses_no_write() {
    run(Settings::new(9), async |world| {
        let client = world.client(0);
        let victim = busiest(&until_healthy(&client).await);
        let load_settings =
            LoadSettings { think_time_max: Default::default(), ..LoadSettings::default() };
        let load = Load::start(&world, &client, load_settings, 4);
        load.until_progress(50).await;
        let broken = Rc::new(Cell::new(0));
        world.kill_server(victim);
        let body = hostile_server(world.clone(), victim, broken.clone());
        let place = Process::start(&world.net, Node::Server(victim), async {
            body.await;
            Ok(())
        });
        load.until_progress(50).await;
        // Clients without a view request it from any server, including this one.
        for number in 10..100 {
            let stranger = world.client(number);
            let session = stranger.session();
            session.put("stranger", number.to_string()).await.expect("other servers send the view");
            if broken.get() >= 2 * ABORTS.len() {
                break;
            }
        }
        assert!(broken.get() >= 2 * ABORTS.len(), "only {} links were broken off", broken.get());
        place.kill();
        world.start_server(victim);
        until_healthy(&client).await;
        load.until_progress(50).await;
        load.finish_without_failures(&world, &client).await;
    });
}
