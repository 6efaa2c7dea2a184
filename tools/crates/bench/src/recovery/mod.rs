//! Benchmarks of failover, handover and re-replication.

pub mod bulk;
pub mod failover;
pub mod handover;
pub mod rejoin;
