//! The sidecar's metrics and readiness probe (`--resp-metrics`).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use tandem_protocol::message::CertificateValidity;
use tandem_redis::{CommandLatencyObserver, RespCommandCounters, SharedSidecar};
use tandem_server::metrics::{
    LatencyCounts, LatencyHistogram, MetricsSnapshot, MetricsSource, catalog,
};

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
    for (metric, value) in [
        (catalog::SIDECAR_CONNECTIONS, clients.connected),
        (catalog::SIDECAR_CONNECTIONS_MAX, sidecar.options.clients_max),
        (catalog::SIDECAR_UNREACHABLE_SERVERS, sidecar.unreachable_workers().len()),
        (catalog::SIDECAR_BLOCKED_CONNECTIONS, clients.blocked),
        (catalog::SIDECAR_SUBSCRIBED_CONNECTIONS, clients.subscribers),
    ] {
        metrics.gauge(metric, value as f64);
    }
    for (metric, value) in [
        (catalog::SIDECAR_ACCEPTED_CONNECTIONS, counters.connections),
        (catalog::SIDECAR_REJECTED_CONNECTIONS, counters.rejected_connections),
        (catalog::SIDECAR_FAILED_HANDSHAKES, counters.failed_handshakes),
        (catalog::SIDECAR_RECEIVED_BYTES, counters.input_bytes),
        (catalog::SIDECAR_SENT_BYTES, counters.output_bytes),
        (catalog::SIDECAR_SLOW_COMMANDS, counters.slow_commands),
        (catalog::SIDECAR_TWO_PHASE_COMMITS, counters.two_phase_commits),
        (catalog::SIDECAR_KEYSPACE_HITS, counters.hits),
        (catalog::SIDECAR_KEYSPACE_MISSES, counters.misses),
    ] {
        metrics.counter(metric, value);
    }
    if let Some(certificate) = certificate() {
        metrics.gauge(catalog::DEFAULT_USER_CERTIFICATE_ENDS_SECONDS, certificate.ends as f64);
    }
    let calls = |it: RespCommandCounters| ([it.name], it.calls);
    metrics.counters(catalog::SIDECAR_COMMANDS, counters.by_command().into_iter().map(calls));
    let errors = counters.errors.into_iter().map(|(code, count)| ([code], count));
    metrics.counters(catalog::SIDECAR_ERRORS, errors);
    metrics.histograms(catalog::SIDECAR_COMMAND_SECONDS, latencies.counts());
    metrics
}
