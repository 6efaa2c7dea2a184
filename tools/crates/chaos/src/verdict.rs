//! The failures of a run: every part of the tool notes them, and the end of the run reads them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

/// Further failures are not recorded.
const KEPT_MAX: usize = 100;

/// The most failures that one check reports.
const PER_CHECK_MAX: usize = 5;

/// All failures of a run; clones share them.
#[derive(Clone, Debug, Default)]
pub struct Verdict {
    broken: Arc<Mutex<Vec<String>>>,
    closed: Arc<AtomicBool>,
}

impl Verdict {
    /// Notes a failure, once for each text.
    pub fn note(&self, words: String) {
        let mut broken = self.broken.lock().unwrap_or_else(PoisonError::into_inner);
        let closed = self.closed.load(Ordering::Relaxed);
        if !closed && broken.len() < KEPT_MAX && !broken.contains(&words) {
            eprintln!("  BROKEN: {words}");
            broken.push(words);
        }
    }

    /// Notes the first few `failures` of one check, and the number of the others.
    pub fn note_all(&self, subject: &str, failures: &[String]) {
        for failure in failures.iter().take(PER_CHECK_MAX) {
            self.note(format!("{subject}: {failure}"));
        }
        if failures.len() > PER_CHECK_MAX {
            self.note(format!("{subject}: {} more failures", failures.len() - PER_CHECK_MAX));
        }
    }

    /// Ignores all later failures: the run is interrupted, and this causes them.
    pub fn close(&self) {
        self.closed.store(true, Ordering::Relaxed);
    }

    pub fn is_broken(&self) -> bool {
        !self.broken.lock().unwrap_or_else(PoisonError::into_inner).is_empty()
    }

    pub fn broken(&self) -> Vec<String> {
        self.broken.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

#[cfg(test)]
mod tests {
    //! Goal: what broke stays noted, once, and only until the end.
    //! Method: note twice the same and once another.

    use super::*;

    #[test]
    fn a_break_is_noted_once() {
        let verdict = Verdict::default();
        assert!(!verdict.is_broken());
        for words in ["a", "b", "a"] {
            verdict.note(words.to_owned());
        }
        assert!(verdict.is_broken());
        verdict.close();
        verdict.note("c".to_owned());
        assert_eq!(verdict.broken(), ["a", "b"]);
    }
}
