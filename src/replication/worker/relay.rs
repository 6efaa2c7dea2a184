//! A secondary forwards the queries about transactions to its primary (rule 39). A participant that
//! cannot reach that primary would otherwise keep its keys locked until the link heals.
//!
//! Equal queries share one call. During a handover, two servers can each take the other for the
//! primary, and would otherwise pass a query back and forth until their views agree.

use std::collections::BTreeMap;

use tandem_protocol::message::{Command, Refusal, Reply, TransactionId};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, Member, RequestHandle};

use super::Worker;
use crate::effect::{CALL_TIMEOUT, CallToken, WorkerEffect};

/// The calls that wait for a primary's reply.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct RelayedQueries(BTreeMap<CallToken, RelayedCall>);

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct RelayedCall {
    to: Member,
    id: TransactionId,
    may_abort: bool,
    deadline: Time,
    waiters: Vec<RequestHandle>,
}

impl RelayedCall {
    fn answer(self, reply: &Reply, effects: &mut Vec<WorkerEffect>) {
        let answer = |handle| WorkerEffect::Reply { handle, reply: reply.clone() };
        effects.extend(self.waiters.into_iter().map(answer));
    }
}

impl RelayedQueries {
    /// Passes `reply` on. Returns false if the call with this token has forwarded no query.
    pub fn finish(
        &mut self,
        token: CallToken,
        reply: &Reply,
        effects: &mut Vec<WorkerEffect>,
    ) -> bool {
        let Some(call) = self.0.remove(&token) else { return false };
        call.answer(reply, effects);
        true
    }

    pub fn expire(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        for (_, call) in self.0.extract_if(.., |_, call| call.deadline <= now) {
            call.answer(&Reply::Refused(Refusal::Busy), effects);
        }
    }

    fn waiter_count(&self) -> usize {
        self.0.values().map(|call| call.waiters.len()).sum()
    }
}

impl Worker {
    /// Forwards `command` if it is a query and this server is a secondary of `set`. Returns whether
    /// it did.
    pub(super) fn relay(
        &mut self,
        now: Time,
        set: KeySet,
        handle: RequestHandle,
        command: &Command,
        effects: &mut Vec<WorkerEffect>,
    ) -> bool {
        let &Command::QueryTransaction { ref id, may_abort } = command else { return false };
        let is_secondary =
            |secondaries: &[Member]| self.me.is_some_and(|me| secondaries.contains(&me));
        let configuration =
            self.view().configuration(set).filter(|it| is_secondary(&it.secondaries));
        let Some(to) = configuration.map(|it| it.primary) else { return false };
        let Some((_, address)) = self.view().server(to.server).and_then(|it| it.address(set))
        else {
            return false;
        };
        if self.relayed.waiter_count() >= self.limits.queue_requests_max {
            return false;
        }
        let mut calls = self.relayed.0.values_mut();
        if let Some(call) = calls.find(|it| (it.to, it.id, it.may_abort) == (to, **id, may_abort))
            && !planted(Mutant::QueryRelayedAgain)
        {
            call.waiters.push(handle);
            return true;
        }
        let token = self.counters.next_call();
        let deadline = now + CALL_TIMEOUT;
        let call = RelayedCall { to, id: **id, may_abort, deadline, waiters: vec![handle] };
        self.relayed.0.insert(token, call);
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
