//! Collects the failures of a run from all threads.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use crate::threads::lock;

/// Further failures are not recorded.
const RECORDED_MAX: usize = 100;

/// The most failures that one check reports.
const PER_CHECK_MAX: usize = 5;

/// All failures of a run; clones share them.
#[derive(Clone, Debug, Default)]
pub struct FailureLog {
    recorded: Arc<Mutex<Vec<String>>>,
    closed: Arc<AtomicBool>,
}

impl FailureLog {
    /// Records and prints a failure, unless it is a duplicate.
    pub fn record(&self, text: String) {
        let mut recorded = lock(&self.recorded);
        let closed = self.closed.load(Ordering::Relaxed);
        if !closed && recorded.len() < RECORDED_MAX && !recorded.contains(&text) {
            eprintln!("  BROKEN: {text}");
            recorded.push(text);
        }
    }

    /// Records the error of `result`, if it has one, so that the run can continue.
    pub fn record_error<T>(&self, result: anyhow::Result<T>) -> Option<T> {
        result.inspect_err(|error| self.record(format!("{error:#}"))).ok()
    }

    /// Records the first few `failures` of one check, and the number of the others.
    pub fn record_all(&self, subject: &str, failures: &[String]) {
        for failure in failures.iter().take(PER_CHECK_MAX) {
            self.record(format!("{subject}: {failure}"));
        }
        if failures.len() > PER_CHECK_MAX {
            self.record(format!("{subject}: {} more failures", failures.len() - PER_CHECK_MAX));
        }
    }

    /// Ignores all later failures, because interrupting the run causes them.
    pub fn close(&self) {
        self.closed.store(true, Ordering::Relaxed);
    }

    pub fn has_failures(&self) -> bool {
        !lock(&self.recorded).is_empty()
    }

    pub fn all(&self) -> Vec<String> {
        lock(&self.recorded).clone()
    }
}

#[cfg(test)]
mod tests {
    //! Goal: each failure is recorded once, and none after `close`.
    //! Method: record a duplicate, and record after `close`.

    use super::*;

    #[test]
    fn a_failure_is_recorded_once() {
        let failure_log = FailureLog::default();
        assert!(!failure_log.has_failures());
        for text in ["a", "b", "a"] {
            failure_log.record(text.to_owned());
        }
        assert!(failure_log.has_failures());
        failure_log.close();
        failure_log.record("c".to_owned());
        assert_eq!(failure_log.all(), ["a", "b"]);
    }
}
