//! Checks that this client reaches the servers that hold replicas.
//!
//! The metaserver cannot know that: a stateful firewall without a UDP rule admits the replies to a
//! server's own connections, and drops those of clients.

use std::time::Duration;

use tandem_client::{AskError, Client};
use tandem_protocol::message::{ClusterAnswer, ClusterRequest, WorkerAddress};

/// Longer than a dial, so that its error is known.
pub const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// A worker that has not responded.
pub struct FailedPing {
    pub worker: WorkerAddress,
    pub reason: String,
}

/// The workers of the servers that hold replicas, according to the metaserver. A client's own view
/// is as old as its last failed request.
pub async fn current_workers(client: &Client) -> Option<Vec<WorkerAddress>> {
    match client.request(ClusterRequest::View, PING_TIMEOUT).await {
        Ok(ClusterAnswer::View(view)) if !view.sets.is_empty() => Some(view.serving_workers()),
        _ => None,
    }
}

/// Pings all `workers` concurrently. Returns the first failure of each server.
pub async fn ping_all(client: &Client, workers: &[WorkerAddress]) -> Vec<FailedPing> {
    let pings = Vec::from_iter(workers.iter().map(|&it| (it, client.ping(it, PING_TIMEOUT))));
    let mut failures = Vec::new();
    for (worker, ping) in pings {
        if let Err(AskError::Unanswered { reason } | AskError::Unknown { reason }) = ping.await {
            failures.push(FailedPing { worker, reason });
        }
    }
    failures.dedup_by_key(|failure| failure.worker.server);
    failures
}
