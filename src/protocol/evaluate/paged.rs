//! The steps on strings that need pages: those on a paged string, and those that create one
//! (rule 63).

use super::{FinishedOperation, StepError, StepEvaluator, WorkingKey, finish_operation, holds};
use crate::collections::string::{StringEdit, StringOperation, StringReply};
use crate::collections::{EncodedOperation, Operation, OperationReply};
use crate::message::{Action, StepAction, StepResult};
use crate::mutants::{Mutant, planted};
use crate::row::ValueKind;
use crate::types::{Value, Written};

impl StepEvaluator {
    /// The operation that an edit of the key needs, if it does not fit in a row.
    pub(super) fn paged_edit(
        self,
        key: &impl WorkingKey,
        action: &StepAction,
    ) -> Option<StringOperation> {
        let (edit, operand) = match action {
            StepAction::Extend(operand) => (&Action::Append, operand),
            StepAction::Update { update, operand }
            | StepAction::UpdateString { update, operand }
                if update.action.is_edit() && holds(&update.only, key) =>
            {
                (&update.action, operand)
            }
            _ => return None,
        };
        let to_edit = || match (action, edit) {
            (StepAction::Extend(_), _) => StringEdit::Extend(operand.clone()),
            (_, &Action::SetBit(offset, is_set)) => StringEdit::SetBit { offset, is_set },
            (_, &Action::Overwrite(offset)) => {
                StringEdit::Overwrite { offset: offset.into(), bytes: operand.clone() }
            }
            _ => StringEdit::Append(operand.clone()),
        };
        let content = match key.view() {
            Some(view) if view.kind == ValueKind::PagedString => {
                return Some(StringOperation::Edit(to_edit()));
            }
            Some(view) if view.kind.is_collection() => return None,
            view => view.map_or(Value::new(), |view| view.value.clone()),
        };
        let length = edit.edited_length(content.len(), operand)?;
        let content = if planted(Mutant::ConversionDropsContent) { Value::new() } else { content };
        (self.pages_long_strings && length > self.value_bytes_max)
            .then(|| StringOperation::Convert(content, to_edit()))
    }
}

/// Runs an operation on a string, and converts its reply to the result of an update.
pub(super) fn run<K: WorkingKey>(
    key: &mut K,
    operation: StringOperation,
    execute: impl FnOnce(&K, &EncodedOperation) -> Result<FinishedOperation, StepError>,
) -> Result<StepResult, StepError> {
    let operation = Operation::String(operation).encode();
    let finished = execute(key, &operation);
    Ok(match finish_operation(key, &operation, finished)? {
        Ok(OperationReply::String(StringReply::Edited(result))) => {
            StepResult::Written(Written::Counter(result as i64))
        }
        Ok(OperationReply::String(StringReply::Content(content)))
            if let Some(view) = key.view() =>
        {
            StepResult::Found(content, key.metadata(view))
        }
        Ok(_) => StepResult::Corrupt,
        Err(failure) => failure,
    })
}
