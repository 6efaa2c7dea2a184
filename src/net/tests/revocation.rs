//! Goal: a revoked certificate or a removed identity is refused on both sides of a handshake and
//! loses its open connections, the holder learns why, and other peers are unaffected.
//! Method: endpoints on loopback whose credentials receive a list of revocations.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tandem_protocol::identity::Identity;
use tandem_protocol::message::{Hello, HelloAck, Revocations, RevokedCertificate};
use tandem_protocol::types::KeySet;
use tandem_protocol::wire::{AcceptingNode, HelloRefusal};

use super::fixture::*;
use crate::*;

fn revoking(credentials: &TlsCredentials) -> Revocations {
    let mut list = Revocations::default();
    list.revoke(credentials.certificate().id, RevokedCertificate::default());
    list
}

async fn dial(
    server: &TestServer,
    live: LiveCredentials,
) -> Result<QuicConnection, HandshakeError> {
    let hello =
        if *live.current().identity() == identity(CLIENT) { client_hello() } else { hello() };
    dialler(live, EndpointOptions::default()).dial(server.address, &identity(SERVER_1), hello).await
}

#[test]
fn a_revoked_dialler_loses_its_connections_on_every_endpoint() {
    on_one_thread(async {
        let authority = TestCa::new("demo");
        let live = LiveCredentials::from(authority.credentials(SERVER_1));
        let (revoked, renewed) = (authority.credentials(SERVER_2), authority.credentials(SERVER_2));
        let mut servers = [(); 2].map(|()| listen(live.clone(), EndpointOptions::default()));
        let mut open = Vec::new();
        for server in &mut servers {
            let dialled = dial(server, revoked.clone().into()).await.expect("accepted");
            open.push((tap(dialled), tap(server.connections.recv().await.expect("accepted"))));
        }
        let other = dial(&servers[0], renewed.clone().into()).await.expect("accepted");
        let mut from_other = tap(servers[0].connections.recv().await.expect("accepted"));
        let _running = tap(other.clone());

        live.set_revocations(&revoking(&revoked));
        let cause = format!("certificate {} of server/2 is revoked", revoked.certificate().id);
        for (at_dialler, at_server) in &mut open {
            let reason = end(at_dialler).await.to_string();
            assert!(reason.contains(&cause), "{reason}");
            let reason = end(at_server).await;
            assert!(matches!(&reason, CloseReason::Certificate(it)
                    if it.fault == CertificateFault::Revoked));
        }
        let refused = dial(&servers[1], revoked.into()).await.err().expect("refused");
        assert!(refused.revocation().is_some_and(|it| it.contains(&cause)), "{refused}");
        dial(&servers[1], renewed.into()).await.expect("another certificate of the same holder");
        send_numbered(&other, KeySet(3), 7).expect("open");
        assert_eq!(next_frame(&mut from_other).await.0, StreamLane::Set(KeySet(3)));
    });
}

#[test]
fn a_dialler_refuses_a_revoked_server() {
    on_one_thread(async {
        let authority = TestCa::new("demo");
        let revoked = authority.credentials(SERVER_1);
        let mut server = listen(revoked.clone(), EndpointOptions::default());
        let live = LiveCredentials::from(authority.credentials(SERVER_2));
        let dialled = dial(&server, live.clone()).await.expect("accepted");
        let mut at_server = tap(server.connections.recv().await.expect("accepted"));
        // A revocation between the handshake and `run` counts too.
        live.set_revocations(&revoking(&revoked));
        let _running = tap(dialled);
        assert!(end(&mut at_server).await.to_string().contains("server/1 is revoked"));
        let refused = dial(&server, live).await.err().expect("refused");
        assert!(matches!(&refused, HandshakeError::Certificate(it)
                if it.fault == CertificateFault::Revoked));
        assert_eq!(refused.revocation(), None, "the dialler's own certificate is good");
    });
}

#[test]
fn a_removed_identity_is_refused_until_it_is_restored() {
    on_one_thread(async {
        let authority = TestCa::new("demo");
        let live = LiveCredentials::from(authority.credentials(SERVER_1));
        let server = listen(live.clone(), EndpointOptions::default());
        let removing = |holder: &str| {
            live.set_revocations(&Revocations {
                removed: [holder.to_owned()].into(),
                ..Revocations::default()
            });
        };
        let client: Arc<TlsCredentials> = authority.credentials(CLIENT);
        removing("client/app");
        let refused = dial(&server, client.clone().into()).await.err().expect("refused");
        assert!(refused.revocation().is_some_and(|it| it.contains("client/app was removed")));
        removing("admin/app");
        dial(&server, client.into()).await.expect("only the admin of this name is removed");
    });
}

#[test]
fn the_id_of_a_certificate_does_not_depend_on_its_signature() {
    let authority = TestCa::new("demo");
    let der = || {
        let pem = authority.leaf(CLIENT, 2_100).certificate;
        CertificateDer::from_pem_slice(pem.as_bytes()).expect("a certificate").to_vec()
    };
    let id = |der: &[u8]| PeerCertificate::parse(der).expect("a certificate").id;
    let original = der();
    let mut altered = original.clone();
    *altered.last_mut().expect("a signature") ^= 1;
    assert_eq!(id(&original), id(&altered));
    assert_ne!(id(&original), id(&der()));
}

/// A standby that redirects once, and takes over during the next handshake.
#[derive(Default)]
struct Standby {
    has_redirected: Cell<bool>,
    accepted: Cell<Option<QuicConnection>>,
}

impl ConnectionHandler for Standby {
    fn is_standing_by(&self) -> bool {
        true
    }

    fn redirect(&self, _: &Hello) -> PendingRedirect<'_> {
        let is_first = !self.has_redirected.replace(true);
        Box::pin(std::future::ready(is_first.then_some(HelloRefusal::NotReady)))
    }

    fn authorize(&self, _: &Identity, hello: &Hello) -> Result<HelloAck, HelloRefusal> {
        AcceptingNode { cluster: hello.cluster, member: Some(member(1)) }.admit(hello)
    }

    fn on_connection(&self, connection: QuicConnection) {
        self.accepted.set(Some(connection));
    }
}

#[test]
fn a_standby_applies_its_revocations_only_when_it_takes_over() {
    on_one_thread(async {
        let authority = TestCa::new("demo");
        let live = LiveCredentials::from(authority.credentials(SERVER_1));
        let revoked = authority.credentials(CLIENT);
        live.set_revocations(&revoking(&revoked));
        let standby = dialler(live, EndpointOptions::default());
        let address = standby.address().expect("a bound socket");
        tokio::task::spawn_local(async move { standby.serve(Rc::new(Standby::default())).await });
        let dial = async |credentials: Arc<TlsCredentials>| {
            let client = dialler(credentials, EndpointOptions::default());
            client.dial(address, &identity(SERVER_1), client_hello()).await.err()
        };

        let redirect = HandshakeError::Refused(HelloRefusal::NotReady);
        assert_eq!(dial(revoked.clone()).await, Some(redirect));
        assert!(dial(revoked).await.is_some_and(|error| error.revocation().is_some()));
        assert_eq!(dial(authority.credentials(CLIENT)).await, None);
    });
}
