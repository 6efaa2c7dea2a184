//! What monitoring tools and administrators can learn about a sidecar.
//!
//! | File | Purpose |
//! |---|---|
//! | `info.rs`, `config.rs`, `command_info.rs` | `INFO`, `CONFIG` and `COMMAND` |
//! | `parameters.rs` | the parameters of Redis that have no effect here |
//! | `persistence.rs` | `SAVE` and its relatives, `WAIT` and `WAITAOF` |
//! | `client_filter.rs` | the filters of `CLIENT LIST` and `CLIENT KILL` |
//! | `monitor.rs` | the source of Prometheus metrics and of the readiness probe |

pub mod acl;
pub mod client_filter;
pub mod command_info;
pub mod config;
pub mod info;
pub mod monitor;
mod parameters;
pub mod persistence;
pub mod sentinel;

/// The Redis version that the sidecar reports.
pub const REDIS_VERSION: &str = "7.4.0";
