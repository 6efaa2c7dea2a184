//! Pings a link while responses are outstanding, to detect a dead peer and the end of an outage.
//!
//! QUIC's keepalive of 20 s is too slow for a watch, whose response may take long, and for a
//! request during a partition, which QUIC retransmits with exponential backoff. A ping is new data,
//! so it is sent immediately, and its acknowledgement triggers the retransmission of the request.

use std::cell::Cell;
use std::mem::replace;

use tandem_net::{QuicConnection, StreamLane};
use tandem_protocol::message::ClusterRequest;
use tandem_protocol::overload::OVERLOAD;
use tandem_protocol::wire;
use tokio::sync::Notify;

use crate::connect::request_ids::PING_ID;

/// Counts the requests and responses of a link, excluding pings and long polls.
#[derive(Default)]
pub(crate) struct KeepaliveCounters {
    sent: Cell<u64>,
    answered: Cell<u64>,
    has_new_request: Notify,
}

impl KeepaliveCounters {
    pub(crate) fn on_sent(&self) {
        self.sent.update(|it| it + 1);
        self.has_new_request.notify_one();
    }

    pub(crate) fn on_answer(&self) {
        self.answered.update(|it| it + 1);
    }

    /// Returns when the link should be closed: a response is outstanding, and the peer has been
    /// silent for too long. `on_silence` may return true to keep the link, and is then called again
    /// after each interval. The link is closed regardless if no ping could be sent, which happens
    /// when unsent requests fill the stream's flow control window.
    pub(crate) async fn until_dead(
        &self,
        connection: &QuicConnection,
        on_silence: impl Fn() -> bool,
    ) {
        tokio::select! {
            biased;
            () = self.until_silent(connection, on_silence) => {}
            () = self.probe_outages(connection) => {}
        }
    }

    /// Pings much more often while the peer does not even acknowledge packets. Never returns.
    async fn probe_outages(&self, connection: &QuicConnection) {
        let probe = || {
            let is_waiting = self.answered.get() < self.sent.get();
            if is_waiting {
                ping(connection);
            }
            is_waiting
        };
        loop {
            self.has_new_request.notified().await;
            connection.probe_until_acknowledged(probe).await;
        }
    }

    async fn until_silent(&self, connection: &QuicConnection, on_silence: impl Fn() -> bool) {
        let mut misses = 0;
        let mut packets = 0;
        let mut bytes = 0;
        loop {
            let sent = self.sent.get();
            let answered = self.answered.get();
            tokio::time::sleep(OVERLOAD.ping.interval.into()).await;
            if self.answered.get() >= self.sent.get() {
                misses = 0;
                continue;
            }
            let has_received = replace(&mut packets, connection.received_packets()) != packets;
            let has_sent = replace(&mut bytes, connection.sent_bytes()) != bytes;
            misses = if has_received { 0 } else { misses + 1 };
            if misses >= OVERLOAD.ping.misses_max && !(on_silence() && has_sent) {
                return;
            }
            if (sent, answered) == (self.sent.get(), self.answered.get()) {
                ping(connection);
            }
        }
    }
}

fn ping(connection: &QuicConnection) {
    // A closed connection is reported by its own task.
    let _ = connection.send(StreamLane::Control, |buffer, limits| {
        wire::encode_cluster_request(buffer, limits, PING_ID, &ClusterRequest::Ping)
    });
}
