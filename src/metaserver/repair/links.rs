//! The pairs of servers between which a copy has stalled (rule 80).
//!
//! The metaserver cannot tell a cut link from a stalled disk at either end, so it records the pair,
//! in both directions. Repairs skip a pair only while it has just stalled, and then try the pair
//! that stalled longest ago. Optional moves avoid a pair for much longer, with exponential backoff,
//! and for as long as one server reports that it cannot connect to the other.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Member, ServerId};

use crate::context::ClusterStateRef;

/// Optional moves first avoid a pair for this many stall timeouts.
const AVOIDANCE_TIMEOUTS: u64 = 10;

/// How often that time may double.
const DOUBLINGS_MAX: u32 = 6;

/// Two servers, the lower ID first.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub(crate) struct ServerPair(ServerId, ServerId);

impl ServerPair {
    pub(crate) fn new(first: ServerId, second: ServerId) -> ServerPair {
        ServerPair(first.min(second), first.max(second))
    }
}

#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct StalledLinks {
    stalls: BTreeMap<ServerPair, LinkStall>,
    /// When a learner last reported chunks from the other server.
    last_progress: BTreeMap<ServerPair, Time>,
    /// When each learner last reported chunks from any server.
    last_received: BTreeMap<ServerId, Time>,
    /// The latest failed dial from one server to another: whom it was for, and when it was
    /// reported.
    failed_dials: BTreeMap<(ServerId, ServerId), (Member, Time)>,
}

#[derive(Clone, Copy, Debug, Hash)]
struct LinkStall {
    last_seen: Time,
    avoided_until: Time,
    doublings: u32,
}

impl StalledLinks {
    /// A copy between the pair is stalled now.
    pub(super) fn on_stall(&mut self, state: ClusterStateRef, pair: ServerPair) {
        let doublings = self.stalls.get(&pair).map_or(0, |stall| {
            (stall.doublings + u32::from(state.now >= stall.avoided_until)).min(DOUBLINGS_MAX)
        });
        let avoidance = state.options.stall_timeout().scaled(AVOIDANCE_TIMEOUTS << doublings, 1);
        let stall =
            LinkStall { last_seen: state.now, avoided_until: state.now + avoidance, doublings };
        self.stalls.insert(pair, stall);
    }

    pub(super) fn on_unreachable(&mut self, now: Time, from: ServerId, peer: Member) {
        self.failed_dials.insert((from, peer.server), (peer, now));
    }

    pub(super) fn on_progress(&mut self, now: Time, pair: ServerPair, learner: ServerId) {
        self.last_received.insert(learner, now);
        self.last_progress.insert(pair, now);
    }

    pub(super) fn on_copy_finished(&mut self, pair: ServerPair) {
        self.stalls.remove(&pair);
    }

    /// Lets optional moves try every pair again.
    pub(super) fn end_backoffs(&mut self, now: Time) {
        for stall in self.stalls.values_mut() {
            stall.avoided_until = stall.avoided_until.min(now);
        }
    }

    /// Whether any copy between the pair has made progress in the last `period`.
    pub(super) fn has_progressed(&self, now: Time, pair: ServerPair, period: Span) -> bool {
        self.last_progress.get(&pair).is_some_and(|&at| now.since(at) < period)
    }

    /// Whether any copy to `learner` has made progress in the last `period`.
    pub(super) fn has_received(&self, now: Time, learner: ServerId, period: Span) -> bool {
        self.last_received.get(&learner).is_some_and(|&at| now.since(at) < period)
    }

    pub(crate) fn last_stall(&self, pair: ServerPair) -> Option<Time> {
        self.stalls.get(&pair).map(|stall| stall.last_seen)
    }

    /// Whether a copy was stalled within the stall timeout, and none has made progress since.
    pub(crate) fn has_just_stalled(&self, state: ClusterStateRef, pair: ServerPair) -> bool {
        let age = self.last_stall(pair).map(|at| state.now.since(at));
        age.is_some_and(|age| {
            age < state.options.stall_timeout() && !self.has_progressed(state.now, pair, age)
        })
    }

    /// Whether a copy has made progress since the last stall, and within the stall timeout.
    pub(super) fn has_recovered(&self, state: ClusterStateRef, pair: ServerPair) -> bool {
        self.last_stall(pair).is_some_and(|at| {
            self.has_progressed(
                state.now,
                pair,
                state.now.since(at).min(state.options.stall_timeout()),
            )
        })
    }

    pub(super) fn is_avoided(&self, now: Time, pair: ServerPair) -> bool {
        self.stalls.get(&pair).is_some_and(|stall| now < stall.avoided_until)
    }

    /// The pairs that optional moves must not depend on.
    pub(crate) fn avoided(&self, state: ClusterStateRef) -> BTreeSet<ServerPair> {
        let stalled = self.stalls.keys().copied().filter(|&pair| self.is_avoided(state.now, pair));
        let dialled = self.failed_dials.keys().map(|&(from, to)| ServerPair::new(from, to));
        stalled.chain(dialled.filter(|&pair| self.is_cut(state, pair))).collect()
    }

    /// Whether one of the pair cannot connect to the other, although that one is available.
    pub(crate) fn is_cut(&self, state: ClusterStateRef, pair: ServerPair) -> bool {
        let ServerPair(first, second) = pair;
        let directions = [(first, second), (second, first)];
        directions.iter().filter_map(|it| self.failed_dials.get(it)).any(|&(peer, at)| {
            state.now.since(at) < state.options.stall_timeout() && state.is_available(peer)
        })
    }
}
