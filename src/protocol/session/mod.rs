//! A client's session: routes operations to primaries, retries them, and never blurs the three
//! outcomes.
//!
//! ```text
//!   Submit --> [no view] --> [no link] --> Sent --> Complete(Done | NotDone | Unknown)
//!                  ^             ^          | refused, link down, primary replaced
//!                  +-------------+----------+ (backing off where nothing new is known)
//! ```
//!
//! Every call is in exactly one phase and has exactly one timer. What tells the outcomes apart is
//! the list of attempts whose fate is open: an attempt leaves it only by its own answer. While it
//! is not empty, a write cannot be called "not done".
//!
//! A write keeps its number and its base over all its attempts, so that a primary recognises it.
//! An answer that says "nothing was written" (a mismatch, say) leaves no duplicate record, so an
//! older attempt that may still lie in some queue could write after it. It counts as the answer
//! only if no such attempt exists, or if before the answered attempt was sent their servers were
//! proven dead or told that they are deposed; otherwise the outcome is unknown.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::rc::Rc;

use super::Machine;
use super::message::{Command, Refusal, Reply, Request};
use super::time::{self, Span, Time};
use super::types::{KeySet, LinkId, Member, RequestNumber, Revision, SessionId, WorkerId};
use super::view::View;
use call::{Call, Phase};
use calls::Calls;
use dispatch::Fetch;
use routes::Routes;
use timers::Timers;
use unanswered::Unanswered;
use window::Window;

pub use host::{SessionEffect, SessionHost};

mod answer;
mod call;
mod calls;
mod dispatch;
mod host;
mod routes;
#[cfg(test)]
mod tests;
mod timers;
mod unanswered;
mod window;

/// How often a session looks at a watch that is not answered.
const WATCH_PATIENCE: Span = Span::from_millis(60_000);

/// One submitted operation, as its submitter names it; never reused in a session.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct CallId(pub u64);

/// One attempt to have an operation done; grows within a session and is never reused.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct AttemptId(pub u64);

/// What a session is made of.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct SessionSettings {
    /// Drawn at random by the caller, unique in the cluster's life.
    pub session: SessionId,
    /// Spreads the retries of many sessions.
    pub seed: u64,
    /// Operations in flight; more are refused as `Failure::TooMany`.
    pub outstanding_max: usize,
    /// An attempt, a dial or a search for a primary that lasts longer makes the session ask for
    /// a newer view.
    pub patience: Span,
    /// The first and the longest delay between retries.
    pub backoff_min: Span,
    pub backoff_max: Span,
}

impl SessionSettings {
    /// The usual limits.
    #[must_use]
    pub fn new(session: SessionId, seed: u64) -> SessionSettings {
        SessionSettings {
            session,
            seed,
            outstanding_max: 4_096,
            patience: Span::from_millis(100),
            backoff_min: Span::from_millis(10),
            backoff_max: Span::from_millis(200),
        }
    }
}

/// How long a link and an answer may take under overload, where that is longer than `patience`.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub struct Waits {
    pub link: Span,
    pub answer: Span,
}

/// What happens to a session.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum SessionInput {
    /// Its `deadline` came.
    Tick,
    /// Executes a request by `deadline`. The session fills in the request's origin.
    Submit { call: CallId, request: Request, deadline: Time },
    /// The dial that `Connect` asked for succeeded. `bases` are those of the `HelloAck`.
    LinkUp { peer: Member, worker: WorkerId, link: LinkId, bases: Vec<(KeySet, Revision)> },
    /// The dial that `Connect` asked for failed.
    ConnectFailed { peer: Member, worker: WorkerId },
    /// A dial was refused because this client is revoked. Calls without a link fail.
    Revoked,
    /// That link is gone; no answer comes from it any more.
    LinkDown { link: LinkId },
    /// The answer to the attempt `Send` named.
    Answer { link: LinkId, attempt: AttemptId, answer: Reply },
    /// A view, asked for or not.
    ViewLearned(Rc<View>),
}

/// How an operation ended.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum Outcome {
    /// It was executed; never a refusal, nor `Forgotten`.
    Done(Reply),
    /// Surely not done: it was never sent, or every attempt was refused before admission.
    NotDone(Failure),
    /// It may or may not have been done, or may still be.
    Unknown(Ambiguity),
}

/// The reason that an operation failed with no effect.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum Failure {
    /// The server refused the request, and the client does not retry this kind of refusal.
    Refused(Refusal),
    /// The operation timed out. `refusal` is the last temporary error, if there was one.
    Deadline { waiting: Waiting, refusal: Option<Refusal> },
    /// The session has reached its limit of operations in flight.
    TooMany { outstanding_max: usize },
    /// A read received an unexpected type of response, which indicates a server bug.
    UnexpectedReply,
}

/// The stage that an operation had reached when it timed out.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub enum Waiting {
    /// Looking for the key set's primary.
    Primary,
    /// Connecting to the primary.
    Link,
    /// Waiting for the primary's response.
    Answer,
    /// Backing off after a temporary error.
    Turn,
}

/// The reason that the outcome of a write is unknown.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum Ambiguity {
    /// The write timed out, and at least one attempt got no response.
    Deadline { waiting: Waiting },
    /// The servers no longer have the record needed to deduplicate a retry.
    Forgotten,
    /// An attempt got no response, and a retry was refused.
    Refused(Refusal),
    /// A retry wrote nothing and returned this response, but an earlier attempt got no response and
    /// may still be applied.
    Earlier(Reply),
    /// The write received an unexpected type of response, which indicates a server bug.
    UnexpectedReply,
}

/// A client session; see the module's page.
#[derive(Clone, Debug)]
pub struct SessionMachine {
    settings: SessionSettings,
    /// State of the generator that spreads retries.
    jitter: u64,
    routes: Routes,
    /// The newest revision seen of each key set, by number; of none behind the last it is known.
    bases: Vec<Revision>,
    calls: Calls,
    /// One entry a call: when it wants to be looked at.
    timers: Timers,
    /// The attempts on live links that are not answered yet, and the slots of their calls.
    attempts: Window,
    attempt_last: AttemptId,
    number_last: RequestNumber,
    /// Writes that were sent and are not finally answered. A completed write stays while an
    /// attempt of it is unanswered on a live link.
    unanswered: Unanswered,
    /// Unanswered attempts of completed writes.
    strays: BTreeMap<AttemptId, (LinkId, RequestNumber)>,
    fetch: Fetch,
    waits: Waits,
}

impl SessionMachine {
    /// A session that knows nothing yet.
    ///
    /// # Panics
    /// If the settings allow no operation at all.
    #[must_use]
    pub fn new(settings: SessionSettings) -> SessionMachine {
        assert!(settings.outstanding_max > 0, "a session allows at least one operation");
        assert!(settings.patience > Span::ZERO, "patience without length would never rest");
        SessionMachine {
            settings,
            jitter: settings.seed,
            routes: Routes::default(),
            bases: Vec::new(),
            calls: Calls::default(),
            timers: Timers::default(),
            attempts: Window::default(),
            attempt_last: AttemptId(0),
            number_last: RequestNumber(0),
            unanswered: Unanswered::default(),
            strays: BTreeMap::new(),
            fetch: Fetch::default(),
            waits: Waits::default(),
        }
    }

    /// The newest view that this session has merged.
    #[must_use]
    pub fn view(&self) -> &View {
        self.routes.view()
    }

    /// Operations submitted and not completed.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.calls.len()
    }

    /// What operation `call` is waiting for; none if it is not in flight.
    #[must_use]
    pub fn waiting(&self, call: CallId) -> Option<Waiting> {
        self.calls.get(call).map(|it| it.phase.waiting())
    }

    /// Returns the command of a call in flight.
    #[must_use]
    pub fn command(&self, call: CallId) -> Option<&Command> {
        self.calls.get(call).map(|it| &it.request.command)
    }

    /// Returns the command that `attempt` carried, while its call waits for the reply.
    #[must_use]
    pub fn command_of_attempt(&mut self, attempt: AttemptId) -> Option<&Command> {
        let (_, call) = self.calls.at(self.attempts.get(attempt.0)?)?;
        Some(&call.request.command)
    }

    /// Sets how long calls that begin to wait from now on do so, before they want a newer view.
    pub fn expect(&mut self, waits: Waits) {
        self.waits = waits;
    }

    /// Handles one input, and tells `host` what is to be done as it comes to it: `handle`
    /// without memory for the effects.
    pub fn feed(&mut self, now: Time, input: SessionInput, host: &mut impl SessionHost) {
        match input {
            SessionInput::Tick => {}
            SessionInput::Submit { call, request, deadline } => {
                self.on_submit(now, call, Call::new(request, deadline), host);
            }
            SessionInput::LinkUp { peer, worker, link, bases } => {
                self.on_link_up(now, peer, worker, link, &bases, host);
            }
            SessionInput::ConnectFailed { peer, worker } => {
                self.on_connect_failed(now, peer, worker);
            }
            SessionInput::Revoked => self.on_revoked(host),
            SessionInput::LinkDown { link } => self.on_link_down(now, link, host),
            SessionInput::Answer { link, attempt, answer } => {
                self.on_answer(now, link, attempt, answer, host);
            }
            SessionInput::ViewLearned(view) => self.on_view(now, view, host),
        }
        self.on_tick(now, host);
        self.fetch_if_due(now, host);
    }

    fn on_submit(&mut self, now: Time, id: CallId, call: Call, host: &mut impl SessionHost) {
        let outstanding_max = self.settings.outstanding_max;
        if self.calls.len() + self.strays.len() >= outstanding_max {
            let outcome = Outcome::NotDone(Failure::TooMany { outstanding_max });
            host.complete(id, &call.request.command, outcome);
            return;
        }
        let deadline = call.deadline;
        self.calls.insert(id, call);
        if deadline <= now {
            self.on_deadline(id, host);
        } else {
            self.start(now, id, host);
        }
    }

    fn on_tick(&mut self, now: Time, host: &mut impl SessionHost) {
        loop {
            self.timers.trim(&self.calls);
            let Some((due, id)) = self.timers.first() else { break };
            if due > now {
                break;
            }
            let call = self.calls.get(id).expect("every timer belongs to a call");
            if call.deadline <= now {
                self.on_deadline(id, host);
            } else if call.phase.is_backing_off() {
                self.dispatch(now, id, host);
            } else if call.is_near() {
                self.ask_primary(now, id, host);
            } else if call.is_watch() && matches!(call.phase, Phase::Sent { .. }) {
                // A link that breaks, and a primary that ends, are told otherwise.
                self.set_timer(id, now + WATCH_PATIENCE);
            } else {
                self.want_view();
                self.rest(now, id);
            }
        }
    }

    /// Sets the timer of a call that waits for someone else: patience, or its deadline.
    fn rest(&mut self, now: Time, id: CallId) {
        let call = self.calls.change(id).expect("a call in flight rests");
        let is_sent = matches!(call.phase, Phase::Sent { .. });
        let wait = if is_sent { self.waits.answer } else { self.waits.link };
        let due = rest_end(now, call, wait, self.settings.patience);
        self.timers.rest(id, call, due);
    }

    /// Moves the one timer of a call, which never lies beyond its deadline.
    fn set_timer(&mut self, id: CallId, due: Time) {
        let call = self.calls.change(id).expect("a timer is set for a call in flight");
        self.timers.set(id, call, due);
    }

    /// All that tells this session from another.
    fn knowledge(&self) -> impl Eq + Hash + '_ {
        let SessionMachine {
            settings,
            jitter,
            routes,
            bases,
            calls,
            timers: _,
            attempts: _,
            attempt_last,
            number_last,
            unanswered,
            strays,
            fetch,
            waits,
        } = self;
        let counters = (jitter, attempt_last, number_last);
        (settings, counters, routes, bases, calls, unanswered, strays, fetch, waits)
    }

    fn backoff(&mut self, step: u32) -> Span {
        let SessionSettings { backoff_min, backoff_max, .. } = self.settings;
        let first = backoff_min.max(self.waits.answer.scaled(1, 8));
        time::backoff(&mut self.jitter, (first, backoff_max.max(self.waits.answer)), step)
    }
}

/// When a call that rests wants a newer view. Under overload it keeps most of its time for another
/// server.
fn rest_end(now: Time, call: &Call, wait: Span, patience: Span) -> Time {
    now + wait.min(Span(call.deadline.since(now).0 / 4)).max(patience)
}

/// Two sessions are equal if they do the same from here on, however they got there: `timers` and
/// `attempts` say nothing that the calls do not say.
impl PartialEq for SessionMachine {
    fn eq(&self, other: &SessionMachine) -> bool {
        self.knowledge() == other.knowledge()
    }
}

impl Eq for SessionMachine {}

impl Hash for SessionMachine {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.knowledge().hash(state);
    }
}

impl Machine for SessionMachine {
    type Input = SessionInput;
    type Effect = SessionEffect;

    fn handle(&mut self, now: Time, input: SessionInput, effects: &mut Vec<SessionEffect>) {
        self.feed(now, input, effects);
    }

    fn deadline(&self) -> Option<Time> {
        let timer = self.timers.first().map(|(due, _)| due);
        let fetch = self.fetch.wanted.then_some(self.fetch.due);
        timer.into_iter().chain(fetch).min()
    }
}
