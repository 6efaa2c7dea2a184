//! The transaction statistics of the connected workers, for `status`.
//!
//! The control thread receives them, and the client thread reports them. They are not part of the
//! state machine, because no decision depends on them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tandem_protocol::message::TransactionReport;
use tandem_protocol::types::LinkId;

/// The last reports on each control link. Clones share the state.
#[derive(Clone, Default)]
pub struct TransactionReports(Arc<Mutex<BTreeMap<LinkId, WorkerReports>>>);

#[derive(Default)]
struct WorkerReports {
    transactions: TransactionReport,
    evicted_keys: u64,
}

impl TransactionReports {
    fn links(&self) -> MutexGuard<'_, BTreeMap<LinkId, WorkerReports>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn on_report(&self, link: LinkId, report: TransactionReport) {
        self.links().entry(link).or_default().transactions = report;
    }

    pub fn on_evicted_keys(&self, link: LinkId, count: u64) {
        self.links().entry(link).or_default().evicted_keys = count;
    }

    pub fn on_disconnect(&self, link: LinkId) {
        self.links().remove(&link);
    }

    /// The sum over all workers, or `None` if no worker has reported.
    pub fn total(&self) -> Option<TransactionReport> {
        let links = self.links();
        (!links.is_empty()).then(|| links.values().map(|reports| &reports.transactions).sum())
    }

    pub fn evicted_keys(&self) -> u64 {
        self.links().values().map(|reports| reports.evicted_keys).fold(0, u64::saturating_add)
    }
}
