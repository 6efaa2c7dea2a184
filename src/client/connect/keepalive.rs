//! Finds out whether the other side of a link is still there, while answers are awaited.
//!
//! A quiet link has a packet only every 20 s. That is too late for a watch, whose answer may take
//! long, and for a request on a link that was cut: QUIC repeats it at ever longer intervals. A
//! probe is new data, so it leaves at once, and its acknowledgement has the request repeated.

use std::cell::Cell;
use std::mem::replace;
use std::time::Duration;

use tandem_net::{Connection, Lane};
use tandem_protocol::message::ClusterRequest;
use tandem_protocol::wire;

/// Between two looks at a link, and the looks without a packet after which the other side may be
/// gone.
const EVERY: Duration = Duration::from_millis(2_500);
const SILENCES_MAX: u32 = 3;

/// The id of probes, which no other question has.
pub(crate) const PROBE: u64 = u64::MAX;

/// The requests of a link, and their answers.
#[derive(Default)]
pub(crate) struct Traffic {
    sent: Cell<u64>,
    answered: Cell<u64>,
}

impl Traffic {
    pub(crate) fn on_sent(&self) {
        self.sent.update(|it| it + 1);
    }

    pub(crate) fn on_answer(&self) {
        self.answered.update(|it| it + 1);
    }

    /// Waits until the other side owes an answer, and has sent nothing for too long. `on_silence`
    /// may keep the link then. It is asked again as long as probes leave: they do not while lost
    /// data fills the congestion window.
    pub(crate) async fn until_dead(&self, connection: &Connection, on_silence: impl Fn() -> bool) {
        let (mut silences, mut packets, mut bytes) = (0, 0, 0);
        loop {
            let (sent, answered) = (self.sent.get(), self.answered.get());
            tokio::time::sleep(EVERY).await;
            if self.answered.get() >= self.sent.get() {
                silences = 0;
                continue;
            }
            let has_heard = replace(&mut packets, connection.received_packets()) != packets;
            let has_sent = replace(&mut bytes, connection.sent_bytes()) != bytes;
            silences = if has_heard { 0 } else { silences + 1 };
            if silences >= SILENCES_MAX && !(on_silence() && has_sent) {
                return;
            }
            if (sent, answered) == (self.sent.get(), self.answered.get()) {
                // Every version answers this in a few bytes. A closed link reports its end itself.
                let _ = connection.send(Lane::Control, |buffer, limits| {
                    wire::encode_cluster_request(buffer, limits, PROBE, &ClusterRequest::OwnSpace)
                });
            }
        }
    }
}
