//! Batches: conditions and steps that take effect atomically (rule 48).
//!
//! An application's transaction is a batch on any keys. Its coordinator (`crate::coordinator`)
//! splits it into one batch for each key set.

use serde::{Deserialize, Serialize};

use super::{
    Action, Only, Rejection, Reservation, ReservationUse, SizeLimits, Ttl, Update, bounded,
};
use crate::collections::{
    EncodedOperation, EncodedReply, KeyEvent, Operation, OperationAccess, PageNumber,
    REHEARSED_OPERATIONS_MAX,
};
use crate::row::{LeaseId, RowChange, ValueKind};
use crate::system::NotificationKind;
use crate::types::{Key, KeySet, Revision, Value, Written};

/// The maximum number of steps, and of conditions, that a transaction has in one key set.
pub const BATCH_STEPS_MAX: usize = 16_384;

/// The maximum number of pages that one step reads.
pub const STEP_PAGES_MAX: usize = 1_024;

/// The maximum number of events that one step names.
pub const STEP_EVENTS_MAX: usize = 256;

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
    /// The batch belongs to the transaction with this reservation, and no older one has reserved a
    /// key that the batch writes (rule 62). It must be the first condition, and needs format 3.
    Reserved(Reservation, ReservationUse),
    /// Always holds. The transaction takes elements from a queue, so this batch may add data to a
    /// full server (rule 16). Needs format 3.
    Draining,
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
    /// Reads a string and its metadata.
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
    /// As `Update`, but it does not replace or delete a collection.
    UpdateString {
        update: Update,
        operand: Value,
    },
    /// An operation on a collection (rule 53).
    Collection(EncodedOperation),
    /// As `Get`, and returns the header of a collection.
    Fetch,
    /// Reads pages of the key's collection.
    Pages(#[serde(deserialize_with = "bounded::list::<_, _, STEP_PAGES_MAX>")] Vec<PageNumber>),
    /// Publishes a message on the channel with the key's name, and leaves the key alone (rule 56).
    Publish {
        is_sharded: bool,
        message: Value,
    },
    /// Replaces the events of the key's earlier changes in this batch, if there are any (rule 56).
    Describe(#[serde(deserialize_with = "bounded::list::<_, _, STEP_EVENTS_MAX>")] Vec<KeyEvent>),
    /// The batch merges several transactions that write the key (rule 24). Has the ascending number
    /// of the transaction of each later step that `writes_key`. Needs `FEATURE_MERGED_WRITES`.
    Merged(#[serde(deserialize_with = "bounded::list::<_, _, BATCH_STEPS_MAX>")] Vec<u32>),
    /// Deletes the key, and passes its collection to the next step, which must be `MoveIn`
    /// (rule 53). Needs format 3.
    MoveOut,
    /// Replaces the key by the collection of the preceding `MoveOut`, without a TTL.
    MoveIn,
    /// Continues the `payload` of the preceding step, which has the same key. Only in an upload
    /// (rule 63).
    Extend(Value),
    /// Returns pages that these operations would read, and changes nothing (rule 53). Needs
    /// format 3.
    Rehearse(
        #[serde(deserialize_with = "bounded::list::<_, _, REHEARSED_OPERATIONS_MAX>")]
        Vec<EncodedOperation>,
    ),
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
    /// The step does not apply to the key's type.
    WrongKind(KeyMetadata),
    /// The reply of an operation, and the key's revision if it exists and is unchanged.
    Collection(EncodedReply, Option<Revision>),
    /// A page that does not exist is empty.
    Pages(Vec<Value>),
    /// The stored collection is invalid.
    Corrupt,
    /// The pages of a `StepAction::Rehearse`, by number.
    Rehearsed(Vec<(PageNumber, Value)>),
}

/// Everything about an existing key except its value.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct KeyMetadata {
    /// `None` if an earlier step has changed the key, because revisions are assigned at the commit.
    pub revision: Option<Revision>,
    /// Only `StepAction::Fetch` reports a paged string as such.
    pub kind: ValueKind,
    /// The bytes of a string, or the elements of a collection.
    pub length: u32,
    /// The size of a string, or of all entries of a collection.
    pub bytes: u64,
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

    /// The reservation of the batch's transaction, if it has one.
    #[must_use]
    #[inline]
    pub fn reservation(&self) -> Option<(Reservation, ReservationUse)> {
        match self.conditions.first()?.requires {
            Requirement::Reserved(reservation, usage) => Some((reservation, usage)),
            Requirement::Key(_)
            | Requirement::Lease { .. }
            | Requirement::Uncontended(_)
            | Requirement::Draining => None,
        }
    }

    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.conditions.iter().any(|condition| condition.requires == Requirement::Draining)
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
        self.conditions.iter().map(Condition::bytes).chain(self.steps.iter().map(Step::bytes)).sum()
    }
}

impl Condition {
    #[must_use]
    pub fn new(key: Key, only: Only) -> Condition {
        Condition { key, requires: Requirement::Key(only) }
    }

    /// An upper bound on the encoded size.
    #[must_use]
    pub fn bytes(&self) -> usize {
        STEP_OVERHEAD_BYTES + self.key.len() + self.value().map_or(0, Value::len)
    }

    /// The value that the key is compared with, if any.
    #[must_use]
    pub fn value(&self) -> Option<&Value> {
        match &self.requires {
            Requirement::Key(only) | Requirement::Uncontended(only) => only.value(),
            Requirement::Lease { .. } | Requirement::Reserved(..) | Requirement::Draining => None,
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

    #[must_use]
    pub fn collection(key: Key, operation: &Operation) -> Step {
        Step { key, action: StepAction::Collection(operation.encode()) }
    }

    #[must_use]
    pub fn publish(channel: Key, message: Value) -> Step {
        Step { key: channel, action: StepAction::Publish { is_sharded: false, message } }
    }

    /// The notification row of a step that publishes a message.
    #[must_use]
    pub fn message_row(&self) -> Option<RowChange> {
        let StepAction::Publish { is_sharded, message } = &self.action else { return None };
        let key = NotificationKind::of_message(*is_sharded).row_key(&self.key);
        Some(RowChange::put(key, message.clone()))
    }

    /// Whether the step may change its key, or publishes a message.
    #[must_use]
    pub fn is_write(&self) -> bool {
        match &self.action {
            StepAction::Get
            | StepAction::Stat
            | StepAction::Fetch
            | StepAction::Pages(_)
            | StepAction::Rehearse(_) => false,
            StepAction::Update { update, .. } | StepAction::UpdateString { update, .. } => {
                !update.action.is_read_only()
            }
            StepAction::PutWithLease { .. }
            | StepAction::Publish { .. }
            | StepAction::Describe(_)
            | StepAction::MoveOut
            | StepAction::MoveIn
            | StepAction::Extend(_) => true,
            StepAction::Collection(operation) => operation.access() != OperationAccess::Read,
            StepAction::Merged(_) => false,
        }
    }

    /// Whether the step is a write other than a message.
    #[must_use]
    pub fn writes_key(&self) -> bool {
        self.is_write() && !matches!(self.action, StepAction::Publish { .. })
    }

    /// Whether the step may add data. Reads, deletes, pops and TTL changes do not.
    #[must_use]
    pub fn stores(&self) -> bool {
        match &self.action {
            StepAction::Get
            | StepAction::Stat
            | StepAction::Fetch
            | StepAction::Pages(_)
            | StepAction::Rehearse(_) => false,
            StepAction::Update { update, .. } | StepAction::UpdateString { update, .. } => {
                update.action.stores()
            }
            StepAction::PutWithLease { .. } | StepAction::MoveIn => true,
            // The step that it extends decides.
            StepAction::Extend(_) => false,
            StepAction::Collection(operation) => operation.access() == OperationAccess::Store,
            StepAction::Publish { .. }
            | StepAction::Describe(_)
            | StepAction::Merged(_)
            | StepAction::MoveOut => false,
        }
    }

    /// An upper bound on the encoded size.
    #[must_use]
    pub fn bytes(&self) -> usize {
        STEP_OVERHEAD_BYTES + self.data_bytes()
    }

    /// The bytes of the key, the values and the operation.
    #[must_use]
    pub fn data_bytes(&self) -> usize {
        let operation = match &self.action {
            StepAction::Collection(operation) => operation.bytes(),
            StepAction::Extend(bytes) => bytes.len(),
            StepAction::Rehearse(all) => all.iter().map(|it| 8 + it.bytes()).sum(),
            StepAction::Pages(numbers) => 10 * numbers.len(),
            StepAction::Describe(events) => events.len(),
            StepAction::Merged(transactions) => 5 * transactions.len(),
            _ => 0,
        };
        self.key.len() + operation + self.values().map(Value::len).sum::<usize>()
    }

    fn values(&self) -> impl Iterator<Item = &Value> {
        let (stored, expected) = match &self.action {
            StepAction::Get
            | StepAction::Stat
            | StepAction::Collection(_)
            | StepAction::Fetch
            | StepAction::Describe(_)
            | StepAction::Merged(_)
            | StepAction::MoveOut
            | StepAction::MoveIn
            | StepAction::Extend(_)
            | StepAction::Rehearse(_)
            | StepAction::Pages(_) => (None, None),
            StepAction::Update { update, operand }
            | StepAction::UpdateString { update, operand } => (Some(operand), update.only.value()),
            StepAction::PutWithLease { value, .. } | StepAction::Publish { message: value, .. } => {
                (Some(value), None)
            }
        };
        stored.into_iter().chain(expected)
    }
}

impl StepAction {
    /// Whether the result for a collection is `StepResult::WrongKind`.
    #[must_use]
    pub fn needs_string(&self) -> bool {
        match self {
            StepAction::Get | StepAction::UpdateString { .. } | StepAction::Extend(_) => true,
            StepAction::Update { update, .. } => update.needs_string(),
            StepAction::Stat
            | StepAction::PutWithLease { .. }
            | StepAction::Collection(_)
            | StepAction::Fetch
            | StepAction::Publish { .. }
            | StepAction::Describe(_)
            | StepAction::Merged(_)
            | StepAction::MoveOut
            | StepAction::MoveIn
            | StepAction::Rehearse(_)
            | StepAction::Pages(_) => false,
        }
    }

    /// The value of an unconditional put, a message, or an encoded operation.
    pub fn payload(&mut self) -> Option<&mut Value> {
        match self {
            StepAction::Update { update, operand } if update.is_unconditional_put() => {
                Some(operand)
            }
            StepAction::PutWithLease { value, .. } | StepAction::Publish { message: value, .. } => {
                Some(value)
            }
            StepAction::Collection(operation) => Some(operation.bytes_mut()),
            _ => None,
        }
    }
}

impl Update {
    /// Whether the update stores its operand, whatever the key holds.
    #[doc(hidden)]
    #[must_use]
    pub fn is_unconditional_put(&self) -> bool {
        self.only == Only::Always && matches!(self.action, Action::Put(ttl) if ttl != Ttl::EXPIRED)
    }

    /// Whether the update depends on the value, and so does not apply to a collection.
    #[doc(hidden)]
    #[must_use]
    pub fn needs_string(&self) -> bool {
        let ignores_value = matches!(
            self.action,
            Action::Put(_) | Action::Delete | Action::Expire(..) | Action::Check
        );
        !ignores_value || self.only.value().is_some()
    }
}

impl KeyMetadata {
    /// The metadata of a key that has no revision yet and does not expire. Of a string, only its
    /// `length` is needed.
    #[must_use]
    pub fn of(kind: ValueKind, value: &Value, length: usize) -> KeyMetadata {
        let summary =
            kind.is_collection().then(|| crate::collections::CollectionSummary::of(value));
        let (length, bytes) = match summary.flatten() {
            Some(summary) if kind != ValueKind::PagedString => {
                let ttls = crate::collections::hash::FieldTtlSummary::of(kind, value);
                (summary.len.saturating_sub(ttls.map_or(0, |it| it.stale)), summary.bytes)
            }
            Some(summary) => (summary.length(kind), summary.length(kind)),
            None => (length as u64, length as u64),
        };
        let kind = kind.visible();
        let length = u32::try_from(length).unwrap_or(u32::MAX);
        KeyMetadata { revision: None, kind, length, bytes, ttl_ms: None, lease: None }
    }
}

impl StepResult {
    /// An upper bound on the encoded size.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            StepResult::Found(value, _) => STEP_OVERHEAD_BYTES + value.len(),
            StepResult::Stat(_) | StepResult::WrongKind(_) => STEP_OVERHEAD_BYTES,
            StepResult::Collection(reply, _) => STEP_OVERHEAD_BYTES / 2 + reply.bytes(),
            StepResult::Pages(pages) => 4 + pages.iter().map(|it| 4 + it.len()).sum::<usize>(),
            StepResult::Rehearsed(pages) => {
                4 + pages.iter().map(|it| 14 + it.1.len()).sum::<usize>()
            }
            StepResult::Written(_)
            | StepResult::Unchanged
            | StepResult::Unmet
            | StepResult::TooLong
            | StepResult::Rejected(_)
            | StepResult::Corrupt
            | StepResult::Absent => 12,
        }
    }
}
