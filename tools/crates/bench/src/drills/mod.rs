//! The drills, which check guarantees under failures, overload and invalid input.

pub mod attack;
pub mod failures;
pub mod large_data;
pub mod operations;
pub mod soak;
pub mod stress;
pub mod ttl;
pub mod watch;
