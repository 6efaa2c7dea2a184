//! Performs the effects of one session on the transport, and routes its outcomes.

use std::cell::RefCell;
use std::net::SocketAddr;

use tandem_protocol::message::{self, Reply, Request};
use tandem_protocol::time::Time;
use tandem_protocol::types::{LinkId, Member, WorkerId};
use tandem_session::session::{
    AttemptId, CallId, NotDoneReason, SessionCallOutcome, SessionHost, SessionInput, SessionMachine,
};

use super::event_loop::ATTEMPT_BITS;
use super::failover_polls::FailoverPolls;
use super::pending_replies::{PendingReplies, ReplyTo};
use super::transactions::{SessionTransactions, TransactionCall};
use crate::compat::transport::ATTEMPTS_MAX;
use crate::connect::pool::{LinkPool, LinkStatus, LinkedSession, SessionSlot};
use crate::connect::transport::{Endpoint, Transport};
use crate::engine::pipeline::ActivePipelines;
use crate::overload::batching::OverloadBatcher;
use crate::overload::detector::{OverloadDetector, OverloadState};
use crate::overload::view_discovery::ViewDiscovery;

/// Performs the effects of one session.
pub(super) struct SessionEffectExecutor<'a, T> {
    pub(super) now: Time,
    pub(super) slot: SessionSlot,
    pub(super) cluster: &'a str,
    pub(super) transport: &'a mut T,
    pub(super) pool: &'a mut LinkPool,
    pub(super) discovery: &'a mut ViewDiscovery,
    pub(super) overload: &'a RefCell<OverloadDetector>,
    pub(super) overload_state: OverloadState,
    pub(super) batcher: &'a mut OverloadBatcher,
    pub(super) failovers: &'a mut FailoverPolls,
    pub(super) pipelines: &'a mut ActivePipelines,
    pub(super) pending_replies: &'a mut PendingReplies,
    pub(super) transactions: &'a mut SessionTransactions,
    /// Inputs that effects produce immediately: a link that is already up, or a local refusal.
    pub(super) follow_ups: &'a mut Vec<SessionInput>,
}

impl<T: Transport> SessionEffectExecutor<'_, T> {
    #[inline]
    pub(super) fn feed(&mut self, machine: &mut SessionMachine, input: SessionInput) {
        machine.feed(self.now, input, self);
        while let Some(input) = self.follow_ups.pop() {
            machine.feed(self.now, input, self);
        }
    }

    /// Submits the calls of coordinators, to which the session's limit does not apply.
    pub(super) fn submit_transaction_calls(&mut self, machine: &mut SessionMachine) {
        self.withdraw_commits(machine);
        machine.set_calls_max(usize::MAX);
        while let Some(next) = self.transactions.next_call(self.now) {
            let TransactionCall { command, deadline, reply_to } = next;
            let call = self.pending_replies.register(reply_to);
            self.batcher.on_begin(self.slot, &command);
            let request = Request::new(command);
            self.feed(machine, SessionInput::Submit { call, request, deadline });
        }
        machine.set_calls_max(self.transactions.session_calls_max());
    }

    fn withdraw_commits(&mut self, machine: &mut SessionMachine) {
        let overdue = self.transactions.take_withdrawals();
        if overdue.is_empty() {
            return;
        }
        let is_overdue = |call: &CallId| {
            matches!(self.pending_replies.get(*call), Some(ReplyTo::Coordinator { transaction, .. })
                if overdue.contains(transaction))
        };
        for call in Vec::from_iter(self.pending_replies.calls().filter(is_overdue)) {
            machine.withdraw(call, self);
        }
        self.feed(machine, SessionInput::Tick);
    }
}

impl<T: Transport> SessionHost for SessionEffectExecutor<'_, T> {
    fn connect(&mut self, peer: Member, worker: WorkerId, address: SocketAddr) {
        if self.pool.is_superseded(peer) {
            return self.follow_ups.push(SessionInput::ConnectFailed { peer, worker });
        }
        let to = Endpoint::server(self.cluster, peer.server, address);
        let user = LinkedSession { slot: self.slot, peer, worker };
        match self.pool.connect(self.transport, &to, user) {
            LinkStatus::Dialling(_) => {}
            LinkStatus::Up(link) => {
                let bases = self.pool.bases(link);
                self.follow_ups.push(SessionInput::LinkUp { peer, worker, link, bases });
            }
        }
    }

    fn send(&mut self, link: LinkId, attempt: AttemptId, request: &Request) {
        assert!(attempt.0 < ATTEMPTS_MAX, "the attempt number fits the request ID");
        let id = u64::from(self.slot.0) << ATTEMPT_BITS | attempt.0;
        if let Err(refusal) = self.transport.send_command(link, id, request) {
            self.follow_ups.push(SessionInput::Reply {
                link,
                attempt,
                answer: Reply::Refused(refusal),
            });
        }
    }

    fn fetch_view(&mut self) {
        self.discovery.request(self.now, self.overload_state);
    }

    fn complete(
        &mut self,
        call: CallId,
        operation: &message::Command,
        mut outcome: SessionCallOutcome,
    ) {
        // A timeout does not count, so that the client keeps its priority in admission queues.
        if let SessionCallOutcome::Done(_)
        | SessionCallOutcome::NotDone(NotDoneReason::Refused(_)) = outcome
        {
            self.overload.borrow_mut().on_response();
        }
        self.batcher.on_end(self.slot, operation);
        self.failovers.on_end(operation);
        // The machine's limit also counts the calls of transactions.
        if let SessionCallOutcome::NotDone(NotDoneReason::TooMany { outstanding_max }) =
            &mut outcome
        {
            *outstanding_max = self.transactions.outstanding_max();
        }
        match self.pending_replies.settle(call) {
            // The caller may have dropped its future.
            Some(ReplyTo::One(reply)) => drop(reply.send(outcome)),
            Some(ReplyTo::Pipeline { pipe, tag }) => {
                self.pipelines.end(pipe, tag, operation, Some(outcome));
            }
            Some(ReplyTo::Coordinator { transaction, call }) => {
                self.transactions.on_completed(self.now, transaction, call, outcome);
            }
            Some(ReplyTo::Resolution) => self.transactions.on_resolved(),
            None => {}
        }
    }

    fn is_wanted(&self, call: CallId) -> bool {
        match self.pending_replies.get(call) {
            Some(ReplyTo::One(reply)) => !reply.is_closed(),
            Some(ReplyTo::Pipeline { pipe, .. }) => self.pipelines.is_wanted(*pipe),
            Some(ReplyTo::Coordinator { transaction, .. }) => {
                self.transactions.is_wanted(*transaction)
            }
            Some(ReplyTo::Resolution) => true,
            None => false,
        }
    }
}
