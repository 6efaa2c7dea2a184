//! One operation in flight: its phase, and its open attempts, whose outcome is unknown.
//!
//! Invariant: only its own reply removes an attempt from `open`. If its link closes, the attempt is
//! *lost*, and stays open permanently.

use tandem_protocol::message::{AckLevel, BatchRole, Command, ReadConsistency, Refusal, Request};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::placement::Partitioner;
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, LinkId, Member, WorkerId};

use super::fence::FencedWrite;
use super::{AttemptId, Waiting};

/// The phase of a call.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub(super) enum CallPhase {
    /// No view names a primary with an address for its key set.
    NoPrimary,
    /// The session is dialling the worker that serves the key set.
    Dialling { peer: Member, worker: WorkerId },
    /// This attempt was sent, and awaits its reply.
    Sent { attempt: AttemptId },
    /// The call waits for its timer. If `from` is the member that failed it, a view with another
    /// primary also wakes the call.
    BackingOff { from: Option<Member> },
}

impl CallPhase {
    pub(super) fn waiting(self) -> Waiting {
        match self {
            CallPhase::NoPrimary => Waiting::Primary,
            CallPhase::Dialling { .. } => Waiting::Link,
            CallPhase::Sent { .. } => Waiting::Answer,
            CallPhase::BackingOff { .. } => Waiting::Turn,
        }
    }

    pub(super) fn is_backing_off(self) -> bool {
        match self {
            CallPhase::BackingOff { .. } => true,
            CallPhase::NoPrimary | CallPhase::Dialling { .. } | CallPhase::Sent { .. } => false,
        }
    }
}

/// An attempt whose outcome is unknown.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub(super) struct OpenAttempt {
    pub(super) id: AttemptId,
    pub(super) member: Member,
    /// `None` once the link has closed, after which no reply can arrive.
    pub(super) link: Option<LinkId>,
    /// The first attempt that was sent after this one could no longer be admitted, because its
    /// server was proven dead or had reported that it is deposed.
    pub(super) fenced_before: Option<AttemptId>,
}

/// The open attempts of a call, oldest first. Most calls have only one attempt, which is stored
/// inline.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub(super) struct OpenAttempts {
    /// `None` only if `later` is empty.
    first: Option<OpenAttempt>,
    later: Vec<OpenAttempt>,
}

impl OpenAttempts {
    fn is_empty(&self) -> bool {
        self.first.is_none()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &OpenAttempt> {
        self.first.iter().chain(&self.later)
    }

    fn iter_mut(&mut self) -> impl Iterator<Item = &mut OpenAttempt> {
        self.first.iter_mut().chain(&mut self.later)
    }

    fn push(&mut self, attempt: OpenAttempt) {
        if self.first.is_none() {
            self.first = Some(attempt);
        } else {
            self.later.push(attempt);
        }
    }

    fn remove(&mut self, id: AttemptId) -> Option<OpenAttempt> {
        if self.first.is_some_and(|it| it.id == id) {
            let next = if self.later.is_empty() { None } else { Some(self.later.remove(0)) };
            return std::mem::replace(&mut self.first, next);
        }
        let index = self.later.iter().position(|it| it.id == id)?;
        Some(self.later.remove(index))
    }
}

/// An operation in flight.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub(super) struct InFlightCall {
    /// A write keeps the request number and the base of its origin across retries.
    pub(super) request: Request,
    /// The call's key set, cached once the number of key sets is known.
    set: Option<KeySet>,
    pub(super) deadline: Time,
    /// Its entry in the session's timers.
    pub(super) timer: Time,
    pub(super) phase: CallPhase,
    pub(super) open: OpenAttempts,
    /// The number of refusals and failed dials so far, which is the backoff's exponent.
    pub(super) retries: u32,
    pub(super) refusal: Option<Box<Refusal>>,
    /// If present, the command of `request` is the fence of this write.
    pub(super) fenced: Option<Box<FencedWrite>>,
}

impl InFlightCall {
    pub(super) fn new(request: Request, deadline: Time) -> InFlightCall {
        InFlightCall {
            request,
            set: None,
            deadline,
            timer: deadline,
            phase: CallPhase::NoPrimary,
            open: OpenAttempts::default(),
            retries: 0,
            refusal: None,
            fenced: None,
        }
    }

    /// Whether the call is a long poll, which may stay unanswered for a long time.
    pub(super) fn is_long_poll(&self) -> bool {
        self.request.command.is_long_poll()
    }

    pub(super) fn is_primary_only(&self) -> bool {
        self.request.ack_level == AckLevel::Primary
    }

    pub(super) fn is_follower_read(&self) -> bool {
        self.request.consistency.is_follower()
    }

    /// Turns a follower read into a read from the primary.
    pub(super) fn require_primary(&mut self) {
        self.request.consistency = ReadConsistency::Linearizable;
    }

    /// Returns the call's key set, or `None` before the first view.
    #[inline]
    pub(super) fn key_set(&self, partitioner: Partitioner) -> Option<KeySet> {
        let known = self.set;
        known.or_else(|| (partitioner.count > 0).then(|| self.request.command.set_in(partitioner)))
    }

    /// Like `key_set`, and caches the result.
    pub(super) fn resolve_key_set(&mut self, partitioner: Partitioner) -> Option<KeySet> {
        self.set = self.key_set(partitioner);
        self.set
    }

    /// Whether the call has been dispatched since the session got its first view.
    pub(super) fn has_key_set(&self) -> bool {
        self.set.is_some()
    }

    /// Whether the call is a write that an attempt may have applied, or may still apply.
    pub(super) fn may_be_applied(&self) -> bool {
        self.is_write() && !self.open.is_empty()
    }

    /// Makes the primary log a script's outcome, if an earlier attempt may still run (rule 68).
    #[inline]
    pub(super) fn mark_script_retry(&mut self) {
        if let Command::Batch(command) = &mut self.request.command
            && let BatchRole::Script(script) = &mut command.role
        {
            script.is_retry = !self.open.is_empty() && !planted(Mutant::ScriptRetryUnlogged);
        }
    }

    pub(super) fn is_write(&self) -> bool {
        self.request.command.is_write()
    }

    /// The unanswered attempt on `link`, if any.
    #[inline]
    pub(super) fn open_on(&self, link: LinkId) -> Option<AttemptId> {
        self.open.iter().find(|it| it.link == Some(link)).map(|it| it.id)
    }

    /// Removes an answered attempt from the open attempts.
    #[inline]
    pub(super) fn close(&mut self, attempt: AttemptId) -> Option<OpenAttempt> {
        self.open.remove(attempt)
    }

    /// Records a new attempt. `is_dead` identifies the members that were proven dead before it was
    /// sent.
    pub(super) fn opened(
        &mut self,
        id: AttemptId,
        member: Member,
        link: LinkId,
        is_dead: impl Fn(Member) -> bool,
    ) {
        for earlier in self.open.iter_mut() {
            if earlier.fenced_before.is_none() && is_dead(earlier.member) {
                earlier.fenced_before = Some(id);
            }
        }
        self.open.push(OpenAttempt { id, member, link: Some(link), fenced_before: None });
        self.phase = CallPhase::Sent { attempt: id };
    }

    /// Marks the attempt on a closed link as lost. Lost attempts to the same member are equivalent,
    /// so only one is kept, which bounds the list by the number of members.
    pub(super) fn lose(&mut self, link: LinkId) -> Option<AttemptId> {
        let lost = *self.open.iter().find(|it| it.link == Some(link))?;
        let known = self.open.iter().any(|it| it.link.is_none() && it.member == lost.member);
        if known {
            self.open.remove(lost.id);
        } else if let Some(attempt) = self.open.iter_mut().find(|it| it.id == lost.id) {
            attempt.link = None;
        }
        Some(lost.id)
    }

    /// A deposed primary has given up `attempt`. The attempt cannot take effect after the new
    /// primary's reply to `next`, which is sent later.
    pub(super) fn depose(&mut self, attempt: AttemptId, next: AttemptId) {
        if let Some(deposed) = self.open.iter_mut().find(|it| it.id == attempt) {
            deposed.fenced_before.get_or_insert(next);
        }
    }

    /// Whether a reply to `attempt` that wrote nothing is conclusive: all other open attempts were
    /// fenced before `attempt` was sent, so none can write afterwards.
    pub(super) fn is_conclusive(&self, attempt: AttemptId) -> bool {
        self.open.iter().all(|it| it.fenced_before.is_some_and(|after| after <= attempt))
    }
}
