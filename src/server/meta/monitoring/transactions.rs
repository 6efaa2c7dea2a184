//! The transaction statistics of the connected workers, for `status`.
//!
//! The control thread receives them, and the client thread reports them. They are not part of the
//! state machine, because no decision depends on them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tandem_protocol::message::TransactionReport;
use tandem_protocol::types::LinkId;

/// The last report on each control link. Clones share the state.
#[derive(Clone, Default)]
pub struct TransactionReports(Arc<Mutex<BTreeMap<LinkId, TransactionReport>>>);

impl TransactionReports {
    fn links(&self) -> MutexGuard<'_, BTreeMap<LinkId, TransactionReport>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn on_report(&self, link: LinkId, report: TransactionReport) {
        self.links().insert(link, report);
    }

    pub fn on_disconnect(&self, link: LinkId) {
        self.links().remove(&link);
    }

    /// The sum over all workers, or `None` if no worker has reported.
    pub fn total(&self) -> Option<TransactionReport> {
        let links = self.links();
        (!links.is_empty()).then(|| links.values().sum())
    }
}
