//! Moves the work of large commands to tokio's blocking pool, so that the other connections of the
//! thread do not wait for it.
//!
//! Each threshold is about a millisecond of work, next to which the two thread switches are cheap.

use tandem_protocol::message::StepResult;
use tandem_protocol::time::Span;
use tokio::task::JoinError;

use crate::commands::parsed::ParsedCommand;
use crate::resp::reply::RespReply;

/// How often a long pipeline or transaction yields to the other connections of its thread.
pub const YIELD_INTERVAL: Span = Span::from_millis(5);

/// The arguments of a command, or the elements of a reply.
pub const ELEMENTS_MIN: usize = 8_192;

/// The encoded results of operations on collections, which can take a few bytes per element.
const RESULT_BYTES_MIN: usize = 32 << 10;

/// Runs `work` on another thread.
pub async fn offload<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await.map_err(JoinError::try_into_panic) {
        Ok(output) => output,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down, and drops this task too.
        Err(Err(_)) => std::future::pending().await,
    }
}

/// Like `ParsedCommand::reply`. It leaves `results` empty.
pub async fn build_reply(command: ParsedCommand, results: &mut Vec<StepResult>) -> RespReply {
    let encoded = results.iter().filter(|it| matches!(it, StepResult::Collection(..)));
    if encoded.map(StepResult::bytes).sum::<usize>() < RESULT_BYTES_MIN {
        return command.reply(&mut results.drain(..));
    }
    let results = std::mem::take(results);
    Box::pin(offload(move || command.reply(&mut results.into_iter()))).await
}

/// Whether a reply has at least `ELEMENTS_MIN` elements. It visits no more than that.
#[must_use]
pub fn has_many_elements(reply: &RespReply) -> bool {
    budget_after(ELEMENTS_MIN, reply).is_none()
}

fn budget_after(budget: usize, reply: &RespReply) -> Option<usize> {
    let budget = budget.checked_sub(1).filter(|left| *left > 0)?;
    match reply {
        RespReply::Array(replies) | RespReply::Set(replies) | RespReply::Push(replies) => {
            replies.iter().try_fold(budget, budget_after)
        }
        RespReply::Map(pairs) | RespReply::Pairs(pairs) | RespReply::NestedMap(pairs) => {
            pairs.iter().flat_map(|(key, value)| [key, value]).try_fold(budget, budget_after)
        }
        _ => Some(budget),
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the elements of nested replies count towards the threshold.
    //! Method: a map of arrays, just below and above it.

    use super::*;

    #[test]
    fn nested_elements_are_counted() {
        let nested = |count| {
            let array = RespReply::Array(vec![RespReply::Null; count]);
            RespReply::Map(vec![(RespReply::OK, array); 2])
        };
        assert!(!has_many_elements(&nested(ELEMENTS_MIN / 2 - 3)));
        assert!(has_many_elements(&nested(ELEMENTS_MIN / 2)));
    }
}
