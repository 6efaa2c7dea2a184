//! Calls from this primary to the primaries of other key sets.
//!
//! Every call is idempotent, and its cause is in the replicated state. A call that fails is simply
//! forgotten: housekeeping, or the next primary, finds the cause again and repeats the call.
//! A query or a round of resolutions that fails goes to the next member of its key set, which
//! forwards it (rules 39 and 40).

use std::collections::BTreeMap;

use tandem_protocol::message::{Command, Reply, TransactionNonce};
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, Member};

use crate::effect::{CALL_TIMEOUT, CallToken, WorkerEffect};
use crate::replica::ReplicaContext;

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
pub struct OutgoingCalls {
    in_flight: BTreeMap<CallPurpose, OutgoingCall>,
    /// The member that gets those calls for a key set, after one has failed.
    relays: BTreeMap<KeySet, Member>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
struct OutgoingCall {
    token: CallToken,
    set: KeySet,
    primary: Member,
    /// The member to try if this call fails.
    next_route: Option<Member>,
    deadline: Time,
}

impl OutgoingCalls {
    pub fn is_in_flight(&self, purpose: CallPurpose) -> bool {
        self.in_flight.contains_key(&purpose)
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
        let Some(configuration) = ctx.view.configuration(set) else { return };
        let primary = configuration.primary;
        let may_relay = matches!(purpose, CallPurpose::Query(_) | CallPurpose::Resolve(_));
        let relays = configuration.secondaries.iter().filter(|it| may_relay && **it != ctx.me);
        let chosen = self.relays.get(&set);
        let mut remaining = relays.clone().skip_while(|relay| Some(*relay) != chosen);
        let (to, next_route) = match remaining.next() {
            Some(&relay) => (relay, Some(*remaining.next().unwrap_or(&primary))),
            None => (primary, relays.copied().next()),
        };
        let Some((_, address)) = ctx.view.server(to.server).and_then(|it| it.address(set)) else {
            return;
        };
        let (token, deadline) = (ctx.counters.next_call(), ctx.now + CALL_TIMEOUT);
        self.in_flight.insert(purpose, OutgoingCall { token, set, primary, next_route, deadline });
        ctx.effect(WorkerEffect::Call { from, to, address, token, command });
    }

    /// Forgets the calls that have timed out, and those to a primary that was replaced.
    pub fn expire(&mut self, ctx: &ReplicaContext<'_>) {
        self.in_flight.retain(|_, call| {
            if ctx.view.configuration(call.set).is_none_or(|it| it.primary != call.primary) {
                self.relays.remove(&call.set);
                return false;
            }
            if call.deadline <= ctx.now {
                self.relays.extend(call.next_route.map(|member| (call.set, member)));
            }
            call.deadline > ctx.now
        });
    }

    pub fn finish(&mut self, token: CallToken, reply: &Reply) -> Option<CallPurpose> {
        let (purpose, call) =
            self.in_flight.extract_if(.., |_, call| call.token == token).next()?;
        if matches!(reply, Reply::Refused(_)) && self.relays.contains_key(&call.set) {
            self.relays.extend(call.next_route.map(|member| (call.set, member)));
        }
        Some(purpose)
    }
}
