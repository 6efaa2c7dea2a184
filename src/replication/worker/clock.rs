//! Synchronization of the TTL clock with peers and the metaserver (rule 30).
//!
//! The clock of the oldest server process wins, and survives that process in all the others.

use tandem_protocol::message::{PeerMessage, ToMeta};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::ttl_clock::TtlClock;
use tandem_protocol::types::{Expiry, Incarnation, Member};

use super::Worker;
use crate::effect::{PeerChannel, WorkerEffect};
use crate::replica::TtlClockReading;

/// Machine clocks drift apart, so readings are exchanged again at this interval.
const SYNC_INTERVAL: Span = Span::from_millis(60_000);

/// This worker's copy of the TTL clock.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct TtlClockSync {
    /// `None` until the driver supplies a clock.
    clock: Option<TtlClock>,
    last_broadcast: Time,
}

impl TtlClockSync {
    pub fn clock(&self) -> Option<TtlClock> {
        self.clock
    }

    /// Starts from the wall clock, unless a clock is already known.
    pub fn on_wall_clock(&mut self, ahead_ms: u64) {
        self.clock.get_or_insert(TtlClock::from_wall_clock(ahead_ms));
    }

    /// Takes over the clock of worker 0.
    pub fn inherit(&mut self, clock: TtlClock) {
        self.clock = Some(clock);
    }

    /// Lets a test set the wall clock again.
    #[cfg(test)]
    pub fn forget(&mut self) {
        self.clock = None;
    }

    #[inline]
    pub fn read(&self, now: Time, me: Member) -> Option<TtlClockReading> {
        let (time, origin) = self.clock?.now(now, me.incarnation);
        Some(TtlClockReading { time, origin })
    }

    /// Follows a reading from `source` if it has an older origin, or the same origin and an older
    /// source. Returns whether the origin of the clock changed.
    fn merge(
        &mut self,
        now: Time,
        me: Option<Member>,
        reading: TtlClockReading,
        source: Incarnation,
    ) -> bool {
        let Some(clock) = &mut self.clock else { return false };
        // An unregistered process is younger than all others.
        let me = me.map_or(Incarnation(u64::MAX), |it| it.incarnation);
        let (_, origin) = clock.now(now, me);
        if (reading.origin, source) < (origin, me) {
            clock.follow(now, reading.time, reading.origin);
        }
        reading.origin < origin
    }

    /// Returns a reading to broadcast, once per `SYNC_INTERVAL`.
    fn poll_broadcast(&mut self, now: Time, me: Member) -> Option<TtlClockReading> {
        let is_due = now.since(self.last_broadcast) >= SYNC_INTERVAL;
        let reading = self.read(now, me).filter(|_| is_due)?;
        self.last_broadcast = now;
        Some(reading)
    }
}

impl Worker {
    /// The reading of the TTL clock, once this worker has one.
    #[must_use]
    pub fn ttl_time(&self, now: Time) -> Option<Expiry> {
        Some(self.clock.read(now, self.me?)?.time)
    }

    /// Handles a reading from `source`: a peer, or the process that the metaserver follows.
    pub(super) fn on_clock_reading(
        &mut self,
        now: Time,
        reading: TtlClockReading,
        source: Incarnation,
        effects: &mut Vec<WorkerEffect>,
    ) {
        if self.clock.merge(now, self.me, reading, source) {
            self.report_clock(now, effects);
        }
    }

    /// Sends this worker's reading to the metaserver, which replies with its own.
    pub(super) fn report_clock(&self, now: Time, effects: &mut Vec<WorkerEffect>) {
        if let Some(TtlClockReading { time, origin }) =
            self.me.and_then(|me| self.clock.read(now, me))
        {
            self.meta.send_if_up(ToMeta::Clock { now: time, origin }, effects);
        }
    }

    /// Periodically sends this worker's reading to all peers and the metaserver.
    pub(super) fn sync_clock(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        let Some(reading) = self.me.and_then(|me| self.clock.poll_broadcast(now, me)) else {
            return;
        };
        for link in self.peers.all() {
            let message = PeerMessage::Clock { now: reading.time, of: reading.origin };
            effects.push(WorkerEffect::SendPeer { link, lane: PeerChannel::Datagram, message });
        }
        self.report_clock(now, effects);
    }
}
