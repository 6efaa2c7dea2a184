//! A client that sends duplicates of every write, to test exactly-once semantics.
//!
//! It resends a write under the same request number, both before and long after the reply. The
//! attempts go to the primary, to the next primary and to other servers. The first reply counts. A
//! write whose first reply says that nothing was written is not repeated, because the primary keeps
//! no deduplication record for it.

use std::collections::BTreeMap;

use tandem_protocol::Machine;
use tandem_protocol::message::{Command, Refusal, Reply, Request};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{LinkId, Origin, RequestNumber, Revision, ServerId, SessionId};
use tandem_session::session::{AttemptId, CallId, SessionCallOutcome, SessionEffect, SessionInput};

use super::{FORGOTTEN, connect_to, timed_out};
use crate::rng::Rng;

/// The longest pause between two attempts.
const PAUSE_MAX: Span = Span::from_millis(300);

/// The most duplicates after the reply.
const DUPLICATES_MAX: u64 = 3;

#[derive(Clone, Debug)]
struct RepeatedCall {
    id: CallId,
    operation: Command,
    deadline: Time,
    number: RequestNumber,
    base: Revision,
    /// Attempts that were not refused so far.
    open: Vec<AttemptId>,
    next: Time,
    /// The duplicates left to send after the reply; none before the reply.
    duplicates: Option<u64>,
}

impl RepeatedCall {
    /// Whether another attempt is recognised as the same write.
    fn is_repeatable(&self) -> bool {
        match self.operation {
            Command::Put { .. }
            | Command::PutWithTtl { .. }
            | Command::Cas { .. }
            | Command::CasWithTtl { .. }
            | Command::Incr { .. }
            | Command::Update(_)
            | Command::Transaction { .. } => true,
            Command::Batch(_) | Command::Lease(_) => self.operation.is_write(),
            // The simulator cannot tell equal deletes apart.
            Command::Delete { .. }
            | Command::Get { .. }
            | Command::Scan { .. }
            | Command::GetWithTtl { .. }
            | Command::Stat { .. }
            | Command::Watch { .. }
            | Command::Changes { .. }
            | Command::GetForUpdate { .. }
            | Command::AwaitChange { .. }
            | Command::Resolve(_)
            | Command::FindLease { .. }
            | Command::LeaseKeys { .. }
            | Command::Count { .. }
            | Command::ScanRows { .. }
            | Command::WatchRows { .. }
            | Command::HoldCommits { .. }
            | Command::KeepAlive { .. }
            | Command::ReleaseOutcomes(_)
            | Command::QueryTransaction { .. }
            | Command::DeleteLeaseKeys { .. } => false,
        }
    }
}

/// The state machine of a client that duplicates its writes.
#[derive(Clone, Debug)]
pub struct Repeater {
    servers: Vec<ServerId>,
    session: SessionId,
    rng: Rng,
    /// None while the server is being dialled.
    links: BTreeMap<ServerId, Option<LinkId>>,
    /// The server that was last named as primary.
    guess: ServerId,
    calls: Vec<RepeatedCall>,
    number_last: RequestNumber,
    attempt_last: AttemptId,
}

impl Repeater {
    #[must_use]
    pub fn new(servers: Vec<ServerId>, session: SessionId, rng: Rng) -> Repeater {
        Repeater {
            guess: servers.first().copied().unwrap_or_default(),
            servers,
            session,
            rng,
            links: BTreeMap::new(),
            calls: Vec::new(),
            number_last: RequestNumber(0),
            attempt_last: AttemptId(0),
        }
    }

    /// Sends the next attempt of every call that is due, and fails the calls that have timed out.
    fn poll(&mut self, now: Time, effects: &mut Vec<SessionEffect>) {
        for index in 0..self.calls.len() {
            if self.calls[index].next <= now {
                self.attempt(now, index, effects);
            }
        }
        for index in 0..self.calls.len() {
            let call = &self.calls[index];
            if call.duplicates.is_none() && call.deadline <= now {
                let outcome = timed_out(!call.open.is_empty());
                // A write that was reported as not done is never sent again.
                let again = !call.open.is_empty();
                self.end(now, index, outcome, again, effects);
            }
        }
        self.calls.retain(|call| call.duplicates != Some(0));
    }

    fn end(
        &mut self,
        now: Time,
        index: usize,
        outcome: SessionCallOutcome,
        again: bool,
        effects: &mut Vec<SessionEffect>,
    ) {
        let duplicates = self.rng.below(DUPLICATES_MAX + 1);
        let pause = self.rng.span(Span::ZERO, PAUSE_MAX);
        let call = &mut self.calls[index];
        let again = again && call.is_repeatable();
        match call.duplicates {
            None => {
                call.next = now + pause;
                call.duplicates = Some(if again { duplicates } else { 0 });
                effects.push(SessionEffect::Complete { call: call.id, outcome });
            }
            Some(left) => call.duplicates = Some(if again { left } else { 0 }),
        }
    }

    fn attempt(&mut self, now: Time, index: usize, effects: &mut Vec<SessionEffect>) {
        let pause = self.rng.span(Span::from_millis(2), PAUSE_MAX);
        let is_misdirected = self.rng.chance(200_000);
        let anyone = self.rng.pick(&self.servers).copied();
        let server = anyone.filter(|_| is_misdirected).unwrap_or(self.guess);
        let answered_below = self.calls.iter().map(|it| it.number).min().unwrap_or_default();
        let call = &mut self.calls[index];
        call.next = now + pause;
        if !call.is_repeatable() && !call.open.is_empty() {
            return;
        }
        match self.links.get(&server) {
            Some(Some(link)) => {
                self.attempt_last.0 += 1;
                call.open.push(self.attempt_last);
                call.duplicates = call.duplicates.map(|left| left.saturating_sub(1));
                let origin = call.operation.is_write().then_some(Origin {
                    session: self.session,
                    number: call.number,
                    answered_below,
                    base: call.base,
                });
                let request = Request { origin, ..Request::new(call.operation.clone()) };
                let (link, attempt) = (*link, self.attempt_last);
                effects.push(SessionEffect::Send { link, attempt, request });
            }
            Some(None) => {}
            None => {
                self.links.insert(server, None);
                effects.push(connect_to(server));
            }
        }
    }

    fn on_answer(
        &mut self,
        now: Time,
        attempt: AttemptId,
        answer: Reply,
        effects: &mut Vec<SessionEffect>,
    ) {
        let Some(index) = self.calls.iter().position(|it| it.open.contains(&attempt)) else {
            return;
        };
        match answer {
            Reply::Refused(refusal) => self.on_refused(now, index, attempt, refusal, effects),
            Reply::Forgotten { .. } | Reply::Moved { .. } => {
                self.end(now, index, FORGOTTEN, false, effects);
            }
            Reply::Written { .. } => {
                self.end(now, index, SessionCallOutcome::Done(answer), true, effects);
            }
            Reply::Executed { .. } if self.calls[index].operation.is_write() => {
                self.end(now, index, SessionCallOutcome::Done(answer), true, effects);
            }
            Reply::Found { .. }
            | Reply::Absent { .. }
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
                // This attempt wrote nothing, but another attempt may be in flight and still write.
                let outcome = if self.calls[index].open.len() == 1 {
                    SessionCallOutcome::Done(answer)
                } else {
                    FORGOTTEN
                };
                self.end(now, index, outcome, false, effects);
            }
        }
    }

    fn on_refused(
        &mut self,
        now: Time,
        index: usize,
        attempt: AttemptId,
        refusal: Refusal,
        effects: &mut Vec<SessionEffect>,
    ) {
        let call = &mut self.calls[index];
        call.open.retain(|it| *it != attempt);
        match refusal {
            Refusal::BaseNeeded { base } if call.open.is_empty() && call.duplicates.is_none() => {
                call.base = base;
                call.next = now;
            }
            // An attempt may have been admitted, so the base cannot change any more.
            Refusal::BaseNeeded { .. } => {
                self.end(now, index, FORGOTTEN, false, effects);
            }
            Refusal::NotPrimary { configuration: Some(configuration) } => {
                self.guess = configuration.primary.server;
            }
            _ => {}
        }
    }
}

impl Machine for Repeater {
    type Input = SessionInput;
    type Effect = SessionEffect;

    fn handle(&mut self, now: Time, input: SessionInput, effects: &mut Vec<SessionEffect>) {
        match input {
            // This client retries until its deadline, whatever the reason for a failed dial.
            SessionInput::Tick | SessionInput::ViewLearned(_) | SessionInput::Revoked => {}
            SessionInput::Submit {
                call,
                request: Request { command: operation, .. },
                deadline,
            } => {
                self.number_last.0 += 1;
                let (number, base) = (self.number_last, Revision::default());
                self.calls.push(RepeatedCall {
                    id: call,
                    operation,
                    deadline,
                    number,
                    base,
                    open: Vec::new(),
                    next: now,
                    duplicates: None,
                });
            }
            SessionInput::LinkUp { peer, link, .. } => {
                self.links.insert(peer.server, Some(link));
                for call in self.calls.iter_mut().filter(|it| it.open.is_empty()) {
                    call.next = now;
                }
            }
            SessionInput::ConnectFailed { peer, .. } => {
                self.links.remove(&peer.server);
                if self.guess == peer.server
                    && let Some(&other) = self.rng.pick(&self.servers)
                {
                    self.guess = other;
                }
            }
            SessionInput::LinkDown { link } => self.links.retain(|_, it| *it != Some(link)),
            SessionInput::Reply { attempt, answer, .. } => {
                self.on_answer(now, attempt, answer, effects);
            }
        }
        self.poll(now, effects);
    }

    fn deadline(&self) -> Option<Time> {
        let due = |call: &RepeatedCall| match call.duplicates {
            None => call.next.min(call.deadline),
            Some(_) => call.next,
        };
        self.calls.iter().map(due).min()
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a write is sent several times under one number, and never after it was reported as not
    //! done. A write that leaves no record is sent once.
    //! Method: one call each, with hand-built replies.

    use tandem_protocol::types::{Incarnation, Member, WorkerId};
    use tandem_session::session::{NotDoneReason, Waiting};

    use super::*;
    use crate::invariants::tests::{put, stored};

    fn repeater() -> (Repeater, Vec<SessionEffect>) {
        let mut it = Repeater::new(vec![ServerId(1)], SessionId(7), Rng::new(1));
        let mut effects = Vec::new();
        let operation = put("a", "1");
        let deadline = Time(0) + Span::from_millis(400);
        let submit =
            SessionInput::Submit { call: CallId(1), request: Request::new(operation), deadline };
        it.handle(Time(0), submit, &mut effects);
        (it, effects)
    }

    fn sent(effects: &[SessionEffect]) -> Vec<(AttemptId, RequestNumber)> {
        let origin = |it: &SessionEffect| match it {
            SessionEffect::Send { attempt, request, .. } => {
                Some((*attempt, request.origin?.number))
            }
            _ => None,
        };
        effects.iter().filter_map(origin).collect()
    }

    fn run(it: &mut Repeater, effects: &mut Vec<SessionEffect>, ms: u64) {
        while let Some(at) = it.deadline().filter(|at| *at <= Time(0) + Span::from_millis(ms)) {
            it.handle(at, SessionInput::Tick, effects);
        }
    }

    #[test]
    fn a_write_is_repeated_under_its_number() {
        let (mut it, mut effects) = repeater();
        let peer = Member { server: ServerId(1), incarnation: Incarnation(0) };
        let (worker, link, bases) = (WorkerId(0), LinkId(1), Vec::new());
        it.handle(Time(1), SessionInput::LinkUp { peer, worker, link, bases }, &mut effects);
        run(&mut it, &mut effects, 350);
        let before = sent(&effects).len();
        assert!(before > 1, "{effects:?}");
        let answer = stored(1, 1);
        let attempt = AttemptId(1);
        let at = Time(0) + Span::from_millis(351);
        it.handle(at, SessionInput::Reply { link, attempt, answer }, &mut effects);
        run(&mut it, &mut effects, 5_000);
        assert!(sent(&effects).iter().all(|(_, number)| *number == RequestNumber(1)));
        let ends = effects.iter().filter(|it| matches!(it, SessionEffect::Complete { .. }));
        assert_eq!(ends.count(), 1);
    }

    #[test]
    fn a_write_reported_as_failed_is_never_sent() {
        let (mut it, mut effects) = repeater();
        run(&mut it, &mut effects, 5_000);
        assert!(sent(&effects).is_empty());
        let ended = SessionEffect::Complete {
            call: CallId(1),
            outcome: SessionCallOutcome::NotDone(NotDoneReason::Deadline {
                waiting: Waiting::Answer,
                refusal: None,
            }),
        };
        assert!(effects.contains(&ended), "{effects:?}");
        assert!(it.calls.is_empty());
    }
}
