//! The effects of a session, as method calls on its host or as a list.
//!
//! The simulator and the tests collect effects in a list, through `Machine::handle`. The client's
//! event loop performs them immediately, which avoids cloning requests.

use std::net::SocketAddr;

use tandem_protocol::message::{Command, Request};
use tandem_protocol::types::{LinkId, Member, WorkerId};

use super::{AttemptId, CallId, SessionCallOutcome, SessionMachine};

/// An effect that a session asks its host to perform.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum SessionEffect {
    /// Dials this worker once, and completes as `LinkUp` or `ConnectFailed`. Sessions may share
    /// links.
    Connect { peer: Member, worker: WorkerId, address: SocketAddr },
    /// Sends `request` on `link`. The reply carries `attempt`.
    Send { link: LinkId, attempt: AttemptId, request: Request },
    /// Requests the view from any server or the metaserver. The host may ignore this while a
    /// request is in flight. A response arrives as `ViewLearned`, and a failure needs no input.
    FetchView,
    /// Completes an operation.
    Complete { call: CallId, outcome: SessionCallOutcome },
}

/// Performs a session's effects; see `SessionEffect`. The host is called while the session handles
/// an input, and must not feed it another input until that returns.
pub trait SessionHost {
    /// `SessionEffect::Connect`.
    fn connect(&mut self, peer: Member, worker: WorkerId, address: SocketAddr);

    /// `SessionEffect::Send`.
    fn send(&mut self, link: LinkId, attempt: AttemptId, request: &Request);

    /// `SessionEffect::FetchView`.
    fn fetch_view(&mut self);

    /// `SessionEffect::Complete`, of `command`.
    fn complete(&mut self, call: CallId, command: &Command, outcome: SessionCallOutcome);

    /// Whether the application still waits for the outcome. If not, the call ends before its next
    /// attempt.
    fn is_wanted(&self, _call: CallId) -> bool {
        true
    }
}

impl SessionMachine {
    /// Ends a call as if it had timed out, unless it is a write that may have been applied. The
    /// host must feed the session an input afterwards.
    pub fn withdraw(&mut self, call: CallId, host: &mut impl SessionHost) {
        if self.calls.get(call).is_some_and(|it| !it.may_be_applied()) {
            self.on_deadline(call, host);
        }
    }
}

/// Collects the effects, in order.
impl SessionHost for Vec<SessionEffect> {
    fn connect(&mut self, peer: Member, worker: WorkerId, address: SocketAddr) {
        self.push(SessionEffect::Connect { peer, worker, address });
    }

    fn send(&mut self, link: LinkId, attempt: AttemptId, request: &Request) {
        self.push(SessionEffect::Send { link, attempt, request: request.clone() });
    }

    fn fetch_view(&mut self) {
        self.push(SessionEffect::FetchView);
    }

    fn complete(&mut self, call: CallId, _: &Command, outcome: SessionCallOutcome) {
        self.push(SessionEffect::Complete { call, outcome });
    }
}
