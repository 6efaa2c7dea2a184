//! Benchmarks of latency under interference: CPU contention, other clients and other key sets.

pub mod busy;
pub mod neighbours;
pub mod scrub;
pub mod streams;
