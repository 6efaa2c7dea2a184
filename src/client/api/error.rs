//! The errors of operations: an operation either failed with no effect, or has an unknown outcome.

use std::fmt;

use tandem_protocol::keyspace;
use tandem_protocol::message::{Refusal, Rejection};
use tandem_protocol::row::ValueKind;
use tandem_protocol::text;
use tandem_protocol::types::Position;
use tandem_protocol::wire::compat::NewerRefusal;
use tandem_session::session::{NotDoneReason, Waiting};

use crate::compat::{Cause, NotDone, Unknown, engine_cause};

/// The error of an operation.
///
/// An operation either failed with no effect and is safe to retry, or has an unknown outcome: the
/// write may have been applied, or may still be applied later. [`Error::had_no_effect`]
/// distinguishes the two, and [`Error::kind`] returns the cause. In every variant, `what` names the
/// operation and its key for display.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Error {
    /// The operation failed with no effect.
    NotDone { what: String, why: NotDone },
    /// The write may have been applied, or may still be applied later.
    Unknown { what: String, why: Unknown },
    /// The primary evaluated the operation at `position`, and the stored data does not allow it.
    /// The operation had no effect.
    Rejected { what: String, position: Position, why: Rejection },
    /// The client was closed. The outcome is unknown if `sent` is true; otherwise the operation had
    /// no effect.
    Closed { what: String, sent: bool },
}

/// The cause of an [`Error`]. Later versions add kinds, so a `match` needs a wildcard arm.
///
/// The kind does not say whether a write was applied: for example, a retry can be refused after an
/// earlier attempt got no response. Check [`Error::had_no_effect`] before you retry a write.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The operation did not complete within its timeout.
    TimedOut,
    /// The key set is temporarily unavailable.
    Unavailable,
    /// The session has reached its limit of operations in flight.
    TooManyInFlight,
    /// An attempt got no response, and a retry could not determine its outcome.
    ResponseLost,
    /// The `[access]` rules do not allow the operation, or the client's certificate is revoked (see
    /// [`Client::revocation`](crate::Client::revocation)).
    PermissionDenied,
    /// The client has reached its storage quota (`stored` under `[access]`).
    QuotaExceeded,
    /// A server is full, and refuses writes that add data.
    StorageFull,
    /// The key's previous write is not replicated yet (`on_pending` under `[[keys]]`).
    PreviousWriteUnreplicated,
    /// The key is empty.
    EmptyKey,
    /// The key is longer than [`Error::size_limit`].
    KeyTooLarge,
    /// The value or the transaction is larger than [`Error::size_limit`], or the transaction has
    /// too many keys.
    ValueTooLarge,
    /// The key set has too many keys with a TTL.
    TooManyTtls,
    /// The value to increment is not a 64-bit decimal integer.
    NotANumber,
    /// The result of an increment would overflow a 64-bit integer, or the revision of a lock is too
    /// high to have a fencing token.
    Overflow,
    /// The change history no longer reaches back to the requested position.
    HistoryCompacted,
    /// No replica has the data: it is damaged on the disk of every replica, or all replicas of the
    /// key set are lost.
    DataLost,
    /// The request is malformed, or names a key set that does not exist.
    InvalidRequest,
    /// The server's version does not support the operation.
    Unsupported,
    /// The server sent an unexpected type of response.
    UnexpectedResponse,
    /// The client was closed.
    Closed,
    /// The cluster runs version 0.2.0 at format 1. Run `tandem admin finalize-format`.
    FormatNotFinalized,
    /// The key starts with the reserved prefix `\0tandem{`.
    ReservedKey,
    /// The key set has too many leases, locks and lock waiters.
    TooManyLeases,
    /// The key holds another type of value than the operation needs: for example, `get` of a list.
    WrongType,
}

impl ErrorKind {
    fn of(cause: Cause) -> ErrorKind {
        let refusal = match cause {
            Cause::Released(refusal) => refusal,
            Cause::Newer(NewerRefusal::TooManySteps) => return ErrorKind::ValueTooLarge,
            Cause::Newer(NewerRefusal::TooManyLeases) => return ErrorKind::TooManyLeases,
            Cause::Newer(NewerRefusal::WrongKind { .. }) => return ErrorKind::WrongType,
            Cause::Newer(NewerRefusal::ReservedKey) => return ErrorKind::ReservedKey,
            Cause::Newer(NewerRefusal::FormatNotFinalized) => return ErrorKind::FormatNotFinalized,
        };
        match refusal {
            Refusal::NotPrimary { .. }
            | Refusal::Busy
            | Refusal::BaseNeeded { .. }
            | Refusal::BelowWriteFloor { .. }
            | Refusal::Uninitialized => ErrorKind::Unavailable,
            Refusal::PermissionDenied | Refusal::CertificateRevoked => ErrorKind::PermissionDenied,
            Refusal::QuotaExceeded => ErrorKind::QuotaExceeded,
            Refusal::Full { .. } => ErrorKind::StorageFull,
            Refusal::PreviousWriteUnreplicated => ErrorKind::PreviousWriteUnreplicated,
            Refusal::EmptyKey => ErrorKind::EmptyKey,
            Refusal::KeyTooLarge { .. } => ErrorKind::KeyTooLarge,
            Refusal::ValueTooLarge { .. } => ErrorKind::ValueTooLarge,
            Refusal::TooManyTtls { .. } => ErrorKind::TooManyTtls,
            Refusal::Lost => ErrorKind::DataLost,
            Refusal::Malformed | Refusal::UnknownSet => ErrorKind::InvalidRequest,
            // The released type has none of the remaining refusals but `Unsupported`.
            _ => ErrorKind::Unsupported,
        }
    }
}

/// The result of an operation.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    /// Returns the cause of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        let refused = || self.refusal().map_or(ErrorKind::Unavailable, ErrorKind::of);
        match self {
            Error::NotDone { why, .. } => match why {
                NotDone::Refused(_) => refused(),
                NotDone::Deadline { .. } => ErrorKind::TimedOut,
                NotDone::TooMany { .. } => ErrorKind::TooManyInFlight,
                NotDone::Misfit => ErrorKind::UnexpectedResponse,
            },
            Error::Unknown { why, .. } => match why {
                Unknown::Refused(_) => refused(),
                Unknown::Deadline { .. } => ErrorKind::TimedOut,
                Unknown::Forgotten | Unknown::Earlier(_) => ErrorKind::ResponseLost,
                Unknown::Misfit => ErrorKind::UnexpectedResponse,
            },
            Error::Rejected { why, .. } => match why {
                Rejection::NotANumber => ErrorKind::NotANumber,
                Rejection::Overflow => ErrorKind::Overflow,
                Rejection::ChangesForgotten => ErrorKind::HistoryCompacted,
            },
            Error::Closed { .. } => ErrorKind::Closed,
        }
    }

    /// Returns the exceeded limit in bytes, for [`ErrorKind::KeyTooLarge`] and
    /// [`ErrorKind::ValueTooLarge`].
    #[must_use]
    pub fn size_limit(&self) -> Option<u32> {
        match self.refusal()? {
            Cause::Released(
                Refusal::KeyTooLarge { bytes_max } | Refusal::ValueTooLarge { bytes_max },
            ) => Some(bytes_max),
            _ => None,
        }
    }

    /// Returns the type that the key holds, for [`ErrorKind::WrongType`].
    #[must_use]
    pub fn found_type(&self) -> Option<crate::ValueKind> {
        match self.refusal()? {
            Cause::Newer(NewerRefusal::WrongKind { kind }) => Some(kind.into()),
            _ => None,
        }
    }

    pub(crate) fn wrong_kind(what: String, kind: ValueKind) -> Error {
        Error::NotDone { what, why: NotDoneReason::Refused(Refusal::WrongKind { kind }).into() }
    }

    /// Returns true if the operation had no effect and cannot take effect later, which makes it
    /// safe to retry. Returns false if the outcome is unknown.
    #[must_use]
    pub fn had_no_effect(&self) -> bool {
        match self {
            Error::NotDone { .. } | Error::Rejected { .. } => true,
            Error::Unknown { .. } => false,
            Error::Closed { sent, .. } => !sent,
        }
    }

    /// The same as [`Error::had_no_effect`].
    #[must_use]
    pub fn is_surely_not_done(&self) -> bool {
        self.had_no_effect()
    }

    /// Returns true if the kind is [`ErrorKind::PermissionDenied`].
    #[must_use]
    pub fn is_forbidden(&self) -> bool {
        self.kind() == ErrorKind::PermissionDenied
    }

    /// Returns true if the kind is [`ErrorKind::QuotaExceeded`].
    #[must_use]
    pub fn is_over_quota(&self) -> bool {
        self.kind() == ErrorKind::QuotaExceeded
    }

    /// Returns true if the kind is [`ErrorKind::PreviousWriteUnreplicated`].
    #[must_use]
    pub fn is_pending(&self) -> bool {
        self.kind() == ErrorKind::PreviousWriteUnreplicated
    }

    /// Whether a request was refused for its size, or for that of the data that it needs.
    pub(crate) fn is_oversized(&self) -> bool {
        self.kind() == ErrorKind::ValueTooLarge && self.had_no_effect()
    }

    /// Returns the server's last refusal, if there was one.
    fn refusal(&self) -> Option<Cause> {
        match self {
            Error::NotDone { why: NotDone::Refused(refusal), .. }
            | Error::NotDone { why: NotDone::Deadline { refusal: Some(refusal), .. }, .. }
            | Error::Unknown { why: Unknown::Refused(refusal), .. } => Some(Cause::of(refusal)),
            _ => None,
        }
    }
}

impl std::error::Error for Error {}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::NotDone { what, why } => {
                write!(f, "{what} failed with no effect: ")?;
                match engine_cause(what) {
                    Some(cause) => f.write_str(cause),
                    None => not_done(f, why),
                }
            }
            Error::Unknown { what, why } => {
                write!(f, "{what} has an unknown outcome: ")?;
                unknown(f, why)?;
                f.write_str("; read the key before you retry")
            }
            Error::Rejected { what, why, .. } => {
                write!(f, "{what} failed with no effect: ")?;
                f.write_str(match why {
                    Rejection::NotANumber => "the stored value is not a 64-bit decimal integer",
                    Rejection::Overflow => "the result would overflow a 64-bit integer",
                    Rejection::ChangesForgotten => {
                        "the change history no longer reaches back to the requested position; \
                         read the whole key set again"
                    }
                })
            }
            Error::Closed { what, sent: true } => {
                write!(f, "{what} has an unknown outcome: the client was closed")
            }
            Error::Closed { what, sent: false } => {
                write!(f, "{what} failed with no effect: the client was closed")
            }
        }
    }
}

const UNEXPECTED_RESPONSE: &str = "the server sent an unexpected type of response";

fn not_done(f: &mut fmt::Formatter<'_>, why: &NotDone) -> fmt::Result {
    match why {
        NotDone::Refused(refusal) => refused(f, refusal),
        NotDone::Deadline { waiting, refusal } => {
            f.write_str(timed_out(*waiting))?;
            if let Some(refusal) = refusal {
                f.write_str("; last error: ")?;
                refused(f, refusal)?;
            }
            Ok(())
        }
        NotDone::TooMany { outstanding_max } => write!(
            f,
            "the session is at its limit of {outstanding_max} operations in flight; wait for some \
             to complete, or raise `outstanding_max`"
        ),
        NotDone::Misfit => f.write_str(UNEXPECTED_RESPONSE),
    }
}

fn unknown(f: &mut fmt::Formatter<'_>, why: &Unknown) -> fmt::Result {
    match why {
        Unknown::Deadline { waiting } => {
            write!(f, "the request was sent, but {}", timed_out(*waiting))
        }
        Unknown::Forgotten => f.write_str(
            "the request got no response, and the servers no longer have the record needed to \
             deduplicate a retry",
        ),
        Unknown::Refused(refusal) => {
            f.write_str("the request got no response, and a retry was refused: ")?;
            refused(f, refusal)
        }
        Unknown::Earlier(_) => f.write_str(
            "a retry had no effect, but an earlier attempt got no response and may still be \
             applied",
        ),
        Unknown::Misfit => f.write_str(UNEXPECTED_RESPONSE),
    }
}

fn timed_out(waiting: Waiting) -> &'static str {
    match waiting {
        Waiting::Primary => "timed out looking for the key set's primary (check `tandem status`)",
        Waiting::Link => "timed out connecting to the key set's primary",
        Waiting::Answer => {
            "timed out waiting for a response from the key set's primary (it may be overloaded or \
             unreachable, or a large transaction may have locked the keys)"
        }
        Waiting::Turn => "timed out retrying after a temporary error",
    }
}

fn refused(f: &mut fmt::Formatter<'_>, refusal: &crate::Refusal) -> fmt::Result {
    let refusal = match Cause::of(refusal) {
        Cause::Released(refusal) => refusal,
        Cause::Newer(newer) => return fmt::Display::fmt(&newer, f),
    };
    match refusal {
        Refusal::PermissionDenied | Refusal::CertificateRevoked => f.write_str(
            "permission denied; an administrator can grant this client access under [access] in \
             cluster.toml, unless the client is revoked, its password is retired, or the \
             namespace is deleted or offline for a reshard",
        ),
        Refusal::QuotaExceeded => write!(
            f,
            "{QUOTA_EXCEEDED}; delete keys, or ask an administrator to raise the size of the \
             namespace, or this client's `stored` quota under [access] in cluster.toml",
        ),
        Refusal::PreviousWriteUnreplicated => f.write_str(
            "the previous write to the key is not replicated yet (see `on_pending` in \
             cluster.toml); retry the write",
        ),
        Refusal::NotPrimary { .. } => f.write_str("the server is not the key set's primary"),
        Refusal::Busy => f.write_str("the server is busy"),
        Refusal::BaseNeeded { .. } => {
            f.write_str("the session is older than the key set's deduplication records")
        }
        Refusal::KeyTooLarge { bytes_max } => {
            write!(f, "the key is too large (the limit is {bytes_max} bytes)")
        }
        Refusal::ValueTooLarge { bytes_max } => {
            write!(f, "the value is too large (the limit is {bytes_max} bytes)")
        }
        Refusal::EmptyKey => f.write_str("the key is empty; keys must be at least 1 byte long"),
        Refusal::TooManyTtls { bytes_max } => write!(
            f,
            "the key set has too many keys with a TTL (their index is limited to {bytes_max} \
             bytes); delete some of them, or use a cluster with more key sets"
        ),
        Refusal::BelowWriteFloor { copies, floor } => write!(
            f,
            "not enough replicas: the key set has {copies}, and writes require {floor} \
             (`min_write_copies`)"
        ),
        // This also stands for `Refusal::Damaged`.
        Refusal::Lost => f.write_str(
            "the data is damaged on the disk of every replica, or all replicas of the key set are \
             lost; `tandem status` shows which, and how an administrator can recover",
        ),
        Refusal::Uninitialized => f.write_str(
            "the cluster is not initialized yet; it is waiting for its servers to register",
        ),
        Refusal::UnknownSet => f.write_str("the key set does not exist"),
        Refusal::Malformed => f.write_str("the server rejected the request as malformed"),
        Refusal::Full { server } => write!(
            f,
            "server {} is full and refuses writes that add data, or has no space for a transaction \
             of this size; delete keys or increase its capacity (`tandem status` shows each \
             server's usage)",
            server.0
        ),
        _ => f.write_str(
            "the cluster does not support this operation; run `tandem admin finalize-format`, \
             and upgrade the servers",
        ),
    }
}

/// A part of the message of `ErrorKind::QuotaExceeded`, which the sidecar rewords in a namespace.
#[doc(hidden)]
pub const QUOTA_EXCEEDED: &str = "storage quota exceeded";

/// Describes an operation and its key for an error message. Long keys are truncated.
pub(crate) fn describe(verb: &str, key: &[u8]) -> String {
    const SHOWN_BYTES_MAX: usize = 64;
    let key = keyspace::shown_name(key);
    if key.len() <= SHOWN_BYTES_MAX {
        return format!("{verb} {}", text::in_quotes(key));
    }
    // Truncate at a UTF-8 character boundary.
    let is_start = |&end: &usize| key[end] & 0xc0 != 0x80;
    let end = (SHOWN_BYTES_MAX - 3..=SHOWN_BYTES_MAX).rev().find(is_start);
    format!("{verb} {}...", text::in_quotes(&key[..end.unwrap_or(SHOWN_BYTES_MAX)]))
}
