//! How much a worker's primaries have under way at a time: so much that each write commits soon.
//!
//! A follower that has work and makes no progress counts as failed. On a slow disk, or while the
//! store catches up, a full window takes longer than that. So the worker times one write after
//! another. It halves the room if a write took long. It doubles the room if a write did not take
//! long and the room was used. Writes that do not fit wait in the queues, where they are surely not
//! done.
//!
//! Key sets whose writes wait for room get it in turn, a write each. Without that, the key set
//! whose write has just committed would take the room again, and the others would wait for ever.

use tandem_protocol::limits::Limits;
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, Op};

use super::Worker;
use crate::effect::WorkerEffect;

/// The room that a worker starts with, and the least that it has, in bytes.
const BYTES_FIRST: usize = 1 << 20;
const BYTES_MIN: usize = 16 << 10;

/// The room of a worker's primaries.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Pace {
    bytes: usize,
    timed: Option<Timed>,
    /// Writes wait for room, and only `share_room` gives it out.
    crowded: bool,
    /// The index of the replica whose turn it is.
    turn: usize,
}

/// A write that is being timed.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
struct Timed {
    set: KeySet,
    op: Op,
    since: Time,
    /// Half of the room was taken when it began.
    filled: bool,
}

impl Default for Pace {
    fn default() -> Pace {
        Pace { bytes: BYTES_FIRST, timed: None, crowded: false, turn: 0 }
    }
}

impl Pace {
    /// Whether a write may begin at once when primaries have `leading` bytes under way.
    pub fn has_room(&self, leading: usize) -> bool {
        !self.crowded && leading < self.bytes
    }

    fn slower(&mut self) {
        self.bytes = (self.bytes / 2).max(BYTES_MIN);
    }

    fn faster(&mut self, limits: &Limits) {
        self.bytes = (self.bytes * 2).min(limits.worker_window_bytes_max.max(BYTES_MIN));
    }
}

impl Worker {
    /// Admits waiting writes while there is room: one for each key set, in turn.
    pub(super) fn share_room(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        if !self.pace.crowded && (self.held.queued == 0 || self.held.leading < self.pace.bytes) {
            return;
        }
        let sets = self.replicas.len();
        let mut in_vain = 0;
        while in_vain < sets && self.held.leading < self.pace.bytes {
            let set = self.replicas[self.pace.turn % sets].set();
            self.pace.turn = (self.pace.turn + 1) % sets;
            let begun = self.with(set, now, effects, |replica, ctx| {
                ctx.has_room = true;
                replica.begin_waiting_write(ctx)
            });
            in_vain = if begun == Some(true) { 0 } else { in_vain + 1 };
        }
        self.pace.crowded = in_vain < sets;
    }

    /// Checks the write that is timed. Once that one is over, times another.
    pub(super) fn tend_pace(&mut self, now: Time) {
        if let Some(timed) = self.pace.timed {
            let took_long = now.since(timed.since) > self.timing.slow();
            let leads = self.replica(timed.set).filter(|it| it.is_primary());
            let is_over = leads.is_none_or(|it| it.log().committed() >= timed.op);
            if took_long {
                self.pace.slower();
                self.pace.timed = Some(Timed { since: now, ..timed });
            } else if is_over && timed.filled {
                self.pace.faster(&self.limits);
            }
            if !is_over {
                return;
            }
        }
        // A large write takes long, which says nothing about the others.
        let busiest = self.replicas.iter().filter(|it| it.is_primary());
        let busiest = busiest.filter(|it| it.log().large_bytes() == 0);
        let busiest = busiest.max_by_key(|it| it.log().window_bytes());
        let under_way = busiest.filter(|it| it.log().window_ops() > 0);
        let filled = self.held.leading >= self.pace.bytes / 2;
        self.pace.timed = under_way.map(|it| {
            let op = it.log().prepared();
            Timed { set: it.set(), op, since: now, filled }
        });
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the room shrinks and grows within its bounds.
    //! Method: a `Pace` that is moved by hand to both bounds.

    use super::*;

    #[test]
    fn room_is_halved_and_doubled_within_its_bounds() {
        let limits = Limits::default();
        let mut pace = Pace::default();
        (0..20).for_each(|_| pace.faster(&limits));
        assert_eq!(pace.bytes, limits.worker_window_bytes_max);
        pace.slower();
        assert_eq!(pace.bytes, limits.worker_window_bytes_max / 2);
        (0..20).for_each(|_| pace.slower());
        assert_eq!(pace.bytes, BYTES_MIN);
    }
}
