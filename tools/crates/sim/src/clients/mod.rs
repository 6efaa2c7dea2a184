//! Simulated clients: production sessions, pinned clients, repeaters and watchers.
//!
//! A pinned client sends every request to one server and ignores redirects, so it reaches stale
//! primaries. It has the inputs and effects of a session, so one workload drives every kind of
//! client.

pub mod archiver;
mod batches;
pub mod blocked;
mod bulk;
pub mod collections;
pub mod operations;
pub mod repeater;
pub mod staging;
pub mod subscriber;
pub mod transactions;
pub mod watchers;
pub mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use tandem_protocol::Machine;
use tandem_protocol::message::{Command, ReadConsistency, Refusal, Reply, Request};
use tandem_protocol::time::Time;
use tandem_protocol::types::{
    Incarnation, LinkId, Member, Origin, RequestNumber, Revision, ServerId, SessionId, WorkerId,
};
use tandem_session::coordinator::TransactionOutcome;
use tandem_session::session::{
    AttemptId, CallId, NotDoneReason, SessionCallOutcome, SessionEffect, SessionHost, SessionInput,
    SessionMachine, UnknownOutcomeReason, Waiting,
};

use super::Process;
use crate::clients::operations::InFlight;
use crate::clients::repeater::Repeater;
use crate::clients::workload::Workload;
use crate::oracle::OperationId;
use crate::world::node::{ScheduledTick, Wanted};

/// A running client.
#[derive(Clone, Debug)]
pub struct ClientProcess {
    pub number: Process,
    pub machine: ClientMachine,
    pub wanted: Wanted,
    pub in_flight: BTreeMap<OperationId, InFlight>,
    /// The operations in flight that the application no longer waits for.
    pub abandoned: BTreeSet<OperationId>,
    /// The numbers of the writes that it has sent.
    pub sent: BTreeSet<RequestNumber>,
    /// The generator of its operations; none if a test submits them.
    pub workload: Option<Workload>,
    /// The outcomes of completed operations; only filled without a workload.
    pub outcomes: BTreeMap<OperationId, SessionCallOutcome>,
    pub transaction_outcomes: BTreeMap<OperationId, TransactionOutcome>,
    pub next_tick: Option<ScheduledTick>,
    /// A request for the view is in flight.
    pub asking: bool,
}

impl ClientProcess {
    /// Feeds the machine. A session does not retry abandoned operations.
    pub(crate) fn handle(&mut self, now: Time, input: SessionInput) -> Vec<SessionEffect> {
        let mut host = SimulatedHost { effects: Vec::new(), abandoned: &self.abandoned };
        match &mut self.machine {
            ClientMachine::Session(session) => session.feed(now, input, &mut host),
            machine => machine.handle(now, input, &mut host.effects),
        }
        host.effects
    }
}

struct SimulatedHost<'a> {
    effects: Vec<SessionEffect>,
    abandoned: &'a BTreeSet<OperationId>,
}

impl SessionHost for SimulatedHost<'_> {
    fn connect(&mut self, peer: Member, worker: WorkerId, address: SocketAddr) {
        self.effects.connect(peer, worker, address);
    }

    fn send(&mut self, link: LinkId, attempt: AttemptId, request: &Request) {
        self.effects.send(link, attempt, request);
    }

    fn fetch_view(&mut self) {
        self.effects.fetch_view();
    }

    fn complete(&mut self, call: CallId, command: &Command, outcome: SessionCallOutcome) {
        self.effects.complete(call, command, outcome);
    }

    fn is_wanted(&self, call: CallId) -> bool {
        !self.abandoned.contains(&OperationId(call.0))
    }
}

/// The state machine of any kind of client.
#[derive(Clone, Debug)]
pub enum ClientMachine {
    Session(Box<SessionMachine>),
    Pinned(Pinned),
    Repeater(Box<Repeater>),
}

impl Machine for ClientMachine {
    type Input = SessionInput;
    type Effect = SessionEffect;

    fn handle(&mut self, now: Time, input: SessionInput, effects: &mut Vec<SessionEffect>) {
        match self {
            ClientMachine::Session(session) => session.handle(now, input, effects),
            ClientMachine::Pinned(pinned) => pinned.handle(now, input, effects),
            ClientMachine::Repeater(repeater) => repeater.handle(now, input, effects),
        }
    }

    fn deadline(&self) -> Option<Time> {
        match self {
            ClientMachine::Session(session) => session.deadline(),
            ClientMachine::Pinned(pinned) => pinned.deadline(),
            ClientMachine::Repeater(repeater) => repeater.deadline(),
        }
    }
}

const FORGOTTEN: SessionCallOutcome = SessionCallOutcome::Unknown(UnknownOutcomeReason::Forgotten);

/// The outcome of a call without a reply: unknown if its request was sent, and otherwise not done.
fn timed_out(was_sent: bool) -> SessionCallOutcome {
    let waiting = Waiting::Answer;
    if was_sent {
        SessionCallOutcome::Unknown(UnknownOutcomeReason::Deadline { waiting })
    } else {
        SessionCallOutcome::NotDone(NotDoneReason::Deadline { waiting, refusal: None })
    }
}

/// Dials a server, whatever its incarnation is.
fn connect_to(server: ServerId) -> SessionEffect {
    let peer = Member { server, incarnation: Incarnation(0) };
    let address = crate::world::processes::address(server);
    SessionEffect::Connect { peer, worker: WorkerId(0), address }
}

/// One operation of a pinned client.
#[derive(Clone, Debug)]
struct PinnedCall {
    id: CallId,
    /// The request without its origin.
    request: Request,
    deadline: Time,
    number: RequestNumber,
    base: Revision,
    /// The attempt in flight.
    sent: Option<AttemptId>,
}

/// A client that sends each request to one fixed server, and never retries.
#[derive(Clone, Debug)]
pub struct Pinned {
    server: ServerId,
    session: SessionId,
    link: Option<LinkId>,
    calls: Vec<PinnedCall>,
    number_last: RequestNumber,
    attempt_last: AttemptId,
}

impl Pinned {
    #[must_use]
    pub fn new(server: ServerId, session: SessionId) -> Pinned {
        Pinned {
            server,
            session,
            link: None,
            calls: Vec::new(),
            number_last: RequestNumber(0),
            attempt_last: AttemptId(0),
        }
    }

    /// The server to which this client is pinned.
    #[must_use]
    pub fn server(&self) -> ServerId {
        self.server
    }

    fn submit(
        &mut self,
        id: CallId,
        request: Request,
        deadline: Time,
        effects: &mut Vec<SessionEffect>,
    ) {
        self.number_last.0 += 1;
        let (number, base) = (self.number_last, Revision::default());
        self.calls.push(PinnedCall { id, request, deadline, number, base, sent: None });
        match self.link {
            Some(_) => self.send(self.calls.len() - 1, effects),
            None => effects.push(connect_to(self.server)),
        }
    }

    fn send(&mut self, index: usize, effects: &mut Vec<SessionEffect>) {
        let Some(link) = self.link else { return };
        self.attempt_last.0 += 1;
        let call = &mut self.calls[index];
        call.sent = Some(self.attempt_last);
        // This client never sends a write twice, so no server needs its older records.
        let origin = call.request.command.is_write().then_some(Origin {
            session: self.session,
            number: call.number,
            answered_below: call.number,
            base: call.base,
        });
        let request = Request { origin, ..call.request.clone() };
        effects.push(SessionEffect::Send { link, attempt: self.attempt_last, request });
    }

    fn finish(
        &mut self,
        index: usize,
        outcome: SessionCallOutcome,
        effects: &mut Vec<SessionEffect>,
    ) {
        let call = self.calls.remove(index);
        effects.push(SessionEffect::Complete { call: call.id, outcome });
    }

    fn on_answer(&mut self, attempt: AttemptId, answer: Reply, effects: &mut Vec<SessionEffect>) {
        let Some(index) = self.calls.iter().position(|it| it.sent == Some(attempt)) else {
            return;
        };
        match answer {
            Reply::Refused(Refusal::BaseNeeded { base }) => {
                self.calls[index].base = base;
                self.send(index, effects);
            }
            Reply::Refused(refusal) => {
                let outcome = SessionCallOutcome::NotDone(NotDoneReason::Refused(refusal));
                self.finish(index, outcome, effects);
            }
            Reply::Forgotten { .. } | Reply::Moved { .. } => {
                self.finish(index, FORGOTTEN, effects);
            }
            Reply::Found { .. }
            | Reply::Absent { .. }
            | Reply::Written { .. }
            | Reply::Mismatch { .. }
            | Reply::Rejected { .. }
            | Reply::FoundWithTtl { .. }
            | Reply::Stat { .. }
            | Reply::Unchanged { .. }
            | Reply::Records { .. }
            | Reply::Events { .. }
            | Reply::Page { .. }
            | Reply::Executed { .. }
            | Reply::Rows { .. }
            | Reply::Skipped { .. }
            | Reply::Count { .. }
            | Reply::Changes { .. } => {
                self.finish(index, SessionCallOutcome::Done(answer), effects)
            }
        }
    }

    /// Fails the calls that match `over`.
    fn give_up(&mut self, over: impl Fn(&PinnedCall) -> bool, effects: &mut Vec<SessionEffect>) {
        while let Some(index) = self.calls.iter().position(&over) {
            let outcome = timed_out(self.calls[index].sent.is_some());
            self.finish(index, outcome, effects);
        }
    }
}

impl Machine for Pinned {
    type Input = SessionInput;
    type Effect = SessionEffect;

    fn handle(&mut self, now: Time, input: SessionInput, effects: &mut Vec<SessionEffect>) {
        match input {
            SessionInput::Tick => {}
            SessionInput::Submit { call, mut request, deadline } => {
                // This client tests the primary's leases, so it sends no follower reads.
                if request.consistency.is_follower() {
                    request.consistency = ReadConsistency::Linearizable;
                }
                self.submit(call, request, deadline, effects);
            }
            SessionInput::LinkUp { link, .. } => {
                self.link = Some(link);
                for index in 0..self.calls.len() {
                    self.send(index, effects);
                }
            }
            SessionInput::ConnectFailed { .. } => {
                if !self.calls.is_empty() {
                    effects.push(connect_to(self.server));
                }
            }
            SessionInput::LinkDown { .. } => {
                self.link = None;
                self.give_up(|call| call.sent.is_some(), effects);
            }
            SessionInput::Reply { attempt, answer, .. } => {
                self.on_answer(attempt, answer, effects);
            }
            SessionInput::Revoked => self.give_up(|call| call.sent.is_none(), effects),
            SessionInput::ViewLearned(_) => {}
        }
        self.give_up(|call| call.deadline <= now, effects);
    }

    fn deadline(&self) -> Option<Time> {
        self.calls.iter().map(|call| call.deadline).min()
    }
}
