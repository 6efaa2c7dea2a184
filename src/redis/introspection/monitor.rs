//! What the process that runs a sidecar needs for its metrics and its readiness probe.

use std::iter::Sum;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::select_ok;
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::message::Command;

use crate::state::RespServer;
use crate::state::shared::SharedSidecar;
use crate::state::stats::SidecarCounters;

/// The readiness probe reads several keys, so that one unavailable key set does not fail it.
const PROBED_KEYS: usize = 8;

/// Kubernetes waits one second for a probe by default.
const PROBE_TIMEOUT: Duration = Duration::from_millis(900);

/// The numbers of open connections.
#[derive(Clone, Copy, Debug, Default)]
pub struct SidecarClientCounts {
    pub connected: usize,
    pub blocked: usize,
    pub subscribers: usize,
    pub watching: usize,
    pub tracking: usize,
}

impl Sum for SidecarClientCounts {
    fn sum<I: Iterator<Item = SidecarClientCounts>>(all: I) -> SidecarClientCounts {
        all.fold(SidecarClientCounts::default(), |sum, it| SidecarClientCounts {
            connected: sum.connected + it.connected,
            blocked: sum.blocked + it.blocked,
            subscribers: sum.subscribers + it.subscribers,
            watching: sum.watching + it.watching,
            tracking: sum.tracking + it.tracking,
        })
    }
}

impl SharedSidecar {
    /// The sums over all threads and users.
    pub async fn counters(&self) -> SidecarCounters {
        let counters = |server: &RespServer| {
            let mut counters = server.counters().clone();
            // The default user has accepted the connections of namespaces.
            if server.user.keyspace() != Keyspace::Shared {
                counters.connections = 0;
            }
            counters
        };
        self.call_everywhere(counters).await.into_iter().sum()
    }

    /// The sums over all threads and users.
    pub async fn client_counts(&self) -> SidecarClientCounts {
        self.call_everywhere(RespServer::client_counts).await.into_iter().sum()
    }

    /// Checks that a primary responds to every thread.
    ///
    /// # Errors
    /// The reason why the sidecar cannot serve commands.
    pub async fn check_readiness(&self) -> Result<(), String> {
        if !self.is_draining.load(Relaxed) {
            let results =
                self.threads.run_all(|it| async move { it.check_readiness().await }).await;
            if results.len() == self.threads.count() {
                return results.into_iter().collect();
            }
        }
        Err("the sidecar is stopping".to_owned())
    }
}

impl RespServer {
    pub(super) fn client_counts(&self) -> SidecarClientCounts {
        let clients = self.registry.all();
        SidecarClientCounts {
            connected: clients.len(),
            blocked: clients.iter().filter(|it| self.is_blocked(it.id)).count(),
            subscribers: clients.iter().filter(|it| it.activity.get().is_subscriber()).count(),
            watching: clients.iter().filter(|it| it.activity.get().watched_keys > 0).count(),
            tracking: clients.iter().filter(|it| it.activity.get().redirect.is_some()).count(),
        }
    }

    /// Whether a connection waits in a blocking command.
    pub(crate) fn is_blocked(&self, id: u64) -> bool {
        self.cluster.blocked.is_blocked(id)
    }

    async fn check_readiness(&self) -> Result<(), String> {
        if let Some(reason) = self.cluster.client.revocation() {
            return Err(format!("access denied: {reason}"));
        }
        let session = self.cluster.session.with_timeout(PROBE_TIMEOUT);
        let reads = (0..PROBED_KEYS).map(|number| {
            let read =
                session.engine().execute(Command::Stat { key: Bytes::from(number.to_string()) });
            Box::pin(async {
                match read.await {
                    // A primary that denies access to the key has responded.
                    Err(error) if error.kind() != tandem_client::ErrorKind::PermissionDenied => {
                        Err(error)
                    }
                    _ => Ok(()),
                }
            })
        });
        select_ok(reads).await.map(drop).map_err(|error| format!("no primary responds: {error}"))
    }
}
