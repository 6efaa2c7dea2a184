//! The refusals that are newer than the released `Refusal`, for the errors of the client library.
//!
//! The released type cannot gain variants, and programs rely on the kind of such an error. Each
//! therefore has a marker: a permanent refusal with a limit that no cluster has. A marker carries
//! no limit and is never sent.

use std::fmt;

use super::released::Refusal as Old;
use super::{downgrade_refusal, upgrade_refusal};
use crate::message::Refusal;
use crate::row::ValueKind;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum NewerRefusal {
    FormatNotFinalized,
    ReservedKey,
    TooManyLeases,
    TooManySteps,
    WrongKind { kind: ValueKind },
}

impl NewerRefusal {
    #[must_use]
    pub fn marker(self) -> Old {
        match self {
            NewerRefusal::FormatNotFinalized => Old::TooManyExpire { bytes_max: u32::MAX },
            NewerRefusal::ReservedKey => Old::KeyTooLarge { bytes_max: u32::MAX },
            NewerRefusal::TooManyLeases => Old::TooManyExpire { bytes_max: u32::MAX - 1 },
            NewerRefusal::TooManySteps => Old::ValueTooLarge { bytes_max: u32::MAX - 1 },
            NewerRefusal::WrongKind { kind } => {
                Old::TooManyExpire { bytes_max: u32::MAX - 256 + kind as u32 }
            }
        }
    }

    /// The refusal whose marker this is.
    #[must_use]
    pub fn of(marker: &Old) -> Option<NewerRefusal> {
        use NewerRefusal::*;
        let wrong_kinds = ValueKind::ALL.map(|kind| WrongKind { kind });
        let others = [FormatNotFinalized, ReservedKey, TooManyLeases, TooManySteps];
        others.into_iter().chain(wrong_kinds).find(|newer| newer.marker() == *marker)
    }
}

impl fmt::Display for NewerRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            NewerRefusal::FormatNotFinalized => {
                "the cluster is at format 1; use a client of version 0.2.0, or have an \
                 administrator run `tandem admin finalize-format`"
            }
            NewerRefusal::ReservedKey => r"keys that start with \0tandem{ are reserved",
            NewerRefusal::TooManyLeases => "the key set has too many leases and lock waiters",
            NewerRefusal::TooManySteps => "the transaction has too many operations",
            NewerRefusal::WrongKind { kind } => {
                return write!(f, "wrong type: the key holds a {kind}");
            }
        })
    }
}

/// Like `downgrade_refusal`, but a newer refusal becomes its marker.
#[must_use]
pub fn mark_refusal(refusal: Refusal) -> Old {
    let newer = match refusal {
        Refusal::FormatNotFinalized => NewerRefusal::FormatNotFinalized,
        Refusal::ReservedKey => NewerRefusal::ReservedKey,
        Refusal::TooManyLeases { .. } => NewerRefusal::TooManyLeases,
        Refusal::TooManySteps { .. } => NewerRefusal::TooManySteps,
        Refusal::WrongKind { kind } => NewerRefusal::WrongKind { kind },
        refusal => return downgrade_refusal(refusal),
    };
    newer.marker()
}

/// Shows the cause, never the variant that merely carries it.
impl fmt::Debug for Old {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(newer) = NewerRefusal::of(self) {
            return fmt::Debug::fmt(&newer, f);
        }
        match upgrade_refusal(self.clone()) {
            // These two are variants of the released type, under other names.
            Refusal::Uninitialized => f.write_str("Unborn"),
            Refusal::TooManyTtls { bytes_max } => {
                f.debug_struct("TooManyExpire").field("bytes_max", &bytes_max).finish()
            }
            refusal => refusal.fmt(f),
        }
    }
}
