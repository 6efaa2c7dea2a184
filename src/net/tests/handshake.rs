//! Goal: every invalid peer is rejected with a specific error, on both sides where both can know
//! it.
//! Method: one attempt for each kind of error, and one valid attempt.

use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use rustls::{ClientConnection, NamedGroup, ServerConnection};
use tandem_protocol::identity::NODE_NAME;
use tandem_protocol::message::{Hello, LinkPurpose};
use tandem_protocol::time::Span;
use tandem_protocol::types::ClusterId;
use tandem_protocol::wire::{HelloRefusal, Kind, WireError};
use tokio::task::JoinSet;

use super::fixture::*;
use crate::admission::queue::AdmissionQueue;
use crate::tls::verifier::CertificateRefusalSlot;
use crate::*;

/// Dials a valid server 1 with `credentials`; returns the result of each side.
async fn attempt(
    authority: &TestCa,
    credentials: Arc<TlsCredentials>,
    expected: &str,
    hello: Hello,
) -> (HandshakeError, HandshakeError) {
    let options = EndpointOptions::default();
    let mut server = listen(authority.credentials(SERVER_1), options.clone());
    let dialler = dialler(credentials, options);
    let dialled = dialler.dial(server.address, &identity(expected), hello).await;
    let dialler_error = dialled.err().expect("the dialling side is refused");
    let server_error = server.failures.recv().await.expect("the accepting side reports the reason");
    assert!(server.connections.try_recv().is_err(), "no connection was accepted");
    (dialler_error, server_error)
}

fn fault(error: &HandshakeError) -> &CertificateFault {
    match error {
        HandshakeError::Certificate(refusal) => &refusal.fault,
        other => panic!("no certificate refused, but {other}"),
    }
}

fn alert(error: &HandshakeError) -> u8 {
    match error {
        HandshakeError::OwnCertificate { alert, .. } => *alert,
        other => panic!("not our certificate's fault, but {other}"),
    }
}

#[test]
fn a_valid_peer_is_accepted() {
    on_one_thread(async {
        let (mut server, dialler) = server_and_dialler(SERVER_2);
        let expected = identity(SERVER_1);
        let dialled = dialler.dial(server.address, &expected, hello()).await.expect("accepted");
        let accepted = server.connections.recv().await.expect("a connection");
        assert_eq!(dialled.identity(), &expected);
        assert_eq!(accepted.identity(), &identity(SERVER_2));
        assert_eq!((accepted.hello(), dialled.ack()), (&hello(), accepted.ack()));
        assert_eq!(dialled.ack().from, Some(member(1)));
    });
}

#[test]
fn a_server_that_shuts_down_does_not_signal_overload() {
    on_one_thread(async {
        let (server, dialler) = server_and_dialler(SERVER_2);
        server.endpoint.shutdown().await;
        let error = dialler.dial(server.address, &identity(SERVER_1), hello()).await.err();
        assert!(matches!(error, Some(HandshakeError::TimedOut)), "{error:?}");
    });
}

#[test]
fn a_dial_during_the_own_shutdown_reports_the_shutdown() {
    on_one_thread(async {
        let (server, dialler) = server_and_dialler(SERVER_2);
        dialler.shutdown().await;
        let error = dialler.dial(server.address, &identity(SERVER_1), hello()).await.err();
        assert_eq!(error, Some(HandshakeError::Ended(CloseReason::Shutdown)));
    });
}

#[test]
fn a_dial_that_times_out_is_reported_as_abandoned() {
    on_one_thread(async {
        let authority = TestCa::new("demo");
        let mut server = listen(authority.credentials(SERVER_1), EndpointOptions::default());
        // This relay drops the server's replies.
        let relay = tokio::net::UdpSocket::bind(loopback()).await.expect("a free port");
        let (address, target) = (relay.local_addr().expect("a bound socket"), server.address);
        tokio::task::spawn_local(async move {
            let mut datagram = vec![0; 1 << 16];
            while let Ok((length, from)) = relay.recv_from(&mut datagram).await {
                if from != target {
                    relay.send_to(&datagram[..length], target).await.expect("loopback works");
                }
            }
        });
        let handshake_timeout = Duration::from_millis(300);
        let options = EndpointOptions { handshake_timeout, ..EndpointOptions::default() };
        let dialler = dialler(authority.credentials(SERVER_2), options);
        let error = dialler.dial(address, &identity(SERVER_1), hello()).await.err();
        assert_eq!(error, Some(HandshakeError::TimedOut));
        assert_eq!(server.failures.recv().await, Some(HandshakeError::Abandoned));
    });
}

/// Dials `first` through a relay, which sends to `second` once `first` has replied.
async fn dial_and_switch(dialler: &QuicEndpoint, first: SocketAddr, second: SocketAddr) {
    let relay = tokio::net::UdpSocket::bind(loopback()).await.expect("a free port");
    let address = relay.local_addr().expect("a bound socket");
    let client = dialler.address().expect("a bound socket");
    let forward = async {
        let (mut datagram, mut target) = (vec![0; 1 << 16], first);
        while let Ok((length, from)) = relay.recv_from(&mut datagram).await {
            let to = if from == client { target } else { client };
            if from == first {
                target = second;
            }
            if from != second {
                relay.send_to(&datagram[..length], to).await.expect("loopback works");
            }
        }
    };
    let server = identity(SERVER_1);
    tokio::select! {
        biased;
        _ = dialler.dial(address, &server, hello()) => {}
        () = forward => {}
    }
}

#[test]
fn a_late_packet_of_an_unknown_handshake_is_reported_as_abandoned() {
    on_one_thread(async {
        let authority = TestCa::new("demo");
        let handshake_timeout = Duration::from_millis(300);
        let options = EndpointOptions { handshake_timeout, ..EndpointOptions::default() };
        let [first, mut second] =
            [(); 2].map(|()| listen(authority.credentials(SERVER_1), options.clone()));
        let dialler = dialler(authority.credentials(SERVER_2), options);
        // Three in four such packets are dropped earlier, because their headers look invalid.
        while second.failures.is_empty() {
            dial_and_switch(&dialler, first.address, second.address).await;
        }
        assert_eq!(second.failures.recv().await, Some(HandshakeError::Abandoned));
    });
}

#[test]
fn the_hybrid_key_exchange_is_negotiated() {
    let authority = TestCa::new("demo");
    let credentials = authority.credentials(SERVER_1);
    let rejections = CertificateRefusalSlot::new(String::new());
    let server_config = credentials.server_config(rejections.clone()).expect("a configuration");
    let client_config = credentials.client_config(rejections).expect("a configuration");
    let name = NODE_NAME.try_into().expect("a DNS name");
    let mut dialler = ClientConnection::new(Arc::new(client_config), name).expect("a dialler");
    let mut accepter = ServerConnection::new(Arc::new(server_config)).expect("an accepter");
    while dialler.is_handshaking() || accepter.is_handshaking() {
        let mut bytes = Vec::new();
        dialler.write_tls(&mut bytes).expect("vectors take all");
        accepter.read_tls(&mut bytes.as_slice()).expect("slices give all");
        accepter.process_new_packets().expect("good packets");
        let mut bytes = Vec::new();
        accepter.write_tls(&mut bytes).expect("vectors take all");
        dialler.read_tls(&mut bytes.as_slice()).expect("slices give all");
        dialler.process_new_packets().expect("good packets");
    }
    let group = accepter.negotiated_key_exchange_group().expect("handshake is done").name();
    assert_eq!(group, NamedGroup::X25519MLKEM768);
    assert_eq!(accepter.alpn_protocol(), Some(ALPN));
}

#[test]
fn a_leaf_of_a_foreign_authority_is_refused() {
    on_one_thread(async {
        for name in ["demo", "foreign"] {
            let (authority, foreign) = (TestCa::new("demo"), TestCa::new(name));
            let shown = authority.load(&foreign.leaf(SERVER_2, 2_100));
            let (dialler, server) = attempt(&authority, shown, SERVER_1, hello()).await;
            assert_eq!(fault(&server), &CertificateFault::ForeignAuthority, "authority {name}");
            assert!(matches!(alert(&dialler), 48 | 51), "{dialler}");
            // The reverse: the dialling side trusts only the foreign authority.
            let trusting = foreign.credentials(SERVER_2);
            let (dialler, server) = attempt(&authority, trusting, SERVER_1, hello()).await;
            assert_eq!(fault(&dialler), &CertificateFault::ForeignAuthority, "authority {name}");
            assert!(matches!(alert(&server), 48 | 51), "{server}");
        }
    });
}

#[test]
fn an_expired_leaf_is_refused_with_its_identity_and_dates() {
    on_one_thread(async {
        let authority = TestCa::new("demo");
        let expired = authority.load(&authority.leaf(SERVER_2, 2_021));
        let (dialler, server) = attempt(&authority, expired, SERVER_1, hello()).await;
        assert_eq!(fault(&server), &CertificateFault::Expired);
        assert_eq!(alert(&dialler), 45);
        let message = server.to_string();
        for part in ["CN=a test's leaf", SERVER_2, "2021-12-31", "expired", "local time is 20"] {
            assert!(message.contains(part), "{part:?} is missing in: {message}");
        }
        let message = dialler.to_string();
        for part in [SERVER_2, "2021-12-31", "expired", "not valid yet", "local time is 20"] {
            assert!(message.contains(part), "{part:?} is missing in: {message}");
        }
    });
}

#[test]
fn a_client_cannot_pose_as_a_server() {
    on_one_thread(async {
        let authority = TestCa::new("demo");
        for purpose in
            [LinkPurpose::Replication, LinkPurpose::Bulk, LinkPurpose::Control, LinkPurpose::Calls]
        {
            let role = "client".to_owned();
            let refused = HandshakeError::Refused(HelloRefusal::Role { role, purpose });
            let hello = Hello { purpose, ..hello() };
            let client = authority.credentials(CLIENT);
            let errors = attempt(&authority, client, SERVER_1, hello).await;
            assert_eq!(errors, (refused.clone(), refused));
        }
        let claims = Hello { from: Some(member(2)), ..client_hello() };
        let client = authority.credentials(CLIENT);
        let (dialler, server) = attempt(&authority, client, SERVER_1, claims).await;
        assert_eq!(dialler, server);
        assert!(matches!(
            dialler,
            HandshakeError::Refused(HelloRefusal::WrongSender { claimed, .. })
                if claimed == Some(member(2))
        ));
    });
}

#[test]
fn a_server_cannot_pose_as_another_server() {
    on_one_thread(async {
        let authority = TestCa::new("demo");
        let server_3 = authority.credentials("tandem://demo/server/3");
        let (dialler, server) = attempt(&authority, server_3, SERVER_1, hello()).await;
        assert_eq!(dialler, server);
        assert!(matches!(dialler, HandshakeError::Refused(HelloRefusal::WrongSender { .. })));
    });
}

#[test]
fn a_certificate_of_another_cluster_or_without_an_identity_is_refused() {
    on_one_thread(async {
        let authority = TestCa::new("demo");
        let other = authority.credentials("tandem://other/server/2");
        let (dialler, server) = attempt(&authority, other, SERVER_1, hello()).await;
        assert_eq!(fault(&server), &CertificateFault::NoIdentity);
        assert!(server.to_string().contains("tandem://other/server/2"), "{server}");
        let HandshakeError::Ended(CloseReason::ByPeer { code: 6, text }) = dialler else {
            panic!("not closed by the other side, but {dialler}");
        };
        assert!(text.contains("tandem://other/server/2"), "{text}");
        // A certificate without an identity cannot even be loaded.
        let unnamed = authority.leaf("https://demo/server/2", 2_100);
        let refused = authority.try_load(&unnamed).expect_err("no party");
        assert!(refused.to_string().contains("leaf.pem"), "{refused}");
    });
}

#[test]
fn the_error_for_a_mismatched_key_names_its_file() {
    let authority = TestCa::new("demo");
    let (mut leaf, other) = (authority.leaf(SERVER_1, 2_100), authority.leaf(SERVER_1, 2_100));
    leaf.key = other.key;
    let refused = authority.try_load(&leaf).expect_err("the wrong key");
    assert!(refused.to_string().contains("leaf.key"), "{refused}");
}

#[test]
fn a_leaf_is_refused_as_an_authority() {
    let mut authority = TestCa::new("demo");
    let leaf = authority.leaf(SERVER_1, 2_100);
    authority.pem = leaf.certificate.clone();
    let refused = authority.try_load(&leaf).expect_err("it can verify no certificate");
    for part in ["ca.pem", SERVER_1, "not a CA certificate", "the certificate of the issuing CA"] {
        assert!(refused.to_string().contains(part), "{part:?} is missing in: {refused}");
    }
}

#[test]
fn a_server_other_than_the_dialled_one_is_refused() {
    on_one_thread(async {
        let authority = TestCa::new("demo");
        let server_2 = authority.credentials(SERVER_2);
        let meant = "tandem://demo/server/5";
        let (dialler, server) = attempt(&authority, server_2, meant, hello()).await;
        assert_eq!(fault(&dialler), &CertificateFault::WrongIdentity);
        let message = dialler.to_string();
        assert!(message.contains(SERVER_1) && message.contains(meant), "{message}");
        assert!(
            matches!(server, HandshakeError::Ended(CloseReason::ByPeer { code: 6, .. })),
            "{server}"
        );
    });
}

#[test]
fn an_incompatible_hello_is_refused() {
    on_one_thread(async {
        let authority = TestCa::new("demo");
        let (ours, mut meant) = (Some(member(1)), member(1));
        meant.incarnation.0 -= 1;
        let meant = Some(meant);
        let version = Hello { version_min: 99, version_max: 99, ..hello() };
        let older = Hello { version_min: 0, version_max: 0, ..hello() };
        let cluster = Hello { cluster: ClusterId([8; 16]), ..hello() };
        let cases = [
            (Hello { to: meant, ..hello() }, HelloRefusal::WrongDestination { ours, meant }),
            (version, HelloRefusal::Version { min: 1, max: 1 }),
            (older, HelloRefusal::Version { min: 1, max: 1 }),
            (cluster, HelloRefusal::OtherCluster { ours: ClusterId([7; 16]) }),
            (
                Hello { purpose: LinkPurpose::Control, ..hello() },
                HelloRefusal::WrongPurpose { purpose: LinkPurpose::Control },
            ),
        ];
        for (hello, refusal) in cases {
            let server_2 = authority.credentials(SERVER_2);
            let errors = attempt(&authority, server_2, SERVER_1, hello).await;
            let refused = HandshakeError::Refused(refusal);
            assert_eq!(errors, (refused.clone(), refused));
        }
    });
}

/// Completes TLS as server 2, and sends nothing.
async fn connect_without_hello(
    authority: &TestCa,
    address: SocketAddr,
) -> (quinn::Endpoint, quinn::Connection) {
    let endpoint = quinn::Endpoint::client(loopback()).expect("a free port");
    let config = bare_client_config(authority, SERVER_2);
    let connecting = endpoint.connect_with(config, address, NODE_NAME);
    (endpoint, connecting.expect("a good address").await.expect("TLS is fine"))
}

/// Server 1's error when a peer with a valid certificate sends `bytes` instead of a `Hello`.
async fn instead_of_hello(bytes: &[u8]) -> HandshakeError {
    let authority = TestCa::new("demo");
    let mut server = listen(authority.credentials(SERVER_1), EndpointOptions::default());
    let (_endpoint, connection) = connect_without_hello(&authority, server.address).await;
    let (mut send, _recv) = connection.open_bi().await.expect("one stream");
    send.write_all(bytes).await.expect("capacity for a few bytes");
    send.finish().expect("not finished yet");
    server.failures.recv().await.expect("the accepting side reports the reason")
}

#[test]
fn bytes_that_are_not_a_hello_are_refused_with_the_reason() {
    on_one_thread(async {
        let mut claim = BytesMut::new();
        claim.put_u32_le(u32::MAX);
        claim.put_u8(Kind::Hello as u8);
        let refused = instead_of_hello(&claim).await;
        assert!(
            matches!(
                refused,
                HandshakeError::Wire(WireError::TooLong { kind: Kind::Hello, length, .. })
                    if length == u32::MAX as usize
            ),
            "{refused}"
        );
        let refused = instead_of_hello(&claim[..3]).await;
        assert_eq!(refused, HandshakeError::Wire(WireError::Truncated { received: 3 }));
        let refused = instead_of_hello(&[9, 0, 0, 0, 77]).await;
        assert_eq!(refused, HandshakeError::Wire(WireError::UnknownKind { number: 77 }));
        // A peer cannot use the longer limit of another kind before the handshake is done.
        let (kind, expected) = (Kind::ToServer, Kind::Hello);
        let refused = instead_of_hello(&[0, 0, 16, 0, kind as u8]).await;
        assert_eq!(refused, HandshakeError::Wire(WireError::Unexpected { kind, expected }));
    });
}

#[test]
fn a_dialler_that_sends_no_hello_times_out() {
    on_one_thread(async {
        let authority = TestCa::new("demo");
        let handshake_timeout = Duration::from_millis(300);
        let options = EndpointOptions { handshake_timeout, ..EndpointOptions::default() };
        let mut server = listen(authority.credentials(SERVER_1), options);
        let (_endpoint, connection) = connect_without_hello(&authority, server.address).await;
        assert_eq!(server.failures.recv().await, Some(HandshakeError::TimedOut));
        connection.closed().await;
    });
}

#[test]
fn a_dial_without_an_answer_fails_before_the_handshake_limit() {
    on_one_thread(async {
        let authority = TestCa::new("demo");
        let silent = std::net::UdpSocket::bind(loopback()).expect("a free port");
        let address = silent.local_addr().expect("a bound socket");
        let handshake_timeout = Duration::from_secs(3_600);
        let options = EndpointOptions { handshake_timeout, ..EndpointOptions::default() };
        let dialler = dialler(authority.credentials(CLIENT), options);
        let dialled = dialler.dial(address, &identity(SERVER_1), client_hello()).await;
        // Without that limit, the attempt would last until QUIC's idle timeout.
        assert_eq!(dialled.err(), Some(HandshakeError::TimedOut));
    });
}

#[test]
fn garbage_datagrams_do_not_disturb_a_server() {
    on_one_thread(async {
        let (server, dialler) = server_and_dialler(CLIENT);
        let socket = std::net::UdpSocket::bind(loopback()).expect("a free port");
        for length in 1..1_400_usize {
            let garbage: Vec<u8> = (0..length).map(|i| (i * 131 + length * 7) as u8).collect();
            socket.send_to(&garbage, server.address).expect("loopback takes it");
        }
        let dialled = dialler.dial(server.address, &identity(SERVER_1), client_hello()).await;
        assert!(dialled.is_ok());
    });
}

#[test]
fn no_handshake_starts_beyond_the_limit() {
    on_one_thread(async {
        let authority = TestCa::new("demo");
        // With a limit of one handshake, address validation (QUIC Retry) comes first.
        for (handshakes_max, is_admitted) in [(0, false), (1, true)] {
            let options = EndpointOptions { handshakes_max, ..EndpointOptions::default() };
            let server = listen(authority.credentials(SERVER_1), options);
            let dialler = dialler(authority.credentials(CLIENT), EndpointOptions::default());
            let dialled = dialler.dial(server.address, &identity(SERVER_1), client_hello()).await;
            assert_eq!(dialled.is_ok(), is_admitted, "capacity for {handshakes_max}");
        }
    });
}

#[test]
fn a_dialler_waits_until_the_acceptor_is_ready() {
    on_one_thread(async {
        let (mut server, dialler) = server_and_dialler(CLIENT);
        server.ready.set(false);
        let expected = identity(SERVER_1);
        let mut dialled = pin!(dialler.dial(server.address, &expected, client_hello()));
        let soon = tokio::time::timeout(Duration::from_millis(60), &mut dialled).await;
        assert!(soon.is_err(), "neither accepted nor rejected");
        server.ready.set(true);
        // If the machine stalled meanwhile, the attempt is rejected and has to be retried.
        if let Err(error) = dialled.await {
            assert_eq!(error, HandshakeError::Rejected);
            dialler.dial(server.address, &expected, client_hello()).await.expect("accepted");
        }
        server.connections.recv().await.expect("a connection");
    });
}

/// Starts `count` queued dials.
fn dial_many(authority: &TestCa, address: SocketAddr, count: usize) -> JoinSet<bool> {
    let dialler = Rc::new(dialler(authority.credentials(CLIENT), EndpointOptions::default()));
    let mut dials = JoinSet::new();
    for _ in 0..count {
        let (dialler, mode) = (dialler.clone(), DialMode::Queued { waited: Span::ZERO });
        dials.spawn_local(async move {
            dialler.dial_with(address, &identity(SERVER_1), client_hello(), mode).await.is_ok()
        });
    }
    dials
}

/// The test drives the queue itself and never expires its entries, so no time limit applies.
#[test]
fn waiting_diallers_are_admitted_one_at_a_time() {
    on_one_thread(async {
        let authority = TestCa::new("demo");
        let server = bare_server(&authority);
        let _dials = dial_many(&authority, server.local_addr().expect("a bound socket"), 6);
        let options = EndpointOptions { handshakes_max: 2, ..EndpointOptions::default() };
        let mut queue = AdmissionQueue::new(Rc::new(options));
        let mut waiting = 0;
        while waiting < 6 {
            let incoming = server.accept().await.expect("it is open");
            if incoming.remote_address_validated() {
                assert!(queue.offer(incoming, false, 0));
                waiting += 1;
            } else {
                incoming.retry().expect("a first attempt");
            }
        }
        let mut handshakes: Vec<_> = std::iter::from_fn(|| queue.next()).collect();
        assert_eq!(handshakes.len(), 2);
        for _ in 0..4 {
            handshakes.remove(0);
            handshakes.extend(std::iter::from_fn(|| queue.next()));
            assert_eq!(handshakes.len(), 2, "each finished handshake admits exactly one more");
        }
        handshakes.clear();
        assert!(queue.next().is_none());
    });
}

#[test]
fn all_queued_diallers_eventually_connect() {
    on_one_thread(async {
        let authority = TestCa::new("demo");
        let options = EndpointOptions { handshakes_max: 2, ..EndpointOptions::default() };
        let server = listen(authority.credentials(SERVER_1), options);
        assert_eq!(dial_many(&authority, server.address, 20).join_all().await, [true; 20]);
    });
}

#[test]
fn a_queued_dial_times_out_once_its_handshake_stalls() {
    on_one_thread(async {
        let authority = TestCa::new("demo");
        let server = bare_server(&authority);
        let address = server.local_addr().expect("a bound socket");
        let handshake_timeout = Duration::from_millis(300);
        let options = EndpointOptions { handshake_timeout, ..EndpointOptions::default() };
        let dialler = dialler(authority.credentials(CLIENT), options);
        let (expected, mode) = (identity(SERVER_1), DialMode::Queued { waited: Span::ZERO });
        let dial = dialler.dial_with(address, &expected, client_hello(), mode);
        // The server does TLS, and never answers the `Hello`.
        let accept = async { server.accept().await.expect("it is open").accept() };
        let both = async { tokio::join!(dial, accept) };
        let ended = tokio::time::timeout(Duration::from_secs(14), both).await;
        let (dialled, _accepted) = ended.expect("it ends before the timeout of a queued dial");
        assert_eq!(dialled.err(), Some(HandshakeError::TimedOut));
    });
}
