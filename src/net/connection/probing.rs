//! Probes that end a client connection's stall soon after its path works again.
//!
//! QUIC retransmits with exponential backoff, and sends nothing else once lost packets fill the
//! congestion window. By itself, a connection therefore stays silent after an outage for up to the
//! length of that outage. Any packet that gets through ends the stall, because its acknowledgement
//! reveals the losses.
//!
//! - A client sends new data periodically while nothing is acknowledged.
//! - Either side may exceed its window by one packet after a silence. So that data leaves the
//!   client, and the server can respond to it.

use std::any::Any;
use std::sync::Arc;
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};

/// The time between probes is at least this, `PROBE_RTTS` round-trip times, and the length of the
/// outage divided by `OUTAGE_DIVISOR`. An outage of 30 s then takes 62 probes.
const PROBE_INTERVAL_MIN: Span = Span::from_millis(100);
const PROBE_RTTS: u64 = 4;
const OUTAGE_DIVISOR: u64 = 16;

/// A connection that has sent nothing for this long may send one packet beyond its window.
const SILENCE: Span = PROBE_INTERVAL_MIN.scaled(1, 2);

/// Creates a `ProbingController` around CUBIC for each path.
pub(crate) struct ProbingCubic(pub(crate) Arc<CubicConfig>);

impl ControllerFactory for ProbingCubic {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let inner = self.0.clone().build(now, mtu);
        let (delivery, last_sent) = (Delivery::default(), clock::now());
        Box::new(ProbingController { inner, mtu, in_flight: 0, last_sent, delivery })
    }
}

struct ProbingController {
    inner: Box<dyn Controller>,
    mtu: u16,
    /// An upper bound: it includes the ACK-only packets since the last acknowledgement.
    in_flight: u64,
    last_sent: Time,
    delivery: Delivery,
}

/// What the peer has acknowledged.
#[derive(Clone, Copy, Debug, Default)]
struct Delivery {
    /// The number of acknowledged packets.
    packets: u64,
    /// The last acknowledgement left data in flight.
    is_partial: bool,
}

impl Controller for ProbingController {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.in_flight += bytes;
        self.last_sent = clock::now();
        self.inner.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        is_app_limited: bool,
        rtt: &RttEstimator,
    ) {
        self.delivery.packets += 1;
        self.inner.on_ack(now, sent, bytes, is_app_limited, rtt);
    }

    fn on_end_acks(
        &mut self,
        now: Instant,
        in_flight: u64,
        is_app_limited: bool,
        largest: Option<u64>,
    ) {
        (self.in_flight, self.delivery.is_partial) = (in_flight, in_flight > 0);
        self.inner.on_end_acks(now, in_flight, is_app_limited, largest);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost: u64) {
        self.in_flight = self.in_flight.saturating_sub(lost);
        self.inner.on_congestion_event(now, sent, is_persistent, lost);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu;
        self.inner.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        let window = self.inner.window();
        // quinn sends a packet only if a full one leaves the window unfilled.
        let with_probe = self.in_flight + u64::from(self.mtu) + 1;
        if window < with_probe && clock::now().since(self.last_sent) >= SILENCE {
            with_probe
        } else {
            window
        }
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(ProbingController { inner: self.inner.clone_box(), ..*self })
    }

    fn initial_window(&self) -> u64 {
        self.inner.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

/// `None` unless the connection has a client.
fn delivery(connection: &quinn::Connection) -> Option<Delivery> {
    let controller = connection.congestion_state().into_any().downcast::<ProbingController>();
    controller.ok().map(|controller| controller.delivery)
}

/// See `QuicConnection::probe_until_acknowledged`.
pub(crate) async fn until_acknowledged(
    connection: &quinn::Connection,
    mut probe: impl FnMut() -> bool,
) {
    let Some(mut known) = delivery(connection) else { return };
    let mut outage = Span::ZERO;
    loop {
        let interval = PROBE_INTERVAL_MIN
            .max(Span::from(connection.rtt()).scaled(PROBE_RTTS, 1))
            .max(outage.scaled(1, OUTAGE_DIVISOR));
        tokio::time::sleep(interval.into()).await;
        let Some(latest) = delivery(connection) else { return };
        if latest.packets == known.packets {
            outage = outage + interval;
            if !probe() {
                return;
            }
        } else if latest.is_partial {
            (known, outage) = (latest, Span::ZERO);
        } else {
            return;
        }
    }
}
