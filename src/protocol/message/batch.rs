//! Batches: conditions and steps that take effect atomically (rule 48).
//!
//! An application's transaction is a batch on any keys. Its coordinator (`crate::coordinator`)
//! splits it into one batch for each key set.

use serde::{Deserialize, Serialize};

use super::{Only, Rejection, SizeLimits, Update, bounded};
use crate::row::LeaseId;
use crate::types::{Key, KeySet, Revision, Value, Written};

/// The maximum number of steps, and of conditions, that a transaction has in one key set.
pub const BATCH_STEPS_MAX: usize = 16_384;

/// The size limit of a batch, unless the cluster allows larger writes.
const BATCH_BYTES: u32 = 4 << 20;

/// An upper bound on the encoded size of a step, a condition or a result, apart from its key and
/// values.
const STEP_OVERHEAD_BYTES: usize = 48;

/// If all conditions hold, the steps run in order. Each step sees the changes of earlier steps.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Batch {
    /// Evaluated on the state before the first step.
    #[serde(deserialize_with = "bounded::list::<_, _, BATCH_STEPS_MAX>")]
    pub conditions: Vec<Condition>,
    #[serde(deserialize_with = "bounded::list::<_, _, BATCH_STEPS_MAX>")]
    pub steps: Vec<Step>,
}

/// A precondition of a whole batch.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Condition {
    pub key: Key,
    pub requires: Requirement,
}

/// What a `Condition` requires of its key.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum Requirement {
    Key(Only),
    /// The key is the name key of this lease, and the lease is held. The transaction may attach
    /// keys of the key set `attaches` to it (rule 45).
    Lease {
        nonce: u64,
        attaches: KeySet,
    },
    /// As `Key`, and no reader has the turn on the key (rule 37).
    Uncontended(Only),
}

/// One operation of a batch. If it fails, the other steps still run.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Step {
    pub key: Key,
    pub action: StepAction,
}

/// The operation of a `Step`.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum StepAction {
    /// Reads the value and the metadata.
    Get,
    /// Reads only the metadata.
    Stat,
    Update {
        update: Update,
        operand: Value,
    },
    /// Stores a value that is attached to a lease. The transaction must also have a
    /// `Requirement::Lease` for this key's key set.
    PutWithLease {
        value: Value,
        lease: LeaseId,
    },
}

/// The result of a `Step`.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum StepResult {
    /// The key was changed.
    Written(Written),
    /// The update's condition holds, and it has nothing to change.
    Unchanged,
    /// The update's condition does not hold.
    Unmet,
    /// The value would exceed the size limit.
    TooLong,
    Rejected(Rejection),
    /// The key to read does not exist.
    Absent,
    Found(Value, KeyMetadata),
    Stat(KeyMetadata),
}

/// Everything about an existing key except its value.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct KeyMetadata {
    /// `None` if an earlier step has changed the key, because revisions are assigned at the commit.
    pub revision: Option<Revision>,
    pub length: u32,
    /// The remaining TTL, at least 1. For an attached key, that of its lease if the lease is in the
    /// same key set.
    pub ttl_ms: Option<u64>,
    pub lease: Option<LeaseId>,
}

impl SizeLimits {
    /// The limit on the size of a batch, and on the size of its changed rows and results together.
    /// The largest write always fits, with its index rows.
    #[must_use]
    pub fn batch_bytes_max(self) -> u32 {
        let largest_write = self.value_bytes_max.saturating_add(6 * self.key_bytes_max + 4_096);
        BATCH_BYTES.max(largest_write)
    }
}

impl Batch {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.conditions.is_empty() && self.steps.is_empty()
    }

    /// Whether the batch can change nothing.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        !self.steps.iter().any(Step::is_write) && !self.conditions.iter().any(Condition::uses_lease)
    }

    /// The keys of all conditions and steps, with repetitions.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.conditions.iter().map(|it| &it.key).chain(self.steps.iter().map(|it| &it.key))
    }

    /// The values that the batch stores or compares with.
    pub fn values(&self) -> impl Iterator<Item = &Value> {
        let expected = self.conditions.iter().filter_map(Condition::value);
        expected.chain(self.steps.iter().flat_map(Step::values))
    }

    /// An upper bound on the encoded size.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let keys: usize = self.keys().map(|key| STEP_OVERHEAD_BYTES + key.len()).sum();
        keys + self.values().map(Value::len).sum::<usize>()
    }
}

impl Condition {
    #[must_use]
    pub fn new(key: Key, only: Only) -> Condition {
        Condition { key, requires: Requirement::Key(only) }
    }

    /// The value that the key is compared with, if any.
    #[must_use]
    pub fn value(&self) -> Option<&Value> {
        match &self.requires {
            Requirement::Key(only) | Requirement::Uncontended(only) => only.value(),
            Requirement::Lease { .. } => None,
        }
    }

    #[must_use]
    pub fn uses_lease(&self) -> bool {
        matches!(self.requires, Requirement::Lease { .. })
    }
}

impl Step {
    #[must_use]
    pub fn get(key: Key) -> Step {
        Step { key, action: StepAction::Get }
    }

    #[must_use]
    pub fn stat(key: Key) -> Step {
        Step { key, action: StepAction::Stat }
    }

    #[must_use]
    pub fn update(key: Key, update: Update, operand: Value) -> Step {
        Step { key, action: StepAction::Update { update, operand } }
    }

    /// Whether the step may change its key.
    #[must_use]
    pub fn is_write(&self) -> bool {
        match &self.action {
            StepAction::Get | StepAction::Stat => false,
            StepAction::Update { update, .. } => !update.action.is_read_only(),
            StepAction::PutWithLease { .. } => true,
        }
    }

    /// Whether the step may store a value. Reads, deletes and TTL changes do not.
    #[must_use]
    pub fn stores(&self) -> bool {
        match &self.action {
            StepAction::Get | StepAction::Stat => false,
            StepAction::Update { update, .. } => update.action.stores(),
            StepAction::PutWithLease { .. } => true,
        }
    }

    /// The bytes of the key and the values.
    #[must_use]
    pub fn data_bytes(&self) -> usize {
        self.key.len() + self.values().map(Value::len).sum::<usize>()
    }

    fn values(&self) -> impl Iterator<Item = &Value> {
        let (stored, expected) = match &self.action {
            StepAction::Get | StepAction::Stat => (None, None),
            StepAction::Update { update, operand } => (Some(operand), update.only.value()),
            StepAction::PutWithLease { value, .. } => (Some(value), None),
        };
        stored.into_iter().chain(expected)
    }
}

impl StepResult {
    /// An upper bound on the encoded size.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            StepResult::Found(value, _) => STEP_OVERHEAD_BYTES + value.len(),
            StepResult::Stat(_) => STEP_OVERHEAD_BYTES,
            StepResult::Written(_)
            | StepResult::Unchanged
            | StepResult::Unmet
            | StepResult::TooLong
            | StepResult::Rejected(_)
            | StepResult::Absent => 12,
        }
    }
}
