//! What monitoring tools and administrators can learn about a sidecar.
//!
//! | File | Purpose |
//! |---|---|
//! | `info.rs`, `cluster_usage.rs` | `INFO`, and the key counts and sizes that it reports |
//! | `stats.rs`, `slowlog.rs` | the counters of commands and errors; `SLOWLOG` |
//! | `clients.rs`, `client_filter.rs` | the open connections, for `CLIENT LIST` and `KILL` |
//! | `tracked_stream.rs` | counts the bytes of a connection, and ends it when it is killed |
//! | `config.rs` | `CONFIG` |
//! | `monitor.rs` | the source of Prometheus metrics and of the readiness probe |

pub mod client_filter;
pub mod config;
pub mod info;
pub mod monitor;

/// The Redis version that the sidecar reports.
pub const REDIS_VERSION: &str = "7.2.0";
