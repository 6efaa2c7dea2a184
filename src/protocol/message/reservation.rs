//! Reservations: how a contended optimistic transaction keeps writers off its keys (rule 62).

use serde::{Deserialize, Serialize};

use super::TransactionNonce;

/// Identifies the reservations of one transaction. The lower one takes precedence.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct Reservation {
    /// When the transaction first reserved a key, in microseconds on the TTL clock, as its client
    /// estimates it.
    pub since_us: u64,
    pub nonce: TransactionNonce,
    /// The transaction has not had a conflict yet, so it yields to two-phase commits.
    pub is_first_attempt: bool,
}

/// What a batch does to the reservation of its transaction.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum ReservationUse {
    /// Adds the keys of a read-only batch.
    Extend,
    /// Further batches of the commit follow.
    Keep,
    /// Ends the reservation once the batch is evaluated.
    End,
}
