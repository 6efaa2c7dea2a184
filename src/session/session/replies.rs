//! Handles replies and deadlines: decides between a retry and one of the three outcomes.

use tandem_protocol::message::{
    AckLevel, BatchRole, Command, Outcome, OutcomeRelease, Refusal, Reply, Request,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Configuration, KeySet, LinkId, Member, RequestNumber, Revision};

use super::call::{CallPhase, InFlightCall, OpenAttempt};
use super::fence::{FencedWrite, fence_for};
use super::{
    AttemptId, CallId, NotDoneReason, SessionCallOutcome, SessionHost, SessionMachine,
    UnknownOutcomeReason,
};

/// How a call reacts to a refusal.
enum RetryDecision {
    /// The operation fails, because a retry cannot succeed.
    Final,
    /// Retry at another server, or with a newer configuration.
    Redirect,
    /// Retry with this base revision.
    Rebase(Revision),
    /// Retry unchanged after a backoff.
    Backoff,
}

impl SessionMachine {
    pub(super) fn on_reply(
        &mut self,
        now: Time,
        link: LinkId,
        attempt: AttemptId,
        answer: Reply,
        host: &mut impl SessionHost,
    ) {
        if self.orphaned_attempts.contains_key(&attempt) {
            self.drop_orphaned_attempts(|id, on| id == attempt && on == link);
            return;
        }
        // Ignore a reply that matches no attempt, or that arrives on the wrong link.
        let Some(slot) = self.attempts.get(attempt.0) else { return };
        let (id, call) = self.calls.at(slot).expect("an open attempt belongs to a call");
        if call.open_on(link) != Some(attempt) {
            return;
        }
        if let Reply::Moved { configuration } = &answer {
            return self.on_moved(now, link, id, configuration.as_ref(), host);
        }
        let Some(OpenAttempt { member, .. }) = call.close(attempt) else { return };
        self.attempts.remove(attempt.0);
        let was_current = call.phase == CallPhase::Sent { attempt };
        let set = call.key_set(self.routes.spread()).expect("a sent call has a key set");
        // A primary-only write may be lost and its op reused, so its position is not a valid base.
        // The released `Answer` of a custom transport may lack the level, so the call counts too.
        let is_primary_only = matches!(answer, Reply::Written { ack_level, .. }
            if call.is_primary_only() || ack_level == AckLevel::Primary);
        if let Some(position) = answer.position().filter(|_| !is_primary_only) {
            self.learn_base(set, position.revision());
        }
        match answer {
            Reply::Refused(refusal) => {
                let mut is_newer = false;
                if let Refusal::NotPrimary { configuration: Some(configuration) } = &refusal {
                    is_newer = self.routes.learn_configuration(set, configuration);
                }
                // If a later attempt is in flight, the refusal only closes this attempt.
                if was_current {
                    self.on_refused(now, id, set, member, refusal, host);
                }
                if is_newer {
                    self.reroute_set(now, set, host);
                }
            }
            // The base was too old, but no attempt can have been applied, so the write can start
            // over with a new base.
            Reply::Forgotten { position } if was_current && !self.calls[id].may_be_applied() => {
                self.rebase(now, id, set, position.revision(), host);
            }
            // Another attempt may still run. The retry of a script settles that with its entry.
            Reply::Executed { outcome: Outcome::Script { is_logged: false, .. }, .. }
                if self.calls[id].may_be_applied() && !planted(Mutant::ScriptRetryUnlogged) =>
            {
                if was_current {
                    self.back_off(now, id, None);
                }
            }
            answer
                if self.calls[id].fenced.as_ref().is_some_and(|it| it.is_repeated_by(&answer)) =>
            {
                if was_current {
                    self.back_off(now, id, None);
                }
            }
            answer => {
                if let Reply::Executed { outcome, .. } = &answer
                    && let Some(origin) = self.calls[id].request.origin
                    && let Some(numbers) =
                        self.receipts.on_outcome(set, origin.number, outcome.bytes())
                {
                    self.release(
                        link,
                        OutcomeRelease { set, session: origin.session, numbers },
                        host,
                    );
                }
                match outcome_of(&self.calls[id], attempt, answer) {
                    SessionCallOutcome::Unknown(UnknownOutcomeReason::Earlier(reply)) => {
                        self.fence(now, id, reply, host);
                    }
                    outcome => self.complete(id, outcome, host),
                }
            }
        }
    }

    /// Continues a write that had no effect as a fence against its earlier attempts, if it has one.
    fn fence(&mut self, now: Time, id: CallId, reply: Reply, host: &mut impl SessionHost) {
        let call = self.calls.get_mut(id).expect("an answered call is in flight");
        let Some(fence) = fence_for(&call.request.command).filter(|_| !call.is_primary_only())
        else {
            let unknown = SessionCallOutcome::Unknown(UnknownOutcomeReason::Earlier(reply));
            return self.complete(id, unknown, host);
        };
        if planted(Mutant::EarlierAttemptUnfenced) {
            return self.complete(id, SessionCallOutcome::Done(reply), host);
        }
        let command = std::mem::replace(&mut call.request.command, fence);
        call.fenced = Some(Box::new(FencedWrite { command, reply }));
        self.dispatch(now, id, host);
    }

    /// Sends a release once, and ignores its reply. If it is lost, a later write replaces it.
    fn release(&mut self, link: LinkId, release: OutcomeRelease, host: &mut impl SessionHost) {
        self.attempt_last = AttemptId(self.attempt_last.0 + 1);
        let request = Request::new(Command::ReleaseOutcomes(Box::new(release)));
        host.send(link, self.attempt_last, &request);
    }

    /// A deposed primary had admitted the write. The attempt's outcome remains unknown, and the
    /// write is retried at the new primary with the same request number.
    fn on_moved(
        &mut self,
        now: Time,
        link: LinkId,
        id: CallId,
        configuration: Option<&Configuration>,
        host: &mut impl SessionHost,
    ) {
        let call = self.calls.get_mut(id).expect("an open attempt belongs to a call");
        let set = call.key_set(self.routes.spread()).expect("a sent call has a key set");
        let by = call.open.iter().find(|it| it.link == Some(link)).map(|it| it.member);
        let Some(lost) = call.lose(link) else { return };
        call.depose(lost, AttemptId(self.attempt_last.0 + 1));
        let was_current = call.phase == CallPhase::Sent { attempt: lost };
        self.attempts.remove(lost.0);
        let is_newer = configuration.is_some_and(|it| self.routes.learn_configuration(set, it));
        if was_current {
            self.back_off(now, id, by);
            self.request_view();
        }
        if is_newer {
            self.reroute_set(now, set, host);
        }
    }

    fn on_refused(
        &mut self,
        now: Time,
        id: CallId,
        set: KeySet,
        by: Member,
        refusal: Refusal,
        host: &mut impl SessionHost,
    ) {
        let call = self.calls.get_mut(id).expect("a refused call is in flight");
        if call.is_follower_read() {
            return self.fall_back_to_primary(now, id, host);
        }
        if call.is_primary_only() && refusal == Refusal::Unsupported {
            // A custom transport can reach a server that knows only the stronger level.
            call.request.ack_level = AckLevel::Every;
            return self.dispatch(now, id, host);
        }
        match retry_decision(&refusal) {
            RetryDecision::Final => self.refuse(id, refusal, host),
            RetryDecision::Redirect => {
                call.refusal = Some(Box::new(refusal));
                self.back_off(now, id, Some(by));
                self.request_view();
            }
            RetryDecision::Backoff => {
                call.refusal = Some(Box::new(refusal));
                self.back_off(now, id, None);
            }
            RetryDecision::Rebase(base) if call.may_be_applied() => {
                // An earlier attempt may have been applied, and its deduplication record evicted. A
                // retry with the new base could apply the write twice.
                self.learn_base(set, base);
                self.complete(
                    id,
                    SessionCallOutcome::Unknown(UnknownOutcomeReason::Forgotten),
                    host,
                );
            }
            RetryDecision::Rebase(base) => {
                call.refusal = Some(Box::new(refusal));
                self.rebase(now, id, set, base, host);
            }
        }
    }

    /// Retries a write with a newer base. No attempt may have been applied. If the server's base is
    /// not newer than the write's, the retry backs off.
    fn rebase(
        &mut self,
        now: Time,
        id: CallId,
        set: KeySet,
        base: Revision,
        host: &mut impl SessionHost,
    ) {
        self.learn_base(set, base);
        let call = self.calls.get_mut(id).expect("a refused call is in flight");
        let known = call.request.origin.map(|it| it.base);
        if let Some(origin) = &mut call.request.origin {
            origin.base = base;
        }
        if known < Some(base) {
            self.dispatch(now, id, host);
        } else {
            self.back_off(now, id, None);
        }
    }

    /// Delays a call by its backoff, or until the view names a primary other than `from`.
    fn back_off(&mut self, now: Time, id: CallId, from: Option<Member>) {
        let call = self.calls.get_mut(id).expect("a call in flight backs off");
        call.phase = CallPhase::BackingOff { from };
        let retries = call.retries;
        call.retries = retries.saturating_add(1);
        let until = now + self.backoff(retries);
        self.set_timer(id, until);
    }

    /// Completes a call with a final refusal.
    pub(super) fn refuse(&mut self, id: CallId, refusal: Refusal, host: &mut impl SessionHost) {
        let call = self.calls.get(id).expect("a refused call is in flight");
        let outcome = if call.may_be_applied() && !planted(Mutant::EarlierReplyAccepted) {
            SessionCallOutcome::Unknown(UnknownOutcomeReason::Refused(refusal))
        } else {
            SessionCallOutcome::NotDone(NotDoneReason::Refused(refusal))
        };
        self.complete(id, outcome, host);
    }

    pub(super) fn on_deadline(&mut self, id: CallId, host: &mut impl SessionHost) {
        let call = self.calls.get_mut(id).expect("a deadline belongs to a call in flight");
        let waiting = call.phase.waiting();
        let outcome = if call.may_be_applied() {
            SessionCallOutcome::Unknown(UnknownOutcomeReason::Deadline { waiting })
        } else {
            let refusal = call.refusal.take().map(|refusal| *refusal);
            SessionCallOutcome::NotDone(NotDoneReason::Deadline { waiting, refusal })
        };
        self.complete(id, outcome, host);
    }

    /// Completes a call. If a write has unanswered attempts on live links, it holds back
    /// `answered_below` until those attempts are answered or their links close.
    fn complete(
        &mut self,
        id: CallId,
        mut outcome: SessionCallOutcome,
        host: &mut impl SessionHost,
    ) {
        let call = self.calls.get_mut(id).expect("a call completes once");
        if let Some(fenced) = call.fenced.take() {
            (call.request.command, outcome) = fenced.outcome(outcome);
        }
        self.timers.drop(call.timer, id);
        let origin = call.request.origin.filter(|_| call.is_write());
        let write = origin.and_then(|it| Some((call.key_set(self.routes.spread())?, it.number)));
        let mut orphaned_attempts = false;
        for attempt in call.open.iter() {
            self.attempts.remove(attempt.id.0);
            if let (Some(link), Some((set, number))) = (attempt.link, write) {
                self.orphaned_attempts.insert(attempt.id, (link, set, number));
                orphaned_attempts = true;
            }
        }
        if let Some((set, number)) = write
            && !orphaned_attempts
        {
            self.receipts.on_finished(set, number);
        }
        host.complete(id, &call.request.command, outcome);
        self.calls.remove(id);
    }

    /// Forgets the unanswered attempts of completed writes that match the predicate.
    pub(super) fn drop_orphaned_attempts(
        &mut self,
        is_finished: impl Fn(AttemptId, LinkId) -> bool,
    ) {
        let mut writes: Vec<(KeySet, RequestNumber)> = Vec::new();
        self.orphaned_attempts.retain(|&attempt, &mut (link, set, number)| {
            let is_gone = is_finished(attempt, link);
            if is_gone {
                writes.push((set, number));
            }
            !is_gone
        });
        for (set, number) in writes {
            if self.orphaned_attempts.values().all(|&(_, _, other)| other != number) {
                self.receipts.on_finished(set, number);
            }
        }
    }
}

fn retry_decision(refusal: &Refusal) -> RetryDecision {
    match refusal {
        Refusal::NotPrimary { .. } => RetryDecision::Redirect,
        Refusal::BaseNeeded { base } => RetryDecision::Rebase(*base),
        Refusal::Busy | Refusal::BelowWriteFloor { .. } | Refusal::Uninitialized => {
            RetryDecision::Backoff
        }
        Refusal::KeyTooLarge { .. }
        | Refusal::ValueTooLarge { .. }
        | Refusal::EmptyKey
        | Refusal::Lost
        | Refusal::UnknownSet
        | Refusal::Damaged { .. }
        | Refusal::Unsupported
        | Refusal::Malformed
        | Refusal::TooManyTtls { .. }
        | Refusal::Full { .. }
        | Refusal::PermissionDenied
        | Refusal::CertificateRevoked
        | Refusal::QuotaExceeded
        | Refusal::PreviousWriteUnreplicated
        | Refusal::TooManySteps { .. }
        | Refusal::FormatNotFinalized
        | Refusal::ReservedKey
        | Refusal::WrongKind { .. }
        | Refusal::TooManyLeases { .. }
        | Refusal::TransactionTooLarge { .. } => RetryDecision::Final,
    }
}

/// Whether the reply to a write has a deduplication record, so that no other attempt can take
/// effect.
fn is_logged(command: &Command, reply: &Reply) -> bool {
    match (command, reply) {
        // Only a failed prepare is not logged (rule 49).
        (Command::Batch(it), Reply::Executed { outcome, .. }) => {
            !(matches!(it.role, BatchRole::Prepare { .. } | BatchRole::Stage { .. })
                && outcome.is_conflict())
        }
        _ => matches!(reply, Reply::Written { .. } | Reply::Executed { .. }),
    }
}

/// Returns the outcome for a reply that is not a refusal. The attempt must already be closed.
fn outcome_of(call: &InFlightCall, attempt: AttemptId, answer: Reply) -> SessionCallOutcome {
    if call.fenced.is_some() {
        return SessionCallOutcome::Done(answer);
    }
    let is_write = call.is_write();
    if let Reply::Forgotten { .. } = answer
        && is_write
    {
        return SessionCallOutcome::Unknown(UnknownOutcomeReason::Forgotten);
    }
    if !call.request.command.accepts(&answer) {
        return if is_write {
            SessionCallOutcome::Unknown(UnknownOutcomeReason::UnexpectedReply)
        } else {
            SessionCallOutcome::NotDone(NotDoneReason::UnexpectedReply)
        };
    }
    if is_write && !is_logged(&call.request.command, &answer) && !call.is_conclusive(attempt) {
        return SessionCallOutcome::Unknown(UnknownOutcomeReason::Earlier(answer));
    }
    SessionCallOutcome::Done(answer)
}
