//! The released causes of an `Error`, and their conversion from and to the session's types.

use tandem_protocol::message;
use tandem_protocol::session::{NotDoneReason, UnknownOutcomeReason, Waiting};
use tandem_protocol::wire::compat::{downgrade_refusal, downgrade_reply, upgrade_refusal};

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
