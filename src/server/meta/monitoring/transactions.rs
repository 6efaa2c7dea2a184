//! The transaction statistics of the connected workers, for `status`.
//!
//! The control thread receives them, and the client thread reports them. They are not part of the
//! state machine, because no decision depends on them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tandem_protocol::message::TransactionReport;
use tandem_protocol::types::LinkId;

use crate::mutex::lock;

/// The last reports on each control link. Clones share the state.
#[derive(Clone, Default)]
pub struct TransactionReports(Arc<Mutex<BTreeMap<LinkId, WorkerReports>>>);

#[derive(Default)]
struct WorkerReports {
    transactions: TransactionReport,
    evicted_keys: u64,
}

impl TransactionReports {
    pub fn on_report(&self, link: LinkId, report: TransactionReport) {
        lock(&self.0).entry(link).or_default().transactions = report;
    }

    pub fn on_evicted_keys(&self, link: LinkId, count: u64) {
        lock(&self.0).entry(link).or_default().evicted_keys = count;
    }

    pub fn on_disconnect(&self, link: LinkId) {
        lock(&self.0).remove(&link);
    }

    /// The sum over all workers, or `None` if no worker has reported.
    pub fn total(&self) -> Option<TransactionReport> {
        let links = lock(&self.0);
        (!links.is_empty()).then(|| links.values().map(|reports| &reports.transactions).sum())
    }

    pub fn evicted_keys(&self) -> u64 {
        lock(&self.0).values().map(|reports| reports.evicted_keys).fold(0, u64::saturating_add)
    }
}
