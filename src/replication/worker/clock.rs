//! A worker exchanges readings of the TTL clock with its peers and the metaserver (rule 30).
//!
//! The clock of the oldest server process wins, and outlives that process in all others.

use tandem_protocol::message::{Fate, Lifetimes, PeerMessage, ToMeta};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Expiry, Incarnation, KeySet, Position};

use super::Worker;
use crate::effect::{Lane, WorkerEffect};

/// Machine clocks drift apart, so readings are exchanged again at this interval.
const SYNC_INTERVAL: Span = Span::from_millis(60_000);

/// Another process's reading of the TTL clock.
pub(super) struct Reading {
    pub(super) time: Expiry,
    pub(super) origin: Incarnation,
    /// The peer that sent it, or the server process that the metaserver follows.
    pub(super) source: Incarnation,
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

    /// Follows a reading that has an older origin, or the same origin and an older source.
    pub(super) fn on_clock(
        &mut self,
        now: Time,
        reading: Reading,
        effects: &mut Vec<WorkerEffect>,
    ) {
        let Some(clock) = &mut self.clock else { return };
        // An unregistered process is younger than all others.
        let me = self.me.map_or(Incarnation(u64::MAX), |it| it.incarnation);
        let (_, origin) = clock.now(now, me);
        if (reading.origin, reading.source) < (origin, me) {
            clock.follow(now, reading.time, reading.origin);
        }
        if reading.origin < origin {
            self.report_clock(now, effects);
        }
    }

    /// Sends this worker's reading to the metaserver, which answers with its own.
    pub(super) fn report_clock(&self, now: Time, effects: &mut Vec<WorkerEffect>) {
        let Some((me, clock)) = self.me.zip(self.clock).filter(|_| self.meta_up) else { return };
        let (now, origin) = clock.now(now, me.incarnation);
        effects.push(WorkerEffect::SendMeta { message: ToMeta::Clock { now, origin } });
    }

    /// Sends this worker's reading to all peers and the metaserver, every `SYNC_INTERVAL`.
    pub(super) fn tend_clock(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        let Some((me, clock)) = self.me.zip(self.clock) else { return };
        if now.since(self.clock_sent_at) < SYNC_INTERVAL {
            return;
        }
        self.clock_sent_at = now;
        let (time, of) = clock.now(now, me.incarnation);
        for &link in self.links.keys() {
            let message = PeerMessage::Clock { now: time, of };
            effects.push(WorkerEffect::SendPeer { link, lane: Lane::Datagram, message });
        }
        self.report_clock(now, effects);
    }
}
