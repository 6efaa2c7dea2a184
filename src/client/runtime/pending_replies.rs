//! The pending replies of a session: where the outcome of each call goes.
//!
//! They lie beside the session machine and not in its calls: the simulator and the model checker
//! copy and compare machines, and a reply can be neither copied nor compared.
//!
//! A call's id is a count and, in its lower bits, the place of its pending reply, so that the reply
//! is found without a search.

use slab::Slab;
use tandem_protocol::session::{CallId, Outcome};
use tokio::sync::oneshot;

use crate::api::pipeline::PipePlace;

/// Bits of a call's id that hold the place of its pending reply.
const PLACE_BITS: u32 = 24;

fn place_of(call: CallId) -> usize {
    (call.0 & ((1 << PLACE_BITS) - 1)) as usize
}

/// A pending reply: where the outcome of a call goes.
#[derive(Debug)]
pub(crate) enum ReplyTo {
    One(oneshot::Sender<Outcome>),
    /// A pipeline, and its tag for the operation.
    Piped {
        pipe: PipePlace,
        tag: u64,
    },
}

/// The pending replies of a session.
#[derive(Debug, Default)]
pub(crate) struct PendingReplies {
    places: Slab<(CallId, ReplyTo)>,
    count: u64,
}

impl PendingReplies {
    /// Adds the pending reply of a new call, and returns the call's id.
    pub(crate) fn register(&mut self, reply_to: ReplyTo) -> CallId {
        let vacant = self.places.vacant_entry();
        let place = vacant.key() as u64;
        self.count += 1;
        assert!(place >> PLACE_BITS == 0, "a session has fewer calls in flight");
        assert!(self.count >> (64 - PLACE_BITS) == 0, "a session has fewer calls in its life");
        let call = CallId(self.count << PLACE_BITS | place);
        vacant.insert((call, reply_to));
        call
    }

    /// The pending reply of a call.
    pub(crate) fn get(&self, call: CallId) -> Option<&ReplyTo> {
        let (owed, reply_to) = self.places.get(place_of(call))?;
        (*owed == call).then_some(reply_to)
    }

    /// Removes the pending reply of a call that has ended.
    pub(crate) fn settle(&mut self, call: CallId) -> Option<ReplyTo> {
        let (owed, reply_to) = self.places.try_remove(place_of(call))?;
        assert!(owed == call, "a place is used again only once its call has ended");
        Some(reply_to)
    }

    /// All replies that are still pending.
    pub(crate) fn into_all(self) -> impl Iterator<Item = (CallId, ReplyTo)> {
        self.places.into_iter().map(|(_, pending)| pending)
    }
}
