//! The sidecar's metrics and readiness probe (`--resp-metrics`).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use tandem_protocol::message::CertificateValidity;
use tandem_redis::{CommandLatencyObserver, RespCommandCounters, SharedSidecar};
use tandem_server::metrics::{LatencyCounts, LatencyHistogram, MetricsSnapshot, MetricsSource};

/// The latency histograms by command. Each thread has its own, because a histogram has one writer.
#[derive(Clone, Default)]
pub struct CommandLatencies(Arc<Mutex<BTreeMap<&'static str, Vec<LatencyHistogram>>>>);

impl CommandLatencies {
    /// The observer for one thread. It takes the mutex only at the first call of each command.
    pub fn observer(self) -> CommandLatencyObserver {
        let mut own = BTreeMap::new();
        Box::new(move |command, latency| {
            own.entry(command).or_insert_with(|| self.add_histogram(command)).record(latency);
        })
    }

    fn add_histogram(&self, command: &'static str) -> LatencyHistogram {
        let histogram = LatencyHistogram::default();
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.entry(command).or_default().push(histogram.clone());
        histogram
    }

    fn counts(&self) -> Vec<(&'static str, LatencyCounts)> {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.iter()
            .map(|(name, it)| (*name, it.iter().map(LatencyHistogram::counts).sum()))
            .collect()
    }
}

pub struct SidecarMetricsSource {
    pub sidecar: Arc<SharedSidecar>,
    pub latencies: CommandLatencies,
    pub cluster: String,
    /// Reads the certificate of the default user.
    pub certificate: Arc<dyn Fn() -> Option<CertificateValidity> + Send + Sync>,
}

impl MetricsSource for SidecarMetricsSource {
    async fn snapshot(&self) -> MetricsSnapshot {
        snapshot(self).await
    }

    async fn readiness(&self) -> Result<(), String> {
        self.sidecar.check_readiness().await
    }
}

async fn snapshot(source: &SidecarMetricsSource) -> MetricsSnapshot {
    let SidecarMetricsSource { sidecar, latencies, cluster, certificate } = source;
    let (clients, counters) = tokio::join!(sidecar.client_counts(), sidecar.counters());
    let mut metrics = MetricsSnapshot::new(cluster);
    for (name, help, value) in [
        ("sidecar_connections", "Open Redis connections", clients.connected),
        ("sidecar_connections_max", "The connection limit", sidecar.options.clients_max),
        (
            "sidecar_unreachable_servers",
            "Servers that this sidecar cannot reach",
            sidecar.unreachable_workers().len(),
        ),
        ("sidecar_blocked_connections", "Connections in a blocking command", clients.blocked),
        ("sidecar_subscribed_connections", "Connections with a subscription", clients.subscribers),
    ] {
        metrics.gauge(name, help, value as f64);
    }
    for (name, help, value) in [
        ("sidecar_accepted_connections", "Accepted connections", counters.connections),
        (
            "sidecar_rejected_connections",
            "Connections above the limit",
            counters.rejected_connections,
        ),
        ("sidecar_failed_handshakes", "Failed TLS handshakes", counters.failed_handshakes),
        ("sidecar_received_bytes", "Bytes received from Redis clients", counters.input_bytes),
        ("sidecar_sent_bytes", "Bytes sent to Redis clients", counters.output_bytes),
        (
            "sidecar_slow_commands",
            "Commands at or above the SLOWLOG threshold",
            counters.slow_commands,
        ),
        (
            "sidecar_two_phase_commits",
            "Transactions that write and span key sets",
            counters.two_phase_commits,
        ),
        ("sidecar_keyspace_hits", "Reads of keys that exist", counters.hits),
        ("sidecar_keyspace_misses", "Reads of keys that do not exist", counters.misses),
    ] {
        metrics.counter(name, help, value);
    }
    if let Some(certificate) = certificate() {
        let help = "Expiry time of a process's certificate, in seconds since the Unix epoch";
        metrics.gauge("certificate_ends_seconds", help, certificate.ends as f64);
    }
    let calls = |it: RespCommandCounters| (vec![("command", it.name.to_owned())], it.calls);
    metrics.counters(
        "sidecar_commands",
        "Completed commands",
        counters.by_command().into_iter().map(calls),
    );
    let errors = counters.errors.into_iter().map(|(code, count)| (vec![("code", code)], count));
    metrics.counters("sidecar_errors", "Error replies, by their first word", errors);
    let help = "Time from parsing a command to its reply";
    metrics.histograms("sidecar_command_seconds", help, "command", latencies.counts());
    metrics
}
