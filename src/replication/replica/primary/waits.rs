//! A primary's part of the wait-for graph, in which the simulator searches for deadlocks.

use tandem_protocol::message::TransactionNonce;
use tandem_protocol::types::RequestHandle;

use super::Primary;

/// A vertex of the wait-for graph.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub enum WaitParty {
    Request(RequestHandle),
    /// A task without a request, such as an expiry, by its ticket.
    Task(u64),
    /// An attempt of a transaction, with its locks and its segment (rules 37, 56 and 61).
    Attempt(TransactionNonce),
    /// A transaction, as the holder of a reservation (rule 62).
    Reservation(TransactionNonce),
}

/// An edge of the wait-for graph: `waiter` cannot continue before `blocker` does.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub struct Wait {
    pub waiter: WaitParty,
    pub blocker: WaitParty,
}

impl Primary {
    /// Omits the waits for latches and for the log, which end without any transaction's help.
    pub fn waits(&self) -> Vec<Wait> {
        let mut waits = self.requests.tasks.waits(&self.tables.transactions);
        waits.extend(self.requests.reservations.waits());
        for queued in self.requests.staging.iter() {
            let waiter = WaitParty::Request(queued.handle);
            let blockers = self.tables.transactions.staging.blockers(queued, &self.requests.tasks);
            let blockers = blockers.into_iter().map(WaitParty::Attempt);
            waits.extend(blockers.map(|blocker| Wait { waiter, blocker }));
        }
        waits
    }
}
