//! Converts the cluster's errors to Redis error replies.

use tandem_client::engine::EngineError;
use tandem_client::{Error, ErrorKind};
use tandem_protocol::message::Rejection;

use crate::resp::failure::Failure;
use crate::resp::reply::RespReply;

/// Converts a client error to a Redis error reply.
#[must_use]
pub fn error_reply(error: &(impl Clone + Into<EngineError>)) -> RespReply {
    match error.clone().into() {
        EngineError::TooLarge(limit) => oversized(&limit.to_string()),
        EngineError::OutOfMemory { bytes_max } => out_of_memory(bytes_max),
        error => failure_reply(&error.into()),
    }
}

fn failure_reply(error: &Error) -> RespReply {
    let failure = match error.kind() {
        _ if !error.had_no_effect() => Failure::Unknown(error.to_string()),
        ErrorKind::PermissionDenied => Failure::Denied(error.to_string()),
        ErrorKind::WrongType => return wrong_type(),
        _ if let Error::Rejected { why, .. } = error => return rejected(*why),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => Failure::OutOfSpace(error.to_string()),
        ErrorKind::DataLost => Failure::DataLost(error.to_string()),
        ErrorKind::ValueTooLarge if let Some(bytes_max) = error.size_limit() => {
            return value_too_large(bytes_max);
        }
        ErrorKind::KeyTooLarge => Failure::Other(format!("ERR {error}; see key_bytes_max")),
        ErrorKind::EmptyKey
        | ErrorKind::ValueTooLarge
        | ErrorKind::ReservedKey
        | ErrorKind::TooManyTtls
        | ErrorKind::InvalidRequest
        | ErrorKind::FormatNotFinalized
        | ErrorKind::Unsupported => Failure::Other(format!("ERR {error}")),
        _ => Failure::NoEffect(error.to_string()),
    };
    RespReply::Error(failure)
}

#[must_use]
pub fn value_too_large(bytes_max: impl std::fmt::Display) -> RespReply {
    let message = "ERR string exceeds maximum allowed size";
    RespReply::error(format!("{message}: the limit is {bytes_max} bytes (value_bytes_max)"))
}

/// The error of a transaction that exceeds `limit`. A retry cannot succeed.
#[must_use]
pub fn oversized(limit: &str) -> RespReply {
    let message = "ERR the transaction was not applied: it exceeds the limit of";
    RespReply::error(format!("{message} {limit}; split it"))
}

/// The error of a command that needs more than `bytes_max` of memory. A retry cannot succeed.
#[must_use]
pub fn out_of_memory(bytes_max: usize) -> RespReply {
    RespReply::error(format!(
        "ERR the transaction was not applied: it needs over {bytes_max} bytes of memory \
         (--resp-transaction-size); use fewer elements in one command"
    ))
}

/// The error of an increment that the stored value does not permit.
#[must_use]
pub fn rejected(reason: Rejection) -> RespReply {
    match reason {
        Rejection::Overflow => RespReply::error("ERR increment or decrement would overflow"),
        Rejection::NotANumber | Rejection::ChangesForgotten => not_an_integer(),
    }
}

#[must_use]
pub fn contended() -> RespReply {
    RespReply::no_effect("not applied: timed out while other clients were changing these keys")
}

/// The reply to a command that was pipelined after one that was unavailable (rule 44).
#[must_use]
pub fn cancelled() -> RespReply {
    RespReply::no_effect("not executed, because an earlier command of the pipeline failed")
}

/// Whether an error of the cluster is a timeout or an unknown outcome.
#[must_use]
pub fn is_unavailable(error: &RespReply) -> bool {
    matches!(error, RespReply::Error(failure) if failure.is_unavailable())
}

#[must_use]
pub fn wrong_type() -> RespReply {
    RespReply::error("WRONGTYPE Operation against a key holding the wrong kind of value")
}

#[must_use]
pub fn corrupt() -> RespReply {
    RespReply::error("ERR the stored collection is corrupt")
}

#[must_use]
pub fn unexpected_result() -> RespReply {
    RespReply::error("ERR the server's response does not match the request")
}

#[must_use]
pub fn not_an_integer() -> RespReply {
    RespReply::error("ERR value is not an integer or out of range")
}

/// The error of a command that has changed `changed` keys although it failed for others.
#[must_use]
pub fn combine(mut errors: Vec<RespReply>, changed: usize) -> RespReply {
    let is_unknown = |error: &RespReply| matches!(error, RespReply::Error(Failure::Unknown(_)));
    match errors.swap_remove(errors.iter().position(is_unknown).unwrap_or(0)) {
        RespReply::Error(cause) if changed > 0 => RespReply::Error(Failure::Unknown(format!(
            "the command was partly applied: at least {changed} keys changed; error for the \
             remaining keys: {cause}"
        ))),
        error => error,
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a partial write is never reported as not applied.
    //! Method: errors by hand.

    use super::*;

    #[test]
    fn a_partial_write_is_uncertain() {
        let timeout = RespReply::no_effect("a");
        let unknown = RespReply::Error(Failure::Unknown("b".to_owned()));
        assert_eq!(combine(vec![timeout.clone()], 0), timeout);
        assert_eq!(combine(vec![timeout.clone(), unknown.clone()], 0), unknown);
        assert!(matches!(combine(vec![timeout], 1), RespReply::Error(Failure::Unknown(_))));
    }
}
