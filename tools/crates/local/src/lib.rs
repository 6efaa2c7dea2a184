//! A cluster of real processes on this machine: created, started, killed and removed.
//!
//! The quick start and the cluster tests control the released binary as an administrator does: by
//! `cluster.toml`, certificates on disk and signals. A process belongs to a cluster if its command
//! line names the cluster's `cluster.toml`. So the processes that the metaserver started are found
//! too, and a stop ends with a check that no process is left.
//! ```text
//!   Plan -> Cluster::create (cluster.toml, certificates) -> start_* -> processes -> stop
//! ```
//!
//! A `Load` uses such a cluster from many clients, and its ledger checks every read. A `Stage` is a
//! cluster for one run of a tool; `supervise` limits the run's time and always ends the cluster.
//! `throughput` measures how much a cluster does, and `svg` draws the pictures of runs.

mod cluster;
pub mod figures;
mod keys;
mod kill;
pub mod ledger;
mod load;
mod output;
mod plan;
pub mod ports;
mod process;
mod progress;
mod resident;
mod restart;
mod runtime;
pub mod scratch;
pub mod stage;
pub mod status;
mod supervise;
pub mod svg;
pub mod throughput;
pub mod wait;

pub use cluster::Cluster;
pub use keys::{key_in, keys_led_by};
pub use kill::{Kill, kill};
pub use load::{Load, Slowest, Tally};
pub use output::Output;
pub use plan::{ADMIN, CLIENT, Hosts, Plan};
pub use process::{Process, Role};
pub use progress::bar;
pub use resident::resident;
pub use restart::{Restart, restart};
pub use runtime::on_this_thread;
pub use stage::{Place, Stage};
pub use supervise::{limited, supervise};
