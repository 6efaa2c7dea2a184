//! For model checkers: a worker forgets what cannot affect any later decision.

use tandem_protocol::lateness::Lateness;
use tandem_protocol::time::Time;

use super::Worker;
use super::pace::Pace;
use crate::replica::explore::{Explored, NO_TIME};

impl Worker {
    /// Restarts the numbers of beacons and heartbeats, which decide nothing, and those of reads if
    /// no read is under way. Forgets times that are never compared with anything, and the pace,
    /// because all writes of a model checker fit into it. If the metaserver asks no questions,
    /// housekeeping is due at every tick and heartbeats never are.
    pub fn forget_needless(&mut self, now: Time, explored: Explored) {
        self.beacon_number = 0;
        self.pace = Pace::default();
        self.heartbeat_sequence = 0;
        if !explored.questions {
            self.housekeeping_at = Time(1);
            self.heartbeat_at = NO_TIME;
        }
        if self.timing.resign >= explored.never {
            self.meta_heard = NO_TIME;
        }
        // `late` only gives slow servers more time. A model checker lets silence count at once,
        // which covers every such delay.
        self.late.clear();
        self.stalls = Lateness::default();
        self.handled_at = NO_TIME;
        if !explored.reading && self.replicas.iter().all(|it| it.reads_nothing()) {
            self.numbers.token = 0;
        }
        for replica in &mut self.replicas {
            replica.forget_needless(now, &self.timing, explored);
        }
    }
}
