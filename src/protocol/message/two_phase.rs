//! The messages of two-phase commit (rules 36 to 40).
//!
//! ```text
//!   coordinator --Prepare--> participants      participant --QueryTransaction--> record key set
//!   coordinator --Commit---> record key set    record key set --Resolve--> participants
//!   coordinator --Resolve--> participants
//! ```

use serde::{Deserialize, Serialize};

use super::{BATCH_STEPS_MAX, Batch, ScriptCall, bounded};
use crate::limits::KEY_SETS_MAX;
use crate::types::{KeySet, Revision};

/// The maximum number of resolutions in one request.
pub const RESOLUTIONS_MAX: usize = BATCH_STEPS_MAX;

/// The random part of a `TransactionId`. Whoever knows it can resolve the transaction's intents.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
#[repr(Rust, packed(8))]
pub struct TransactionNonce(pub u128);

/// Identifies one attempt of a transaction.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct TransactionId {
    pub nonce: TransactionNonce,
    /// The key set that decides the outcome.
    pub record_set: KeySet,
    /// A revision that `record_set` had committed when the attempt began.
    pub start: Revision,
}

/// A revision of a key set, as another key set refers to it.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct SetRevision {
    pub set: KeySet,
    pub revision: Revision,
}

/// A batch on the keys of one key set, and its role in its transaction.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct BatchCommand {
    pub batch: Batch,
    pub role: BatchRole,
}

/// How the changes of a batch take effect.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum BatchRole {
    /// Immediately. A read-only batch returns the results of as many steps as fit in one reply.
    Standalone,
    /// As a write intent, until the transaction is resolved (rule 36).
    Prepare {
        id: TransactionId,
        /// Whether the batch may wait for a lock without the risk of a deadlock (rule 37).
        may_wait: bool,
        /// How long recovery leaves the intent to its coordinator (rule 39).
        timeout_ms: u32,
    },
    /// Immediately, together with the record that commits the transaction (rule 38).
    Commit {
        id: TransactionId,
        #[serde(deserialize_with = "bounded::list::<_, _, { KEY_SETS_MAX as usize }>")]
        intents: Vec<SetRevision>,
    },
    /// Not yet. The primary keeps the steps in memory for the `Stage` that starts with the part
    /// `first_part` (rule 61). Pieces are numbered from 0. Needs format 3.
    Upload { nonce: TransactionNonce, first_part: u32, piece: u32 },
    /// As further parts of a large transaction's intent, numbered from `first_part`. The steps of
    /// the uploaded `pieces` run before those of the batch. Needs format 3.
    Stage { id: TransactionId, set: KeySet, first_part: u32, pieces: u32 },
    /// Immediately, when the script that supplies the steps has ended (rule 68). Needs format 3.
    Script(ScriptCall),
}

/// Ends the intents of transactions whose outcome is known. This is idempotent.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ResolveCommand {
    pub set: KeySet,
    #[serde(deserialize_with = "bounded::list::<_, _, RESOLUTIONS_MAX>")]
    pub resolutions: Vec<Resolution>,
}

/// The outcome of one transaction, for one participant.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Resolution {
    pub nonce: TransactionNonce,
    pub decision: Decision,
}

/// The final outcome of a transaction.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum Decision {
    Commit {
        /// The revision of the transaction record, in the record key set.
        record: Revision,
        /// The revision of the intent, in the participant.
        intent: Revision,
    },
    Abort,
}

impl BatchCommand {
    /// Whether the command gets a log entry if its conditions hold.
    #[must_use]
    pub fn is_write(&self) -> bool {
        match &self.role {
            BatchRole::Standalone => !self.batch.is_read_only(),
            BatchRole::Script(call) => !call.is_read_only,
            BatchRole::Upload { .. } => false,
            BatchRole::Prepare { .. } | BatchRole::Commit { .. } | BatchRole::Stage { .. } => true,
        }
    }

    #[must_use]
    #[inline]
    pub fn script(&self) -> Option<&ScriptCall> {
        if let BatchRole::Script(call) = &self.role { Some(call) } else { None }
    }

    /// An upper bound on the encoded size of the batch and its script.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.batch.bytes() + self.script().map_or(0, |call| call.program.len())
    }

    /// The key set that the role names. The batch of such a role may have no keys.
    #[must_use]
    #[inline]
    pub fn named_set(&self) -> Option<KeySet> {
        match self.role {
            BatchRole::Commit { id, .. } => Some(id.record_set),
            BatchRole::Stage { set, .. } => Some(set),
            BatchRole::Standalone
            | BatchRole::Prepare { .. }
            | BatchRole::Upload { .. }
            | BatchRole::Script(_) => None,
        }
    }
}
