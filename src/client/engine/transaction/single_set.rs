//! Transactions on one key set with `Command::Transaction` (rule 22).
//!
//! Small commits use this command, because its deduplication record is durable and
//! a conflict writes nothing to the log.

use std::collections::BTreeMap;

use tandem_protocol::message::{
    Action, Batch, Command, KeyUpdate, Only, Reply, Requirement, StepAction,
};
use tandem_session::session::{NotDoneReason, SessionCallOutcome, UnknownOutcomeReason};

use super::Commit;
use crate::api::answers::ErrorContext;
use crate::api::error::{Error, ErrorKind};
use crate::compat::Unknown;
use crate::engine::{Engine, EngineError, ExceededLimit, Result};

/// Merges the condition and the step of each key. The batch must come from a
/// `BufferedTransaction`, which has at most one of each for a key.
pub(super) fn updates_of(batch: &Batch) -> Vec<KeyUpdate> {
    let mut updates = BTreeMap::new();
    for condition in &batch.conditions {
        let (Requirement::Key(only) | Requirement::Uncontended(only)) = &condition.requires else {
            unreachable!("it has no lease")
        };
        updates.insert(&condition.key, KeyUpdate::check(condition.key.clone(), only.clone()));
    }
    for step in batch.steps.iter().filter(|it| !matches!(it.action, StepAction::Describe(_))) {
        let StepAction::Update { update, operand } = &step.action else {
            unreachable!("a commit only has updates")
        };
        let unconditional = || KeyUpdate::check(step.key.clone(), Only::Always);
        let merged = updates.entry(&step.key).or_insert_with(unconditional);
        merged.update.action = update.action.clone();
        merged.operand = operand.clone();
    }
    updates.into_values().collect()
}

/// Converts the outcome of a read-only transaction. Its unanswered attempts cannot have had an
/// effect.
fn as_read(outcome: SessionCallOutcome) -> SessionCallOutcome {
    match outcome {
        SessionCallOutcome::Unknown(UnknownOutcomeReason::Earlier(answer)) => {
            SessionCallOutcome::Done(answer)
        }
        SessionCallOutcome::Unknown(UnknownOutcomeReason::Refused(refusal)) => {
            SessionCallOutcome::NotDone(NotDoneReason::Refused(refusal))
        }
        SessionCallOutcome::Unknown(UnknownOutcomeReason::Deadline { waiting }) => {
            SessionCallOutcome::NotDone(NotDoneReason::Deadline { waiting, refusal: None })
        }
        outcome => outcome,
    }
}

impl Engine<'_> {
    /// The error for a transaction beyond the limits.
    fn transaction_too_large(&self) -> EngineError {
        EngineError::TooLarge(ExceededLimit::KeysOrBytes(self.inline_bytes_max() as u32))
    }

    /// Applies updates of distinct keys of one key set atomically, if all conditions hold.
    pub(super) async fn commit_updates(&self, updates: Vec<KeyUpdate>) -> Result<Commit> {
        let Some(first) = updates.first() else { return Ok(Commit::Done { position: None }) };
        let is_write = updates.iter().any(|it| it.update.action != Action::Check);
        let subject = ErrorContext {
            verb: "transaction on",
            name: Some(first.key.clone()),
            other_keys: updates.len() - 1,
            is_write,
        };
        let command = match <[KeyUpdate; 1]>::try_from(updates) {
            Ok([update]) => Command::Update(Box::new(update)),
            Err(updates) => Command::Transaction { updates },
        };
        let outcome = self.submit(command).await;
        let outcome = if is_write { outcome } else { outcome.map(as_read) };
        match subject.answer(outcome) {
            Ok(Reply::Written { position, .. }) => Ok(Commit::Done { position: Some(position) }),
            Ok(Reply::Unchanged { .. }) => Ok(Commit::Done { position: None }),
            Ok(Reply::Mismatch { .. }) => Ok(Commit::Conflict),
            Ok(_) => Err(Error::Unknown { what: subject.what(), why: Unknown::Misfit }.into()),
            Err(error) if error.kind() == ErrorKind::ValueTooLarge && error.had_no_effect() => {
                Err(self.transaction_too_large())
            }
            Err(error) => Err(error.into()),
        }
    }
}
