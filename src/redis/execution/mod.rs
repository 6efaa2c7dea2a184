//! Runs parsed commands against the cluster. Nothing here depends on a connection's state.
//!
//! | Commands | Run as | Files |
//! |---|---|---|
//! | alone, on one key | one request | `coalescing.rs` |
//! | pipelined, compound or in `MULTI` | steps of a transaction | `pipelines.rs` |
//! | whose writes depend on reads | a client transaction | `transactional.rs` |
//! | that wait for elements | attempts and long polls | `blocked_clients.rs` |
//! | on all keys | scans | `keyspace.rs`, `database_range.rs`, `cursors.rs` |
//!
//! A new command should consist of steps, which the primaries evaluate without retries.

pub mod blocked_clients;
pub mod coalescing;
pub mod cursors;
pub mod database_range;
pub mod format1;
pub mod key_locks;
pub mod keyspace;
pub mod lease_ttls;
pub mod offload;
pub mod pipelines;
pub mod reads;
pub mod script_groups;
