//! Locks and leases at format 1, which the client builds from keys with a TTL.
//!
//! They also work at format 2, so a lock or a lease keeps this algorithm when the format is
//! finalized. Both formats use the same keys, and therefore exclude each other (rule 46).

mod lease;
mod lock;
mod renewals;

pub(crate) use lease::Format1Lease;
pub(crate) use lock::{Format1Lock, Format1Waiter};
