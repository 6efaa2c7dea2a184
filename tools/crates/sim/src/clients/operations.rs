//! Submits client operations, and records their outcomes.

use tandem_protocol::message::{AckLevel, Command, Expect, ReadConsistency, Reply, Request};
use tandem_protocol::time::{Span, Time};
use tandem_session::coordinator::CoordinatorCall;
use tandem_session::session::{CallId, SessionCallOutcome, SessionInput, UnknownOutcomeReason};

use crate::clients::ClientMachine;
use crate::oracle::{Fact, OperationEnd, OperationId, WriteId};
use crate::stats::counts::Count;
use crate::world::World;
use crate::world::node::Input;
use crate::{ClientId, Node};

/// The consistency that a client asks for.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum OperationMode {
    /// A linearizable read, or a write that every replica acknowledges.
    Strict,
    /// A follower read of a state that is at most this old.
    Follower(Span),
    Confirmed,
    PrimaryOnly,
}

/// An operation in flight.
#[derive(Clone, Debug)]
pub struct InFlight {
    pub operation: Command,
    pub mode: OperationMode,
    /// The id of its write, once an attempt was sent.
    pub write: Option<WriteId>,
    /// The transaction and the call, if a coordinator submitted the operation.
    pub coordinator: Option<(OperationId, CoordinatorCall)>,
}

impl InFlight {
    fn input(&self, call: CallId, deadline: Time) -> SessionInput {
        let (consistency, ack_level) = match self.mode {
            OperationMode::Strict => (ReadConsistency::Linearizable, AckLevel::Every),
            OperationMode::Follower(age_max) => {
                (ReadConsistency::follower(age_max), AckLevel::Every)
            }
            OperationMode::Confirmed => (ReadConsistency::Confirmed, AckLevel::Every),
            OperationMode::PrimaryOnly => (ReadConsistency::Linearizable, AckLevel::Primary),
        };
        let request = Request::with_levels(self.operation.clone(), consistency, ack_level);
        SessionInput::Submit { call, request, deadline }
    }

    /// The counter for this operation, if it ends with `answer`.
    fn count(&self, answer: &Reply) -> Option<Count> {
        match (&self.operation, answer) {
            _ if self.mode == OperationMode::Confirmed => Some(Count::ConfirmedReads),
            (Command::Cas { expect: Expect::Revision(_), .. }, Reply::Written { .. }) => {
                Some(Count::RevisionSwaps)
            }
            (Command::Transaction { .. }, _) => Some(Count::Transactions),
            (Command::Update(_), _) => Some(Count::Updates),
            _ => None,
        }
    }
}

impl World {
    /// Submits a strict operation. The timeout is measured by the client's clock.
    pub fn submit(&mut self, client: ClientId, operation: Command, timeout: Span) -> OperationId {
        self.submit_as(client, operation, OperationMode::Strict, timeout)
    }

    /// Like `submit`, with another consistency.
    pub fn submit_as(
        &mut self,
        client: ClientId,
        operation: Command,
        mode: OperationMode,
        timeout: Span,
    ) -> OperationId {
        self.submit_for(client, operation, mode, timeout, None)
    }

    pub(super) fn submit_for(
        &mut self,
        client: ClientId,
        operation: Command,
        mode: OperationMode,
        timeout: Span,
        coordinator: Option<(OperationId, CoordinatorCall)>,
    ) -> OperationId {
        self.operation_last += 1;
        let id = OperationId(self.operation_last);
        let set = operation.key_set(self.settings.key_sets);
        let Some(by) = self.clients.get(&client).map(|it| it.running.number) else { return id };
        let age_max =
            if let OperationMode::Follower(age_max) = mode { age_max } else { Span::ZERO };
        self.record(Fact::Invoked { by, operation: id, set, age_max, command: &operation });
        let Some(node) = self.clients.get_mut(&client) else { return id };
        let in_flight = InFlight { operation, mode, write: None, coordinator };
        let input =
            in_flight.input(CallId(id.0), node.host.clock.read(self.events.now()) + timeout);
        node.running.in_flight.insert(id, in_flight);
        self.deliver_input(Node::Client(client), by, Input::Client(input));
        id
    }

    /// Submits a request that the history of operations omits. `deadline` is on the client's clock.
    pub(super) fn submit_unrecorded(&mut self, client: ClientId, command: Command, deadline: Time) {
        self.operation_last += 1;
        let call = CallId(self.operation_last);
        let input = SessionInput::Submit { call, request: Request::new(command), deadline };
        let process = self.clients[&client].running.number;
        self.deliver_input(Node::Client(client), process, Input::Client(input));
    }

    /// The application drops an operation or a transaction, whose requests are then not retried.
    pub fn abandon(&mut self, client: ClientId, id: OperationId) {
        let Some(running) = self.clients.get_mut(&client).map(|node| &mut node.running) else {
            return;
        };
        let owned = running.in_flight.iter().filter(|(operation, in_flight)| {
            **operation == id || in_flight.coordinator.is_some_and(|(owner, _)| owner == id)
        });
        running.abandoned.extend(owned.map(|(operation, _)| *operation));
        self.cancel_transaction(id);
    }

    /// The id of the next operation. Workloads use it to make values unique.
    #[must_use]
    pub fn next_operation(&self) -> u64 {
        self.operation_last + 1
    }

    pub(crate) fn ended(
        &mut self,
        client: ClientId,
        operation: OperationId,
        outcome: &SessionCallOutcome,
    ) {
        let Some(running) = self.clients.get_mut(&client).map(|it| &mut it.running) else { return };
        let Some(in_flight) = running.in_flight.remove(&operation) else { return };
        running.abandoned.remove(&operation);
        let is_forgotten = *outcome == SessionCallOutcome::Unknown(UnknownOutcomeReason::Forgotten)
            && matches!(running.machine, ClientMachine::Session(_))
            && in_flight.operation.uses_system_rows();
        match (&mut running.workload, outcome) {
            (None, _) => drop(running.outcomes.insert(operation, outcome.clone())),
            (Some(workload), SessionCallOutcome::Done(answer)) => {
                workload.remember(&in_flight.operation, answer);
            }
            (Some(_), _) => {}
        }
        let is_asked = in_flight.mode == OperationMode::PrimaryOnly;
        let ending = match outcome {
            SessionCallOutcome::Done(answer @ Reply::Written { .. })
                if self.allows_primary_ack(&in_flight.operation, is_asked) =>
            {
                OperationEnd::PrimaryAcked(answer)
            }
            SessionCallOutcome::Done(answer) => OperationEnd::Done(answer),
            SessionCallOutcome::NotDone(_) => OperationEnd::NotDone,
            SessionCallOutcome::Unknown(_) => OperationEnd::Unknown,
        };
        if let SessionCallOutcome::Done(answer) = outcome
            && let Some(count) = in_flight.count(answer)
        {
            self.counts.add(count, 1);
        }
        if let Some(write) = in_flight.write.filter(|_| is_forgotten) {
            let set = in_flight.operation.key_set(self.settings.key_sets);
            let timeout = self.settings.limits.outcome_timeout;
            self.record(Fact::OutcomeForgotten { set, write, timeout });
        }
        self.record(Fact::Ended { operation, write: in_flight.write, ending });
        if let Some(coordinator) = in_flight.coordinator {
            self.coordinator_call_ended(coordinator, outcome.clone());
        }
        self.blocked_call_ended(operation, outcome);
        self.subscriber_call_ended(operation, outcome);
        self.schedule_next_operation(client);
    }
}
