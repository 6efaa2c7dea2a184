//! The messages for leases, locks and elections (rules 45 and 46).

use serde::{Deserialize, Serialize};

use crate::row::LeaseId;
use crate::types::{Key, KeySet, Revision, Value};

/// An operation on the lease with the name key `key`. All are idempotent, and their outcome is
/// `Outcome::Lease` with the resulting state.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct LeaseCommand {
    pub key: Key,
    /// The random part of the `LeaseId`.
    pub nonce: u64,
    pub action: LeaseAction,
}

/// The operation of a `LeaseCommand`.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum LeaseAction {
    /// Creates the lease, and its name key with `value`. If the key exists or has waiters, the
    /// lease joins the queue with `waits`, and is not created otherwise.
    Acquire { kind: LeaseKind, value: Value, ttl_ms: u64, waits: bool },
    /// Restarts the TTL of a lease that is waiting or held.
    Renew,
    /// Deletes the name key and ends the lease. The other keys are deleted in the background.
    Revoke,
    /// Long-polls until the lease is held or gone, or for at most this time.
    Await { timeout_ms: u32 },
}

/// The purpose of a lease. Servers treat both kinds alike, but a restore omits locks.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum LeaseKind {
    Named,
    Lock,
}

/// The phase of a lease.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum LeaseState {
    /// In the queue of its name key since this revision.
    Waiting { since: Revision },
    /// It created its name key at this revision, from which the fencing token is derived.
    Held { since: Revision },
    /// Revoked or expired. Some of its keys may still exist.
    Revoked,
}

/// The public state of a lease.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct LeaseInfo {
    pub id: LeaseId,
    /// The name key.
    pub key: Key,
    pub kind: LeaseKind,
    pub state: LeaseState,
    /// The TTL that each renewal sets.
    pub ttl_ms: u64,
    /// The time until the deadline, at least 1.
    pub remaining_ms: u64,
    /// The key sets that may have attached keys, in ascending order.
    pub sets: Vec<KeySet>,
}
