//! Graceful shutdown: connections finish their running commands, send the replies, and close.
//!
//! A command that has not started never runs, so a client misses no reply to an applied command.

use std::cell::Cell;

use tokio::sync::Notify;

use super::RespServer;

#[derive(Default)]
pub(super) struct DrainState {
    has_started: Cell<bool>,
    started: Notify,
    pub connection_closed: Notify,
}

impl RespServer {
    /// Waits until all connections have closed, for at most the timeout of an operation. The caller
    /// has stopped accepting connections.
    pub async fn drain(&self) {
        self.drain.has_started.set(true);
        self.drain.started.notify_waiters();
        let all_closed = async {
            while self.clients.get() > 0 {
                self.drain.connection_closed.notified().await;
            }
        };
        if tokio::time::timeout(self.options.timeout, all_closed).await.is_err() {
            tracing::warn!(
                connections = self.clients.get(),
                "closing Redis connections whose commands or replies did not finish within \
                 --timeout"
            );
        }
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
