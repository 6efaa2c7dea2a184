//! An online checker for single-writer registers.
//!
//! Each key has one writer, which stores increasing numbers sequentially. A read is therefore
//! correct if and only if its number is at least the highest number acknowledged or read before the
//! read began, and at most the highest number attempted before the read completed.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The inclusive range of numbers that a read of one key may return.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Bounds {
    pub floor: u64,
    pub ceiling: u64,
}

/// A violation of linearizability.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Violation {
    /// The read misses a write that was acknowledged, or that an earlier read returned.
    Stale { key: String, found: u64, promised: u64 },
    /// A value that was never written.
    Invented { key: String, found: String },
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Violation::Stale { key, found, promised } => {
                write!(f, "stale or lost: '{key}' read as {found} after {promised}")
            }
            Violation::Invented { key, found } => {
                write!(f, "'{key}' read as {found}, which nobody wrote")
            }
        }
    }
}

impl std::error::Error for Violation {}

/// The bounds of every key.
#[derive(Debug, Default)]
pub struct Ledger {
    keys: Mutex<BTreeMap<String, Bounds>>,
}

impl Ledger {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Bounds>> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The bounds for a read of `key` that begins now.
    #[must_use]
    pub fn bounds(&self, key: &str) -> Bounds {
        self.lock().get(key).copied().unwrap_or_default()
    }

    /// The writer of `key` is about to store `number`.
    pub fn on_attempt(&self, key: &str, number: u64) {
        let mut keys = self.lock();
        let bounds = keys.entry(key.to_owned()).or_default();
        bounds.ceiling = bounds.ceiling.max(number);
    }

    /// The write of `number` was acknowledged.
    pub fn on_acknowledged(&self, key: &str, number: u64) {
        let mut keys = self.lock();
        let bounds = keys.entry(key.to_owned()).or_default();
        bounds.floor = bounds.floor.max(number);
    }

    /// Checks a read that began when the key's bounds were `before`.
    ///
    /// # Errors
    /// The read is stale, or its value was never written.
    pub fn on_read(&self, key: &str, before: Bounds, found: u64) -> Result<(), Violation> {
        let mut keys = self.lock();
        let bounds = keys.entry(key.to_owned()).or_default();
        if found < before.floor {
            let promised = before.floor;
            return Err(Violation::Stale { key: key.to_owned(), found, promised });
        }
        if found > bounds.ceiling {
            return Err(Violation::Invented { key: key.to_owned(), found: found.to_string() });
        }
        bounds.floor = bounds.floor.max(found);
        Ok(())
    }

    /// Selects a key round-robin by `turn`; none while there is no key.
    #[must_use]
    pub fn pick(&self, turn: usize) -> Option<String> {
        let keys = self.lock();
        keys.keys().nth(turn % keys.len().max(1)).cloned()
    }

    #[must_use]
    pub fn keys(&self) -> Vec<String> {
        self.lock().keys().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the ledger detects a lost write, a stale read and a value that was never written.
    //! Method: synthetic histories.

    use super::*;

    /// A key with 1 and 2 acknowledged and 3 in flight.
    fn ledger() -> Ledger {
        let ledger = Ledger::default();
        for number in 1..=3 {
            ledger.on_attempt("k", number);
        }
        ledger.on_acknowledged("k", 1);
        ledger.on_acknowledged("k", 2);
        ledger
    }

    fn stale(found: u64, promised: u64) -> Result<(), Violation> {
        Err(Violation::Stale { key: "k".to_owned(), found, promised })
    }

    #[test]
    fn a_read_may_see_an_acknowledged_or_in_flight_write() {
        let ledger = ledger();
        assert_eq!(ledger.on_read("k", ledger.bounds("k"), 2), Ok(()));
        assert_eq!(ledger.on_read("k", ledger.bounds("k"), 3), Ok(()));
    }

    #[test]
    fn an_acknowledged_write_must_not_be_lost() {
        let ledger = ledger();
        assert_eq!(ledger.on_read("k", ledger.bounds("k"), 1), stale(1, 2));
    }

    #[test]
    fn reads_are_monotonic() {
        let ledger = ledger();
        assert_eq!(ledger.on_read("k", ledger.bounds("k"), 3), Ok(()));
        assert_eq!(ledger.on_read("k", ledger.bounds("k"), 2), stale(2, 3));
    }

    #[test]
    fn a_read_that_began_earlier_may_return_less() {
        let ledger = ledger();
        let before = ledger.bounds("k");
        assert_eq!(ledger.on_read("k", before, 3), Ok(()));
        assert_eq!(ledger.on_read("k", before, 2), Ok(()));
    }

    #[test]
    fn a_value_must_have_been_written() {
        let ledger = ledger();
        let refused = ledger.on_read("k", ledger.bounds("k"), 4);
        assert!(matches!(refused, Err(Violation::Invented { .. })), "{refused:?}");
    }

    #[test]
    fn keys_are_picked_round_robin() {
        let ledger = ledger();
        ledger.on_attempt("l", 1);
        let picked: Vec<Option<String>> = (0..3).map(|turn| ledger.pick(turn)).collect();
        assert_eq!(picked, ["k", "l", "k"].map(|key| Some(key.to_owned())));
        assert_eq!(Ledger::default().pick(7), None);
    }
}
