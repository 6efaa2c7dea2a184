//! The harness of the cluster tests.
//!
//! A [`TestCluster`] runs on loopback, unless [`network`] gives each node its own network namespace
//! so that links can be cut. Tests [`wait`] for conditions with a timeout, never for a fixed time.

pub mod background;
mod conditions;
pub mod disk;
pub mod etcd;
pub mod metrics;
pub mod network;
pub mod preload;
pub mod sidecar;
mod test_cluster;
pub mod wait;

pub use conditions::{
    RECOVERY_TIMEOUT, busiest, client, finish_without_failures, pause, until_healthy,
    until_progress,
};
pub use test_cluster::{BINARY, TestCluster};
