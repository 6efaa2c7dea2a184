//! Which commands must fail because an earlier one timed out or had an unknown outcome.

use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::KeySet;

/// The effect of failures on the commands that the client sent before it saw them.
///
/// After a failed write, no command may take effect: `DEL lock` would overtake `SET total`. After a
/// failed read, the commands for the same key set fail at once, or each of them would wait for the
/// timeout again.
#[derive(Clone, Debug, Default)]
pub struct Cancellation {
    cancels_all: bool,
    unavailable: Vec<KeySet>,
}

impl Cancellation {
    /// Records a failure. `set` is the command's key set, if it has only one.
    pub fn record(&mut self, set: Option<KeySet>, is_write: bool) {
        match set {
            _ if planted(Mutant::ContinuesAfterTimeout) => {}
            Some(set) if !is_write => self.unavailable.push(set),
            _ => self.cancels_all = true,
        }
    }

    /// Whether the next command must fail. A cancelled write is a failed write too.
    pub fn cancels(&mut self, set: Option<KeySet>, is_write: bool) -> bool {
        let is_cancelled = self.cancels_all || set.is_some_and(|it| self.unavailable.contains(&it));
        self.cancels_all |= is_cancelled && is_write;
        is_cancelled
    }

    /// Adds the failures of `other`.
    pub fn merge(&mut self, other: &Cancellation) {
        self.cancels_all |= other.cancels_all;
        self.unavailable.extend(&other.unavailable);
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.cancels_all && self.unavailable.is_empty()
    }
}
