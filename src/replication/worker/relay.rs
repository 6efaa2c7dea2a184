//! A secondary forwards the queries about transactions to its primary (rule 39). A participant that
//! cannot reach that primary would otherwise keep its keys locked until the link heals.

use std::collections::BTreeMap;

use tandem_protocol::message::{Command, Refusal, Reply};
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, RequestHandle};

use super::Worker;
use crate::effect::{CALL_TIMEOUT, CallToken, WorkerEffect};

/// The queries that wait for a primary's reply, and their deadlines.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct RelayedQueries(BTreeMap<CallToken, (RequestHandle, Time)>);

impl RelayedQueries {
    /// The query that the call with this token has forwarded.
    pub fn finish(&mut self, token: CallToken) -> Option<RequestHandle> {
        self.0.remove(&token).map(|(handle, _)| handle)
    }

    pub fn expire(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        for (_, (handle, _)) in self.0.extract_if(.., |_, (_, deadline)| *deadline <= now) {
            effects.push(WorkerEffect::Reply { handle, reply: Reply::Refused(Refusal::Busy) });
        }
    }
}

impl Worker {
    /// The call that forwards `command`, if it is a query and this server is a secondary of `set`.
    pub(super) fn relay(
        &mut self,
        now: Time,
        set: KeySet,
        handle: RequestHandle,
        command: &Command,
    ) -> Option<WorkerEffect> {
        let Command::QueryTransaction { .. } = command else { return None };
        let configuration = self.view().configuration(set)?;
        let to = configuration.primary;
        let (_, address) = self.view().server(to.server)?.address(set)?;
        if !configuration.secondaries.contains(&self.me?)
            || self.relayed.0.len() >= self.limits.queue_requests_max
        {
            return None;
        }
        let token = self.counters.next_call();
        self.relayed.0.insert(token, (handle, now + CALL_TIMEOUT));
        Some(WorkerEffect::Call { from: set, to, address, token, command: command.clone() })
    }
}
