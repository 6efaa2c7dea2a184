//! Gives the key sets of a worker turns to expire keys: on time, but at a bounded rate (rule 43).
//!
//! Each turn handles one page, and the worker takes one turn per tick, so client requests run in
//! between. After a large page, the next turn waits until that page has committed. A mass expiry
//! therefore adapts to the slowest replica, and never queues more than a page ahead of clients. A
//! token bucket bounds the rate of small pages.

use std::collections::BTreeSet;

use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::KeySet;

/// A worker handles at most 200,000 rows per second.
const ROW_COST: Span = Span(5_000);

/// The turns wait at most this long for a large page, whose key set may be unavailable.
const PAGE_TIMEOUT: Span = Span::from_millis(100);

/// The burst. It exceeds the resolution of timers, which would otherwise limit small turns.
const BURST: Span = Span::from_millis(10);

/// The turns that the primaries of one worker have requested.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct ExpiryScheduler {
    turns: BTreeSet<(Time, KeySet)>,
    /// The past turns are paid for at this time.
    paid_at: Time,
    /// The key set whose large page is not committed yet, and the end of the wait for it.
    large_page: Option<(KeySet, Time)>,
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

    pub fn on_large_page_started(&mut self, set: KeySet, now: Time) {
        self.large_page = Some((set, now + PAGE_TIMEOUT));
    }

    pub fn on_page_committed(&mut self, set: KeySet) {
        self.large_page.take_if(|(large, _)| *large == set);
    }

    pub fn deadline(&self) -> Option<Time> {
        let &(at, _) = self.turns.first()?;
        Some(at.max(self.paid_at - BURST).max(self.large_page.map_or(at, |(_, until)| until)))
    }

    /// The key set whose turn it is now.
    pub fn next(&mut self, now: Time) -> Option<KeySet> {
        self.deadline().filter(|&at| at <= now)?;
        self.turns.pop_first().map(|(_, set)| set)
    }
}
