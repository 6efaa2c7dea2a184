//! Finds the servers that the sidecar cannot reach, also while it has no commands (rule 73).

use std::sync::Arc;
use std::time::Duration;

use tandem_client::Client;
use tandem_protocol::message::WorkerAddress;
use tandem_redis::SharedSidecar;

use crate::reachability::{FailedPing, PING_TIMEOUT, current_workers, ping_all};

const INTERVAL: Duration = Duration::from_secs(5);

/// The list of workers is fetched after this many rounds, and after each failure.
const ROUNDS_PER_FETCH: u64 = 12;

/// Pings every worker periodically, until the client stops.
pub async fn run(sidecar: Arc<SharedSidecar>, client: Client) {
    let mut workers = Vec::new();
    let mut round = 0;
    while !client.has_stopped() {
        if workers.is_empty() {
            workers =
                client.view(PING_TIMEOUT).await.map(|it| it.serving_workers()).unwrap_or_default();
        }
        let mut failures = ping_all(&client, &workers).await;
        round += 1;
        if !failures.is_empty() || round % ROUNDS_PER_FETCH == 0 {
            // A failover has removed a dead server by now, and a busy one gets a second chance.
            workers = current_workers(&client).await.unwrap_or(workers);
            let suspects = failures.iter().map(|it| it.worker).filter(|it| workers.contains(it));
            failures = ping_all(&client, &Vec::from_iter(suspects)).await;
        }
        // The servers refuse a revoked client, which has its own error.
        failures.retain(|_| client.revocation().is_none() && !client.has_stopped());
        log_changes(&sidecar.unreachable_workers(), &failures, &workers);
        sidecar.set_unreachable_workers(failures.into_iter().map(|it| it.worker).collect());
        tokio::time::sleep(INTERVAL).await;
    }
}

fn log_changes(before: &[WorkerAddress], failures: &[FailedPing], workers: &[WorkerAddress]) {
    for FailedPing { worker, reason } in failures.iter().filter(|it| !before.contains(&it.worker)) {
        tracing::warn!("cannot reach {worker}, so commands on its key sets fail: {reason}");
    }
    for worker in before.iter().filter(|worker| workers.contains(worker)) {
        if failures.iter().all(|failure| failure.worker.server != worker.server) {
            tracing::info!("{worker} is reachable again");
        }
    }
}
