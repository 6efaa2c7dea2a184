//! Goal: diallers are admitted in the order that `admission` describes, and a dialler
//! proves its address only while handshakes do not end.
//! Method: real first packets arrive at a door that the test opens by hand. It begins no handshake.

use std::rc::Rc;
use std::sync::Arc;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use tandem_protocol::identity::NODE_NAME;
use tandem_protocol::time::Span;

use super::fixture::*;
use crate::admission::queue::Door;
use crate::tls::verifier::RejectionRecorder;
use crate::*;

/// A door, and the endpoints on both sides of it.
struct Lines {
    door: Door,
    server: quinn::Endpoint,
    client: quinn::Endpoint,
    config: quinn::ClientConfig,
    dials: Vec<quinn::Connecting>,
}

impl Lines {
    fn new(options: EndpointOptions) -> Lines {
        let (authority, rejections) =
            (TestCa::new("demo"), || RejectionRecorder::new(String::new()));
        let tls =
            authority.credentials(SERVER_1).server_config(rejections()).expect("a configuration");
        let tls = Arc::new(QuicServerConfig::try_from(tls).expect("QUIC's suite"));
        let server = quinn::Endpoint::server(quinn::ServerConfig::with_crypto(tls), loopback());
        let tls =
            authority.credentials(CLIENT).client_config(rejections()).expect("a configuration");
        let tls = Arc::new(QuicClientConfig::try_from(tls).expect("QUIC's suite"));
        Lines {
            door: Door::new(Rc::new(options)),
            server: server.expect("a free port"),
            client: quinn::Endpoint::client(loopback()).expect("a free port"),
            config: quinn::ClientConfig::new(tls),
            dials: Vec::new(),
        }
    }

    /// Returns whether the dialler may wait.
    async fn dial(&mut self, patience: Patience) -> bool {
        let (mut config, address) = (self.config.clone(), self.server.local_addr());
        patience.tell(&mut config);
        let dial = self.client.connect_with(config, address.expect("it is bound"), NODE_NAME);
        self.dials.push(dial.expect("a good address"));
        self.receive().await
    }

    async fn receive(&mut self) -> bool {
        self.door.receive(self.server.accept().await.expect("it is open"), false, 0)
    }
}

/// Waits differ by more than the test takes.
fn waited(seconds: u64) -> Patience {
    Patience::Long { waited: Span::from_millis(seconds * 1_000) }
}

#[test]
fn the_longest_wait_goes_first_and_brief_diallers_have_their_turn() {
    on_one_thread(async {
        let mut lines = Lines::new(EndpointOptions::default());
        for patience in [waited(15), waited(60), Patience::Brief, waited(0), waited(45)] {
            assert!(lines.dial(patience).await);
        }
        let order = std::iter::from_fn(|| lines.door.next()).map(|(it, _)| Patience::of(&it));
        let expected = [waited(60), waited(45), waited(15), Patience::Brief, waited(0)];
        assert_eq!(order.collect::<Vec<_>>(), expected);
    });
}

#[test]
fn few_brief_diallers_wait_beside_a_crowd() {
    on_one_thread(async {
        let mut lines = Lines::new(EndpointOptions::default());
        for _ in 0..40 {
            assert!(lines.dial(waited(0)).await);
        }
        for number in 0..5 {
            assert_eq!(lines.dial(Patience::Brief).await, number < 4, "number {number}");
        }
    });
}

#[test]
fn a_dialler_that_waits_proves_its_address_once_handshakes_stall() {
    on_one_thread(async {
        let mut lines = Lines::new(EndpointOptions { handshakes_max: 2, ..Default::default() });
        for seconds in [45, 15] {
            assert!(lines.dial(waited(seconds)).await);
        }
        let (first, _place) = lines.door.next().expect("capacity is available");
        assert!(!first.remote_address_validated());
        assert!(lines.door.next().is_none(), "the second is asked for a proof");
        let second = loop {
            lines.receive().await;
            if let Some((second, _)) = lines.door.next() {
                break second;
            }
        };
        assert!(second.remote_address_validated());
        assert_eq!(Patience::of(&second), waited(15));
    });
}
