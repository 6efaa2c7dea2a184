//! Finds out whether the other side of a link is still there, while answers are awaited.
//!
//! A quiet link has a packet only every 20 s. That is too late for a watch, whose answer may take
//! long, and for a request on a link that was cut: QUIC repeats it at ever longer intervals.

use std::cell::Cell;
use std::time::Duration;

use crate::net::{Connection, Lane};
use crate::protocol::message::ClusterRequest;
use crate::wire;

/// Between two looks at a link, and the looks without a packet after which it counts as dead.
const EVERY: Duration = Duration::from_millis(2_500);
const SILENCES_MAX: u32 = 3;

/// The id of probes, which no other question has.
pub(super) const PROBE: u64 = u64::MAX;

/// The requests of a link, and their answers.
#[derive(Default)]
pub(super) struct Traffic {
    sent: Cell<u64>,
    answered: Cell<u64>,
}

impl Traffic {
    pub(super) fn on_sent(&self) {
        self.sent.update(|it| it + 1);
    }

    pub(super) fn on_answer(&self) {
        self.answered.update(|it| it + 1);
    }

    /// Waits until the other side owes an answer, and has sent nothing for too long.
    pub(super) async fn until_dead(&self, connection: &Connection) {
        let (mut silences, mut packets) = (0, 0);
        while silences < SILENCES_MAX {
            let (sent, answered) = (self.sent.get(), self.answered.get());
            tokio::time::sleep(EVERY).await;
            if self.answered.get() >= self.sent.get() {
                silences = 0;
                continue;
            }
            let before = std::mem::replace(&mut packets, connection.received_packets());
            silences = if packets == before { silences + 1 } else { 0 };
            if (sent, answered) == (self.sent.get(), self.answered.get()) {
                // Every version answers this in a few bytes. A closed link reports its end itself.
                let _ = connection.send(Lane::Control, |buffer, limits| {
                    wire::encode_cluster_request(buffer, limits, PROBE, &ClusterRequest::OwnSpace)
                });
            }
        }
    }
}
