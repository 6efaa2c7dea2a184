//! Benchmarks of the cost of one feature or of one build, in throughput or in memory.

pub mod access;
pub mod against;
pub mod memory;
pub mod metrics;
pub mod watchers;
