//! The evaluator of steps: the semantics of every write of a client (rules 21, 48 and 53).
//!
//! A primary runs it on the rows of a task, and a client on the buffer of a transaction, so that
//! a step has the same result in both. They differ only in how they store a key, in their resource
//! limits, and in how they obtain the pages of a collection.

mod paged;

use std::borrow::Cow;
use std::sync::Arc;

use crate::collections::string::StringOperation;
use crate::collections::{
    CollectionChange, EncodedOperation, Executed, Execution, KeyEvent, OpenCollection, Operation,
    OperationReply, Stop,
};
use crate::message::{
    Action, CurrentValue, KeyMetadata, Only, Refusal, Rejection, StepAction, StepResult, Ttl,
    Update, UpdateOutcome,
};
use crate::row::{ValueKind, length_of};
use crate::types::{Change, Expiry, Revision, Value, Written};

/// The state of an existing key, including the changes of earlier steps.
#[derive(Clone, Copy, Debug)]
pub struct KeyView<'a> {
    pub kind: ValueKind,
    /// A string, which may be empty if no step reads it, or the header of a collection.
    pub value: &'a Value,
    pub length: usize,
    /// `None` after a change, because revisions are assigned at the commit.
    pub revision: Option<Revision>,
    pub expiry: Option<Expiry>,
}

/// The working copy of one key, which steps read and change.
pub trait WorkingKey {
    /// `None` if the key does not exist.
    fn view(&self) -> Option<KeyView<'_>>;

    fn metadata(&self, view: KeyView<'_>) -> KeyMetadata;

    /// Whether an absent key is known not to have existed after this revision.
    fn has_stayed_absent(&self, since: Revision) -> bool;

    /// The string, with space for `capacity` bytes. It may be moved out, because `write` follows.
    fn take_string(&mut self, capacity: usize) -> Vec<u8>;

    fn write(&mut self, action: &Action, change: &Change);

    /// Checks the limits after a step's `write`, and notes the events of its action.
    fn finish_update(&mut self, action: &Action, old_length: Option<usize>) -> Result<(), Refusal>;

    fn change_collection(
        &mut self,
        operation: &EncodedOperation,
        decoded: &Operation,
        change: CollectionChange,
        events: impl Iterator<Item = KeyEvent>,
    ) -> Result<(), Refusal>;

    /// Replaces the events of the earlier changes.
    fn describe(&mut self, events: &[KeyEvent]);
}

/// Why a step has no result.
#[derive(Debug)]
pub enum StepError {
    Refused(Refusal),
    /// An operation on a collection has stopped without a change.
    Stopped(Stop),
    /// An operation on a collection has used up its `WorkSlice`.
    Paused,
}

impl From<Refusal> for StepError {
    fn from(refusal: Refusal) -> StepError {
        StepError::Refused(refusal)
    }
}

/// An operation on a collection that has run to its end, and its result.
pub type FinishedOperation = (Execution<'static>, Executed);

/// The inputs of a step other than its key.
#[derive(Clone, Copy, Debug)]
pub struct StepEvaluator {
    pub now: Expiry,
    /// The limit on a plain string.
    pub value_bytes_max: usize,
    /// An edit beyond that limit makes a paged string (rule 63).
    pub pages_long_strings: bool,
    /// A `Get` of a paged string reads all pages. Otherwise it is `TooLong`.
    pub reads_paged_strings: bool,
}

impl StepEvaluator {
    /// Runs a step. `execute` runs an operation on a collection, from `start_operation` on.
    ///
    /// # Panics
    /// If the step needs the state of a primary: its leases, pages, channels or watches.
    pub fn step<K: WorkingKey>(
        self,
        key: &mut K,
        action: &StepAction,
        execute: impl FnOnce(&K, &EncodedOperation) -> Result<FinishedOperation, StepError>,
    ) -> Result<StepResult, StepError> {
        if let Some(edit) = self.paged_edit(key, action) {
            return paged::run(key, edit, execute);
        }
        if let Some(result) = wrong_kind(key, || action.needs_string()) {
            return Ok(result);
        }
        Ok(match action {
            StepAction::Get if is_paged(key) && !self.reads_paged_strings => StepResult::TooLong,
            StepAction::Get if is_paged(key) => {
                paged::run(key, StringOperation::Read { start: 0, end: u64::MAX }, execute)?
            }
            StepAction::Get | StepAction::Fetch => key.view().map_or(StepResult::Absent, |view| {
                StepResult::Found(
                    view.value.clone(),
                    KeyMetadata { kind: view.kind, ..key.metadata(view) },
                )
            }),
            StepAction::Extend(operand) => {
                let append = Update { only: Only::Present, action: Action::Append };
                match self.apply(key, &append, operand) {
                    UpdateOutcome::TooLong => StepResult::TooLong,
                    _ => StepResult::Unchanged,
                }
            }
            StepAction::Stat => {
                key.view().map_or(StepResult::Absent, |view| StepResult::Stat(key.metadata(view)))
            }
            StepAction::Update { update, operand }
            | StepAction::UpdateString { update, operand } => self.update(key, update, operand)?,
            StepAction::Collection(operation) => {
                let finished = execute(key, operation);
                match finish_operation(key, operation, finished)? {
                    Ok(reply) => StepResult::Collection(
                        reply.encode(),
                        key.view().and_then(|view| view.revision),
                    ),
                    Err(failure) => failure,
                }
            }
            StepAction::Describe(events) => {
                key.describe(events);
                StepResult::Unchanged
            }
            StepAction::PutWithLease { .. }
            | StepAction::Pages(_)
            | StepAction::Rehearse(_)
            | StepAction::Publish { .. }
            | StepAction::MoveOut
            | StepAction::MoveIn
            | StepAction::Merged(_) => unreachable!("only a primary evaluates {action:?}"),
        })
    }

    /// Runs the step `StepAction::Update`.
    pub fn update(
        self,
        key: &mut impl WorkingKey,
        update: &Update,
        operand: &Value,
    ) -> Result<StepResult, Refusal> {
        if let Some(result) = wrong_kind(key, || update.needs_string()) {
            return Ok(result);
        }
        let old_length = key.view().map(|view| match view.kind {
            ValueKind::PagedString => length_of(view.kind, view.value) as usize,
            _ => view.length,
        });
        Ok(match self.apply(key, update, operand) {
            UpdateOutcome::Changed(_, written) => {
                key.finish_update(&update.action, old_length)?;
                StepResult::Written(written)
            }
            UpdateOutcome::Unchanged => StepResult::Unchanged,
            UpdateOutcome::Unmet => StepResult::Unmet,
            UpdateOutcome::TooLong => StepResult::TooLong,
            UpdateOutcome::Rejected(reason) => StepResult::Rejected(reason),
        })
    }

    /// Applies an update to a key of a suitable type, without noting its events. One that needs the
    /// pages of a string is `TooLong`.
    pub fn apply(
        self,
        key: &mut impl WorkingKey,
        update: &Update,
        operand: &Value,
    ) -> UpdateOutcome {
        let Update { only, action } = update;
        if update.needs_string() && is_paged(key) {
            return match action {
                _ if only.value().is_some() => UpdateOutcome::TooLong,
                _ if !holds(only, key) => UpdateOutcome::Unmet,
                Action::Increment(_) => UpdateOutcome::Rejected(Rejection::NotANumber),
                _ => UpdateOutcome::TooLong,
            };
        }
        if !holds(only, key) {
            return UpdateOutcome::Unmet;
        }
        let current = key.view().map(KeyView::current);
        let outcome = if action.is_edit() {
            let expiry = current.and_then(|it| it.expiry);
            let length = action.edited_length(current.map_or(0, |it| it.value.len()), operand);
            let Some(length) = length.filter(|&it| it <= self.value_bytes_max) else {
                return UpdateOutcome::TooLong;
            };
            // Editing in place keeps a batch of many small edits of one large value linear.
            let mut value = key.take_string(length);
            let written = Written::Counter(action.edit(&mut value, operand));
            UpdateOutcome::Changed(Ttl::Unchanged.store(value.into(), expiry, self.now), written)
        } else {
            update.evaluate(current, operand, self.now, self.value_bytes_max)
        };
        if let UpdateOutcome::Changed(change, _) = &outcome {
            key.write(action, change);
        }
        outcome
    }
}

impl<'a> KeyView<'a> {
    fn current(self) -> CurrentValue<'a> {
        let KeyView { value, revision, expiry, .. } = self;
        CurrentValue { value, revision: revision.unwrap_or_default(), expiry }
    }
}

/// Whether a condition holds for a key.
pub fn holds(only: &Only, key: &impl WorkingKey) -> bool {
    match (only, key.view()) {
        (Only::Value(_), Some(view)) if view.kind.is_collection() => false,
        (Only::Revision(_), Some(KeyView { revision: None, .. })) => false,
        (Only::AbsentSince(since), None) => key.has_stayed_absent(*since),
        (_, view) => only.holds(view.map(KeyView::current)),
    }
}

fn is_paged(key: &impl WorkingKey) -> bool {
    key.view().is_some_and(|view| view.kind == ValueKind::PagedString)
}

/// The result of a step on a collection, if the step `needs_string`.
fn wrong_kind(key: &impl WorkingKey, needs_string: impl FnOnce() -> bool) -> Option<StepResult> {
    let view = key.view().filter(|view| view.kind.visible().is_collection() && needs_string())?;
    Some(StepResult::WrongKind(key.metadata(view)))
}

/// Decodes an operation and the header of the key's collection.
pub fn start_operation(
    key: &impl WorkingKey,
    operation: &EncodedOperation,
) -> Result<Execution<'static>, StepError> {
    let operation = Cow::Owned(operation.decode().ok_or(Refusal::Malformed)?);
    let stored = key.view().map(|view| (view.kind, view.value));
    Execution::start(operation, stored).map_err(StepError::Stopped)
}

/// `start_operation` for a collection that earlier operations have left open.
pub fn continue_collection(
    collection: Arc<OpenCollection>,
    operation: &EncodedOperation,
) -> Result<Execution<'static>, StepError> {
    let operation = Cow::Owned(operation.decode().ok_or(Refusal::Malformed)?);
    Execution::start_on(operation, collection).map_err(StepError::Stopped)
}

/// Applies the changes of an operation. Without a reply, it returns the step's result.
fn finish_operation(
    key: &mut impl WorkingKey,
    operation: &EncodedOperation,
    finished: Result<FinishedOperation, StepError>,
) -> Result<Result<OperationReply, StepResult>, StepError> {
    let (execution, executed) = match finished {
        Ok(finished) => finished,
        Err(StepError::Stopped(Stop::WrongKind(_))) if let Some(view) = key.view() => {
            return Ok(Err(StepResult::WrongKind(key.metadata(view))));
        }
        Err(StepError::Stopped(Stop::ElementTooLarge)) => return Ok(Err(StepResult::TooLong)),
        Err(StepError::Stopped(Stop::Corrupt)) => return Ok(Err(StepResult::Corrupt)),
        Err(error) => return Err(error),
    };
    if let Some(change) = executed.change {
        let deleted = change.header.is_none().then_some(KeyEvent::Delete);
        let events = execution.operation().events().chain(change.further_event).chain(deleted);
        key.change_collection(operation, execution.operation(), change, events)?;
    }
    Ok(Ok(executed.reply))
}
