//! Gives the key sets of a worker turns to expire keys: on time, but at a bounded rate (rule 43).
//!
//! Each turn handles one page, and the worker takes one turn per tick, so client requests run in
//! between. A token bucket limits the rate, so that a mass expiry leaves time for them at the
//! followers too.

use std::collections::BTreeSet;

use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::KeySet;

/// A worker handles at most 50,000 rows per second.
const ROW_COST: Span = Span(20_000);

/// The burst. It exceeds the resolution of timers, which would otherwise limit small turns.
const BURST: Span = Span::from_millis(10);

/// The turns that the primaries of one worker have requested.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct ExpiryScheduler {
    turns: BTreeSet<(Time, KeySet)>,
    /// The past turns are paid for at this time.
    paid_at: Time,
}

impl ExpiryScheduler {
    /// Requests a turn `at` this time, instead of the `previous` one.
    pub fn schedule(&mut self, set: KeySet, previous: Option<Time>, at: Time) {
        if let Some(previous) = previous {
            self.turns.remove(&(previous, set));
        }
        self.turns.insert((at, set));
    }

    pub fn charge(&mut self, now: Time, rows: usize) {
        if rows > 0 {
            self.paid_at = self.paid_at.max(now) + ROW_COST.scaled(rows as u64, 1);
        }
    }

    pub fn deadline(&self) -> Option<Time> {
        self.turns.first().map(|&(at, _)| at.max(self.paid_at - BURST))
    }

    /// The key set whose turn it is now.
    pub fn next(&mut self, now: Time) -> Option<KeySet> {
        self.deadline().filter(|&at| at <= now)?;
        self.turns.pop_first().map(|(_, set)| set)
    }
}
