//! A worker's storage engine, in memory or on disk.
//!
//! ```text
//!   opening   opens a worker's directory, and quarantines corrupt data
//!   recovery  holds that data until the process knows whether it may recover from it
//!   engine    performs the worker's store effects
//!   writer    the threads that append to the log, write checkpoints and compact tables
//!   reclaim   decides when to compact a store that has few writes
//!   pool      the threads that read the disk and count keys
//!   usage     counts stored bytes for quotas
//! ```

pub mod compaction_retry;
pub mod engine;
pub mod namespace_usage;
pub mod opening;
mod pool;
pub mod reclaim;
pub mod recovery;
pub(super) mod remains;
pub mod sync_timer;
pub mod usage;
pub mod writer;
