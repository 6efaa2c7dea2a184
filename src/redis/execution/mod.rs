//! Runs commands against the cluster. Nothing here reads or writes a client's socket.
//!
//! `ClusterAccess` is what the connections of a thread share, and each connection has an
//! `Executor`. The routes are those of `plan.rs`.
//!
//! | Route | Files |
//! |---|---|
//! | `Steps` | `pipelines.rs`, `coalescing.rs`, `executor.rs`, `per_key_set.rs`, by strategy |
//! | `Procedure`, in one key set | `at_primary.rs` |
//! | Other `Procedure` | `optimistic.rs`, `evaluation.rs`, `buffered_keys.rs`, `script_groups.rs` |
//! | Its prediction of keys and pages | `dry_run.rs`, `key_cache.rs` |
//! | `Blocking` | `attempt.rs`, `blocked_clients.rs`, `push_back.rs` |
//! | `Keyspace` | `keyspace.rs`, `database_range.rs`, `cursors.rs` |
//!
//! A new command should consist of steps, which the primaries evaluate without retries.

pub mod at_primary;
pub mod attempt;
pub mod blocked_clients;
mod buffered_keys;
pub mod cluster;
pub mod coalescing;
pub mod cursors;
pub mod database_range;
mod dry_run;
pub mod evaluation;
pub mod executor;
pub mod functions;
mod key_cache;
mod key_locks;
pub mod keyspace;
pub mod lease_ttls;
mod listing;
pub mod multi;
pub mod offload;
mod optimistic;
pub mod pipelines;
pub mod push_back;
mod reads;
pub mod script_groups;
mod thread_pool;
pub mod waiting_scripts;
