//! The reply channels of a session's pending calls.
//!
//! They are kept outside the session state machine, because the simulator and the model checker
//! clone and compare machines, and a channel supports neither.
//!
//! A call ID consists of a counter and, in its low bits, the slab index of its channel.

use slab::Slab;
use tandem_session::coordinator::CoordinatorCall;
use tandem_session::session::{CallId, SessionCallOutcome};
use tokio::sync::oneshot;

use super::transactions::TransactionIndex;
use crate::engine::pipeline::PipelineIndex;

/// The bits of a call ID that hold the slab index.
const INDEX_BITS: u32 = 24;

fn index_of(call: CallId) -> usize {
    (call.0 & ((1 << INDEX_BITS) - 1)) as usize
}

/// The destination of a call's outcome.
#[derive(Debug)]
pub(crate) enum ReplyTo {
    One(oneshot::Sender<SessionCallOutcome>),
    /// A pipeline, and its tag for the operation.
    Pipeline {
        pipe: PipelineIndex,
        tag: u64,
    },
    /// The coordinator of a transaction, and its name for the call.
    Coordinator {
        transaction: TransactionIndex,
        call: CoordinatorCall,
    },
    /// Nobody: the call is a coordinator's `Command::Resolve`.
    Resolution,
}

/// The pending replies of a session.
#[derive(Debug, Default)]
pub(crate) struct PendingReplies {
    slab: Slab<(CallId, ReplyTo)>,
    count: u64,
}

impl PendingReplies {
    /// Adds the pending reply of a new call, and returns the call's id.
    pub(crate) fn register(&mut self, reply_to: ReplyTo) -> CallId {
        let vacant = self.slab.vacant_entry();
        let index = vacant.key() as u64;
        self.count += 1;
        assert!(index >> INDEX_BITS == 0, "the calls in flight fit the slot index");
        assert!(self.count >> (64 - INDEX_BITS) == 0, "the call counter fits the call ID");
        let call = CallId(self.count << INDEX_BITS | index);
        vacant.insert((call, reply_to));
        call
    }

    /// The pending reply of a call.
    pub(crate) fn get(&self, call: CallId) -> Option<&ReplyTo> {
        let (stored, reply_to) = self.slab.get(index_of(call))?;
        (*stored == call).then_some(reply_to)
    }

    /// Removes the pending reply of a completed call.
    pub(crate) fn settle(&mut self, call: CallId) -> Option<ReplyTo> {
        let (stored, reply_to) = self.slab.try_remove(index_of(call))?;
        assert!(stored == call, "an index is reused only after its call has completed");
        Some(reply_to)
    }

    pub(crate) fn calls(&self) -> impl Iterator<Item = CallId> {
        self.slab.iter().map(|(_, &(call, _))| call)
    }

    /// All replies that are still pending.
    pub(crate) fn into_all(self) -> impl Iterator<Item = (CallId, ReplyTo)> {
        self.slab.into_iter().map(|(_, pending)| pending)
    }
}
