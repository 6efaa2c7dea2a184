//! Tracks the cluster's format version (rule 35), so that a sidecar switches without a restart.
//!
//! Single-key commands are correct at both formats, so they never wait for the version.

use std::cell::Cell;
use std::rc::Rc;

use tandem_client::Session;
use tokio::task::spawn_local;

use super::RespServer;
use crate::commands::errors::error_reply;
use crate::resp::reply::RespReply;

pub(super) struct KnownFormat {
    session: Session,
    is_format_2: Cell<bool>,
    is_refreshing: Cell<bool>,
}

impl KnownFormat {
    pub fn new(session: Session) -> KnownFormat {
        KnownFormat { session, is_format_2: Cell::new(false), is_refreshing: Cell::new(false) }
    }
}

impl RespServer {
    /// Whether the cluster is known to have format 2. If so, `known_spread` has a value.
    #[must_use]
    pub fn is_format_2(&self) -> bool {
        self.format.is_format_2.get()
    }

    /// Whether the cluster has format 2. The client caches a negative answer for a second.
    ///
    /// # Errors
    /// No primary responded.
    pub async fn fetch_format_2(&self) -> Result<bool, RespReply> {
        if !self.is_format_2()
            && self.format.session.supports_format_2().await.map_err(|it| error_reply(&it))?
        {
            self.spread().await?;
            self.format.is_format_2.set(true);
        }
        Ok(self.is_format_2())
    }

    /// Fetches the version in the background.
    pub fn refresh_format(self: &Rc<RespServer>) {
        if !self.is_format_2() && !self.format.is_refreshing.replace(true) {
            let server = self.clone();
            spawn_local(async move {
                // After an error, the next pipeline tries again.
                let _ = server.fetch_format_2().await;
                server.format.is_refreshing.set(false);
            });
        }
    }
}
