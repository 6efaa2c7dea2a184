//! Keys whose writes are answered early, whichever client writes them (rule 20).

use serde::{Deserialize, Serialize};

use super::{Only, Operation, Refusal, Request, Update};
use crate::mutants::{Mutant, planted};
use crate::types::{Epoch, Key, KeySet};

/// A server sets this bit in the id of an answer if a rule let it answer early. No client with
/// `FEATURE_KEYS` sets it in a request.
pub const EARLY_BY_RULE: u64 = 1 << 39;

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
    /// The rule of the longest prefix, if that answers `request` early.
    #[must_use]
    #[inline]
    pub fn early(&self, request: &Request) -> Option<OnPending> {
        if self.0.is_empty() || !request.operation.is_write() {
            return None;
        }
        if is_conditional(request) && !planted(Mutant::TransactionAnsweredEarly) {
            return None;
        }
        let key = request.operation.key()?;
        self.0.iter().filter(|it| key.starts_with(&it.0)).max_by_key(|it| it.0.len())?.1
    }
}

/// Whether a write is a transaction or has a condition. Clients of every version build single-key
/// transactions, locks and leases from such writes, so no rule weakens their acknowledgement.
fn is_conditional(request: &Request) -> bool {
    match Update::of(request) {
        Some(update) => update.only != Only::Always,
        None => matches!(request.operation, Operation::Cas { .. } | Operation::CasFor { .. }),
    }
}

impl Refusal {
    /// No other copy has the key's last write yet. As with `FORBIDDEN`, there is no new variant.
    pub const PENDING: Refusal = Refusal::TooManyExpire { bytes_max: 0 };
}
