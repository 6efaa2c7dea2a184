//! Every metric of every process: its name, type, labels and help text.
//!
//! A `MetricsSnapshot` takes only these definitions, and `docs/metrics.md` is generated from them.
//! The comment of a metric is its help text. A released name or label never changes.

use super::released::WITHOUT_CLUSTER_LABEL;

/// The description of one metric.
#[derive(Clone, Copy, Debug)]
pub struct MetricDefinition {
    /// The name, without the suffix `_total` of a counter.
    pub name: &'static str,
    pub kind: MetricKind,
    /// The labels other than `cluster`.
    pub labels: &'static [&'static str],
    pub help: &'static str,
}

impl MetricDefinition {
    #[must_use]
    pub fn has_cluster_label(&self) -> bool {
        !WITHOUT_CLUSTER_LABEL.contains(&self.name)
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum MetricKind {
    Counter,
    Gauge,
    Histogram,
}

/// A counter with this many labels. The compiler checks the values that a process supplies.
pub struct Counter<const LABELS: usize>(pub(super) MetricDefinition);

/// A gauge with this many labels.
pub struct Gauge<const LABELS: usize>(pub(super) MetricDefinition);

/// A latency histogram with this many labels.
pub struct Histogram<const LABELS: usize>(pub(super) MetricDefinition);

/// Defines a constant for each metric, and `GROUPS`.
macro_rules! metrics {
    ($($group:literal {$(
        $(#[doc = $help:literal])+
        $constant:ident: $kind:ident = $name:literal $(by $($label:literal),+)?;
    )+})+) => {
        $($(
            pub const $constant: $kind<{ <[&str]>::len(&[$($($label),+)?]) }> =
                $kind(MetricDefinition {
                    name: $name,
                    kind: MetricKind::$kind,
                    labels: &[$($($label),+)?],
                    help: concat!($($help),+).trim_ascii(),
                });
        )+)+

        /// All metrics, by their region of the reference page.
        pub const GROUPS: &[(&str, &[MetricDefinition])] = &[$(($group, &[$($constant.0),+])),+];
    };
}

metrics! {
    "process" {
        /// Always 1.
        BUILD_INFO: Gauge = "tandem_build_info" by "version";
        /// Always 1. Maps a scrape target to its cluster.
        CLUSTER_INFO: Gauge = "tandem_cluster_info";
        /// User and system CPU time.
        PROCESS_CPU_SECONDS: Counter = "process_cpu_seconds";
        /// Resident memory.
        PROCESS_RESIDENT_MEMORY_BYTES: Gauge = "process_resident_memory_bytes";
        /// Resident memory without mapped files, to which a server's memory budget applies.
        PROCESS_ANONYMOUS_MEMORY_BYTES: Gauge = "process_anonymous_memory_bytes";
        /// Virtual memory.
        PROCESS_VIRTUAL_MEMORY_BYTES: Gauge = "process_virtual_memory_bytes";
        /// Open file descriptors.
        PROCESS_OPEN_FDS: Gauge = "process_open_fds";
        /// The limit on file descriptors.
        PROCESS_MAX_FDS: Gauge = "process_max_fds";
        /// Unix time of the start. An in-place restart keeps it.
        PROCESS_START_TIME_SECONDS: Gauge = "process_start_time_seconds";
    }

    "key-sets" {
        /// 1 if the metaserver receives the server's heartbeats.
        SERVER_UP: Gauge = "tandem_server_up" by "server";
        /// Servers that shut down gracefully and have not returned.
        SERVERS_STOPPED: Gauge = "tandem_servers_stopped";
        /// Key sets for which the server is the primary.
        SERVER_PRIMARIES: Gauge = "tandem_server_primaries" by "server";
        /// Key sets that are `available`, `unavailable`, `lost` or `unborn` (not initialized).
        KEY_SETS: Gauge = "tandem_key_sets" by "state";
        /// Key sets without a responsive primary, excluding brief pauses such as a handover.
        KEY_SETS_UNSERVED: Gauge = "tandem_key_sets_unserved";
        /// Under-replicated key sets.
        KEY_SETS_MISSING_COPIES: Gauge = "tandem_key_sets_missing_copies";
        /// Key sets that reject writes, with fewer replicas than `min_write_copies`.
        KEY_SETS_READ_ONLY: Gauge = "tandem_key_sets_read_only";
        /// Key sets that have lost acknowledged writes, until `tandem admin accept-loss`.
        KEY_SETS_WITH_LOST_WRITES: Gauge = "tandem_key_sets_with_lost_writes";
        /// Key sets with keys that are damaged on every replica.
        KEY_SETS_DAMAGED: Gauge = "tandem_key_sets_damaged";
        /// Damaged key ranges in the server's replicas, including those under repair.
        DAMAGED_RANGES: Gauge = "tandem_damaged_ranges" by "server";
        /// Repairs of a `file`, of a `range` from another replica, or of a `divergence` from the
        /// primary.
        REPAIRS: Counter = "tandem_repairs" by "server", "of";
        /// Unix time at which the last complete scrub ended, if any.
        LAST_SCRUB_SECONDS: Gauge = "tandem_last_scrub_seconds" by "server";
        /// 1 if no scrub has completed for three times `scrub_interval`.
        SCRUB_OVERDUE: Gauge = "tandem_scrub_overdue" by "server";
    }

    "failures" {
        /// Server failures, including crashes during planned work.
        RECOVERIES: Counter = "tandem_recoveries";
        /// Time from the start of the latest recovery, if any, to the end of `invalidate`,
        /// `copy-primary`, `copy-secondary` and `resume`.
        LAST_RECOVERY_SECONDS: Gauge = "tandem_last_recovery_seconds" by "step";
        /// Times that a server's heartbeats stopped since this metaserver started.
        MISSED_HEARTBEATS: Counter = "tandem_missed_heartbeats";
        /// The sum of all key sets' epochs, which increase when a primary or replica changes.
        EPOCHS: Counter = "tandem_epochs";
        /// Batches of planned work started: `stop`, `drain`, `add-replicas` or `rebalance`.
        PLANNED_WORK: Counter = "tandem_planned_work" by "cause";
        /// Servers with unfinished planned work.
        PLANNED_WORK_IN_PROGRESS: Gauge = "tandem_planned_work_in_progress" by "cause";
    }

    "data" {
        /// Keys in the cluster.
        KEYS: Gauge = "tandem_keys";
        /// The size of keys, values and the records of TTLs, leases and transactions, excluding
        /// replication and storage overhead.
        DATA_BYTES: Gauge = "tandem_data_bytes";
        /// Keys in the server's replicas.
        SERVER_KEYS: Gauge = "tandem_server_keys" by "server";
        /// The size of the server's replicas, like `tandem_data_bytes`.
        SERVER_DATA_BYTES: Gauge = "tandem_server_data_bytes" by "server";
        /// Key sets missing from `tandem_keys` and `tandem_data_bytes`.
        KEY_SETS_SIZE_UNKNOWN: Gauge = "tandem_key_sets_size_unknown";
        /// Bytes that count towards an `[access]` entry's quota, if it has one.
        CLIENT_STORED_BYTES: Gauge = "tandem_client_stored_bytes" by "client";
        /// The `stored` quota of an `[access]` entry.
        CLIENT_QUOTA_BYTES: Gauge = "tandem_client_quota_bytes" by "client";
        /// The size of a namespace's keys and values.
        NAMESPACE_BYTES: Gauge = "tandem_namespace_bytes" by "name";
        /// The size of a namespace's cache databases.
        NAMESPACE_CACHE_BYTES: Gauge = "tandem_namespace_cache_bytes" by "name";
        /// A namespace's `--size`, if any.
        NAMESPACE_SIZE_BYTES: Gauge = "tandem_namespace_size_bytes" by "name";
        /// Keys that the running servers have evicted.
        NAMESPACE_EVICTED_KEYS: Gauge = "tandem_namespace_evicted_keys" by "name";
        /// Redis connections at all sidecars.
        NAMESPACE_CONNECTIONS: Gauge = "tandem_namespace_connections" by "name";
        /// The rate of commands.
        NAMESPACE_COMMANDS_PER_SECOND: Gauge = "tandem_namespace_commands_per_second" by "name";
        /// The rate of error replies.
        NAMESPACE_ERRORS_PER_MINUTE: Gauge = "tandem_namespace_errors_per_minute" by "name";
        /// The rate of slow log entries.
        NAMESPACE_SLOW_COMMANDS_PER_MINUTE: Gauge =
            "tandem_namespace_slow_commands_per_minute" by "name";
        /// The used fraction of the server's capacity.
        SERVER_SPACE_USED_RATIO: Gauge = "tandem_server_space_used_ratio" by "server";
        /// 1 if the server rejects writes that need space. Pending writes count, so a small disk is
        /// full below 95%.
        SERVER_FULL: Gauge = "tandem_server_full" by "server";
        /// Unix time of the latest backup, if any.
        LAST_BACKUP_SECONDS: Gauge = "tandem_last_backup_seconds";
    }

    "metaservers" {
        /// 1 on the active metaserver, 0 on a standby.
        METASERVER_ACTIVE: Gauge = "tandem_metaserver_active";
        /// How many of `host` or `zone` can fail now. `zone` is absent if no process has one.
        TOLERATED_FAILURES: Gauge = "tandem_tolerated_failures" by "domain";
        /// 1 if the deployment has this weakness.
        RISK: Gauge = "tandem_risk" by "risk";
        /// How far the clock of `server-N` or the active `metaserver` is ahead of the cluster's
        /// median. `tandem status` and the console report more than 5 s.
        CLOCK_SKEW_SECONDS: Gauge = "tandem_clock_skew_seconds" by "process";
        /// 1 if that metaserver is active, or ready to take over or vote. Absent with the file
        /// store.
        METASERVER_UP: Gauge = "tandem_metaserver_up" by "metaserver";
        /// 1 if the metaserver's disk or etcd is full, which prevents failovers.
        METASERVER_STORE_FULL: Gauge = "tandem_metaserver_store_full";
        /// The cluster's format version.
        FORMAT_VERSION: Gauge = "tandem_format_version";
        /// Always 0, because the metaserver raises the format itself.
        FORMAT_FINALIZABLE: Gauge = "tandem_format_finalizable";
        /// The version of the cluster settings.
        SETTINGS_VERSION: Gauge = "tandem_settings_version";
        /// 1 if this metaserver's `cluster.toml` is invalid or differs from the cluster settings.
        SETTINGS_FILE_MISMATCH: Gauge = "tandem_settings_file_mismatch";
        /// Sidecars that cannot reach the running server.
        SERVER_CUT_OFF_SIDECARS: Gauge = "tandem_server_cut_off_sidecars" by "server";
        /// Unix time at which the first certificate of this identity's sidecars expires.
        SIDECAR_CERTIFICATE_ENDS_SECONDS: Gauge =
            "tandem_sidecar_certificate_ends_seconds" by "identity";
        /// Unix time at which the certificate of `metaserver`, `standby-N` or `server-N` expires.
        NODE_CERTIFICATE_ENDS_SECONDS: Gauge = "tandem_certificate_ends_seconds" by "process";
    }

    "requests" {
        /// Requests received, including retries.
        REQUESTS: Counter = "tandem_requests" by "operation";
        /// Responses to clients.
        ANSWERS: Counter = "tandem_answers" by "outcome";
        /// Requests to run scripts next to a primary. They also count as `batch` requests.
        SCRIPTS: Counter = "tandem_scripts" by "result";
        /// Messages from script executors. Each costs two context switches.
        SCRIPT_EXCHANGES: Counter = "tandem_script_exchanges";
        /// Scripts that ran again, usually because a call failed whose reply they discard.
        SCRIPT_MISPREDICTIONS: Counter = "tandem_script_mispredictions";
        /// Time from reading a request to its response. Excludes long polls (watches, blocking
        /// commands, waits for a lock), requests that `[access]` rejects, and those unanswered
        /// after a minute.
        REQUEST_SECONDS: Histogram = "tandem_request_seconds" by "operation";
        /// Requests that reached `slow_request`, even if the log's rate limit suppressed them.
        SLOW_REQUESTS: Counter = "tandem_slow_requests" by "operation";
        /// Waiting watches, counted once per key set that they cover.
        WATCHES: Gauge = "tandem_watches";
        /// Open client connections.
        CLIENTS: Gauge = "tandem_clients";
    }

    "usage" {
        /// Requests received, including retries.
        CLIENT_REQUESTS: Counter = "tandem_client_requests" by "client";
        /// Bytes of keys and values in requests: an upper bound for transactions and collections.
        CLIENT_RECEIVED_BYTES: Counter = "tandem_client_received_bytes" by "client";
        /// Bytes in responses, measured like requests.
        CLIENT_SENT_BYTES: Counter = "tandem_client_sent_bytes" by "client";
    }

    "transactions" {
        /// Requests that waited for a cross-shard transaction's lock.
        LOCK_WAITS: Counter = "tandem_lock_waits";
        /// Requests that are waiting for a key.
        LOCK_WAITERS: Gauge = "tandem_lock_waiters";
        /// Committed cross-shard transactions.
        TRANSACTION_COMMITS: Counter = "tandem_transaction_commits";
        /// Attempts aborted by a lock `conflict`, or by `recovery` from a slow or dead client. A
        /// running client retries both.
        TRANSACTION_ABORTS: Counter = "tandem_transaction_aborts" by "cause";
        /// Unresolved write intents: one in each key set of a transaction, except its record key
        /// set.
        TRANSACTION_INTENTS: Gauge = "tandem_transaction_intents";
        /// Intents, if any, that keep their locks because this record key set has reported no
        /// outcome.
        TRANSACTION_INTENTS_BLOCKED: Gauge = "tandem_transaction_intents_blocked" by "key_set";
        /// Undeleted records of committed transactions.
        TRANSACTION_RECORDS: Gauge = "tandem_transaction_records";
        /// Leases and locks, including those that wait for a lock.
        LEASES: Gauge = "tandem_leases";
        /// Keys whose TTL ran out.
        EXPIRED_KEYS: Counter = "tandem_expired_keys";
        /// Keys evicted from caches.
        EVICTED_KEYS: Counter = "tandem_evicted_keys";
    }

    "storage" {
        /// Replicas that are `primary`, `secondary` or `learner` (still being copied).
        REPLICAS: Gauge = "tandem_replicas" by "role";
        /// Key sets that this server is serving as primary.
        REPLICAS_OPEN: Gauge = "tandem_replicas_open";
        /// Writes that wait for a checkpoint. A worker pauses resyncs while its part exceeds
        /// `checkpoint_log` during a checkpoint.
        CHECKPOINT_BACKLOG_BYTES: Gauge = "tandem_checkpoint_backlog_bytes";
        /// Workers that delay writes because checkpoints fall behind.
        THROTTLING_WORKERS: Gauge = "tandem_throttling_workers";
        /// Times that a key set paused because its primary lease expired.
        LEASE_PAUSES: Counter = "tandem_lease_pauses";
        /// Bytes sent to other servers, for `replication` or for `copies` to new replicas.
        PEER_SENT_BYTES: Counter = "tandem_peer_sent_bytes" by "for";
        /// Time from the first write that waits for a disk sync to its completion. `of` is always
        /// `log`.
        SYNC_SECONDS: Histogram = "tandem_sync_seconds" by "of";
        /// Usage of the server's fullest resource (disk or memory).
        SPACE_USED_BYTES: Gauge = "tandem_space_used_bytes";
        /// The capacity of the server's fullest resource.
        SPACE_CAPACITY_BYTES: Gauge = "tandem_space_capacity_bytes";
        /// 1 if connected to the metaserver.
        METASERVER_CONNECTED: Gauge = "tandem_metaserver_connected";
        /// Unix time at which this server's certificate expires.
        SERVER_CERTIFICATE_ENDS_SECONDS: Gauge = "tandem_certificate_ends_seconds";
    }

    "sidecar" {
        /// Open Redis connections.
        SIDECAR_CONNECTIONS: Gauge = "tandem_sidecar_connections";
        /// The limit `--resp-clients`.
        SIDECAR_CONNECTIONS_MAX: Gauge = "tandem_sidecar_connections_max";
        /// Connections in a blocking command.
        SIDECAR_BLOCKED_CONNECTIONS: Gauge = "tandem_sidecar_blocked_connections";
        /// Connections with a subscription.
        SIDECAR_SUBSCRIBED_CONNECTIONS: Gauge = "tandem_sidecar_subscribed_connections";
        /// Servers with replicas that this sidecar cannot reach.
        SIDECAR_UNREACHABLE_SERVERS: Gauge = "tandem_sidecar_unreachable_servers";
        /// Unix time at which the default user's certificate expires.
        DEFAULT_USER_CERTIFICATE_ENDS_SECONDS: Gauge = "tandem_certificate_ends_seconds";
        /// Accepted connections.
        SIDECAR_ACCEPTED_CONNECTIONS: Counter = "tandem_sidecar_accepted_connections";
        /// Connections refused at the limit.
        SIDECAR_REJECTED_CONNECTIONS: Counter = "tandem_sidecar_rejected_connections";
        /// TLS handshakes that failed or timed out.
        SIDECAR_FAILED_HANDSHAKES: Counter = "tandem_sidecar_failed_handshakes";
        /// Completed commands, excluding those inside scripts.
        SIDECAR_COMMANDS: Counter = "tandem_sidecar_commands" by "command";
        /// Time from parsing a command to its reply, excluding blocking commands.
        SIDECAR_COMMAND_SECONDS: Histogram = "tandem_sidecar_command_seconds" by "command";
        /// Commands that reached the `SLOWLOG` threshold. A transaction counts once.
        SIDECAR_SLOW_COMMANDS: Counter = "tandem_sidecar_slow_commands";
        /// Commits of writes across key sets, as in `INFO stats`. Commands may share one, and a
        /// script counts again after each conflict.
        SIDECAR_TWO_PHASE_COMMITS: Counter = "tandem_sidecar_two_phase_commits";
        /// Error replies by prefix, such as `TRYAGAIN`, for up to 128 prefixes.
        SIDECAR_ERRORS: Counter = "tandem_sidecar_errors" by "code";
        /// `keyspace_hits` of `INFO`.
        SIDECAR_KEYSPACE_HITS: Counter = "tandem_sidecar_keyspace_hits";
        /// `keyspace_misses` of `INFO`.
        SIDECAR_KEYSPACE_MISSES: Counter = "tandem_sidecar_keyspace_misses";
        /// Bytes from Redis clients, without TLS overhead.
        SIDECAR_RECEIVED_BYTES: Counter = "tandem_sidecar_received_bytes";
        /// Bytes to Redis clients, without TLS overhead.
        SIDECAR_SENT_BYTES: Counter = "tandem_sidecar_sent_bytes";
    }

    "archiver" {
        /// The size of all segments.
        ARCHIVE_BYTES: Gauge = "tandem_archive_bytes";
        /// `--max-size`, or the disk's space if that is less.
        ARCHIVE_LIMIT_BYTES: Gauge = "tandem_archive_limit_bytes";
        /// 1 if the limit has deleted history that `--keep` would retain.
        ARCHIVE_RETENTION_SHORTENED: Gauge = "tandem_archive_retention_shortened";
        /// 1 if the undeletable segments and the next base backup exceed the limit.
        ARCHIVE_LIMIT_EXCEEDED: Gauge = "tandem_archive_limit_exceeded";
        /// 1 while writes of the log or a base backup fail for lack of space.
        ARCHIVE_DISK_FULL: Gauge = "tandem_archive_disk_full";
        /// The earliest restorable Unix time.
        ARCHIVE_OLDEST_SECONDS: Gauge = "tandem_archive_oldest_seconds";
        /// The latest restorable Unix time. Alert if it stops advancing.
        ARCHIVE_LATEST_SECONDS: Gauge = "tandem_archive_latest_seconds";
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the oldest metrics keep their names, and every help text can be exported.
    //! Method: look at all definitions.

    use super::*;

    #[test]
    fn the_reference_has_the_released_metrics_and_only_plain_help_texts() {
        let all = || GROUPS.iter().flat_map(|(_, metrics)| *metrics);
        for name in WITHOUT_CLUSTER_LABEL {
            assert!(all().any(|metric| metric.name == name), "{name} is gone");
        }
        for metric in all() {
            // The encoder does not escape help texts.
            assert!(!metric.help.contains(['"', '\\', '\n']), "{}", metric.name);
        }
    }
}
