//! The timers of a session's calls, one per call: a FIFO queue with lazy deletion, and an ordered
//! set.
//!
//! Most timers are set to a fixed timeout when a call starts to wait, and are cancelled by its
//! reply. These are created in the order of their due times, so a queue suffices. A cancelled entry
//! stays in the queue until it reaches the front: an entry is live only while it equals its call's
//! `timer`. All other timers are in the set.
//!
//! Invariant: between inputs, the front of the queue is live, so the next deadline is exact.

use std::collections::{BTreeSet, VecDeque};

use tandem_protocol::time::Time;

use super::CallId;
use super::call::InFlightCall;
use super::calls::InFlightCalls;

/// The queue is compacted when its cancelled entries exceed the number of calls by this much.
const DROPPED_MAX: usize = 64;

/// The timers of all calls. `InFlightCall::timer` is the authoritative due time.
#[derive(Clone, Debug, Default)]
pub(super) struct CallTimers {
    /// Strictly ascending.
    waiting: VecDeque<(Time, CallId)>,
    others: BTreeSet<(Time, CallId)>,
}

impl CallTimers {
    /// Sets the timer of a waiting call to `due`, at most to its deadline. Uses the queue if
    /// possible.
    #[inline]
    pub(super) fn start_wait(&mut self, id: CallId, call: &mut InFlightCall, due: Time) {
        if due < call.deadline && self.waiting.back().is_none_or(|&last| last < (due, id)) {
            self.drop(call.timer, id);
            call.timer = due;
            self.waiting.push_back((due, id));
        } else {
            self.set(id, call, due);
        }
    }

    /// Sets any other timer of a call, at most to its deadline.
    pub(super) fn set(&mut self, id: CallId, call: &mut InFlightCall, due: Time) {
        self.drop(call.timer, id);
        call.timer = due.min(call.deadline);
        self.others.insert((call.timer, id));
    }

    /// Cancels the timer of a call that has completed or got another timer.
    #[inline]
    pub(super) fn drop(&mut self, due: Time, id: CallId) {
        if !self.others.is_empty() {
            self.others.remove(&(due, id));
        }
    }

    /// Returns the earliest timer. The front of the queue must be live.
    #[inline]
    pub(super) fn first(&self) -> Option<(Time, CallId)> {
        match (self.waiting.front(), self.others.first()) {
            (Some(&waiting), Some(&other)) => Some(waiting.min(other)),
            (first, other) => first.or(other).copied(),
        }
    }

    /// Removes cancelled entries from the front of the queue, and compacts it if necessary.
    #[inline]
    pub(super) fn trim(&mut self, calls: &InFlightCalls) {
        let alive = |&(due, id): &(Time, CallId)| calls.get(id).is_some_and(|it| it.timer == due);
        while self.waiting.front().is_some_and(|first| !alive(first)) {
            self.waiting.pop_front();
        }
        if self.waiting.len() > 2 * calls.len() + DROPPED_MAX {
            self.waiting.retain(alive);
        }
    }
}
