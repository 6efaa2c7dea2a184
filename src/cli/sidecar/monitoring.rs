//! The sidecar's metrics and readiness probe (`--resp-metrics`).
//!
//! The sidecar's state belongs to its thread, so the HTTP thread sends it each request.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use tandem_redis::{RespCommandCounters, RespServer};
use tandem_server::metrics::{LatencyHistogram, MetricsSnapshot, MetricsSource};
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_local;

/// Further requests wait on the HTTP thread.
const QUEUED_REQUESTS_MAX: usize = 16;

enum SidecarMonitorRequest {
    /// Adds the sidecar's metrics to those of the process.
    Snapshot(Box<MetricsSnapshot>, oneshot::Sender<MetricsSnapshot>),
    Readiness(oneshot::Sender<Result<(), String>>),
}

pub struct SidecarMetricsSource {
    requests: mpsc::Sender<SidecarMonitorRequest>,
    cluster: String,
}

impl SidecarMetricsSource {
    /// Starts the task that answers requests. Must be called on the sidecar's thread.
    pub fn spawn(server: Rc<RespServer>, cluster: String) -> SidecarMetricsSource {
        let latencies = Rc::new(RefCell::new(BTreeMap::<_, LatencyHistogram>::new()));
        let observed = latencies.clone();
        server.observe_latencies(Box::new(move |command, latency| {
            observed.borrow_mut().entry(command).or_default().record(latency);
        }));
        let (sender, mut requests) = mpsc::channel(QUEUED_REQUESTS_MAX);
        spawn_local(async move {
            // A reply is dropped if its HTTP client has disconnected.
            while let Some(request) = requests.recv().await {
                match request {
                    SidecarMonitorRequest::Snapshot(metrics, reply) => {
                        drop(reply.send(snapshot(*metrics, &server, &latencies.borrow())));
                    }
                    SidecarMonitorRequest::Readiness(_) if server.is_draining() => {}
                    SidecarMonitorRequest::Readiness(mut reply) => {
                        let server = server.clone();
                        spawn_local(async move {
                            tokio::select! {
                                result = server.check_readiness() => drop(reply.send(result)),
                                () = reply.closed() => {}
                            }
                        });
                    }
                }
            }
        });
        SidecarMetricsSource { requests: sender, cluster }
    }

    /// None if the sidecar is stopping.
    async fn ask<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> SidecarMonitorRequest,
    ) -> Option<T> {
        let (reply, answer) = oneshot::channel();
        self.requests.send(request(reply)).await.ok()?;
        answer.await.ok()
    }
}

impl MetricsSource for SidecarMetricsSource {
    async fn snapshot(&self) -> MetricsSnapshot {
        let of_process = || MetricsSnapshot::new(&self.cluster);
        let request = |reply| SidecarMonitorRequest::Snapshot(Box::new(of_process()), reply);
        self.ask(request).await.unwrap_or_else(of_process)
    }

    async fn readiness(&self) -> Result<(), String> {
        let answer = self.ask(SidecarMonitorRequest::Readiness).await;
        answer.unwrap_or_else(|| Err("the sidecar is stopping".to_owned()))
    }
}

fn snapshot(
    mut metrics: MetricsSnapshot,
    server: &RespServer,
    latencies: &BTreeMap<&'static str, LatencyHistogram>,
) -> MetricsSnapshot {
    let (clients, counters) = (server.client_counts(), server.counters());
    for (name, help, value) in [
        ("sidecar_connections", "Open Redis connections", clients.connected),
        ("sidecar_connections_max", "The connection limit", server.options.clients_max),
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
        ("sidecar_keyspace_hits", "Reads of keys that exist", counters.hits),
        ("sidecar_keyspace_misses", "Reads of keys that do not exist", counters.misses),
    ] {
        metrics.counter(name, help, value);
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
    let latencies = latencies.iter().map(|(command, it)| (*command, it.counts()));
    metrics.histograms("sidecar_command_seconds", help, "command", latencies);
    metrics
}
