//! Sends transactions through the client library.

use anyhow::{Result, bail};
use bytes::Bytes;
use tandem_client::engine::BatchOutcome;
use tandem_client::{Error, Lifetime, Session, Transaction};
use tandem_protocol::message::{Action, Batch, Only, Step, StepResult, Update};

use crate::apps::lists;
use crate::apps::transactions::journal::Outcome;
use crate::apps::transactions::operation::{Operation, list_suffix, text};

/// Runs `operations` as an optimistic transaction.
///
/// # Errors
/// A key has a malformed value.
pub async fn transact(session: &Session, operations: &[Operation]) -> Result<Outcome> {
    let body = async |transaction: &mut Transaction| -> Result<Vec<String>> {
        let mut reads = Vec::new();
        for operation in operations {
            if operation.is_on_real_list() {
                let result = transaction.engine().step(&step(*operation)).await;
                reads.extend(read_of(*operation, result.map_err(Error::from)?)?);
                continue;
            }
            let value = text(&transaction.get(operation.key()).await?.unwrap_or_default());
            if operation.is_read() {
                reads.push(value);
            } else {
                let value = operation.apply(&value)?;
                transaction.put(operation.key(), value, Lifetime::Endless).await?;
            }
        }
        Ok(reads)
    };
    match session.transact(body).await {
        Ok(reads) => Ok(Outcome::Committed(reads)),
        Err(error) => Ok(outcome_of(&error.downcast()?)),
    }
}

/// Runs `operations` as one batch.
///
/// # Errors
/// A step has an unexpected result.
pub async fn execute(session: &Session, operations: &[Operation]) -> Result<Outcome> {
    let steps = operations.iter().copied().map(step).collect();
    let results =
        match session.engine().execute_batch(Batch { conditions: Vec::new(), steps }).await {
            Ok(BatchOutcome::Committed { results, .. }) if results.len() == operations.len() => {
                results
            }
            Ok(other) => bail!("{operations:?} ended with {other:?}"),
            Err(error) => return Ok(outcome_of(&error.into())),
        };
    let mut reads = Vec::new();
    for (operation, result) in operations.iter().zip(results) {
        reads.extend(read_of(*operation, result)?);
    }
    Ok(Outcome::Committed(reads))
}

/// The value that `operation` has read, if it is a read.
fn read_of(operation: Operation, result: StepResult) -> Result<Option<String>> {
    Ok(match (operation.is_read(), &result, lists::text_of_result(&result)) {
        (true, _, Some(list)) => Some(list),
        (true, StepResult::Found(value, _), _) => Some(text(value)),
        (true, StepResult::Absent, _) => Some(String::new()),
        (false, StepResult::Written(_) | StepResult::Collection(..), _) => None,
        _ => bail!("{operation:?} ended with {result:?}"),
    })
}

/// Runs each operation as a transaction of its own, which the checkers must detect.
///
/// # Errors
/// See `execute`.
pub async fn execute_torn(session: &Session, operations: &[Operation]) -> Result<Outcome> {
    let mut reads = Vec::new();
    for operation in operations {
        match execute(session, &[*operation]).await? {
            Outcome::Committed(values) => reads.extend(values),
            Outcome::Aborted | Outcome::Unknown => return Ok(Outcome::Unknown),
        }
    }
    Ok(Outcome::Committed(reads))
}

fn step(operation: Operation) -> Step {
    let key = Bytes::from(operation.key());
    let (action, operand) = match operation {
        Operation::Append { element, .. } if operation.is_on_real_list() => {
            return lists::push_step(operation.key(), element);
        }
        _ if operation.is_on_real_list() => return lists::read_step(operation.key()),
        Operation::ReadList(_) | Operation::ReadAccount(_) => return Step::get(key),
        Operation::Append { element, .. } => (Action::Append, list_suffix(element).into()),
        Operation::Deposit { amount, .. } => (Action::Increment(amount), Bytes::new()),
    };
    Step::update(key, Update { only: Only::Always, action }, operand)
}

fn outcome_of(error: &Error) -> Outcome {
    if error.is_surely_not_done() { Outcome::Aborted } else { Outcome::Unknown }
}
