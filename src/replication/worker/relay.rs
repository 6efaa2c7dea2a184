//! A secondary forwards queries about transactions, and resolutions, to its primary (rules 39 and
//! 40). Another primary that cannot reach that one would otherwise keep keys locked, and accumulate
//! transaction records, until the link heals.
//!
//! Equal queries share one call, and a repeated resolution is refused. During a handover, two
//! servers can each take the other for the primary, and would otherwise pass a request back and
//! forth until their views agree.

use std::collections::BTreeMap;

use tandem_protocol::message::{Command, Refusal, Reply, TransactionId, TransactionNonce};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, Member, RequestHandle};

use super::Worker;
use crate::effect::{CALL_TIMEOUT, CallToken, WorkerEffect};

/// The calls that wait for a primary's reply.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct RelayedQueries {
    calls: BTreeMap<CallToken, RelayedCall>,
    /// The call that an equal query joins.
    tokens: BTreeMap<RelayedQuery, CallToken>,
    /// The requests that wait, in all calls.
    waiter_count: usize,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
struct RelayedQuery {
    to: Member,
    subject: RelayedSubject,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
enum RelayedSubject {
    Outcome {
        id: TransactionId,
        may_abort: bool,
    },
    /// The later resolutions of two such requests may differ, so they cannot share a reply.
    Resolutions {
        set: KeySet,
        first: TransactionNonce,
    },
}

impl RelayedSubject {
    fn of(command: &Command) -> Option<RelayedSubject> {
        match *command {
            Command::QueryTransaction { ref id, may_abort } => {
                Some(RelayedSubject::Outcome { id: **id, may_abort })
            }
            Command::Resolve(ref it) if !planted(Mutant::ResolutionNotRelayed) => {
                let first = it.resolutions.first()?.nonce;
                Some(RelayedSubject::Resolutions { set: it.set, first })
            }
            _ => None,
        }
    }
}

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct RelayedCall {
    query: RelayedQuery,
    deadline: Time,
    waiters: Vec<RequestHandle>,
}

impl RelayedQueries {
    /// Passes `reply` on. Returns false if the call with this token has forwarded no query.
    pub fn finish(
        &mut self,
        token: CallToken,
        reply: &Reply,
        effects: &mut Vec<WorkerEffect>,
    ) -> bool {
        let Some(call) = self.calls.remove(&token) else { return false };
        self.tokens.remove(&call.query);
        self.waiter_count -= call.waiters.len();
        let answer = |handle| WorkerEffect::Reply { handle, reply: reply.clone() };
        effects.extend(call.waiters.into_iter().map(answer));
        true
    }

    pub fn expire(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        let expired = self.calls.iter().filter(|(_, call)| call.deadline <= now);
        for token in Vec::from_iter(expired.map(|(&token, _)| token)) {
            self.finish(token, &Reply::Refused(Refusal::Busy), effects);
        }
    }

    /// Adds `handle` to the call that has forwarded `query`. Returns false if there is none.
    fn join(&mut self, query: RelayedQuery, handle: RequestHandle) -> bool {
        let call = self.tokens.get(&query).and_then(|token| self.calls.get_mut(token));
        let Some(call) = call.filter(|_| !planted(Mutant::QueryRelayedAgain)) else { return false };
        call.waiters.push(handle);
        self.waiter_count += 1;
        true
    }

    fn start(&mut self, now: Time, token: CallToken, query: RelayedQuery, handle: RequestHandle) {
        let call = RelayedCall { query, deadline: now + CALL_TIMEOUT, waiters: vec![handle] };
        self.calls.insert(token, call);
        self.tokens.insert(query, token);
        self.waiter_count += 1;
    }
}

impl Worker {
    /// Forwards `command` if it has a `RelayedSubject` and this server is a secondary of `set`.
    /// Returns whether it did.
    pub(super) fn relay(
        &mut self,
        now: Time,
        set: KeySet,
        handle: RequestHandle,
        command: &Command,
        effects: &mut Vec<WorkerEffect>,
    ) -> bool {
        let Some(subject) = RelayedSubject::of(command) else { return false };
        let is_secondary =
            |secondaries: &[Member]| self.me.is_some_and(|me| secondaries.contains(&me));
        let configuration =
            self.view().configuration(set).filter(|it| is_secondary(&it.secondaries));
        let Some(to) = configuration.map(|it| it.primary) else { return false };
        let Some((_, address)) = self.view().server(to.server).and_then(|it| it.address(set))
        else {
            return false;
        };
        if self.relayed.waiter_count >= self.limits.queue_requests_max {
            return false;
        }
        let query = RelayedQuery { to, subject };
        if matches!(subject, RelayedSubject::Resolutions { .. })
            && self.relayed.tokens.contains_key(&query)
        {
            return false;
        }
        if self.relayed.join(query, handle) {
            return true;
        }
        let token = self.counters.next_call();
        self.relayed.start(now, token, query, handle);
        effects.push(WorkerEffect::Call {
            from: set,
            to,
            address,
            token,
            command: command.clone(),
        });
        true
    }
}
