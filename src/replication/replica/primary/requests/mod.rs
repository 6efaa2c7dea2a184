//! The bookkeeping of the client requests at a primary.
//!
//! ```text
//!   queue --read---> reads ---------------------------------------------------> reply
//!     |
//!     +----write--> latches, transactions --> log entry --> commit waiters ---> reply
//!                   (while keys are read)         +-------> primary_acks -----> reply
//! ```
//!
//! Every request is in exactly one of these structures, so that it gets exactly one reply.

mod latches;
mod primary_acks;
mod queue;
mod reads;
mod uncommitted;

pub use queue::{CommitWaiter, QueuedRequest, RequestQueueKind};
pub use reads::{PendingStoreRead, PointRead};

use tandem_protocol::message::Reply;
use tandem_protocol::types::LinkId;

use self::latches::KeyLatches;
use self::primary_acks::PendingPrimaryOnlyWrites;
use self::queue::RequestQueue;
use self::reads::PendingStoreReads;
use self::uncommitted::UncommittedWrites;
use super::watch::WaitingWatches;
use super::write::PendingTransaction;
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

/// All unanswered requests of one primary.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct UnansweredRequests {
    pub queue: RequestQueue,
    pub reads: PendingStoreReads,
    pub latches: KeyLatches,
    pub transactions: Vec<PendingTransaction>,
    pub uncommitted: UncommittedWrites,
    pub primary_acks: PendingPrimaryOnlyWrites,
    pub watches: WaitingWatches,
}

impl UnansweredRequests {
    /// Whether every request has been answered. Watches do not count, because they wait for ever.
    pub fn is_drained(&self) -> bool {
        self.queue.is_empty()
            && self.primary_acks.is_empty()
            && self.latches.is_empty()
            && !self.reads.has_client_reads()
    }

    /// Drops the waiting requests of a client. Its admitted writes still commit.
    pub fn on_client_disconnected(&mut self, link: LinkId) {
        self.queue.on_client_disconnected(link);
        self.primary_acks.on_client_disconnected(link);
        self.watches.on_client_disconnected(link);
    }

    /// Redirects all requests to the next primary. A request without a log entry has had no effect.
    /// The outcome of a write with an entry is unknown, so its reply is `Moved`.
    pub fn redirect(self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) {
        let (queued, waiters) = self.queue.into_parts();
        let transactions = self.transactions.into_iter().map(PendingTransaction::into_request);
        let waiting = self.latches.into_waiting().chain(transactions).chain(queued);
        let handles = self.watches.into_handles().chain(self.reads.into_handles());
        for handle in handles.chain(waiting.map(|queued| queued.handle)) {
            state.redirect(ctx, handle);
        }
        for waiter in waiters.chain(self.primary_acks.into_handles().map(CommitWaiter::Write)) {
            match waiter {
                CommitWaiter::Write(handle) => {
                    ctx.reply(handle, Reply::Moved { configuration: state.configuration.clone() });
                }
                CommitWaiter::Unchanged(queued, _) => state.redirect(ctx, queued.handle),
            }
        }
    }
}
