//! The released causes of an `Error`, and their conversion from and to the session's types.

use std::fmt;

use tandem_protocol::message;
use tandem_protocol::wire::compat::{ExceededLimit, downgrade_reply, pack_refusal, unpack_refusal};
use tandem_session::session::{NotDoneReason, UnknownOutcomeReason, Waiting};

use super::{Answer, Refusal};
use crate::Error;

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
            NotDoneReason::Refused(refusal) => NotDone::Refused(pack_refusal(refusal)),
            NotDoneReason::Deadline { waiting, refusal } => {
                NotDone::Deadline { waiting, refusal: refusal.map(pack_refusal) }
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
            UnknownOutcomeReason::Refused(refusal) => Unknown::Refused(pack_refusal(refusal)),
            UnknownOutcomeReason::Earlier(reply) => Unknown::Earlier(downgrade_reply(reply)),
            UnknownOutcomeReason::UnexpectedReply => Unknown::Misfit,
        }
    }
}

/// How the description of an oversized transaction starts. It selects the wording of the message.
pub(crate) const OVERSIZED_TRANSACTION: &str = "a transaction of more than";

impl Error {
    pub(crate) fn oversized_transaction(limit: ExceededLimit) -> Error {
        let what = format!("{OVERSIZED_TRANSACTION} {limit}");
        Error::NotDone { what, why: NotDone::Refused(limit.pack()) }
    }

    /// Converts an error of a hidden method for a public one. Programs read the size limit of a
    /// transaction from `ValueTooLarge::bytes_max`, so they must not see a packed value there.
    pub(crate) fn into_released(self) -> Error {
        match (self.transaction_limit(), self) {
            (
                Some(ExceededLimit::Bytes(bytes_max) | ExceededLimit::KeysOrBytes(bytes_max)),
                Error::NotDone { what, .. },
            ) => {
                Error::NotDone { what, why: NotDone::Refused(Refusal::ValueTooLarge { bytes_max }) }
            }
            (_, error) => error,
        }
    }

    /// For an oversized transaction, the limit that it exceeds. Only hidden methods report it.
    #[doc(hidden)]
    #[must_use]
    pub fn transaction_limit(&self) -> Option<ExceededLimit> {
        let Error::NotDone { why: NotDone::Refused(refusal), .. } = self else { return None };
        ExceededLimit::unpack(refusal)
    }
}

impl NotDone {
    /// Returns the refusal that ended the operation, or the last one before its timeout.
    pub(crate) fn refusal(&self) -> Option<message::Refusal> {
        match self {
            NotDone::Refused(refusal) => Some(unpack_refusal(refusal)),
            NotDone::Deadline { refusal, .. } => refusal.as_ref().map(unpack_refusal),
            NotDone::TooMany { .. } | NotDone::Misfit => None,
        }
    }
}

impl Unknown {
    /// Returns the refusal of the last retry.
    pub(crate) fn refusal(&self) -> Option<message::Refusal> {
        let Unknown::Refused(refusal) = self else { return None };
        Some(unpack_refusal(refusal))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a refusal that is newer than the released type keeps its kind, its message and its
    //! limit, and no debug output shows the released variant that carries it.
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
            (Typed::TooManySteps { steps_max: 9 }, ErrorKind::ValueTooLarge, "9 operations"),
            (leases, ErrorKind::TooManyLeases, "limited to 4096"),
            (Typed::PermissionDenied, ErrorKind::PermissionDenied, "permission denied"),
            (Typed::QuotaExceeded, ErrorKind::QuotaExceeded, "quota"),
            (Typed::PreviousWriteUnreplicated, ErrorKind::PreviousWriteUnreplicated, "previous"),
        ]) {
            let why = NotDoneReason::Refused(typed.clone()).into();
            let error = Error::NotDone { what: "put".to_owned(), why };
            assert_eq!((error.kind(), error.size_limit()), (kind, None));
            assert!(error.to_string().contains(phrase), "{error}");
            let unknown = Unknown::from(UnknownOutcomeReason::Refused(typed.clone()));
            let answer = Answer::Refused(pack_refusal(typed.clone()));
            let printed = format!("{error:?} {unknown:?} {answer:?}");
            assert_eq!(printed.matches(&format!("Refused({typed:?})")).count(), 3, "{printed}");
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
    fn the_limit_of_a_transaction_does_not_depend_on_its_description() {
        for (limit, text, bytes) in [
            (ExceededLimit::Bytes(4 << 20), "4194304 bytes", Some(4 << 20)),
            (ExceededLimit::Operations(4_096), "4096 operations", None),
            (ExceededLimit::KeysOrBytes(64), "1024 keys or 64 bytes", Some(64)),
        ] {
            let mut error = Error::oversized_transaction(limit);
            if let Error::NotDone { what, .. } = &mut error {
                what.clear();
            }
            assert_eq!(error.transaction_limit().map(|it| it.to_string()).as_deref(), Some(text));
            assert_eq!((error.kind(), error.size_limit()), (ErrorKind::ValueTooLarge, bytes));
            assert!(!format!("{error:?}").contains("ValueTooLarge"), "{error:?}");
            if let (Some(bytes_max), Error::NotDone { why, .. }) = (bytes, error.into_released()) {
                assert_eq!(why, NotDone::Refused(Refusal::ValueTooLarge { bytes_max }));
            }
        }
        let why = NotDone::Refused(Refusal::ValueTooLarge { bytes_max: 64 << 20 });
        let error = Error::NotDone { what: "a transaction of more than 1".to_owned(), why };
        assert_eq!(error.transaction_limit(), None);
        assert!(format!("{error:?}").contains("ValueTooLarge { bytes_max: 67108864 }"));
    }
}
