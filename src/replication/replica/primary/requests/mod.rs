//! The bookkeeping of the client requests at a primary.
//!
//! ```text
//!   queue --read---> reads ---------------------------------------------------> reply
//!     |
//!     +----write--> tasks ----------------> log entry --> commit waiters ---> reply
//!                   (while keys are awaited and read) +-> primary_acks -----> reply
//! ```
//!
//! Every request is in exactly one of these structures, so that it gets exactly one reply.

mod parked;

mod queue;
mod reads;
mod uncommitted;

pub use parked::ParkedRequests;
pub use queue::{
    CommitWaiter, QueuedRequest, RequestQueue, RequestQueueKind, ReservationConflict, ScanProgress,
};
pub use reads::{PendingStoreRead, PendingStoreReads, PointRead};

use tandem_protocol::message::Reply;
use tandem_protocol::types::{LinkId, Op, RequestHandle};

use self::uncommitted::UncommittedWrites;
use super::key_polls::KeyPolls;
use super::primary_ack::PendingPrimaryOnlyWrites;
use super::reservations::Reservations;
use super::task::Tasks;
use super::transactions::StagingQueue;
use super::watch::WaitingWatches;
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

/// All unanswered requests of one primary.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct UnansweredRequests {
    pub queue: RequestQueue,
    pub reads: PendingStoreReads,
    pub tasks: Tasks,
    /// The scans and counts that wait for intents, by the commit point at their arrival.
    pub blocked_scans: ParkedRequests<Op>,
    /// The long polls for a lease, by its nonce.
    pub lease_polls: ParkedRequests<u64>,
    pub key_polls: KeyPolls,
    pub reservations: Reservations,
    pub staging: StagingQueue,
    pub uncommitted: UncommittedWrites,
    pub primary_acks: PendingPrimaryOnlyWrites,
    pub watches: WaitingWatches,
}

impl UnansweredRequests {
    /// Whether every request has been answered. Watches do not count, because they wait for ever.
    pub fn is_drained(&self) -> bool {
        self.queue.is_empty()
            && self.primary_acks.is_empty()
            && self.tasks.is_drained()
            && self.blocked_scans.is_empty()
            && self.lease_polls.is_empty()
            && self.key_polls.is_empty()
            && self.reservations.waiters.is_empty()
            && self.staging.is_empty()
            && !self.reads.has_client_reads()
    }

    /// Removes the requests that wait for admission or for a key and match `predicate`.
    pub fn extract(&mut self, predicate: impl Fn(&QueuedRequest) -> bool) -> Vec<RequestHandle> {
        let mut handles = self.tasks.extract(&predicate);
        handles.extend(self.blocked_scans.extract_handles(&predicate));
        handles.extend(self.reservations.waiters.extract_handles(&predicate));
        handles.extend(self.staging.extract(&predicate));
        handles.extend(self.queue.extract(&predicate).iter().map(|it| it.handle));
        handles
    }

    /// Drops the waiting requests of a client. Its admitted writes still commit.
    pub fn on_client_disconnected(&mut self, link: LinkId) {
        self.extract(|queued| queued.handle.link == link);
        self.lease_polls.extract(|_, queued| queued.handle.link == link);
        self.key_polls.extract(|handle| handle.link == link);
        self.queue.on_client_disconnected(link);
        self.primary_acks.on_client_disconnected(link);
        self.watches.on_client_disconnected(link);
    }

    /// Redirects all requests to the next primary. A request without a log entry has had no effect.
    /// The outcome of a write with an entry is unknown, so its reply is `Moved`.
    pub fn redirect(mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) {
        self.tasks.scripts().for_each(|script| script.cancel(ctx));
        let mut handles: Vec<_> =
            self.watches.into_handles().chain(self.reads.into_handles()).collect();
        handles.extend(self.tasks.into_handles());
        handles.extend(self.blocked_scans.extract_handles(|_| true));
        handles.extend(self.lease_polls.extract_handles(|_| true));
        handles.extend(self.key_polls.extract(|_| true));
        handles.extend(self.reservations.waiters.extract_handles(|_| true));
        handles.extend(self.staging.extract(|_| true));
        let (queued, waiters) = self.queue.into_parts();
        for handle in handles.into_iter().chain(queued.map(|it| it.handle)) {
            state.redirect(ctx, handle);
        }
        for waiter in waiters.chain(self.primary_acks.into_handles().map(CommitWaiter::Write)) {
            match waiter {
                CommitWaiter::Write(handle) => {
                    ctx.reply(handle, Reply::Moved { configuration: state.configuration.clone() });
                }
                CommitWaiter::Unchanged(queued, _) => state.redirect(ctx, queued.handle),
                CommitWaiter::Decided(handle, _) => state.redirect(ctx, handle),
            }
        }
    }
}
