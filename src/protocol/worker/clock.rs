//! The clock by which keys expire: one for all servers. No administrator sets it.
//!
//! A process reads the calendar once, as it starts, and counts on from there. When it meets one
//! that has run for longer, it takes over that one's clock, before either opens a key set that both
//! hold. So the clock is that of the oldest process, and goes on with the others when that ends.
//! The calendar decides only where no process was left to ask.
//!
//! A message can only be late. A clock that went back for a late one would jump forward at the
//! next, and keys would expire early. So it goes back only by a lead that all messages of a while
//! show.

use super::Worker;
use crate::protocol::effect::{Lane, WorkerEffect};
use crate::protocol::message::{Fate, Lifetimes, PeerMessage};
use crate::protocol::time::{Span, Time};
use crate::protocol::types::{Expiry, Incarnation, KeySet, Member, Position};

/// Clocks of machines run apart: a process that follows another one is told again this often.
const TOLD_EVERY: Span = Span::from_millis(60_000);

/// How long messages have to agree that this clock is fast.
const LEAD_LASTS: Span = Span::from_millis(150_000);

/// A first message that is further behind is of another calendar, and not just late.
const LATE_MS_MAX: u64 = 250;

/// A worker's reading of the clock.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct Clock {
    /// By how much it is ahead of this machine's, in milliseconds.
    ahead_ms: u64,
    /// Who read the calendar; none = this process.
    of: Option<Incarnation>,
    /// When the others were last told.
    told_at: Time,
    /// Since when all messages were behind it, and the highest `ahead_ms` among them.
    lead: Option<(Time, u64)>,
}

impl Clock {
    /// What the calendar said as this process started.
    pub fn read(ahead_ms: u64) -> Clock {
        Clock { ahead_ms, of: None, told_at: Time(0), lead: None }
    }

    /// Takes in a reading of the clock of `of`, which may have come late.
    fn follow(&mut self, now: Time, said: Expiry, of: Incarnation) {
        let ahead_ms = said.0.saturating_sub(now.0 / 1_000_000);
        let is_first = self.of.replace(of) != Some(of);
        let (since, highest) = self.lead.take().filter(|_| !is_first).unwrap_or((now, 0));
        let highest = highest.max(ahead_ms);
        let lead = self.ahead_ms.saturating_sub(highest);
        if lead == 0 || (is_first && lead > LATE_MS_MAX) || now.since(since) >= LEAD_LASTS {
            self.ahead_ms = highest;
        } else {
            self.lead = Some((since, highest));
        }
    }

    /// The time, and whose clock that is, for the process `me`.
    pub fn now(&self, now: Time, me: Incarnation) -> (Expiry, Incarnation) {
        (Expiry(self.ahead_ms.saturating_add(now.0 / 1_000_000)), self.of.unwrap_or(me))
    }
}

impl Worker {
    /// Which keys of a key set expire; only where this worker is its primary and knows the time.
    #[must_use]
    pub fn lifetimes(&self, now: Time, set: KeySet) -> Option<Lifetimes> {
        let (time, _) = self.clock?.now(now, self.me?.incarnation);
        self.replica(set)?.lifetimes(time)
    }

    /// What became of a write to `set` that was answered early; only where this worker is its
    /// primary.
    #[must_use]
    pub fn fate(&self, now: Time, set: KeySet, write: Position) -> Option<Fate> {
        self.replica(set)?.fate(now, &self.timing, write)
    }

    /// A peer tells what its clock says, and who read that off the calendar.
    pub(super) fn on_clock(&mut self, now: Time, peer: Member, said: Expiry, of: Incarnation) {
        let Some((me, clock)) = self.me.zip(self.clock.as_mut()) else { return };
        let (_, own) = clock.now(now, me.incarnation);
        // Of two that follow the same clock the one that has run for longer is right.
        if (of, peer.incarnation) < (own, me.incarnation) {
            clock.follow(now, said, of);
        }
    }

    /// Tells all peers, now and then.
    pub(super) fn tend_clock(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        let Some((me, clock)) = self.me.zip(self.clock.as_mut()) else { return };
        if now.since(clock.told_at) < TOLD_EVERY {
            return;
        }
        clock.told_at = now;
        let (time, of) = clock.now(now, me.incarnation);
        for &link in self.links.keys() {
            let message = PeerMessage::Clock { now: time, of };
            effects.push(WorkerEffect::SendPeer { link, lane: Lane::Datagram, message });
        }
    }
}
