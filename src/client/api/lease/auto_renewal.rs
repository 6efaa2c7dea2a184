//! Renews a lease or a lock in the background.
//!
//! Each handle has one task on the runtime of the client's event loop. Between renewals a task
//! costs one alarm, and no thread or session.

use tandem_os::clock;
use tandem_protocol::time::Span;
use tokio::sync::oneshot;

use super::validity::{Renewal, Validity};
use crate::api::handle::Session;

/// A failed renewal is repeated after this share of the validity, and after at least
/// `RETRY_DELAY_MIN`. The session has already retried it until its timeout.
const RETRY_DIVISOR: u64 = 20;
const RETRY_DELAY_MIN: Span = Span::from_millis(10);

/// A lease or a lock.
pub(crate) trait Renewable: Send + Sync + 'static {
    fn renew(&self) -> impl Future<Output = Renewal> + Send;
}

/// A running task. Dropping this stops the task.
pub(crate) struct AutoRenewal {
    _stop: oneshot::Sender<()>,
}

impl AutoRenewal {
    /// Renews `lease` until it has ended, or until `validity` has run out.
    pub(crate) fn start(
        session: &Session,
        lease: impl Renewable,
        validity: &Validity,
    ) -> AutoRenewal {
        let (stop, stopped) = oneshot::channel();
        session.spawn(run(session.clone(), lease, validity.clone(), stopped));
        AutoRenewal { _stop: stop }
    }
}

async fn run(
    session: Session,
    lease: impl Renewable,
    validity: Validity,
    mut stopped: oneshot::Receiver<()>,
) {
    let mut due = validity.renewal_due();
    loop {
        let is_running = tokio::select! {
            biased;
            _ = &mut stopped => false,
            is_running = session.sleep_until(due) => is_running,
        };
        if !is_running || validity.left().is_zero() {
            return;
        }
        // A stop does not interrupt a renewal, which may have to record new revisions. The
        // future is boxed, so that a sleeping task stays small.
        due = match Box::pin(lease.renew()).await {
            Ok(sent_at) if validity.record_in_time(sent_at) => validity.renewal_due(),
            Ok(_) => return,
            Err(error) => {
                tracing::debug!(kind = ?error.kind(), "a background renewal failed");
                clock::now() + validity.full().scaled(1, RETRY_DIVISOR).max(RETRY_DELAY_MIN)
            }
        };
    }
}
