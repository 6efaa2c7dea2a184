//! The keys of the applications that hold real lists, and how the checkers read them.
//!
//! The checkers compare text, in which a list has a comma after each element.

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use tandem_client::Session;
use tandem_client::engine::BatchOutcome;
use tandem_protocol::collections::list::{ListEnd, ListOperation, ListReply};
use tandem_protocol::collections::{Operation, OperationReply};
use tandem_protocol::message::{Batch, Step, StepResult};

use super::PREFIX;

/// Follows `PREFIX` in the key of a real list.
pub const DIRECTORY: &str = "collection/";

pub fn is_list(key: &str) -> bool {
    key.strip_prefix(PREFIX).is_some_and(|it| it.starts_with(DIRECTORY))
}

pub fn push_step(key: String, element: u64) -> Step {
    let elements = vec![Bytes::from(element.to_string())];
    let push = ListOperation::Push { end: ListEnd::Right, elements, only_if_exists: false };
    Step::collection(key.into(), &Operation::List(push))
}

pub fn read_step(key: String) -> Step {
    Step::collection(key.into(), &Operation::List(ListOperation::Range { start: 0, stop: -1 }))
}

/// The list that a `read_step` has returned.
pub fn text_of_result(result: &StepResult) -> Option<String> {
    let StepResult::Collection(reply, _) = result else { return None };
    let OperationReply::List(ListReply::Elements(elements)) = reply.decode()? else { return None };
    Some(elements.iter().map(|it| format!("{},", String::from_utf8_lossy(it))).collect())
}

/// Reads a whole list. A missing key is empty.
///
/// # Errors
/// The read fails, or the key is not a list.
pub async fn read(session: &Session, key: &str) -> Result<String> {
    let batch = Batch { conditions: Vec::new(), steps: vec![read_step(key.to_owned())] };
    let BatchOutcome::Committed { results, .. } = session.engine().execute_batch(batch).await?
    else {
        bail!("the read of '{key}' has a failed condition");
    };
    results.first().and_then(text_of_result).with_context(|| format!("'{key}' is {results:?}"))
}
