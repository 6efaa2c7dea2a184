//! Creates, starts, kills and removes clusters of real processes on this machine.
//!
//! The quick start and the cluster tests control the binary as an operator does: through
//! `cluster.toml`, certificate files and signals. A process belongs to a cluster if its command
//! line names the cluster's `cluster.toml`. This also finds the servers that the metaserver
//! spawned, so a stop can verify that no process is left.
//!
//! ```text
//!   Plan -> Cluster::create (cluster.toml, certificates) -> start_* -> processes -> stop
//! ```
//!
//! `Load` runs many clients against a cluster, and its ledger checks every read. `Testbed` is a
//! running cluster for one run of a tool; `supervise` enforces the run's time limit and always
//! stops the cluster. `throughput` is the load generator of the benchmarks, `resp` is a Redis
//! client, and `svg` draws plots.

mod cluster;
pub mod command;
mod keys;
mod kill;
pub mod ledger;
mod load;
pub mod netns;
mod output;
mod plan;
pub mod ports;
mod process;
mod progress;
mod resident;
pub mod resp;
mod restart;
mod runtime;
pub mod scratch;
mod sidecar;
pub mod stats;
pub mod status;
mod supervise;
pub mod svg;
pub mod testbed;
pub mod throughput;
pub mod wait;

pub use cluster::Cluster;
pub use keys::{key_in, keys_led_by};
pub use kill::{KillResult, kill};
pub use load::{Load, RequestTally, SlowestRequest};
pub use output::Output;
pub use plan::{ADMIN, CLIENT, ClusterSpec, Hosts};
pub use process::{Process, Role};
pub use progress::bar;
pub use resident::{anonymous_rss, resident};
pub use restart::{RestartResult, restart};
pub use runtime::on_this_thread;
pub use sidecar::Sidecar;
pub use supervise::{limited, supervise};
pub use testbed::{ClusterPaths, Testbed};
