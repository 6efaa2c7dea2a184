//! Warns early that the cluster does not respond, while the command keeps retrying.
//!
//! The command waits until `--timeout` because the cluster may be starting. The warning spares the
//! user that wait if the cluster is down.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use tandem_client::{Client, block_on};
use tandem_config::{ClusterLocation, ResolvedClientConfig};
use tandem_server::print_stderr;

/// A running cluster returns its view within this time.
const DELAY: Duration = Duration::from_millis(700);

/// Prints the warning from a background thread, unless it is dropped first.
pub struct UnreachableWarning(Arc<AtomicBool>);

impl UnreachableWarning {
    pub fn start(config: &ResolvedClientConfig, client: &Client) -> UnreachableWarning {
        let cancelled = Arc::new(AtomicBool::new(false));
        let session = client.session().with_timeout(DELAY);
        let targets: Vec<String> = match &config.location {
            ClusterLocation::Endpoints(all) => all.iter().map(ToString::to_string).collect(),
            ClusterLocation::Listed(cluster) => {
                let addresses = cluster.addresses();
                let servers = addresses.servers.values().filter_map(|it| it.advertise.first());
                servers.chain([&addresses.meta.client_advertise]).map(ToString::to_string).collect()
            }
        };
        let (is_cancelled, client) = (cancelled.clone(), client.clone());
        // If the thread cannot be spawned, only the warning is lost.
        let _ = thread::Builder::new().name("silence".to_owned()).spawn(move || {
            if block_on(session.key_sets()).is_err()
                && !is_cancelled.load(Ordering::Relaxed)
                && client.revocation().is_none()
            {
                let targets = targets.join(", ");
                print_stderr(format_args!(
                    "tandem: no response yet from {targets}; retrying until --timeout expires. \
                     Check that the cluster is running and reachable over UDP"
                ));
            }
        });
        UnreachableWarning(cancelled)
    }
}

impl Drop for UnreachableWarning {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
