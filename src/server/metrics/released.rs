//! The metrics of versions 0.1.0 and 0.1.1, which keep their label sets.
//!
//! Another label would start new time series, and would change the results of existing queries that
//! match on labels, including the released alerting rules. This list never grows.

/// The names of the metrics without the label `cluster`, omitting the suffix of a counter.
pub const WITHOUT_CLUSTER_LABEL: [&str; 26] = [
    "tandem_answers",
    "tandem_build_info",
    "tandem_certificate_ends_seconds",
    "tandem_clients",
    "tandem_epochs",
    "tandem_key_sets",
    "tandem_key_sets_missing_copies",
    "tandem_key_sets_unserved",
    "tandem_key_sets_with_lost_writes",
    "tandem_last_backup_seconds",
    "tandem_last_recovery_seconds",
    "tandem_lease_pauses",
    "tandem_metaserver_connected",
    "tandem_missed_heartbeats",
    "tandem_peer_sent_bytes",
    "tandem_recoveries",
    "tandem_replicas",
    "tandem_replicas_open",
    "tandem_request_seconds",
    "tandem_requests",
    "tandem_server_primaries",
    "tandem_server_space_used_ratio",
    "tandem_server_up",
    "tandem_space_capacity_bytes",
    "tandem_space_used_bytes",
    "tandem_sync_seconds",
];
