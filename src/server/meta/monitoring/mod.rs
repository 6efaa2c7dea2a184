//! Data for `status`, the metrics and the health probes. No decision depends on these modules.

pub(super) mod activity;
pub(super) mod backups;
pub(super) mod certificates;
pub(super) mod cluster_metrics;
pub(super) mod console;
pub(super) mod deployment;
mod history;
pub(super) mod http;
pub(super) mod integrity;
mod sidecars;
pub(super) mod slow_disks;
pub(super) mod standbys;
pub(super) mod transactions;
