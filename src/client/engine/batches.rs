//! Runs a batch or a script as one transaction, with a coordinator in the event loop.

use std::future::Future;

use tandem_os::clock;
use tandem_protocol::message::{Batch, Condition, Refusal, ScriptCall, ScriptResult, StepResult};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::Position;
use tandem_session::coordinator::{TransactionLimits, TransactionOutcome};
use tandem_session::session::{NotDoneReason, UnknownOutcomeReason, Waiting};
use tokio::sync::oneshot;

use super::removals::{REMOVAL_TIMEOUT, Recipient, takes_data, until_all_left};
use super::staged::{self, StagedOutcome};
use crate::api::answers::{ErrorContext, Item};
use crate::api::error::Error;
use crate::api::handle::Session;
use crate::engine::{Engine, EngineError, ExceededLimit, Result};
use crate::runtime::mailbox::EventLoopMessage;

/// The result of `Engine::execute_batch`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum BatchOutcome {
    /// The results are in the order of the steps.
    Committed { results: Vec<StepResult>, position: Option<Position> },
    /// The condition with this index does not hold, and nothing was written.
    ConditionFailed { index: usize },
}

impl Engine<'_> {
    /// Like `execute_batch` without results. The batch may have any size. `is_large`
    /// remembers that it had to be staged, so that a retry is staged at once.
    pub(crate) async fn execute_writes(
        &self,
        batch: &Batch,
        is_large: &mut bool,
    ) -> Result<BatchOutcome> {
        let can_stage = batch.keys().next().is_some();
        if !(can_stage && (*is_large || staged::is_large(batch))) {
            match self.execute_batch(batch.clone()).await {
                // Only a primary knows the size of the changes. Its refusal had no effect.
                Err(error) if error.is_oversized() && can_stage => {}
                outcome => return outcome,
            }
        }
        *is_large = true;
        Ok(match self.execute_staged(batch.clone()).await? {
            StagedOutcome::Committed(position) => {
                BatchOutcome::Committed { results: Vec::new(), position: Some(position) }
            }
            StagedOutcome::ConditionFailed(failed) => {
                // A segment has its own copy of a reservation, which is the first condition.
                let index = batch.conditions.iter().position(|condition| *condition == failed);
                BatchOutcome::ConditionFailed { index: index.unwrap_or(0) }
            }
        })
    }

    /// Runs a batch on any keys as one transaction. It is submitted immediately if the client has a
    /// view. Dropping the future aborts it, unless it is already committing.
    pub fn execute_batch(
        &self,
        batch: Batch,
    ) -> impl Future<Output = Result<BatchOutcome>> + use<> {
        self.execute_batch_within(batch, TransactionLimits::default())
    }

    /// Like `execute_batch`, with limits.
    pub fn execute_batch_within(
        &self,
        batch: Batch,
        limits: TransactionLimits,
    ) -> impl Future<Output = Result<BatchOutcome>> + use<> {
        self.coordinate(batch, None, limits, batch_result)
    }

    /// Has the primary of the conditions' key set run a script (rule 68).
    pub async fn execute_script(
        &self,
        conditions: Vec<Condition>,
        script: ScriptCall,
    ) -> Result<ScriptResult> {
        let batch = Batch { conditions, steps: Vec::new() };
        self.coordinate(batch, Some(Box::new(script)), TransactionLimits::default(), script_result)
            .await
    }

    /// Runs a coordinator in the event loop, and converts its outcome with `result`.
    fn coordinate<T>(
        &self,
        batch: Batch,
        script: Option<Box<ScriptCall>>,
        mut limits: TransactionLimits,
        result: fn(&ErrorContext, Option<TransactionOutcome>) -> Result<T>,
    ) -> impl Future<Output = Result<T>> + use<T> {
        let mut subject = ErrorContext::of_batch(&batch);
        let script_writes = script.as_ref().is_some_and(|script| !script.is_read_only);
        if script.is_some() {
            subject.verb = "script on";
            subject.is_write = script_writes;
        }
        let mut timeout = Span::from(self.timeout());
        let is_awaited = self.recipients().iter().any(Recipient::is_waiting);
        let is_removal = is_awaited && (script_writes || takes_data(&batch));
        let commit_timeout = if is_removal { Some(REMOVAL_TIMEOUT) } else { self.commit_timeout };
        if let Some(commit_timeout) =
            commit_timeout.filter(|_| script_writes || !batch.is_read_only())
        {
            // The longer timeout counts only while a server may have applied the commit. Until
            // then, the session's timeout ends the transaction.
            limits.patience.get_or_insert(timeout);
            timeout = commit_timeout;
        }
        let by = clock::now() + timeout;
        let submission = match self.mailbox().partitioner.get() {
            Some(_) => Submission::Sent(SubmittedTransaction::new(
                self.0.clone(),
                batch,
                script,
                limits,
                by,
            )),
            None => Submission::AwaitsView { session: self.0.clone(), batch, script },
        };
        async move {
            let mut submitted = match submission {
                Submission::Sent(submitted) => submitted,
                Submission::AwaitsView { session, batch, script } => {
                    session.view(&subject.what()).await?;
                    SubmittedTransaction::new(session, batch, script, limits, by)
                }
            };
            // A further retry of a removal could take data for a client that has left (rule 49).
            let outcome = tokio::select! {
                biased;
                outcome = &mut submitted.outcome => outcome.ok(),
                () = until_all_left(submitted.session.engine().recipients()), if is_removal => {
                    let reason = UnknownOutcomeReason::Deadline { waiting: Waiting::Answer };
                    Some(TransactionOutcome::Unknown(reason))
                }
            };
            result(&subject, outcome)
        }
    }

    /// Runs a batch that has no conditions, and returns one result for each step.
    pub(crate) async fn read_batch(&self, batch: Batch) -> Result<Vec<StepResult>> {
        let subject = ErrorContext::of_batch(&batch);
        let steps = batch.steps.len();
        match self.execute_batch(batch).await? {
            BatchOutcome::Committed { results, .. } if results.len() == steps => Ok(results),
            _ => subject.unexpected_reply(),
        }
    }
}

/// A coordinator needs the key sets, so a client without a view cannot submit at once.
enum Submission {
    Sent(SubmittedTransaction),
    AwaitsView { session: Session, batch: Batch, script: Option<Box<ScriptCall>> },
}

/// A transaction in the event loop, which is cancelled if this is dropped before its outcome.
struct SubmittedTransaction {
    session: Session,
    outcome: oneshot::Receiver<TransactionOutcome>,
}

impl SubmittedTransaction {
    fn new(
        session: Session,
        batch: Batch,
        script: Option<Box<ScriptCall>>,
        limits: TransactionLimits,
        by: Time,
    ) -> SubmittedTransaction {
        let (reply, outcome) = oneshot::channel();
        let slot = session.slot();
        session.mailbox().post(EventLoopMessage::Transact {
            slot,
            batch,
            script,
            limits,
            by,
            reply,
        });
        SubmittedTransaction { session, outcome }
    }
}

impl Drop for SubmittedTransaction {
    fn drop(&mut self) {
        if !self.outcome.is_terminated() {
            self.outcome.close();
            let slot = self.session.slot();
            self.session.mailbox().post(EventLoopMessage::TransactionDropped { slot });
        }
    }
}

/// Converts the result of a `StepAction::Get` that follows no write.
pub(crate) fn found_item(subject: &ErrorContext, result: StepResult) -> Result<Option<Item>> {
    match result {
        StepResult::Absent => Ok(None),
        StepResult::Found(value, metadata) if let Some(revision) = metadata.revision => {
            Ok(Some(Item { value, revision }))
        }
        StepResult::WrongKind(metadata) => {
            Err(Error::wrong_kind(subject.what(), metadata.kind).into())
        }
        _ => subject.unexpected_reply(),
    }
}

fn script_result(
    subject: &ErrorContext,
    outcome: Option<TransactionOutcome>,
) -> Result<ScriptResult> {
    match outcome {
        Some(TransactionOutcome::Script(result)) => Ok(result),
        outcome => batch_result(subject, outcome).and_then(|_| subject.unexpected_reply()),
    }
}

/// An outcome of `None` means that the client was closed.
pub(super) fn batch_result(
    subject: &ErrorContext,
    outcome: Option<TransactionOutcome>,
) -> Result<BatchOutcome> {
    match outcome {
        Some(TransactionOutcome::Committed { results, position }) => {
            Ok(BatchOutcome::Committed { results, position })
        }
        Some(TransactionOutcome::ConditionFailed { index }) => {
            Ok(BatchOutcome::ConditionFailed { index })
        }
        Some(TransactionOutcome::Script(_)) => subject.unexpected_reply(),
        Some(TransactionOutcome::NotDone(why)) => Err(match why {
            NotDoneReason::Refused(Refusal::TransactionTooLarge { bytes_max }) => {
                EngineError::TooLarge(ExceededLimit::Bytes(bytes_max))
            }
            NotDoneReason::Refused(Refusal::TooManySteps { steps_max }) => {
                EngineError::TooLarge(ExceededLimit::Operations(steps_max))
            }
            _ => Error::NotDone { what: subject.what(), why: why.into() }.into(),
        }),
        Some(TransactionOutcome::Unknown(why)) => {
            Err(Error::Unknown { what: subject.what(), why: why.into() }.into())
        }
        None => Err(Error::Closed { what: subject.what(), sent: subject.is_write }.into()),
    }
}
