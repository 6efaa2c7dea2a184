//! Fails the commands that had arrived when an earlier one timed out or had an unknown outcome
//! (rule 44). The client sent them before it saw the error.

use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::KeySet;
use tandem_session::pipeline::Cancellation;

/// The input that had been received at the latest failure. Offsets count the bytes of the input.
#[derive(Debug, Default)]
pub struct BacklogAfterFailure {
    end: u64,
    cancellation: Cancellation,
}

impl BacklogAfterFailure {
    /// Applies `cancellation` to the commands between the offsets `parsed` and `received`.
    pub fn cancel(&mut self, cancellation: Cancellation, parsed: u64, received: u64) {
        if parsed > self.end {
            self.cancellation = Cancellation::default();
        }
        self.cancellation.merge(cancellation);
        self.end = received;
    }

    /// Whether the command that ends at the offset `parsed` must fail without running. `set` is its
    /// key set, if it has only one.
    pub fn cancels(&mut self, parsed: u64, set: Option<KeySet>, is_write: bool) -> bool {
        self.covers(parsed) && self.cancellation.cancels(set, is_write)
    }

    /// Whether the command that ends at the offset `parsed` had arrived at the latest failure.
    pub fn covers(&self, parsed: u64) -> bool {
        parsed <= self.end && !planted(Mutant::BacklogRuns)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a failure cancels the commands that had arrived, and no later ones.
    //! Method: a failed write, and then a failed read, at offsets by hand.

    use super::*;

    fn failure(is_write: bool) -> Cancellation {
        let mut cancellation = Cancellation::default();
        cancellation.record(Some(KeySet(1)), is_write);
        cancellation
    }

    #[test]
    fn a_failure_ends_with_its_backlog() {
        let mut backlog = BacklogAfterFailure::default();
        backlog.cancel(failure(true), 10, 30);
        assert!(backlog.cancels(30, Some(KeySet(0)), false));
        assert!(!backlog.cancels(31, Some(KeySet(1)), true));

        backlog.cancel(failure(false), 40, 90);
        assert!(!backlog.cancels(50, Some(KeySet(0)), true), "only key set 1 is unavailable");
        assert!(backlog.cancels(60, Some(KeySet(1)), true));
        assert!(backlog.cancels(70, Some(KeySet(0)), false), "a cancelled write has failed too");
    }

    #[test]
    fn a_failed_read_of_a_second_key_set_cancels_the_backlog() {
        let mut backlog = BacklogAfterFailure::default();
        backlog.cancel(Cancellation::KeySet(KeySet(1)), 10, 90);
        backlog.cancel(Cancellation::KeySet(KeySet(1)), 20, 90);
        assert!(!backlog.cancels(30, Some(KeySet(2)), false));

        backlog.cancel(Cancellation::KeySet(KeySet(2)), 30, 90);
        assert!(backlog.cancels(40, Some(KeySet(3)), false));
        assert!(!backlog.cancels(91, Some(KeySet(3)), false));
    }
}
