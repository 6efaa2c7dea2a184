//! Locks, leases and key counts at format 1, which the client builds from simpler commands.
//!
//! Locks and leases are keys with a TTL. They also work at format 2, so a lock or a lease keeps
//! this algorithm when the format is finalized. Both formats use the same keys, and therefore
//! exclude each other (rule 46).

mod count;
mod lease;
mod lock;
mod renewals;

pub(crate) use count::count_by_scan;
pub(crate) use lease::Format1Lease;
pub(crate) use lock::{Format1Lock, Format1Waiter};
