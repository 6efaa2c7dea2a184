//! The harness of the cluster tests.
//!
//! A [`TestCluster`] runs on loopback, unless [`network`] gives each node its own network namespace
//! so that links can be cut. Tests [`wait`] for conditions with a timeout, never for a fixed time.

pub mod background;
mod command;
mod conditions;
mod data;
pub mod disk;
pub mod etcd;
mod files;
mod lifecycle;
pub mod metrics;
pub mod network;
pub mod preload;
pub mod sidecar;
mod test_cluster;
pub mod wait;

pub use command::Finished;
pub use conditions::{
    RECOVERY_TIMEOUT, busiest, client, fetch_status, finish_without_failures, key_sets_of, pause,
    start_load, until_healthy, until_progress, until_status,
};
pub use data::{
    StopOnDrop, assert_keys, count_keys, fill_keys, keys_in_set, noise, read_number, run_batch,
    served, stored_value,
};
pub use files::{copy_directory, path_text};
pub use lifecycle::unspawned;
pub use test_cluster::{BINARY, TestCluster, meta_role, one_server, small_cluster};
