//! The released causes of an `Error`, and their conversion from and to the session's types.

use std::fmt;

use tandem_protocol::message;
use tandem_protocol::wire::compat::{NewerRefusal, downgrade_reply, mark_refusal, upgrade_refusal};
use tandem_session::session::{NotDoneReason, UnknownOutcomeReason, Waiting};

use super::{Answer, Refusal};
use crate::Error;
use crate::engine::{EngineError, ExceededLimit};

/// The reason that an operation failed with no effect. See also
/// [`Error::kind`](crate::Error::kind).
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum NotDone {
    /// The server refused the request, and the client does not retry this kind of refusal.
    Refused(Refusal),
    /// The operation timed out. `refusal` is the last temporary error, if there was one.
    Deadline { waiting: Waiting, refusal: Option<Refusal> },
    /// The session has reached its limit of operations in flight.
    TooMany { outstanding_max: usize },
    /// A read received an unexpected type of response, which indicates a server bug.
    Misfit,
}

/// The reason that the outcome of a write is unknown. See also [`Error::kind`](crate::Error::kind).
#[derive(Clone, Eq, PartialEq, Hash)]
pub enum Unknown {
    /// The write timed out, and at least one attempt got no response.
    Deadline { waiting: Waiting },
    /// The servers no longer have the record needed to deduplicate a retry.
    Forgotten,
    /// An attempt got no response, and a retry was refused.
    Refused(Refusal),
    /// A retry wrote nothing and returned this response, but an earlier attempt got no response and
    /// may still be applied.
    Earlier(Answer),
    /// The write received an unexpected type of response, which indicates a server bug.
    Misfit,
}

/// Shows the response of `Earlier` only if `Answer` represents it faithfully.
impl fmt::Debug for Unknown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Unknown::Deadline { waiting } => write!(f, "Deadline {{ waiting: {waiting:?} }}"),
            Unknown::Forgotten => f.write_str("Forgotten"),
            Unknown::Refused(refusal) => f.debug_tuple("Refused").field(refusal).finish(),
            Unknown::Earlier(answer @ (Answer::Mismatch { .. } | Answer::Rejected { .. })) => {
                f.debug_tuple("Earlier").field(answer).finish()
            }
            Unknown::Earlier(_) => f.write_str("Earlier(..)"),
            Unknown::Misfit => f.write_str("Misfit"),
        }
    }
}

#[doc(hidden)]
impl From<NotDoneReason> for NotDone {
    fn from(failure: NotDoneReason) -> NotDone {
        match failure {
            NotDoneReason::Refused(refusal) => NotDone::Refused(mark_refusal(refusal)),
            NotDoneReason::Deadline { waiting, refusal } => {
                NotDone::Deadline { waiting, refusal: refusal.map(mark_refusal) }
            }
            NotDoneReason::TooMany { outstanding_max } => NotDone::TooMany { outstanding_max },
            NotDoneReason::UnexpectedReply => NotDone::Misfit,
        }
    }
}

#[doc(hidden)]
impl From<UnknownOutcomeReason> for Unknown {
    fn from(ambiguity: UnknownOutcomeReason) -> Unknown {
        match ambiguity {
            UnknownOutcomeReason::Deadline { waiting } => Unknown::Deadline { waiting },
            UnknownOutcomeReason::Forgotten => Unknown::Forgotten,
            UnknownOutcomeReason::Refused(refusal) => Unknown::Refused(mark_refusal(refusal)),
            UnknownOutcomeReason::Earlier(reply) => Unknown::Earlier(downgrade_reply(reply)),
            UnknownOutcomeReason::UnexpectedReply => Unknown::Misfit,
        }
    }
}

/// The released `Error` has no variant for these causes, so their description selects the message.
const OVERSIZED_TRANSACTION: &str = "a transaction of more than";
const MEMORY_WAIT: &str = "the wait for memory";

impl From<EngineError> for Error {
    fn from(error: EngineError) -> Error {
        let limit = match error {
            EngineError::Failed(error) => return error,
            EngineError::MemoryTimeout => {
                let why = NotDone::Refused(Refusal::Busy);
                return Error::NotDone { what: MEMORY_WAIT.to_owned(), why };
            }
            EngineError::OutOfMemory { bytes_max } => {
                ExceededLimit::Bytes(u32::try_from(bytes_max).unwrap_or(u32::MAX))
            }
            EngineError::TooLarge(limit) => limit,
        };
        let refusal = match limit {
            ExceededLimit::Bytes(bytes_max) | ExceededLimit::KeysOrBytes(bytes_max) => {
                Refusal::ValueTooLarge { bytes_max }
            }
            ExceededLimit::Operations(_) => NewerRefusal::TooManySteps.marker(),
        };
        let what = format!("{OVERSIZED_TRANSACTION} {limit}");
        Error::NotDone { what, why: NotDone::Refused(refusal) }
    }
}

/// The cause in the message of an error that was an `EngineError`.
pub(crate) fn engine_cause(what: &str) -> Option<&'static str> {
    match what {
        MEMORY_WAIT => Some("other large commands are using the sidecar's memory; retry later"),
        _ if what.starts_with(OVERSIZED_TRANSACTION) => {
            Some("the transaction is too large; split it")
        }
        _ => None,
    }
}

/// A refusal of the server, as the released type has kept it.
pub(crate) enum Cause {
    Released(message::Refusal),
    Newer(NewerRefusal),
}

impl Cause {
    pub(crate) fn of(refusal: &Refusal) -> Cause {
        match NewerRefusal::of(refusal) {
            Some(newer) => Cause::Newer(newer),
            None => Cause::Released(upgrade_refusal(refusal.clone())),
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a refusal that is newer than the released type keeps its kind and its message, and
    //! no debug output shows the released variant that carries it.
    //! Method: every type that can hold a refusal is built from each.

    use tandem_protocol::row::ValueKind;

    use super::*;
    use crate::ErrorKind;
    use message::Refusal as Typed;

    #[test]
    fn newer_refusals_survive_the_released_types() {
        let leases = Typed::TooManyLeases { bytes_max: 4_096 };
        let wrong_types =
            ValueKind::ALL.map(|kind| (Typed::WrongKind { kind }, ErrorKind::WrongType, "holds a"));
        for (typed, kind, phrase) in wrong_types.into_iter().chain([
            (Typed::FormatNotFinalized, ErrorKind::FormatNotFinalized, "finalize-format"),
            (Typed::ReservedKey, ErrorKind::ReservedKey, "are reserved"),
            (Typed::TooManySteps { steps_max: 9 }, ErrorKind::ValueTooLarge, "too many operations"),
            (leases, ErrorKind::TooManyLeases, "too many leases"),
            (Typed::PermissionDenied, ErrorKind::PermissionDenied, "permission denied"),
            (Typed::QuotaExceeded, ErrorKind::QuotaExceeded, "quota"),
            (Typed::PreviousWriteUnreplicated, ErrorKind::PreviousWriteUnreplicated, "previous"),
        ]) {
            let why = NotDoneReason::Refused(typed.clone()).into();
            let error = Error::NotDone { what: "put".to_owned(), why };
            assert_eq!((error.kind(), error.size_limit()), (kind, None));
            assert!(error.to_string().contains(phrase), "{error}");
            let unknown = Unknown::from(UnknownOutcomeReason::Refused(typed.clone()));
            let answer = Answer::Refused(mark_refusal(typed.clone()));
            let printed = format!("{error:?} {unknown:?} {answer:?}");
            let name = format!("Refused({typed:?}");
            let name = name.split(' ').next().expect("it has a name");
            assert_eq!(printed.matches(name).count(), 3, "{printed}");
        }
    }

    #[test]
    fn an_earlier_reply_is_not_shown_as_a_refusal() {
        let outcome = message::Outcome::Lease(None);
        let reply = message::Reply::Executed { position: crate::Position::default(), outcome };
        let unknown = Unknown::from(UnknownOutcomeReason::Earlier(reply));
        assert_eq!(format!("{unknown:?}"), "Earlier(..)");
    }

    #[test]
    fn applications_see_the_size_limit_of_a_transaction() {
        for (limit, text, bytes) in [
            (ExceededLimit::Bytes(4 << 20), "4194304 bytes", Some(4 << 20)),
            (ExceededLimit::Operations(4_096), "4096 operations", None),
            (ExceededLimit::KeysOrBytes(64), "1024 keys or 64 bytes", Some(64)),
        ] {
            let error = Error::from(EngineError::TooLarge(limit));
            assert_eq!((error.kind(), error.size_limit()), (ErrorKind::ValueTooLarge, bytes));
            assert!(error.to_string().contains(text), "{error}");
            if let (Some(bytes_max), Error::NotDone { why, .. }) = (bytes, error) {
                assert_eq!(why, NotDone::Refused(Refusal::ValueTooLarge { bytes_max }));
            }
        }
    }
}
