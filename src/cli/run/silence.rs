//! Tells early that no server answers, while a command goes on trying: a cluster that starts is
//! worth waiting for, and one that is not there is worth knowing of.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use tandem_client::{Client, block_on};
use tandem_config::ClusterConfig;

use super::say;

/// A cluster that runs has said who serves what by then.
const SILENCE: Duration = Duration::from_millis(700);

/// Looks beside a command whether anybody answers, until this is dropped.
pub struct Watch(Arc<AtomicBool>);

impl Watch {
    pub fn start(config: &ClusterConfig, client: &Client) -> Watch {
        let over = Arc::new(AtomicBool::new(false));
        let session = client.session().with_timeout(SILENCE);
        let addresses = config.addresses();
        let servers = addresses.servers.values().filter_map(|it| it.advertise.first());
        let asked = servers.chain([&addresses.meta.client_advertise]);
        let asked: Vec<String> = asked.map(ToString::to_string).collect();
        let (is_over, client) = (over.clone(), client.clone());
        // Without this thread the command merely waits in silence.
        let _ = thread::Builder::new().name("silence".to_owned()).spawn(move || {
            if block_on(session.key_sets()).is_err()
                && !is_over.load(Ordering::Relaxed)
                && client.revocation().is_none()
            {
                let asked = asked.join(", ");
                say(format_args!(
                    "tandem: no response yet from {asked}; retrying until --timeout expires. \
                     Check that the cluster is running and reachable over UDP"
                ));
            }
        });
        Watch(over)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
