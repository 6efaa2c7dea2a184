//! Ordered pipelines with group commit (rule 44).
//!
//! A pipeline is a list of commands that must take effect in order. Each command is a list of steps
//! that must be atomic. The steps of a transaction run in order, so a pipeline is ordered if it is
//! cut into transactions between commands, and each starts when the previous one has completed.
//!
//! ```text
//!   connection A: a1 a2 a3 --+
//!   connection B: b1 b2 b3 --+--> group: one transaction, a1 a2 a3 b1 b2 b3
//!                                   | aborted
//!                                   +--> sequential execution: a1, then a2 a3 (one key set)
//!                                                              b1, then b2, then b3
//! ```
//!
//! Groups save log entries: alone, 16 commands on 64 key sets take about 30. Throughput relative to
//! unordered pipelines, for 50 connections with 16 commands each, in one run of redis-benchmark
//! on a busy machine with the durable engine:
//!
//! | Execution | `SET` | `GET` |
//! |---|---|---|
//! | sequential | 0.14 | 0.24 |
//! | one transaction for each pipeline | 0.13 | 0.35 |
//! | group commit | 0.62 | 0.48 |

mod cancellation;
mod commands;
mod group_size;
mod health;
mod key_queues;
mod recent_sets;
mod scheduler;
#[cfg(test)]
mod tests;

pub use cancellation::Cancellation;
pub use commands::{BatchFailure, CommandOutcome, OrderedPipeline, fits_in_group};
pub use recent_sets::RecentKeySets;
pub use scheduler::{
    BatchId, BatchOwner, ConnectionId, PipelineScheduler, SchedulerEffect, SchedulerInput,
};
