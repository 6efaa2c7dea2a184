//! The released causes of an `Error`, and their conversion from and to the session's types.

use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message;
use tandem_protocol::row::ValueKind;
use tandem_protocol::wire::compat::{self, downgrade_reply};
use tandem_session::session::{NotDoneReason, UnknownOutcomeReason, Waiting};

use super::{Answer, Refusal};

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
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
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

// The released `Refusal` cannot gain variants. Inside an `Error`, a newer refusal is a permanent
// refusal with a limit that no cluster has. These values are never sent.
const FORMAT_NOT_FINALIZED: Refusal = Refusal::TooManyExpire { bytes_max: u32::MAX };
const TOO_MANY_LEASES: Refusal = Refusal::TooManyExpire { bytes_max: u32::MAX - 1 };
const RESERVED_KEY: Refusal = Refusal::KeyTooLarge { bytes_max: u32::MAX };
const TOO_MANY_STEPS: Refusal = Refusal::ValueTooLarge { bytes_max: u32::MAX };

fn wrong_kind(kind: ValueKind) -> Refusal {
    Refusal::TooManyExpire { bytes_max: u32::MAX - 256 + kind as u32 }
}

fn downgrade_refusal(refusal: message::Refusal) -> Refusal {
    match refusal {
        message::Refusal::FormatNotFinalized => FORMAT_NOT_FINALIZED,
        message::Refusal::TooManyLeases { .. } => TOO_MANY_LEASES,
        message::Refusal::ReservedKey => RESERVED_KEY,
        message::Refusal::TooManySteps { .. } => TOO_MANY_STEPS,
        message::Refusal::WrongKind { kind } => wrong_kind(kind),
        refusal => compat::downgrade_refusal(refusal),
    }
}

/// The inverse of `downgrade_refusal`. The limits of one key set are constants.
fn upgrade_refusal(refusal: Refusal) -> message::Refusal {
    match refusal {
        FORMAT_NOT_FINALIZED => message::Refusal::FormatNotFinalized,
        TOO_MANY_LEASES => {
            message::Refusal::TooManyLeases { bytes_max: ServerLimits::default().leases_bytes_max }
        }
        RESERVED_KEY => message::Refusal::ReservedKey,
        TOO_MANY_STEPS => {
            message::Refusal::TooManySteps { steps_max: message::BATCH_STEPS_MAX as u32 }
        }
        refusal => match ValueKind::ALL.into_iter().find(|&it| wrong_kind(it) == refusal) {
            Some(kind) => message::Refusal::WrongKind { kind },
            None => compat::upgrade_refusal(refusal),
        },
    }
}

#[doc(hidden)]
impl From<NotDoneReason> for NotDone {
    fn from(failure: NotDoneReason) -> NotDone {
        match failure {
            NotDoneReason::Refused(refusal) => NotDone::Refused(downgrade_refusal(refusal)),
            NotDoneReason::Deadline { waiting, refusal } => {
                NotDone::Deadline { waiting, refusal: refusal.map(downgrade_refusal) }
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
            UnknownOutcomeReason::Refused(refusal) => Unknown::Refused(downgrade_refusal(refusal)),
            UnknownOutcomeReason::Earlier(reply) => Unknown::Earlier(downgrade_reply(reply)),
            UnknownOutcomeReason::UnexpectedReply => Unknown::Misfit,
        }
    }
}

impl NotDone {
    /// Returns the refusal that ended the operation, or the last one before its timeout.
    pub(crate) fn refusal(&self) -> Option<message::Refusal> {
        match self {
            NotDone::Refused(refusal) => Some(upgrade_refusal(refusal.clone())),
            NotDone::Deadline { refusal, .. } => refusal.clone().map(upgrade_refusal),
            NotDone::TooMany { .. } | NotDone::Misfit => None,
        }
    }
}

impl Unknown {
    /// Returns the refusal of the last retry.
    pub(crate) fn refusal(&self) -> Option<message::Refusal> {
        let Unknown::Refused(refusal) = self else { return None };
        Some(upgrade_refusal(refusal.clone()))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: each refusal that is newer than the released type keeps its kind and its message.
    //! Method: an `Error` is built from each.

    use super::*;
    use crate::{Error, ErrorKind};

    #[test]
    fn newer_refusals_survive_the_released_error() {
        use message::Refusal::{FormatNotFinalized, ReservedKey, TooManyLeases, TooManySteps};
        for (refusal, kind, phrase) in [
            (FormatNotFinalized, ErrorKind::FormatNotFinalized, "finalize-format"),
            (ReservedKey, ErrorKind::ReservedKey, "are reserved"),
            (TooManySteps { steps_max: 1 }, ErrorKind::ValueTooLarge, "operations"),
            (message::Refusal::WrongKind { kind: ValueKind::List }, ErrorKind::WrongType, "a list"),
            (TooManyLeases { bytes_max: 1 }, ErrorKind::TooManyLeases, "too many leases"),
        ] {
            let why = NotDoneReason::Refused(refusal).into();
            let error = Error::NotDone { what: "put".to_owned(), why };
            assert_eq!((error.kind(), error.size_limit()), (kind, None));
            assert!(error.to_string().contains(phrase), "{error}");
        }
    }
}
