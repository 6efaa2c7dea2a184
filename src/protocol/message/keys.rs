//! Keys whose writes are answered early, whichever client writes them (rule 20).

use serde::{Deserialize, Serialize};

use super::Command;
use crate::mutants::{Mutant, planted};
use crate::types::{Epoch, Key, KeySet};

/// The entries of `[[keys]]`: a prefix each, and none where its writes wait for every copy.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct KeyRules(pub Vec<(Key, Option<OnPending>)>);

/// What becomes of a write to a key whose last write no other copy has yet.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum OnPending {
    /// It is answered once every copy has it.
    Wait,
    Refuse,
}

/// Early writes of one epoch that a failover has lost, and that clients have asked about.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct LostWrites {
    pub set: KeySet,
    pub epoch: Epoch,
    pub count: u64,
}

impl KeyRules {
    /// Returns the rule of the longest matching prefix, if it acknowledges `command` at the primary.
    ///
    /// Clients of every version build transactions, locks and leases from conditional writes, so no
    /// rule applies to those.
    #[must_use]
    #[inline]
    pub fn early(&self, command: &Command) -> Option<OnPending> {
        if self.0.is_empty() || !command.is_write() {
            return None;
        }
        if command.is_conditional() && !planted(Mutant::TransactionAnsweredEarly) {
            return None;
        }
        let key = command.key()?;
        self.0.iter().filter(|it| key.starts_with(&it.0)).max_by_key(|it| it.0.len())?.1
    }
}
