//! Scripts that run next to a primary (rule 68).
//!
//! ```text
//!   sidecar --BatchRole::Script--> primary --Run------> executor
//!                                          <--Steps----
//!                                          --Results-->      whenever the script needs a result
//!   sidecar <--Outcome::Script---- primary <--Ended----
//! ```
//!
//! Only sidecars and executors can decode a program and its replies.

use serde::{Deserialize, Serialize};

use super::{BATCH_STEPS_MAX, Step, StepResult, bounded};
use crate::row::ValueKind;
use crate::types::{Key, Revision, Value};

/// The most keys that a script declares and uses together.
pub const SCRIPT_KEYS_MAX: usize = 1_024;

/// The script of a batch. The batch has no steps, and its conditions name the declared keys.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ScriptCall {
    pub program: Value,
    pub is_read_only: bool,
    /// An earlier attempt may still run, so the outcome must be logged even if nothing changes.
    pub is_retry: bool,
}

/// How a script has ended.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum ScriptResult {
    /// The script's steps have taken effect, and these are its replies.
    Finished(Value),
    /// The script has had no effect.
    Declined(DeclineReason),
}

/// Why a script was declined. Append-only, because it is stored in the log.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum DeclineReason {
    /// A condition of the batch does not hold.
    ConditionFailed,
    /// The executor needs the script's source.
    UnknownScript,
    /// The script uses a key of another key set.
    OtherKeySet,
    /// The script uses a command that only a sidecar can run.
    Unsupported,
    /// The script exceeds a limit on time, memory or size.
    Limit,
    /// A step was refused, as for a permission or a full server.
    Refused,
    /// No executor was available, or the script could not get its keys.
    Unavailable,
    /// The executor has exited while it ran the script.
    Crashed,
}

/// A message from a primary to an executor.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum ToExecutor {
    Run(ScriptStart),
    Results(StepResults),
    /// Takes the place of `Results` if the primary has ended the script.
    Cancel,
}

/// Starts a program.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ScriptStart {
    pub program: Value,
    /// The executor may continue a script before it has the results of its steps.
    pub may_predict: bool,
    /// Some of the declared keys.
    pub copies: Vec<KeyCopy>,
}

/// The answer to the latest `FromExecutor::Steps`.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct StepResults {
    pub results: Vec<StepResult>,
    /// Some of the keys that these steps were the first to use.
    pub copies: Vec<KeyCopy>,
}

/// A small key without pages or a TTL, as it was before the script's first step on it.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct KeyCopy {
    pub key: Key,
    /// `None` if the key does not exist.
    pub row: Option<CopiedRow>,
}

#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct CopiedRow {
    pub kind: ValueKind,
    pub value: Value,
    pub revision: Option<Revision>,
}

/// An executor's answer to each `ToExecutor`.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum FromExecutor {
    Steps(#[serde(deserialize_with = "bounded::list::<_, _, BATCH_STEPS_MAX>")] Vec<ScriptStep>),
    Ended(ScriptResult),
    /// Ends the run, because a result was not as predicted. The script must start again.
    Mispredicted,
}

#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ScriptStep {
    pub boundary: StepBoundary,
    pub step: Step,
}

/// What separates a step of a script from the previous one.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum StepBoundary {
    None,
    /// It starts a command. `StepAction::Describe` replaces only the events of its own command.
    Command,
    /// It starts another transaction that shares the commit (rule 24).
    Transaction,
}

impl ScriptResult {
    /// The values of the metrics label `result`.
    pub const NAMES: [&'static str; 9] = [
        "finished",
        "condition_failed",
        "unknown_script",
        "other_key_set",
        "unsupported",
        "limit",
        "refused",
        "unavailable",
        "crashed",
    ];

    /// The index of the result's name in `NAMES`.
    #[must_use]
    pub fn name_index(&self) -> usize {
        match self {
            ScriptResult::Finished(_) => 0,
            ScriptResult::Declined(reason) => 1 + *reason as usize,
        }
    }

    #[must_use]
    pub fn replies(&self) -> Option<&Value> {
        if let ScriptResult::Finished(replies) = self { Some(replies) } else { None }
    }

    /// Whether the result says something about the keys, and is therefore a read (rule 2).
    #[must_use]
    pub fn depends_on_keys(&self) -> bool {
        matches!(
            self,
            ScriptResult::Finished(_) | ScriptResult::Declined(DeclineReason::ConditionFailed)
        )
    }
}
