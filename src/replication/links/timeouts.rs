//! Adaptive timeouts for followers.
//!
//! A timeout grows with the worst recent round trip to the follower's server, and with the longest
//! recent stall of this worker. During a stall, replies may have arrived unread, and followers on
//! the same machine may have been starved of CPU too. Safety rests on leases, not on timeouts.

use std::collections::BTreeMap;

use tandem_protocol::lateness::LagEstimator;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::Timing;
use tandem_protocol::types::ServerId;

/// A timeout is extended by this multiple of the worst delay. An acknowledgement can wait for a
/// sync in progress, and then for its own.
const DELAY_FACTOR: u64 = 2;

/// The delays that one worker has observed.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct PeerTimeouts {
    round_trips: BTreeMap<ServerId, LagEstimator>,
    /// When each server last acknowledged a chunk of any resync.
    last_chunks: BTreeMap<ServerId, Time>,
    stalls: LagEstimator,
    last_input: Time,
}

/// Shorter delays are normal: a round trip, a sync, or the interval of housekeeping.
fn is_significant(delay: Span, timing: &Timing) -> bool {
    delay >= timing.lease.scaled(1, 3)
}

impl PeerTimeouts {
    pub fn new(now: Time) -> PeerTimeouts {
        PeerTimeouts {
            round_trips: BTreeMap::new(),
            last_chunks: BTreeMap::new(),
            stalls: LagEstimator::default(),
            last_input: now,
        }
    }

    /// Records that `server` has replied to a message that was sent at `sent`.
    pub fn on_reply(&mut self, now: Time, server: ServerId, sent: Time, timing: &Timing) {
        let round_trip = now.since(sent);
        if is_significant(round_trip, timing) {
            self.round_trips.entry(server).or_default().record(now, round_trip);
        }
    }

    pub fn on_chunk_stored(&mut self, now: Time, server: ServerId) {
        self.last_chunks.insert(server, now);
    }

    pub fn last_chunk(&self, server: ServerId) -> Option<Time> {
        self.last_chunks.get(&server).copied()
    }

    /// Records that the worker handles an input. A long gap since the last input is a stall.
    pub fn on_input(&mut self, now: Time, timing: &Timing) {
        let gap = now.since(self.last_input);
        self.last_input = now;
        if is_significant(gap, timing) {
            self.stalls.record(now, gap);
        }
    }

    /// Does not count the time up to `now` as a stall.
    pub fn skip_to(&mut self, now: Time) {
        self.last_input = now;
    }

    /// How long `server` may be silent, given the timeout `base` for an unloaded system.
    pub fn timeout(&self, now: Time, server: ServerId, base: Span) -> Span {
        let round_trips = self.round_trips.get(&server).copied().unwrap_or_default();
        let extend = |delays: LagEstimator| delays.failure_timeout(now, base, DELAY_FACTOR);
        extend(round_trips).max(extend(self.stalls))
    }
}
