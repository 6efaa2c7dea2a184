//! Transactions on one key set with `Command::Transaction` (rule 22), which needs no format 2.
//!
//! Small commits use this command at format 2 too, because its deduplication record is durable and
//! a conflict writes nothing to the log.

use std::collections::BTreeMap;

use tandem_protocol::message::{
    Action, Batch, Command, KeyUpdate, Only, Reply, Requirement, StepAction, TRANSACTION_KEYS_MAX,
    Update,
};
use tandem_protocol::types::{Key, Value};
use tandem_protocol::wire::compat::ExceededLimit;
use tandem_session::session::{NotDoneReason, SessionCallOutcome, UnknownOutcomeReason};

use super::{Commit, CommitError};
use crate::api::answers::ErrorContext;
use crate::api::error::{Error, ErrorKind, Result};
use crate::api::handle::Session;
use crate::compat::{NotDone, Unknown};

/// Merges the condition and the step of each key. The batch must come from a `Transaction`, which
/// has at most one of each for a key.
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
        (merged.update.action, merged.operand) = (update.action.clone(), operand.clone());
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

impl Session {
    /// The error for a transaction beyond the limits.
    #[doc(hidden)]
    pub fn transaction_too_large(&self) -> Error {
        Error::oversized_transaction(ExceededLimit::KeysOrBytes(self.inline_bytes_max() as u32))
    }

    /// Reads distinct keys of one key set atomically, and returns those that exist. Returns `None`
    /// if the values are too large for one reply, or the primary runs an older version.
    #[doc(hidden)]
    pub async fn read_atomically(
        &self,
        keys: impl Iterator<Item = &Key>,
    ) -> Result<Option<BTreeMap<Key, Value>>> {
        let update = Update { only: Only::Always, action: Action::Get };
        let get = |key: &Key| KeyUpdate {
            key: key.clone(),
            update: update.clone(),
            operand: Value::new(),
        };
        let command = Command::Transaction { updates: keys.map(get).collect() };
        let subject = ErrorContext { verb: "get", is_write: false, ..ErrorContext::of(&command) };
        let outcome = self.submit(command).await;
        match subject.answer(outcome.map(as_read)) {
            Ok(Reply::Records { records, .. }) => {
                Ok(Some(records.into_iter().map(|it| (it.key, it.value)).collect()))
            }
            Ok(_) | Err(Error::NotDone { why: NotDone::Refused(_), .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Applies updates of distinct keys of one key set atomically, if all conditions hold.
    #[doc(hidden)]
    pub async fn commit_updates(
        &self,
        updates: Vec<KeyUpdate>,
    ) -> std::result::Result<Commit, CommitError> {
        if updates.len() > TRANSACTION_KEYS_MAX {
            return Err(self.transaction_too_large().into());
        }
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
                Err(self.transaction_too_large().into())
            }
            Err(error) => Err(error.into()),
        }
    }
}
