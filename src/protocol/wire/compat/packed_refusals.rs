//! Carries newer refusals inside the released `Refusal`, for the errors of the client library.
//!
//! The released type cannot gain variants. A newer refusal is therefore packed into a permanent
//! refusal with a limit that no cluster has. Such values are never sent, and `Debug` unpacks them.

use std::fmt;

use super::released::Refusal as Old;
use super::{downgrade_refusal, upgrade_refusal};
use crate::message::{Refusal, TRANSACTION_KEYS_MAX};
use crate::row::ValueKind;

const FORMAT_NOT_FINALIZED: Old = Old::TooManyExpire { bytes_max: u32::MAX };
const RESERVED_KEY: Old = Old::KeyTooLarge { bytes_max: u32::MAX };

// In `TooManyExpire`, each range starts here, and the offset is a limit or a type.
const LEASES: u32 = 0x8000_0000;
const WRONG_KIND: u32 = u32::MAX - 256;

// The same for `ValueTooLarge`.
const KEYS_OR_BYTES: u32 = 0x4000_0000;
const OPERATIONS: u32 = 0x6000_0000;
const BYTES: u32 = 0x8000_0000;

/// The limit that a transaction exceeds.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ExceededLimit {
    Bytes(u32),
    Operations(u32),
    /// `TRANSACTION_KEYS_MAX` keys or this many bytes: the limits of `Command::Transaction`.
    KeysOrBytes(u32),
}

impl ExceededLimit {
    #[must_use]
    pub fn pack(self) -> Old {
        let bytes_max = match self {
            ExceededLimit::KeysOrBytes(bytes) => within(KEYS_OR_BYTES, OPERATIONS, bytes),
            ExceededLimit::Operations(count) => within(OPERATIONS, BYTES, count),
            ExceededLimit::Bytes(bytes) => BYTES.saturating_add(bytes),
        };
        Old::ValueTooLarge { bytes_max }
    }

    #[must_use]
    pub fn unpack(refusal: &Old) -> Option<ExceededLimit> {
        let Old::ValueTooLarge { bytes_max: packed } = *refusal else { return None };
        match packed {
            ..KEYS_OR_BYTES => None,
            KEYS_OR_BYTES..OPERATIONS => Some(ExceededLimit::KeysOrBytes(packed - KEYS_OR_BYTES)),
            OPERATIONS..BYTES => Some(ExceededLimit::Operations(packed - OPERATIONS)),
            BYTES.. => Some(ExceededLimit::Bytes(packed - BYTES)),
        }
    }
}

impl fmt::Display for ExceededLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ExceededLimit::Bytes(bytes) => write!(f, "{bytes} bytes"),
            ExceededLimit::Operations(count) => write!(f, "{count} operations"),
            ExceededLimit::KeysOrBytes(bytes) => {
                write!(f, "{TRANSACTION_KEYS_MAX} keys or {bytes} bytes")
            }
        }
    }
}

/// Adds `offset` to `start`, and stays below `end`.
fn within(start: u32, end: u32, offset: u32) -> u32 {
    start.saturating_add(offset).min(end - 1)
}

fn wrong_kind(kind: ValueKind) -> Old {
    Old::TooManyExpire { bytes_max: WRONG_KIND + kind as u32 }
}

/// Like `downgrade_refusal`, but `unpack_refusal` recovers the cause.
#[must_use]
pub fn pack_refusal(refusal: Refusal) -> Old {
    match refusal {
        Refusal::FormatNotFinalized => FORMAT_NOT_FINALIZED,
        Refusal::ReservedKey => RESERVED_KEY,
        Refusal::TooManyLeases { bytes_max } => {
            Old::TooManyExpire { bytes_max: within(LEASES, WRONG_KIND, bytes_max) }
        }
        Refusal::TooManySteps { steps_max } => ExceededLimit::Operations(steps_max).pack(),
        Refusal::WrongKind { kind } => wrong_kind(kind),
        refusal => downgrade_refusal(refusal),
    }
}

#[must_use]
pub fn unpack_refusal(refusal: &Old) -> Refusal {
    match (refusal, ExceededLimit::unpack(refusal)) {
        (_, Some(ExceededLimit::Operations(steps_max))) => Refusal::TooManySteps { steps_max },
        (_, Some(ExceededLimit::Bytes(bytes_max) | ExceededLimit::KeysOrBytes(bytes_max))) => {
            Refusal::TransactionTooLarge { bytes_max }
        }
        (&FORMAT_NOT_FINALIZED, _) => Refusal::FormatNotFinalized,
        (&RESERVED_KEY, _) => Refusal::ReservedKey,
        (&Old::TooManyExpire { bytes_max: packed @ LEASES..WRONG_KIND }, _) => {
            Refusal::TooManyLeases { bytes_max: packed - LEASES }
        }
        _ => match ValueKind::ALL.into_iter().find(|&kind| wrong_kind(kind) == *refusal) {
            Some(kind) => Refusal::WrongKind { kind },
            None => upgrade_refusal(refusal.clone()),
        },
    }
}

/// Shows the cause, never the variant that merely carries it.
impl fmt::Debug for Old {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match unpack_refusal(self) {
            // These two are variants of the released type, under other names.
            Refusal::Uninitialized => f.write_str("Unborn"),
            Refusal::TooManyTtls { bytes_max } => {
                f.debug_struct("TooManyExpire").field("bytes_max", &bytes_max).finish()
            }
            refusal => refusal.fmt(f),
        }
    }
}
