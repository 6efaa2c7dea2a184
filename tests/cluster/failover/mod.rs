//! Crashes and partitions, and the recovery from them.

pub mod cluster_crash;
mod partitions;
mod process_failures;
mod recovery_steps;
mod rejoin;
mod replacement;
