//! Calls from this primary to the primaries of other key sets.
//!
//! Every call is idempotent, and its cause is in the replicated state. A call that fails is simply
//! forgotten: housekeeping, or the next primary, finds the cause again and repeats the call.

use std::collections::BTreeMap;

use tandem_protocol::message::{Command, TransactionNonce};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, Member};

use crate::effect::{CallToken, WorkerEffect};
use crate::replica::ReplicaContext;

const CALL_TIMEOUT: Span = Span::from_millis(1_000);

/// Why a call was made. Only the latest call of each purpose gets its reply.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub enum CallPurpose {
    /// The outcome of an intent's transaction (rule 39).
    Query(TransactionNonce),
    /// The confirmation of records by this participant (rule 40).
    Resolve(KeySet),
    /// The resolution of one record by this participant, without waiting for a round (rule 62).
    ResolveNow(KeySet),
    /// The deletion of a revoked lease's keys in this key set (rule 45).
    DeleteLeaseKeys(KeySet),
    /// Whether a lease in the index still exists (rule 45).
    FindLease,
}

/// The calls in flight.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct OutgoingCalls(BTreeMap<CallPurpose, OutgoingCall>);

#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
struct OutgoingCall {
    token: CallToken,
    set: KeySet,
    to: Member,
    deadline: Time,
}

impl OutgoingCalls {
    pub fn is_in_flight(&self, purpose: CallPurpose) -> bool {
        self.0.contains_key(&purpose)
    }

    /// Sends `command` to the primary of its key set, if the view has one.
    pub fn start(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        from: KeySet,
        purpose: CallPurpose,
        command: Command,
    ) {
        let set = command.set_in(ctx.view.spread());
        let Some(to) = ctx.view.configuration(set).map(|it| it.primary) else { return };
        let Some((_, address)) = ctx.view.server(to.server).and_then(|it| it.address(set)) else {
            return;
        };
        let token = ctx.counters.next_call();
        self.0.insert(purpose, OutgoingCall { token, set, to, deadline: ctx.now + CALL_TIMEOUT });
        ctx.effect(WorkerEffect::Call { from, to, address, token, command });
    }

    /// Forgets the calls that have timed out, and those to a primary that was replaced.
    pub fn expire(&mut self, ctx: &ReplicaContext<'_>) {
        let is_primary = |call: &OutgoingCall| {
            ctx.view.configuration(call.set).is_some_and(|it| it.primary == call.to)
        };
        self.0.retain(|_, call| call.deadline > ctx.now && is_primary(call));
    }

    pub fn finish(&mut self, token: CallToken) -> Option<CallPurpose> {
        let (&purpose, _) = self.0.iter().find(|(_, call)| call.token == token)?;
        self.0.remove(&purpose);
        Some(purpose)
    }
}
