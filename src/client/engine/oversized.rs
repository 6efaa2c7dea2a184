//! Runs a request that a primary has refused for its size as a transaction, which reads page by
//! page and stages its writes (rules 61 and 63).
//!
//! The caller gets the reply that the primary would have given.

use futures_util::future::BoxFuture;
use tandem_protocol::message::{
    AckLevel, Action, Batch, BatchRole, Command, Condition, KeyMetadata, Only, Outcome, Refusal,
    Reply, Requirement, Step, StepAction, StepResult, Update,
};
use tandem_protocol::types::{Position, Revision, Value, Written};
use tandem_session::session::{NotDoneReason, SessionCallOutcome};

use super::batches::BatchOutcome;
use super::staged::StagedOutcome;
use super::transaction::BufferedTransaction;
use crate::Commit;
use crate::api::answers::ErrorContext;
use crate::api::error::Error;
use crate::engine::{Engine, EngineError, Result};

/// What a transaction has made of a batch.
struct Evaluated {
    outcome: BatchOutcome,
    /// The position at which the first key was read, and its revision there.
    first_read: Option<(Position, Option<Revision>)>,
}

/// Makes an error of the fallback name the original command.
fn about(what: String, error: EngineError) -> Error {
    match (error == EngineError::MemoryTimeout, Error::from(error)) {
        (false, Error::NotDone { why, .. }) => Error::NotDone { what, why },
        (false, Error::Unknown { why, .. }) => Error::Unknown { what, why },
        (_, error) => error,
    }
}

impl Engine<'_> {
    /// Whether the command has a value that fits only in pages, so that sending it is futile.
    #[inline]
    pub(super) fn needs_pages(&self, command: &Command) -> bool {
        command.value().is_some_and(|value| self.is_paged(value))
    }

    #[inline]
    fn is_paged(&self, value: &Value) -> bool {
        value.len() > self.inline_bytes_max() && self.value_bytes_max() > self.inline_bytes_max()
    }

    /// Runs any command. A small one is sent before the future is polled.
    pub(crate) fn submit_any_size(
        &self,
        command: Command,
    ) -> impl Future<Output = crate::Result<Reply>> + use<> {
        let outcome = (!self.needs_pages(&command)).then(|| self.submit(command.clone()));
        let session = self.0.clone();
        async move {
            let refusal = match outcome {
                Some(outcome) => match crate::api::answers::result_of(&command, outcome.await) {
                    Err(error) if error.is_oversized() => Some(error),
                    result => return result,
                },
                None => None,
            };
            Box::pin(session.engine().execute_oversized(command, refusal)).await
        }
    }

    /// Runs a command that `needs_pages`, or that has had this refusal.
    pub(super) async fn execute_oversized(
        &self,
        command: Command,
        refusal: Option<Error>,
    ) -> crate::Result<Reply> {
        let subject = ErrorContext::of(&command);
        let refusal = refusal.unwrap_or_else(|| too_large(subject.what(), self.inline_bytes_max()));
        let Some(batch) = batch_of(&command) else { return Err(refusal) };
        let evaluated = self.evaluate(&batch, refusal.into()).await;
        let reply = evaluated
            .map_err(|error| about(subject.what(), error))
            .map(|it| reply_to(&command, it))?;
        reply.map_or_else(
            || subject.unexpected_reply(),
            |reply| subject.answer(Some(outcome_of(reply))),
        )
    }

    /// Like `execute_batch`, for a batch with values of any size. Its position is the revision of
    /// its key only if it has one key.
    pub fn execute_batch_of_any_size(
        &self,
        batch: Batch,
    ) -> impl Future<Output = Result<BatchOutcome>> + use<> {
        let outcome = self.execute_batch(batch.clone());
        let session = self.0.clone();
        async move {
            match outcome.await {
                Err(error) if error.is_oversized() => {
                    Ok(session.engine().evaluate(&batch, error).await?.outcome)
                }
                outcome => outcome,
            }
        }
    }

    fn evaluate<'a>(
        &'a self,
        batch: &'a Batch,
        refusal: EngineError,
    ) -> BoxFuture<'a, Result<Evaluated>> {
        Box::pin(async move {
            let longest = batch.values().map(Value::len).max().unwrap_or(0);
            if longest > self.value_bytes_max() {
                return Err(too_large(
                    ErrorContext::of_batch(batch).what(),
                    self.value_bytes_max(),
                )
                .into());
            }
            if batch.keys().next().is_none() {
                return Err(refusal);
            }
            // A staged transaction returns no results (rule 61), so a batch is staged as it is only
            // if its results are known in advance.
            let outcome = match batch.steps.iter().map(constant_result).collect() {
                Some(results) if !batch.conditions.iter().any(|it| it.value().is_some()) => {
                    match self.execute_staged(unmerged(batch)).await? {
                        StagedOutcome::Committed(position) => {
                            BatchOutcome::Committed { results, position: Some(position) }
                        }
                        StagedOutcome::ConditionFailed(failed) => {
                            let index = batch.conditions.iter().position(|it| *it == failed);
                            BatchOutcome::ConditionFailed { index: index.unwrap_or(0) }
                        }
                    }
                }
                _ if !fits_in_transaction(batch) => return Err(refusal),
                _ => match self.edit_on_primary(batch).await? {
                    Some(outcome) => outcome,
                    None => return self.evaluate_optimistically(batch).await,
                },
            };
            Ok(Evaluated { outcome, first_read: None })
        })
    }

    /// A primary edits a paged string in a batch, although not in a request for one key.
    async fn edit_on_primary(&self, batch: &Batch) -> Result<Option<BatchOutcome>> {
        let [Step { action: StepAction::Update { update, operand }, .. }] = &batch.steps[..] else {
            return Ok(None);
        };
        if update.only != Only::Always || !update.needs_string() || self.is_paged(operand) {
            return Ok(None);
        }
        match self.execute_batch(batch.clone()).await {
            Err(error) if error.is_oversized() => Ok(None),
            outcome => outcome.map(Some),
        }
    }

    async fn evaluate_optimistically(&self, batch: &Batch) -> Result<Evaluated> {
        let mut attempts = self.transaction_attempts();
        loop {
            let mut transaction = attempts.begin().await?;
            // The error of a stale transaction is a conflict, which its commit reports.
            let outcome = match run(&mut transaction, batch).await {
                Err(error) if !transaction.is_stale() => return Err(error),
                outcome => outcome,
            };
            let first_read = batch.keys().next().and_then(|key| transaction.position_of_read(key));
            // A failed condition is committed too, because only the commit validates its read.
            match (attempts.commit(transaction).await, outcome) {
                (Ok(Commit::Done { position }), Ok(BatchOutcome::Committed { results, .. })) => {
                    return Ok(Evaluated {
                        outcome: BatchOutcome::Committed { results, position },
                        first_read,
                    });
                }
                (Ok(Commit::Done { .. }), outcome) => {
                    return Ok(Evaluated { outcome: outcome?, first_read });
                }
                (Ok(Commit::Conflict), _) if attempts.may_retry() => {}
                (Ok(Commit::Conflict), _) => return Err(attempts.timed_out().into()),
                (Err(error), _) => return Err(error),
            }
        }
    }
}

fn too_large(what: String, bytes_max: usize) -> Error {
    let refusal = Refusal::ValueTooLarge { bytes_max: bytes_max as u32 };
    Error::NotDone { what, why: NotDoneReason::Refused(refusal).into() }
}

/// The result of a step that does not depend on its key.
fn constant_result(step: &Step) -> Option<StepResult> {
    match &step.action {
        StepAction::Update { update, .. } if update.is_unconditional_put() => {
            Some(StepResult::Written(Written::Stored))
        }
        StepAction::PutWithLease { .. } => Some(StepResult::Written(Written::Stored)),
        StepAction::Publish { .. } | StepAction::Merged(_) => Some(StepResult::Unchanged),
        _ => None,
    }
}

fn unmerged(batch: &Batch) -> Batch {
    let mut batch = batch.clone();
    batch.steps.retain(|step| !matches!(step.action, StepAction::Merged(_)));
    batch
}

/// Whether a transaction can evaluate the batch. Only a primary knows leases and past deletes.
fn fits_in_transaction(batch: &Batch) -> bool {
    let is_known = |only: &Only| !matches!(only, Only::AbsentSince(_));
    let can_check = |requirement: &Requirement| match requirement {
        Requirement::Key(only) => is_known(only),
        // It always holds. The transaction then needs free space like any other.
        Requirement::Draining => true,
        _ => false,
    };
    batch.conditions.iter().all(|condition| can_check(&condition.requires))
        && batch.steps.iter().all(|step| match &step.action {
            StepAction::Update { update, .. } | StepAction::UpdateString { update, .. } => {
                is_known(&update.only)
            }
            StepAction::Get
            | StepAction::Stat
            | StepAction::Collection(_)
            | StepAction::Publish { .. } => true,
            _ => false,
        })
}

async fn run(transaction: &mut BufferedTransaction, batch: &Batch) -> Result<BatchOutcome> {
    let unread =
        batch.steps.iter().filter(|step| transaction.lacks_key(step)).map(|step| &step.key);
    let keys = Vec::from_iter(batch.conditions.iter().map(|it| &it.key).chain(unread).cloned());
    transaction.read_in_advance(&keys).await?;
    for (index, Condition { key, requires }) in batch.conditions.iter().enumerate() {
        let Requirement::Key(only) = requires else { continue };
        // A check writes nothing, but reads the key, so the commit validates the condition.
        let check = Update { only: only.clone(), action: Action::Check };
        if transaction.step(&Step::update(key.clone(), check, Value::new())).await?
            != StepResult::Unchanged
        {
            return Ok(BatchOutcome::ConditionFailed { index });
        }
    }
    let mut results = Vec::with_capacity(batch.steps.len());
    for step in &batch.steps {
        transaction.start_command();
        let mut result = transaction.step(step).await?;
        match &mut result {
            StepResult::TooLong => transaction.exceed_size_limit(),
            StepResult::Found(_, metadata) | StepResult::Stat(metadata) => {
                *metadata = transaction.with_stored_metadata(&step.key, *metadata);
            }
            _ => {}
        }
        results.push(result);
    }
    Ok(BatchOutcome::Committed { results, position: None })
}

fn batch_of(command: &Command) -> Option<Batch> {
    let step = match command {
        Command::Batch(it) => return (it.role == BatchRole::Standalone).then(|| it.batch.clone()),
        Command::Get { key } | Command::GetWithTtl { key } => Step::get(key.clone()),
        Command::Update(it) => Step::update(it.key.clone(), it.update.clone(), it.operand.clone()),
        Command::Put { key, .. }
        | Command::PutWithTtl { key, .. }
        | Command::Cas { key, .. }
        | Command::CasWithTtl { key, .. } => Step::update(
            key.clone(),
            command.put_or_delete()?,
            command.value().cloned().unwrap_or_default(),
        ),
        _ => return None,
    };
    Some(Batch { conditions: Vec::new(), steps: vec![step] })
}

/// The reply to a command whose `batch_of` was evaluated.
fn reply_to(command: &Command, Evaluated { outcome, first_read }: Evaluated) -> Option<Reply> {
    let (read_at, found) = first_read.unwrap_or_default();
    let (mut results, position) = match outcome {
        BatchOutcome::Committed { results, position } => (results, position.unwrap_or(read_at)),
        BatchOutcome::ConditionFailed { index } => {
            let outcome = Outcome::ConditionFailed { index: index as u32 };
            return Some(Reply::Executed { position: read_at, outcome });
        }
    };
    if let Command::Batch(_) = command {
        return Some(Reply::Executed { position, outcome: Outcome::Results(results) });
    }
    Some(match results.pop()? {
        StepResult::Found(value, KeyMetadata { revision, ttl_ms, lease, .. }) => match command {
            Command::Get { .. } => Reply::Found { position, revision: revision?, value },
            _ => Reply::FoundWithTtl { position, revision: revision?, value, ttl_ms, lease },
        },
        StepResult::Absent => Reply::Absent { position },
        StepResult::Written(written) => {
            Reply::Written { position, written, ack_level: AckLevel::Every }
        }
        StepResult::Unchanged => Reply::Unchanged { position },
        StepResult::Unmet => Reply::Mismatch { position, found },
        StepResult::Rejected(reason) => Reply::Rejected { position, reason },
        StepResult::WrongKind(KeyMetadata { kind, .. }) => {
            Reply::Refused(Refusal::WrongKind { kind })
        }
        _ => return None,
    })
}

fn outcome_of(reply: Reply) -> SessionCallOutcome {
    match reply {
        Reply::Refused(refusal) => SessionCallOutcome::NotDone(NotDoneReason::Refused(refusal)),
        reply => SessionCallOutcome::Done(reply),
    }
}
