//! Goal: dials are admitted in the order that `admission::queue` describes, and addresses are
//! validated only while handshakes stall.
//! Method: real initial packets arrive at a queue that the test drives. No handshake is started.

use std::rc::Rc;

use tandem_protocol::identity::NODE_NAME;
use tandem_protocol::time::Span;

use super::fixture::*;
use crate::admission::queue::AdmissionQueue;
use crate::*;

/// An admission queue, and a server and a client endpoint that feed it.
struct QueueFixture {
    queue: AdmissionQueue,
    server: quinn::Endpoint,
    client: quinn::Endpoint,
    config: quinn::ClientConfig,
    dials: Vec<quinn::Connecting>,
}

impl QueueFixture {
    fn new(options: EndpointOptions) -> QueueFixture {
        let authority = TestCa::new("demo");
        QueueFixture {
            queue: AdmissionQueue::new(Rc::new(options)),
            server: bare_server(&authority),
            client: quinn::Endpoint::client(loopback()).expect("a free port"),
            config: bare_client_config(&authority, CLIENT),
            dials: Vec::new(),
        }
    }

    /// Returns whether the dial was queued.
    async fn dial(&mut self, mode: DialMode) -> bool {
        let (mut config, address) = (self.config.clone(), self.server.local_addr());
        mode.announce(&mut config);
        let dial = self.client.connect_with(config, address.expect("it is bound"), NODE_NAME);
        self.dials.push(dial.expect("a good address"));
        self.receive().await
    }

    async fn receive(&mut self) -> bool {
        self.queue.offer(self.server.accept().await.expect("it is open"), false, 0)
    }
}

/// Waits differ by more than the test takes.
fn waited(seconds: u64) -> DialMode {
    DialMode::Queued { waited: Span::from_millis(seconds * 1_000) }
}

#[test]
fn the_longest_wait_is_first_and_quick_dials_are_interleaved() {
    on_one_thread(async {
        let mut fixture = QueueFixture::new(EndpointOptions::default());
        for mode in [waited(15), waited(60), DialMode::Quick, waited(0), waited(45)] {
            assert!(fixture.dial(mode).await);
        }
        let order = std::iter::from_fn(|| fixture.queue.next()).map(|(it, _)| DialMode::of(&it));
        let expected = [waited(60), waited(45), waited(15), DialMode::Quick, waited(0)];
        assert_eq!(order.collect::<Vec<_>>(), expected);
    });
}

#[test]
fn few_quick_dials_are_queued_during_a_storm() {
    on_one_thread(async {
        let mut fixture = QueueFixture::new(EndpointOptions::default());
        for _ in 0..40 {
            assert!(fixture.dial(waited(0)).await);
        }
        for number in 0..5 {
            assert_eq!(fixture.dial(DialMode::Quick).await, number < 4, "number {number}");
        }
    });
}

#[test]
fn a_queued_dial_must_validate_its_address_once_handshakes_stall() {
    on_one_thread(async {
        let mut fixture =
            QueueFixture::new(EndpointOptions { handshakes_max: 2, ..Default::default() });
        for seconds in [45, 15] {
            assert!(fixture.dial(waited(seconds)).await);
        }
        let (first, _permit) = fixture.queue.next().expect("capacity is available");
        assert!(!first.remote_address_validated());
        assert!(fixture.queue.next().is_none(), "the second is asked for a proof");
        let second = loop {
            fixture.receive().await;
            if let Some((second, _)) = fixture.queue.next() {
                break second;
            }
        };
        assert!(second.remote_address_validated());
        assert_eq!(DialMode::of(&second), waited(15));
    });
}
