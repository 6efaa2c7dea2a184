//! Cluster-wide settings outside the state machine: watching `cluster.toml`, enforcing storage
//! quotas, and negotiating size limits.

pub(super) mod file_watcher;
mod open_writer;
pub(super) mod quotas;
pub(super) mod size_limits;
