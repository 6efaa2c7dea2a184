//! Operating system services that all Tandem processes share: clocks, thread scheduling, and files
//! that survive a power failure.

pub mod clock;
pub mod persist;
pub mod scheduler;
pub mod token_bucket;
