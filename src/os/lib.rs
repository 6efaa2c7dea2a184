//! Operating system services that all Tandem processes share: clocks, thread scheduling, the memory
//! limit, and files that survive a power failure.

pub mod clock;
pub mod memory;
pub mod persist;
pub mod scheduler;
pub mod token_bucket;
