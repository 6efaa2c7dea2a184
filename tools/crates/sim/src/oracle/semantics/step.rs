//! The sequential specification of the steps of a batch on one key (rules 48 and 53).

use tandem_protocol::collections::string::{StringEdit, StringOperation, StringReply};
use tandem_protocol::collections::{EncodedOperation, Operation, OperationReply};
use tandem_protocol::message::{
    Action, CurrentValue, KeyMetadata, Only, StepAction, StepResult, Update, UpdateOutcome,
};
use tandem_protocol::row::{Expiration, RowChange, ValueKind};
use tandem_protocol::types::{Expiry, Key, Op, Revision, Value, Written};

use super::{applies_to_collections, new_row};
use crate::oracle::model::CollectionModel;
use crate::oracle::state::State;

/// The revision of a key that an earlier step has changed. No condition names it.
const UNASSIGNED: Op = Op(u64::MAX);

/// One key of a batch. The value of a collection is that of its model.
pub(super) struct ModelRow {
    row: RowChange,
    model: Option<CollectionModel>,
    /// Whether the key is an unchanged paged string, which a primary does not return.
    is_paged: bool,
    /// `None` if the key is absent or changed.
    revision: Option<Revision>,
    /// The number of steps that have changed the key.
    pub changes: usize,
}

impl ModelRow {
    pub fn new(key: &Key, state: &State, model: Option<CollectionModel>) -> ModelRow {
        let stored = state.keys.get(key);
        let row = stored.map_or(RowChange::delete(key.clone()), |it| RowChange {
            key: key.clone(),
            value: model.as_ref().map_or(Some(it.value.clone()), CollectionModel::to_value),
            expiration: it.expiration,
            kind: it.kind.visible(),
        });
        let is_paged = stored.is_some_and(|it| it.kind == ValueKind::PagedString);
        ModelRow { row, model, is_paged, revision: stored.map(|it| it.revision), changes: 0 }
    }

    pub fn into_change(self) -> Option<RowChange> {
        (self.changes > 0).then_some(self.row)
    }

    pub fn row(&self) -> &RowChange {
        &self.row
    }

    pub fn step(&mut self, action: &StepAction, now: Expiry) -> StepResult {
        let (metadata, is_collection) = (self.metadata(now), self.row.kind.is_collection());
        match (action, self.row.value.clone()) {
            (StepAction::Get | StepAction::UpdateString { .. }, _) if is_collection => {
                StepResult::WrongKind(metadata)
            }
            (StepAction::Update { update, .. }, _)
                if is_collection && !applies_to_collections(update) =>
            {
                StepResult::WrongKind(metadata)
            }
            (StepAction::Get | StepAction::Fetch | StepAction::Stat, None) => StepResult::Absent,
            (StepAction::Get, _) if self.is_paged => StepResult::TooLong,
            (StepAction::Fetch, Some(value)) if self.is_paged => {
                StepResult::Found(value, KeyMetadata { kind: ValueKind::PagedString, ..metadata })
            }
            (StepAction::Get | StepAction::Fetch, Some(value)) => {
                StepResult::Found(value, metadata)
            }
            (StepAction::Stat, Some(_)) => StepResult::Stat(metadata),
            (StepAction::PutWithLease { value, lease }, _) => {
                let row = RowChange::put(self.row.key.clone(), value.clone());
                self.change(RowChange { expiration: Expiration::WithLease(*lease), ..row });
                StepResult::Written(Written::Stored)
            }
            (
                StepAction::Update { update, operand }
                | StepAction::UpdateString { update, operand },
                _,
            ) => self.update(update, operand, now),
            (StepAction::Collection(operation), _) => self.run(operation, metadata),
            (StepAction::MoveOut | StepAction::MoveIn, _) => unreachable!("a move has two keys"),
            (StepAction::Publish { .. } | StepAction::Describe(_) | StepAction::Merged(_), _) => {
                StepResult::Unchanged
            }
            (StepAction::Extend(operand), _) => {
                self.update(&Update { only: Only::Present, action: Action::Append }, operand, now);
                StepResult::Unchanged
            }
            (StepAction::Pages(_) | StepAction::Rehearse(_), _) => {
                unreachable!("a model has no pages")
            }
        }
    }

    /// Deletes the key, and returns its collection. `None` if it has none.
    pub fn move_out(&mut self) -> Option<(ValueKind, CollectionModel)> {
        let moved = (self.row.kind, self.model.clone().filter(|_| self.row.value.is_some())?);
        self.change(RowChange::delete(self.row.key.clone()));
        Some(moved)
    }

    /// Replaces the key by a collection without an expiration.
    pub fn move_in(&mut self, (kind, model): (ValueKind, CollectionModel)) {
        let value = model.to_value();
        self.model = Some(model);
        self.change(RowChange { value, kind, ..RowChange::delete(self.row.key.clone()) });
    }

    fn metadata(&self, now: Expiry) -> KeyMetadata {
        let RowChange { value, expiration, kind, .. } = &self.row;
        let bytes = value.as_ref().map_or(0, Value::len);
        KeyMetadata {
            revision: self.revision,
            kind: *kind,
            length: self.model.as_ref().map_or(bytes, CollectionModel::elements) as u32,
            bytes: bytes as u64,
            ttl_ms: expiration.deadline().map(|it| it.0.saturating_sub(now.0).max(1)),
            lease: expiration.lease(),
        }
    }

    fn change(&mut self, row: RowChange) {
        self.model.take_if(|_| row.kind == ValueKind::String);
        self.is_paged = false;
        (self.row, self.revision, self.changes) = (row, None, self.changes + 1);
    }

    fn update(&mut self, update: &Update, operand: &Value, now: Expiry) -> StepResult {
        let RowChange { key, value, expiration, kind } = &self.row;
        let current = value.as_ref().map(|value| CurrentValue {
            value,
            revision: self.revision.unwrap_or(Revision { op: UNASSIGNED, ..Revision::default() }),
            expiry: expiration.deadline(),
        });
        match update.evaluate(current, operand, now, usize::MAX) {
            UpdateOutcome::Changed(change, written) => {
                self.change(new_row(key, &change, &update.action, Some((*expiration, *kind))));
                StepResult::Written(written)
            }
            UpdateOutcome::Unchanged => StepResult::Unchanged,
            UpdateOutcome::Unmet => StepResult::Unmet,
            UpdateOutcome::TooLong => StepResult::TooLong,
            UpdateOutcome::Rejected(reason) => StepResult::Rejected(reason),
        }
    }

    /// The only edit of a paged string that the workload makes.
    fn append(&mut self, operation: StringOperation, metadata: KeyMetadata) -> StepResult {
        if self.row.kind.is_collection() {
            return StepResult::WrongKind(metadata);
        }
        let (start, end) = match operation {
            StringOperation::Edit(StringEdit::Append(end)) => (self.row.value.clone(), end),
            StringOperation::Convert(start, StringEdit::Append(end)) => (Some(start), end),
            other => unreachable!("the workload does not use {other:?}"),
        };
        let value = Value::from([start.unwrap_or_default(), end].concat());
        let reply = OperationReply::String(StringReply::Edited(value.len() as u64));
        self.change(RowChange { value: Some(value), ..self.row.clone() });
        StepResult::Collection(reply.encode(), None)
    }

    /// A collection keeps its expiration until it is empty, which deletes it.
    fn run(&mut self, operation: &EncodedOperation, metadata: KeyMetadata) -> StepResult {
        let operation = operation.decode().expect("the workload's operations are valid");
        if let Operation::String(operation) = operation {
            return self.append(operation, metadata);
        }
        if let Some((reply, copy)) = CollectionModel::of_copy(&operation) {
            assert!(self.row.value.is_none(), "the workload's collections are copied in one chunk");
            self.move_in(copy);
            return StepResult::Collection(reply.encode(), None);
        }
        let kind = operation.kind().expect("the workload's operations have a type");
        if self.row.value.is_some() && self.row.kind != kind {
            return StepResult::WrongKind(metadata);
        }
        let mut model = self.model.clone().unwrap_or_else(|| CollectionModel::empty(kind));
        let (reply, is_changed) = model.run(&operation);
        if is_changed {
            let row = match model.to_value() {
                None => RowChange::delete(self.row.key.clone()),
                value => RowChange { value, kind, ..self.row.clone() },
            };
            self.model = Some(model);
            self.change(row);
        }
        StepResult::Collection(reply.encode(), self.revision)
    }
}
