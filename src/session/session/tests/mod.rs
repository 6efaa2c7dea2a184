//! Goal: a session follows each of its rules, with one test per rule.
//! Method: feed inputs to the state machine and check its effects, with two servers and one key
//! set.

use std::net::SocketAddr;

use bytes::Bytes;
use tandem_protocol::message::{Expect, Request};
use tandem_protocol::types::{
    Configuration, Epoch, Incarnation, LossEpoch, Op, Origin, Position, ServerId, ViewVersion,
    Written,
};
use tandem_protocol::view::{ServerEntry, SetEntry, SetState};

use super::*;

mod follower_reads;
mod outcomes;
mod primary_only;
mod routing;

const S1: Member = Member { server: ServerId(1), incarnation: Incarnation(1) };
const S2: Member = Member { server: ServerId(2), incarnation: Incarnation(2) };
const W0: WorkerId = WorkerId(0);
const SET: KeySet = KeySet(0);

/// A session under test, with a simulated clock.
struct Harness {
    session: SessionMachine,
    now: Time,
    calls: u64,
}

/// An attempt as the session sent it.
struct Sent {
    link: LinkId,
    attempt: AttemptId,
    request: Request,
}

impl Sent {
    fn origin(&self) -> Origin {
        self.request.origin.expect("a write has an origin")
    }
}

impl Harness {
    fn new() -> Harness {
        let mut settings = SessionSettings::new(SessionId(7), 42);
        settings.outstanding_max = 4;
        Harness { session: SessionMachine::new(settings), now: Time(1_000_000_000), calls: 0 }
    }

    /// A session that knows that S1 is primary.
    fn with_view() -> Harness {
        let mut harness = Harness::new();
        harness.input(SessionInput::ViewLearned(Rc::new(view(1, S1, &[S1, S2]))));
        harness
    }

    /// A session that knows that S1 is primary, and has link 1 to it.
    fn connected() -> Harness {
        let mut harness = Harness::with_view();
        let effects = harness.submit(get());
        assert_eq!(dials(&effects), vec![S1]);
        let sent = harness.link_up(S1, 1);
        harness.answer(&sent[0], absent(1, 5));
        harness
    }

    fn input(&mut self, input: SessionInput) -> Vec<SessionEffect> {
        let mut effects = Vec::new();
        self.session.handle(self.now, input, &mut effects);
        assert!(self.session.deadline().is_none_or(|due| due > self.now), "no timer is overdue");
        effects
    }

    fn submit(&mut self, operation: Command) -> Vec<SessionEffect> {
        self.submit_request(Request::new(operation))
    }

    fn submit_request(&mut self, request: Request) -> Vec<SessionEffect> {
        self.calls += 1;
        let deadline = self.now + Span::from_millis(5_000);
        self.input(SessionInput::Submit { call: CallId(self.calls), request, deadline })
    }

    /// Submits a command, and expects one immediate attempt.
    fn send(&mut self, operation: Command) -> Sent {
        only(sends(self.submit(operation)))
    }

    fn link_up(&mut self, peer: Member, link: u64) -> Vec<Sent> {
        let bases = vec![(SET, revision(3))];
        let link = LinkId(link);
        sends(self.input(SessionInput::LinkUp { peer, worker: W0, link, bases }))
    }

    fn answer(&mut self, sent: &Sent, answer: Reply) -> Vec<SessionEffect> {
        let Sent { link, attempt, .. } = *sent;
        self.input(SessionInput::Reply { link, attempt, answer })
    }

    fn refuse(&mut self, sent: &Sent, refusal: Refusal) -> Vec<SessionEffect> {
        self.answer(sent, Reply::Refused(refusal))
    }

    /// Fires timers until an effect matches `wanted`, or no timer remains.
    fn tick_until(&mut self, wanted: impl Fn(&SessionEffect) -> bool) -> Vec<SessionEffect> {
        let mut all = Vec::new();
        while let Some(due) = self.session.deadline() {
            self.now = due;
            all.extend(self.input(SessionInput::Tick));
            if all.iter().any(&wanted) {
                break;
            }
        }
        all
    }

    fn tick_until_sent(&mut self) -> Sent {
        let is_send = |effect: &SessionEffect| matches!(effect, SessionEffect::Send { .. });
        only(sends(self.tick_until(is_send)))
    }

    fn tick_until_complete(&mut self) -> SessionCallOutcome {
        let is_end = |effect: &SessionEffect| matches!(effect, SessionEffect::Complete { .. });
        only(outcomes(&self.tick_until(is_end)))
    }

    /// Delivers a view in which S2 is primary.
    fn learn_failover(&mut self) -> Vec<SessionEffect> {
        self.input(SessionInput::ViewLearned(Rc::new(view(2, S2, &[S1, S2]))))
    }
}

fn only<T>(mut items: Vec<T>) -> T {
    assert_eq!(items.len(), 1, "exactly one is expected");
    items.remove(0)
}

fn sends(effects: Vec<SessionEffect>) -> Vec<Sent> {
    let sent = effects.into_iter().filter_map(|effect| match effect {
        SessionEffect::Send { link, attempt, request } => Some(Sent { link, attempt, request }),
        _ => None,
    });
    sent.collect()
}

fn dials(effects: &[SessionEffect]) -> Vec<Member> {
    let dialled = effects.iter().filter_map(|effect| match effect {
        SessionEffect::Connect { peer, .. } => Some(*peer),
        _ => None,
    });
    dialled.collect()
}

fn outcomes(effects: &[SessionEffect]) -> Vec<SessionCallOutcome> {
    let ended = effects.iter().filter_map(|effect| match effect {
        SessionEffect::Complete { outcome, .. } => Some(outcome.clone()),
        _ => None,
    });
    ended.collect()
}

#[track_caller]
fn assert_not_done(effects: &[SessionEffect], reason: NotDoneReason) {
    assert_eq!(outcomes(effects), [SessionCallOutcome::NotDone(reason)]);
}

fn asks_for_view(effects: &[SessionEffect]) -> bool {
    effects.contains(&SessionEffect::FetchView)
}

fn address(server: ServerId) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 4_000 + server.0))
}

fn configuration(epoch: u64, primary: Member) -> Configuration {
    let secondaries = [S1, S2].into_iter().filter(|&it| it != primary).collect();
    Configuration { loss_epoch: LossEpoch(0), epoch: Epoch(epoch), primary, secondaries }
}

/// A view of one key set; its version is its epoch.
fn view(epoch: u64, primary: Member, servers: &[Member]) -> View {
    let mut view = View::unborn(Default::default(), 1);
    view.version = ViewVersion(epoch);
    view.servers = servers
        .iter()
        .map(|it| ServerEntry {
            id: it.server,
            incarnation: it.incarnation,
            workers: vec![address(it.server)],
        })
        .collect();
    let configuration = Some(configuration(epoch, primary));
    view.sets[0] = SetEntry { set: SET, configuration, state: SetState::Available };
    view
}

fn revision(op: u64) -> Revision {
    Revision { loss_epoch: LossEpoch(0), op: Op(op) }
}

fn position(epoch: u64, op: u64) -> Position {
    Position { loss_epoch: LossEpoch(0), epoch: Epoch(epoch), op: Op(op) }
}

fn absent(epoch: u64, op: u64) -> Reply {
    Reply::Absent { position: position(epoch, op) }
}

fn stored(epoch: u64, op: u64) -> Reply {
    Reply::committed(position(epoch, op), Written::Stored)
}

fn mismatch(epoch: u64, op: u64) -> Reply {
    Reply::Mismatch { position: position(epoch, op), found: Some(revision(1)) }
}

fn get() -> Command {
    Command::Get { key: Bytes::from_static(b"a") }
}

fn put() -> Command {
    Command::Put { key: Bytes::from_static(b"a"), value: Bytes::from_static(b"1") }
}

fn cas() -> Command {
    let value = Some(Bytes::from_static(b"1"));
    Command::Cas { key: Bytes::from_static(b"a"), expect: Expect::Absent, value }
}
