//! What a worker keeps: its engine, in memory or on the disk.
//!
//! ```text
//!   opening   opens a worker's folder, or puts aside what is damaged
//!   found     what is there, before the process knows whether it may recover from it
//!   engine    performs the worker's effects
//!   writer    the threads that append to the log, write checkpoints and merge tables
//! ```

pub mod engine;
pub mod found;
pub mod opening;
pub mod usage;
pub mod writer;
