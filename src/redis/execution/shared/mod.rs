//! The state that connections share, and the threads that they hand work to. None of it runs a
//! command.

pub mod blocked_clients;
pub mod cursors;
pub mod declined_scripts;
pub mod key_cache;
pub mod key_locks;
pub mod offload;
pub mod pipelines;
pub mod thread_pool;
pub mod waiting_scripts;
