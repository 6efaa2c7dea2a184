//! Graceful shutdown: connections finish their running commands, send the replies, and close.
//!
//! A command that has not started never runs, so a client misses no reply to an applied command.

use std::cell::Cell;
use std::sync::atomic::Ordering::Relaxed;

use tokio::sync::Notify;

use super::RespServer;
use super::shared::SharedSidecar;

#[derive(Default)]
pub(crate) struct DrainState {
    /// The thread's connections, including those that were killed and have not ended yet.
    pub clients: Cell<usize>,
    has_started: Cell<bool>,
    started: Notify,
    pub connection_closed: Notify,
}

impl SharedSidecar {
    /// Waits until all connections have closed, for at most the timeout of an operation. The caller
    /// has stopped accepting connections, and keeps all threads running until the end: a thread may
    /// be running the scripts or the polls of another thread's connections.
    pub async fn drain(&self) {
        self.is_draining.store(true, Relaxed);
        let open = self.threads.run_all(|server| async move { server.drain().await }).await;
        let connections: usize = open.into_iter().sum();
        if connections > 0 {
            tracing::warn!(
                connections,
                "closing Redis connections whose commands or replies did not finish within \
                 --timeout"
            );
        }
    }
}

impl RespServer {
    /// Returns the number of connections that are still open at the timeout.
    async fn drain(&self) -> usize {
        self.drain.has_started.set(true);
        self.drain.started.notify_waiters();
        let all_closed = async {
            while self.drain.clients.get() > 0 {
                self.drain.connection_closed.notified().await;
            }
        };
        let _ = tokio::time::timeout(self.cluster.options.timeout, all_closed).await;
        self.drain.clients.get()
    }

    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.drain.has_started.get()
    }

    /// Cancel safe.
    pub(crate) async fn until_draining(&self) {
        if !self.is_draining() {
            self.drain.started.notified().await;
        }
    }
}
