//! Which commands must fail because an earlier one timed out or had an unknown outcome.

use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::KeySet;

/// The effect of failures on the commands that the client sent before it saw them.
///
/// After a failed write, no command may take effect: `DEL lock` would overtake `SET total`. After a
/// failed read, the commands for the same key set fail at once, or each of them would wait for the
/// timeout again. An unreachable server has many key sets, so a failed read of a second key set
/// cancels all commands. No command thus waits for more than two timeouts.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Cancellation {
    #[default]
    Nothing,
    KeySet(KeySet),
    All,
}

impl Cancellation {
    /// Records a failure. `set` is the command's key set, if it has only one.
    pub fn record(&mut self, set: Option<KeySet>, is_write: bool) {
        match set {
            _ if planted(Mutant::ContinuesAfterTimeout) => {}
            Some(set) if !is_write => self.merge(Cancellation::KeySet(set)),
            _ => *self = Cancellation::All,
        }
    }

    /// Whether the next command must fail. A cancelled write is a failed write too.
    pub fn cancels(&mut self, set: Option<KeySet>, is_write: bool) -> bool {
        let is_cancelled = match *self {
            Cancellation::Nothing => false,
            Cancellation::KeySet(unavailable) => set == Some(unavailable),
            Cancellation::All => true,
        };
        if is_cancelled && is_write {
            *self = Cancellation::All;
        }
        is_cancelled
    }

    /// Adds the failures of `other`.
    pub fn merge(&mut self, other: Cancellation) {
        if self.is_empty() {
            *self = other;
        } else if !other.is_empty() && other != *self {
            *self = Cancellation::All;
        }
    }

    #[must_use]
    pub fn is_empty(self) -> bool {
        self == Cancellation::Nothing
    }
}
