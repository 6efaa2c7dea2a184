//! A client's operations in the world: how they are submitted, and what is recorded at their end.

use tandem_protocol::message::{Answer, Expect, Operation, TRANSACTION, UPDATE, transaction_in};
use tandem_protocol::session::{CallId, Outcome, SessionInput};
use tandem_protocol::time::{Span, Time};

use super::counts::Count;
use super::node::Input;
use super::semantics::update_in;
use super::truth::{Ending, Fact, OperationId, WriteId};
use super::world::World;
use super::{ClientId, Node};

/// The consistency that a client asks for.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Mode {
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
    pub operation: Operation,
    pub mode: Mode,
    /// The id of its write, once an attempt was sent.
    pub write: Option<WriteId>,
}

impl InFlight {
    fn input(&self, call: CallId, deadline: Time) -> SessionInput {
        let operation = self.operation.clone();
        let transaction = transaction_in(&operation).map(|_| TRANSACTION);
        let mark = transaction.or_else(|| update_in(&operation).map(|_| UPDATE));
        match (mark, self.mode) {
            (Some(mark), mode) => {
                let early = mode == Mode::PrimaryOnly;
                SessionInput::SubmitMarked { call, operation, mark, early, deadline }
            }
            (None, Mode::Strict) => SessionInput::Submit { call, operation, deadline },
            (None, Mode::Follower(age_max)) => {
                SessionInput::SubmitNear { call, operation, age_max, deadline }
            }
            (None, Mode::Confirmed) => SessionInput::SubmitConfirmed { call, operation, deadline },
            (None, Mode::PrimaryOnly) => SessionInput::SubmitEarly { call, operation, deadline },
        }
    }

    /// The counter for this operation, if it ends with `answer`.
    fn count(&self, answer: &Answer) -> Option<Count> {
        match (&self.operation, answer) {
            _ if self.mode == Mode::Confirmed => Some(Count::ConfirmedReads),
            (Operation::Cas { expect: Expect::Revision(_), .. }, Answer::Written { .. }) => {
                Some(Count::RevisionSwaps)
            }
            (operation, _) if transaction_in(operation).is_some() => Some(Count::Transactions),
            (operation, _) => update_in(operation).map(|_| Count::Updates),
        }
    }
}

impl World {
    /// Begins a strict operation of a client, with a timeout by the client's clock.
    pub fn submit(&mut self, client: ClientId, operation: Operation, timeout: Span) -> OperationId {
        self.submit_as(client, operation, Mode::Strict, timeout)
    }

    /// Like `submit`, with another consistency.
    pub fn submit_as(
        &mut self,
        client: ClientId,
        operation: Operation,
        mode: Mode,
        timeout: Span,
    ) -> OperationId {
        self.operation_last += 1;
        let id = OperationId(self.operation_last);
        let set = operation.key_set(self.settings.key_sets);
        let Some(by) = self.clients.get(&client).map(|it| it.running.number) else { return id };
        let age_max = if let Mode::Follower(age_max) = mode { age_max } else { Span::ZERO };
        self.learn(Fact::Invoked { by, operation: id, set, age_max, what: &operation });
        let Some(node) = self.clients.get_mut(&client) else { return id };
        let in_flight = InFlight { operation, mode, write: None };
        let input =
            in_flight.input(CallId(id.0), node.host.clock.read(self.agenda.now()) + timeout);
        node.running.flying.insert(id, in_flight);
        self.hand_in(Node::Client(client), by, Input::Client(input));
        id
    }

    /// The number that the next operation will have: makes its value unique.
    #[must_use]
    pub fn next_operation(&self) -> u64 {
        self.operation_last + 1
    }

    pub(super) fn ended(&mut self, client: ClientId, operation: OperationId, outcome: &Outcome) {
        let Some(running) = self.clients.get_mut(&client).map(|it| &mut it.running) else { return };
        let Some(in_flight) = running.flying.remove(&operation) else { return };
        match (&mut running.workload, outcome) {
            (None, _) => drop(running.outcomes.insert(operation, outcome.clone())),
            (Some(workload), Outcome::Done(answer)) => {
                workload.remember(&in_flight.operation, answer);
            }
            (Some(_), _) => {}
        }
        let is_asked = in_flight.mode == Mode::PrimaryOnly;
        let ending = match outcome {
            Outcome::Done(answer @ Answer::Written { .. })
                if self.may_answer_early(&in_flight.operation, is_asked) =>
            {
                Ending::DoneEarly(answer)
            }
            Outcome::Done(answer) => Ending::Done(answer),
            Outcome::NotDone(_) => Ending::NotDone,
            Outcome::Unknown(_) => Ending::Unknown,
        };
        if let Outcome::Done(answer) = outcome
            && let Some(count) = in_flight.count(answer)
        {
            self.counts.add(count, 1);
        }
        self.learn(Fact::Ended { operation, write: in_flight.write, ending });
        self.wish_later(client);
    }
}
