//! A client session: routes operations to primaries, retries them, and classifies each outcome as
//! done, not done or unknown.
//!
//! ```text
//!   Submit --> [no view] --> [no link] --> Sent --> Complete(Done | NotDone | Unknown)
//!                  ^             ^          | refused, link down, primary replaced
//!                  +-------------+----------+ (with backoff unless the view has changed)
//! ```
//!
//! Every call is in exactly one phase and has exactly one timer. The outcome depends on the call's
//! open attempts. Only its own reply closes an attempt, and a write with an open attempt is never
//! reported as not done.
//!
//! A write keeps its request number and its base across attempts, so that the primary can
//! deduplicate it. A reply that wrote nothing, such as a mismatch, leaves no deduplication record,
//! so an earlier attempt that is still queued somewhere could write afterwards. Such a reply is
//! conclusive only if the servers of all other open attempts were proven dead, or had reported that
//! they are deposed, before the answered attempt was sent. Otherwise the outcome is unknown.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::rc::Rc;

use tandem_protocol::Machine;
use tandem_protocol::message::{Command, Refusal, Reply, Request};
use tandem_protocol::time::{self, Span, Time};
use tandem_protocol::types::{
    KeySet, LinkId, Member, RequestNumber, Revision, SessionId, WorkerId,
};
use tandem_protocol::view::View;

use call::{CallPhase, InFlightCall};
use calls::InFlightCalls;
use dispatch::ViewRefresh;
use receipts::Receipts;
use routes::RoutingTable;
use slot_map::CallSlotIndex;
use timers::CallTimers;

pub use host::{SessionEffect, SessionHost};

mod call;
mod calls;
mod dispatch;
mod fence;
mod host;
mod receipts;
mod replies;
mod routes;
mod slot_map;
#[cfg(test)]
mod tests;
mod timers;

/// The timer interval of a watch that waits for its reply.
const WATCH_CHECK_INTERVAL: Span = Span::from_millis(60_000);

/// Bounds the unanswered attempts of completed writes, as a multiple of `outstanding_max`.
const ORPHANED_ATTEMPTS_PER_OPERATION: usize = 4;

/// Identifies an operation. The submitter chooses the ID, and never reuses it within a session.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct CallId(pub u64);

/// Identifies one attempt of an operation. IDs increase within a session.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct AttemptId(pub u64);

/// The parameters of a session.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct SessionSettings {
    /// Chosen at random by the caller, and unique across all clients.
    pub session: SessionId,
    /// Seeds the jitter of retries, and the choice of replicas for follower reads.
    pub seed: u64,
    /// The maximum number of operations in flight. Further operations fail with
    /// `NotDoneReason::TooMany`.
    pub outstanding_max: usize,
    /// If a call waits this long for a reply, a link or a primary, the session requests a newer
    /// view.
    pub view_refresh_timeout: Span,
    /// The range of the exponential backoff between retries.
    pub backoff_min: Span,
    pub backoff_max: Span,
}

impl SessionSettings {
    /// Returns the default settings.
    #[must_use]
    pub fn new(session: SessionId, seed: u64) -> SessionSettings {
        SessionSettings {
            session,
            seed,
            outstanding_max: 4_096,
            view_refresh_timeout: Span::from_millis(100),
            backoff_min: Span::from_millis(10),
            backoff_max: Span::from_millis(200),
        }
    }
}

/// The timeouts for a link and for a reply under overload. They apply if they exceed
/// `SessionSettings::view_refresh_timeout`.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub struct OverloadTimeouts {
    pub link: Span,
    pub answer: Span,
}

/// An input to a session.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum SessionInput {
    /// The session's `deadline` has passed.
    Tick,
    /// Executes a request by `deadline`. The session fills in the request's origin.
    Submit { call: CallId, request: Request, deadline: Time },
    /// The dial that `Connect` asked for succeeded. `bases` are those of the `HelloAck`.
    LinkUp { peer: Member, worker: WorkerId, link: LinkId, bases: Vec<(KeySet, Revision)> },
    /// The dial that `Connect` asked for failed.
    ConnectFailed { peer: Member, worker: WorkerId },
    /// A dial was refused because this client is revoked. Calls without a link fail.
    Revoked,
    /// The link has closed, and delivers no more replies.
    LinkDown { link: LinkId },
    /// The reply to an attempt.
    Reply { link: LinkId, attempt: AttemptId, answer: Reply },
    /// A view, whether requested or not.
    ViewLearned(Rc<View>),
}

/// The outcome of an operation.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum SessionCallOutcome {
    /// The operation was executed. The reply is never `Refused` or `Forgotten`.
    Done(Reply),
    /// The operation had no effect: it was never sent, or every attempt was refused before
    /// admission.
    NotDone(NotDoneReason),
    /// The write may have been applied, or may still be applied later.
    Unknown(UnknownOutcomeReason),
}

/// The reason that an operation failed with no effect.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum NotDoneReason {
    /// The server refused the request, and the client does not retry this kind of refusal.
    Refused(Refusal),
    /// The operation timed out. `refusal` is the last temporary error, if there was one.
    Deadline { waiting: Waiting, refusal: Option<Refusal> },
    /// The session has reached its limit of operations in flight.
    TooMany { outstanding_max: usize },
    /// A read received an unexpected type of response, which indicates a server bug.
    UnexpectedReply,
}

/// The phase that an operation had reached when it timed out.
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
pub enum UnknownOutcomeReason {
    /// The write timed out, and at least one attempt got no response.
    Deadline { waiting: Waiting },
    /// The servers no longer have the record needed to deduplicate a retry.
    Forgotten,
    /// An attempt got no response, and a retry was refused.
    Refused(Refusal),
    /// A retry wrote nothing and returned this response, but an earlier attempt got no response and
    /// may still be applied, because the session could not fence it.
    Earlier(Reply),
    /// The write received an unexpected type of response, which indicates a server bug.
    UnexpectedReply,
}

/// A client session; see the module documentation.
#[derive(Clone, Debug)]
pub struct SessionMachine {
    settings: SessionSettings,
    /// The state of the random generator for backoff jitter.
    jitter: u64,
    routes: RoutingTable,
    /// The newest revision seen of each key set, indexed by key set. Missing entries count as zero.
    bases: Vec<Revision>,
    calls: InFlightCalls,
    /// One timer per call.
    timers: CallTimers,
    /// Maps the unanswered attempts on live links to the slots of their calls.
    attempts: CallSlotIndex,
    attempt_last: AttemptId,
    number_last: RequestNumber,
    receipts: Receipts,
    /// Unanswered attempts of completed writes.
    orphaned_attempts: BTreeMap<AttemptId, (LinkId, KeySet, RequestNumber)>,
    refresh: ViewRefresh,
    waits: OverloadTimeouts,
}

impl SessionMachine {
    /// Creates a session without a view.
    ///
    /// # Panics
    /// If `outstanding_max` or the view refresh timeout is zero.
    #[must_use]
    pub fn new(settings: SessionSettings) -> SessionMachine {
        assert!(settings.outstanding_max > 0, "a session allows at least one operation");
        assert!(settings.view_refresh_timeout > Span::ZERO, "the view refresh timeout is positive");
        SessionMachine {
            settings,
            jitter: settings.seed,
            routes: RoutingTable::default(),
            bases: Vec::new(),
            calls: InFlightCalls::default(),
            timers: CallTimers::default(),
            attempts: CallSlotIndex::default(),
            attempt_last: AttemptId(0),
            number_last: RequestNumber::NONE,
            receipts: Receipts::default(),
            orphaned_attempts: BTreeMap::new(),
            refresh: ViewRefresh::default(),
            waits: OverloadTimeouts::default(),
        }
    }

    /// Numbers the attempts of a new session after `last`, so that it ignores the late replies to
    /// an earlier session with the same request IDs.
    #[must_use]
    pub fn with_attempts_after(self, last: AttemptId) -> SessionMachine {
        SessionMachine { attempt_last: last, ..self }
    }

    /// No attempt of this session has had a higher ID.
    #[must_use]
    pub fn attempt_last(&self) -> AttemptId {
        self.attempt_last
    }

    /// The newest view that this session has merged.
    #[must_use]
    pub fn view(&self) -> &View {
        self.routes.view()
    }

    /// The newest committed revision of `set` that this session has seen.
    #[must_use]
    pub fn base(&self, set: KeySet) -> Revision {
        self.bases.get(usize::from(set.0)).copied().unwrap_or_default()
    }

    /// Operations submitted and not completed.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.calls.len()
    }

    /// The phase of operation `call`, or `None` if it is not in flight.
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

    /// Returns the call that `attempt` belongs to, while that call waits for the reply.
    #[must_use]
    pub fn call_of_attempt(&mut self, attempt: AttemptId) -> Option<CallId> {
        self.calls.at(self.attempts.get(attempt.0)?).map(|(call, _)| call)
    }

    /// Replaces `SessionSettings::outstanding_max`, for a host whose operations make several calls.
    pub fn set_calls_max(&mut self, calls_max: usize) {
        self.settings.outstanding_max = calls_max;
    }

    /// Sets how many bytes of received outcomes the session releases at once (rule 49).
    pub fn set_release_threshold(&mut self, bytes: usize) {
        self.receipts.unconfirmed_bytes_max = bytes;
    }

    /// Sets the overload timeouts. They apply to waits that start from now on.
    pub fn set_overload_timeouts(&mut self, waits: OverloadTimeouts) {
        self.waits = waits;
    }

    /// Like `handle`, but passes each effect to `host` immediately instead of collecting it.
    pub fn feed(&mut self, now: Time, input: SessionInput, host: &mut impl SessionHost) {
        match input {
            SessionInput::Tick => {}
            SessionInput::Submit { call, request, deadline } => {
                self.on_submit(now, call, InFlightCall::new(request, deadline), host);
            }
            SessionInput::LinkUp { peer, worker, link, bases } => {
                self.on_link_up(now, peer, worker, link, &bases, host);
            }
            SessionInput::ConnectFailed { peer, worker } => {
                self.on_connect_failed(now, peer, worker);
            }
            SessionInput::Revoked => self.on_revoked(host),
            SessionInput::LinkDown { link } => self.on_link_down(now, link, host),
            SessionInput::Reply { link, attempt, answer } => {
                self.on_reply(now, link, attempt, answer, host);
            }
            SessionInput::ViewLearned(view) => self.on_view(now, view, host),
        }
        self.on_tick(now, host);
        self.refresh_view_if_due(now, host);
    }

    fn on_submit(
        &mut self,
        now: Time,
        id: CallId,
        call: InFlightCall,
        host: &mut impl SessionHost,
    ) {
        let outstanding_max = self.settings.outstanding_max;
        // Orphaned attempts have their own bound, because the caller cannot count them: each write
        // that was retried at a new primary may have left one at the stalled primary.
        let orphans_max = outstanding_max.saturating_mul(ORPHANED_ATTEMPTS_PER_OPERATION);
        if self.calls.len() >= outstanding_max || self.orphaned_attempts.len() >= orphans_max {
            let outcome = SessionCallOutcome::NotDone(NotDoneReason::TooMany { outstanding_max });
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
            } else if call.is_follower_read() {
                self.fall_back_to_primary(now, id, host);
            } else if call.is_long_poll() && matches!(call.phase, CallPhase::Sent { .. }) {
                // Broken links and failovers arrive as separate inputs.
                self.set_timer(id, now + WATCH_CHECK_INTERVAL);
            } else {
                self.request_view();
                self.start_wait(now, id);
            }
        }
    }

    /// Sets the timer of a call that waits for a reply, a link or a primary.
    fn start_wait(&mut self, now: Time, id: CallId) {
        let call = self.calls.get_mut(id).expect("a waiting call is in flight");
        let is_sent = matches!(call.phase, CallPhase::Sent { .. });
        let wait = if is_sent { self.waits.answer } else { self.waits.link };
        let due = wait_deadline(now, call, wait, self.settings.view_refresh_timeout);
        self.timers.start_wait(id, call, due);
    }

    /// Moves a call's timer, at most to the call's deadline.
    fn set_timer(&mut self, id: CallId, due: Time) {
        let call = self.calls.get_mut(id).expect("a timer is set for a call in flight");
        self.timers.set(id, call, due);
    }

    /// The state that determines the session's behaviour, for `Eq` and `Hash`.
    fn logical_state(&self) -> impl Eq + Hash + '_ {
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
            receipts,
            orphaned_attempts,
            refresh,
            waits,
        } = self;
        let counters = (jitter, attempt_last, number_last);
        (settings, counters, routes, bases, calls, receipts, orphaned_attempts, refresh, waits)
    }

    fn backoff(&mut self, step: u32) -> Span {
        let SessionSettings { backoff_min, backoff_max, .. } = self.settings;
        let first = backoff_min.max(self.waits.answer.scaled(1, 8));
        time::backoff(&mut self.jitter, first, backoff_max.max(self.waits.answer), step)
    }
}

/// The time at which a waiting call requests a newer view. Under overload, the call saves three
/// quarters of its remaining time for another server.
fn wait_deadline(now: Time, call: &InFlightCall, wait: Span, patience: Span) -> Time {
    now + wait.min(Span(call.deadline.since(now).0 / 4)).max(patience)
}

/// Two sessions are equal if their future behaviour is the same. `timers` and `attempts` are
/// derived from the calls, and are ignored.
impl PartialEq for SessionMachine {
    fn eq(&self, other: &SessionMachine) -> bool {
        self.logical_state() == other.logical_state()
    }
}

impl Eq for SessionMachine {}

impl Hash for SessionMachine {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.logical_state().hash(state);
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
        let refresh = self.refresh.wanted.then_some(self.refresh.due);
        timer.into_iter().chain(refresh).min()
    }
}
