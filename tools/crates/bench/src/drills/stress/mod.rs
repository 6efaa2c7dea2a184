//! Drills of load and scale: many clients, many key sets and sustained writes.

pub mod churn;
pub mod compaction;
pub mod flood;
pub mod key_sets;
pub mod large_commands;
pub mod leases;
pub mod light_load;
pub mod partition;
pub mod reconnect_storm;
