//! Copies of a script's small keys, on which an executor predicts the results of steps (rule 68).
//!
//! The primary still evaluates every step. A wrong copy can therefore cause only a second run.

use std::collections::HashMap;

use tandem_protocol::collections::{
    CollectionChange, CollectionId, CollectionLimits, EncodedOperation, ExecutionContext, KeyEvent,
    Operation, PageNumber, PageSource, WorkSlice,
};
use tandem_protocol::evaluate::{
    FinishedOperation, KeyView, StepError, StepEvaluator, WorkingKey, start_operation,
};
use tandem_protocol::message::{
    Action, CopiedRow, KeyCopy, KeyMetadata, Refusal, Step, StepAction, StepResult,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::ValueKind;
use tandem_protocol::types::{Change, Expiry, Key, Revision, Value};

/// Anything larger is evaluated only once, by the primary.
const BYTES_MAX: usize = 4 << 10;

/// Applying more writes to a copy takes longer than asking the primary.
const UNAPPLIED_MAX: usize = 16;

const EVALUATOR: StepEvaluator = StepEvaluator {
    now: Expiry(0),
    value_bytes_max: BYTES_MAX,
    pages_long_strings: false,
    reads_paged_strings: false,
};

const LIMITS: CollectionLimits = CollectionLimits {
    read_entries_max: BYTES_MAX as u64,
    read_bytes_max: 4 * BYTES_MAX as u64,
    ..CollectionLimits::UNLIMITED
};

/// Every key that the script has used or has a copy of.
#[derive(Default)]
pub struct KeyCopies {
    keys: HashMap<Key, CopyState>,
}

#[derive(Default)]
struct CopyState {
    /// `None` until the primary sends it, and once it is outdated.
    copy: Option<LocalKey>,
    /// The writes that the copy lacks. Most copies are not needed again, so they wait here.
    unapplied: Vec<StepAction>,
    is_outdated: bool,
}

struct LocalKey {
    row: Option<CopiedRow>,
    /// A write has given the key pages or a TTL.
    has_outgrown: bool,
}

impl KeyCopies {
    pub fn add(&mut self, copies: Vec<KeyCopy>) {
        for KeyCopy { key, row } in copies {
            let state = self.keys.entry(key).or_default();
            state.copy = (!state.is_outdated).then_some(LocalKey { row, has_outgrown: false });
        }
    }

    /// Notes a step whose result is not predicted.
    pub fn skip(&mut self, step: &Step) {
        if !changes_key(step) || planted(Mutant::CopyNotUpdated) {
            return;
        }
        let state = self.keys.entry(step.key.clone()).or_default();
        if state.is_outdated || state.unapplied.len() == UNAPPLIED_MAX || !can_evaluate(step) {
            state.discard();
        } else {
            state.unapplied.push(step.action.clone());
        }
    }

    /// Evaluates a step on the copy of its key, or else skips it.
    pub fn predict(&mut self, step: &Step) -> Option<StepResult> {
        if let StepAction::Describe(_) = step.action {
            return Some(StepResult::Unchanged);
        }
        let state = self.keys.get_mut(&step.key).filter(|state| state.copy.is_some());
        let Some(state) = state.filter(|_| can_evaluate(step)) else {
            self.skip(step);
            return None;
        };
        let mut unapplied = std::mem::take(&mut state.unapplied).into_iter();
        let is_current = unapplied.all(|action| state.evaluate(&action).is_some());
        is_current.then(|| state.evaluate(&step.action)).flatten()
    }
}

impl CopyState {
    fn evaluate(&mut self, action: &StepAction) -> Option<StepResult> {
        let copy = self.copy.as_mut()?;
        let result = EVALUATOR.step(copy, action, LocalKey::execute).ok();
        let result = result.filter(|it| !matches!(it, StepResult::TooLong | StepResult::Corrupt));
        if result.is_none() || copy.has_outgrown {
            self.discard();
        }
        result
    }

    fn discard(&mut self) {
        *self = CopyState { is_outdated: true, ..CopyState::default() };
    }
}

fn changes_key(step: &Step) -> bool {
    step.is_write() && !matches!(step.action, StepAction::Describe(_))
}

fn can_evaluate(step: &Step) -> bool {
    use StepAction::{Collection, Fetch, Get, Stat, Update, UpdateString};
    matches!(step.action, Get | Stat | Fetch | Update { .. } | UpdateString { .. } | Collection(_))
        && step.data_bytes() <= BYTES_MAX
}

impl LocalKey {
    fn execute(&self, operation: &EncodedOperation) -> Result<FinishedOperation, StepError> {
        let context =
            ExecutionContext { pages: self, unused_id: CollectionId::default(), limits: LIMITS };
        let mut execution = start_operation(self, operation)?;
        if execution.operation().needs_time() {
            return Err(StepError::Paused);
        }
        let executed = execution.resume(context, &mut WorkSlice::new(u64::MAX));
        Ok((execution, executed.map_err(StepError::Stopped)?.ok_or(StepError::Paused)?))
    }

    fn store(&mut self, stored: Option<(ValueKind, Value)>) {
        self.row = stored.map(|(kind, value)| CopiedRow { kind, value, revision: None });
    }
}

impl PageSource for LocalKey {
    fn page(&self, _: CollectionId, _: PageNumber) -> Option<Value> {
        None
    }
}

impl WorkingKey for LocalKey {
    fn view(&self) -> Option<KeyView<'_>> {
        let CopiedRow { kind, ref value, revision } = *self.row.as_ref()?;
        Some(KeyView { kind, value, length: value.len(), revision, expiry: None })
    }

    fn metadata(&self, view: KeyView<'_>) -> KeyMetadata {
        let metadata = KeyMetadata::of(view.kind, view.value, view.length);
        KeyMetadata { revision: view.revision, ..metadata }
    }

    fn has_stayed_absent(&self, _: Revision) -> bool {
        false
    }

    fn take_string(&mut self, _: usize) -> Vec<u8> {
        self.view().map_or(Vec::new(), |view| view.value.to_vec())
    }

    fn write(&mut self, action: &Action, change: &Change) {
        let kept = self.view().filter(|_| matches!(action, Action::Expire(..)));
        let kind = kept.map_or(ValueKind::String, |view| view.kind);
        self.has_outgrown |= change.expiry().is_some();
        self.store(change.value().map(|value| (kind, value.clone())));
    }

    fn finish_update(&mut self, _: &Action, _: Option<usize>) -> Result<(), Refusal> {
        Ok(())
    }

    fn change_collection(
        &mut self,
        _: &EncodedOperation,
        _: &Operation,
        change: CollectionChange,
        _: impl Iterator<Item = KeyEvent>,
    ) -> Result<(), Refusal> {
        self.has_outgrown |= !change.pages.is_empty();
        self.store(change.header);
        Ok(())
    }

    fn describe(&mut self, _: &[KeyEvent]) {}
}
