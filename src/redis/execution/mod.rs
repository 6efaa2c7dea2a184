//! Runs commands against the cluster. Nothing here reads or writes a client's socket.
//!
//! A module imports only those above it in this table. The routes are those of `plan.rs`.
//!
//! | Module | Content |
//! |---|---|
//! | `shared/` | queues, caches and threads that connections share |
//! | `cluster.rs` | `ClusterAccess`: what one thread knows about the cluster |
//! | `functions.rs` | the sidecar's copy of the function libraries |
//! | `runner.rs` | `CommandRunner`: one connection's session |
//! | `steps/` | the route `Steps`, which a new command should take |
//! | `keyspace/` | the route `Keyspace` |
//! | `procedures/` | the route `Procedure` |
//! | `alone.rs` | one command outside of a pipeline, on any of these routes |
//! | `multi.rs` | `WATCH` and `EXEC` |
//! | `blocking/` | the route `Blocking` |

pub mod alone;
pub mod blocking;
pub mod cluster;
pub mod functions;
pub mod keyspace;
pub mod multi;
pub mod procedures;
pub mod runner;
pub mod shared;
pub mod steps;
