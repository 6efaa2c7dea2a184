//! The outcomes of the commands that need format 2. A log entry can record one (rule 49).

use serde::{Deserialize, Serialize};

use super::{LeaseInfo, ScriptResult, StepResult, bounded};
use crate::types::{Expiry, Key, KeySet, Position, RequestNumber, Revision, SessionId, Value};

/// The most request numbers in one `OutcomeRelease`.
pub const RELEASED_OUTCOMES_MAX: usize = 1_024;

/// The content of `Reply::Executed`. Append-only, because it is stored in the log.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum Outcome {
    /// A batch was applied, prepared or committed. The results are in the order of its steps.
    Results(Vec<StepResult>),
    /// The batch's condition with this index does not hold.
    ConditionFailed { index: u32 },
    /// A prepare could not take its locks without waiting, or its key set has too many intents.
    LockConflict,
    /// The transaction can no longer commit.
    Aborted,
    /// The transaction has committed, with its record at this revision.
    Committed { record: Revision },
    /// The transaction may still commit.
    Pending,
    /// The intents are absent from the committed state.
    Resolved,
    /// The state of a lease, or `None` if it does not exist.
    Lease(Option<Box<LeaseInfo>>),
    /// A page of a lease's keys was deleted. If more may follow, they come after this index row.
    LeaseKeysDeleted { resume_after: Option<Key> },
    /// The primary has dropped the outcomes that a session has received.
    Released,
    /// The intent of a large transaction now has this many parts (rule 61).
    Staged { parts: u32 },
    /// A large transaction has been applied, and its last key has this revision (rule 61).
    Applied { revision: Revision },
    /// A script has ended (rule 68). Unless `is_logged`, it has changed nothing, and another
    /// attempt could still run.
    Script { result: ScriptResult, is_logged: bool },
    /// The reply to a `KeepAlive` before its transaction is applied. `is_blocked` means that the
    /// transaction waits, and nothing that it may be waiting for makes progress (rule 61).
    Alive { ttl_clock: Expiry, is_blocked: bool },
}

/// The reply to a write, which replicas keep until its session has received it (rule 49).
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct RecordedOutcome {
    pub session: SessionId,
    pub number: RequestNumber,
    pub position: Position,
    pub outcome: Outcome,
}

/// A session has received the outcomes of these writes to `set`.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct OutcomeRelease {
    pub set: KeySet,
    pub session: SessionId,
    #[serde(deserialize_with = "bounded::list::<_, _, RELEASED_OUTCOMES_MAX>")]
    pub numbers: Vec<RequestNumber>,
}

impl Outcome {
    /// Whether a condition, a lock or recovery kept a transaction from committing.
    #[must_use]
    pub fn is_conflict(&self) -> bool {
        matches!(self, Outcome::ConditionFailed { .. } | Outcome::LockConflict | Outcome::Aborted)
    }

    /// The values that the outcome returns.
    pub fn values(&self) -> impl Iterator<Item = &Value> {
        let results = if let Outcome::Results(results) = self { &results[..] } else { &[] };
        let replies =
            if let Outcome::Script { result, .. } = self { result.replies() } else { None };
        results
            .iter()
            .filter_map(|it| if let StepResult::Found(value, _) = it { Some(value) } else { None })
            .chain(replies)
    }

    /// An upper bound on the encoded size.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let content = match self {
            Outcome::Results(results) => results.iter().map(StepResult::bytes).sum(),
            Outcome::Lease(Some(lease)) => lease.key.len() + size_of::<KeySet>() * lease.sets.len(),
            Outcome::LeaseKeysDeleted { resume_after: Some(key) } => key.len(),
            Outcome::Script { result, .. } => result.replies().map_or(0, Value::len),
            Outcome::ConditionFailed { .. }
            | Outcome::LockConflict
            | Outcome::Aborted
            | Outcome::Committed { .. }
            | Outcome::Pending
            | Outcome::Resolved
            | Outcome::Released
            | Outcome::Staged { .. }
            | Outcome::Applied { .. }
            | Outcome::Alive { .. }
            | Outcome::Lease(None)
            | Outcome::LeaseKeysDeleted { resume_after: None } => 0,
        };
        64 + content
    }
}
