//! The coordinator's side of two-phase commit: prepare, commit and resolve (rules 36 to 38).

use tandem_protocol::limits::{INTENT_TIMEOUT_MAX, INTENT_TIMEOUT_MIN};
use tandem_protocol::message::{
    Batch, BatchRole, Command, Decision, Outcome, Resolution, ResolveCommand, SetRevision, Step,
    TransactionId, TransactionNonce,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;
use tandem_protocol::types::Revision;

use super::parts::PrepareState;
use super::{
    Coordinator, CoordinatorEffect, CoordinatorPhase, TransactionOutcome, executed, timed_out,
};
use crate::session::{NotDoneReason, SessionCallOutcome, UnknownOutcomeReason};

impl Coordinator {
    pub(super) fn start_two_phase_commit(&mut self, effects: &mut Vec<CoordinatorEffect>) {
        let nonce = TransactionNonce(self.settings.nonce.0 ^ u128::from(self.attempts) << 96);
        let record_set = self.parts[self.record_part()].set;
        self.id = Some(TransactionId { nonce, record_set, start: self.record_revision });
        self.phase = CoordinatorPhase::Preparing;
        self.send_next_round(effects);
        if self.commit_by.is_some() {
            self.probe_record_set(effects);
        }
    }

    /// A commit that is sent to an unavailable key set keeps all intents locked until that key set
    /// returns. So the first round includes a read of the record key set.
    fn probe_record_set(&mut self, effects: &mut Vec<CoordinatorEffect>) {
        let index = self.record_part();
        let key = self.parts[index].batch.keys().next().expect("a part has a key").clone();
        let probe = Batch { conditions: Vec::new(), steps: vec![Step::stat(key)] };
        self.submit(index, probe, BatchRole::Standalone, effects);
    }

    /// A refusal is an answer too: the client may have permission only to write.
    pub(super) fn on_probe_outcome(
        &mut self,
        now: Time,
        outcome: SessionCallOutcome,
        effects: &mut Vec<CoordinatorEffect>,
    ) {
        if let SessionCallOutcome::NotDone(reason @ NotDoneReason::Deadline { .. }) = outcome {
            self.fail(now, reason, effects);
        } else if self.calls_in_flight == 0 {
            self.send_next_round(effects);
        }
    }

    fn record_part(&self) -> usize {
        self.parts.len() - 1
    }

    /// Prepares the next contended participant, or else all the others, or else commits. Each round
    /// starts when the previous one has succeeded.
    fn send_next_round(&mut self, effects: &mut Vec<CoordinatorEffect>) {
        let id = self.id.expect("the attempt uses two-phase commit");
        let participants = &self.parts[..self.record_part()];
        let mut round: Vec<usize> = (0..participants.len())
            .filter(|&index| participants[index].prepare == PrepareState::Unsent)
            .collect();
        if let Some(&contended) = round.iter().find(|&&index| participants[index].is_contended) {
            round = vec![contended];
        }
        let Some(&highest) = round.last() else { return self.send_commit(id, effects) };
        // Waiting only for locks above all of one's own rules out a cycle (rule 37).
        let holds_higher = participants[highest..].iter().any(|it| it.intent().is_some());
        let timeout = INTENT_TIMEOUT_MIN.scaled(1 << (self.attempts - 1).min(8), 1);
        let timeout_ms = timeout.min(INTENT_TIMEOUT_MAX).as_millis() as u32;
        for index in round {
            let may_wait = index == highest && !holds_higher || planted(Mutant::WaitsOutOfOrder);
            self.parts[index].prepare = PrepareState::Sent { may_wait };
            let role = BatchRole::Prepare { id, may_wait, timeout_ms };
            self.submit(index, self.parts[index].batch.clone(), role, effects);
        }
    }

    fn send_commit(&mut self, id: TransactionId, effects: &mut Vec<CoordinatorEffect>) {
        let intents = self
            .parts
            .iter()
            .filter_map(|it| Some(SetRevision { set: it.set, revision: it.intent()? }));
        let role = BatchRole::Commit { id, intents: intents.collect() };
        self.phase = CoordinatorPhase::Committing;
        let index = self.record_part();
        self.submit(index, self.parts[index].batch.clone(), role, effects);
    }

    /// Handles the outcome of a prepare, or of any call of an attempt that has already failed.
    pub(super) fn on_prepare_outcome(
        &mut self,
        now: Time,
        index: usize,
        outcome: SessionCallOutcome,
        effects: &mut Vec<CoordinatorEffect>,
    ) {
        let PrepareState::Sent { may_wait } = self.parts[index].prepare else { return };
        self.parts[index].prepare = PrepareState::Ended;
        if matches!(outcome, SessionCallOutcome::Unknown(_)) {
            self.resolve(now, index, Decision::Abort, effects);
        }
        // No commit was sent, so the transaction has no effect whatever became of the prepare.
        let reply = match outcome {
            SessionCallOutcome::Done(reply)
            | SessionCallOutcome::Unknown(UnknownOutcomeReason::Earlier(reply)) => {
                executed(reply).ok_or(NotDoneReason::UnexpectedReply)
            }
            SessionCallOutcome::Unknown(UnknownOutcomeReason::Forgotten) => {
                return self.retry(now, true, effects);
            }
            SessionCallOutcome::Unknown(reason) => Err(as_not_done(reason)),
            SessionCallOutcome::NotDone(reason) => Err(reason),
        };
        let (part, is_active) = (&mut self.parts[index], self.phase == CoordinatorPhase::Preparing);
        match reply {
            Ok((Outcome::Results(results), position))
                if results.len() == part.batch.steps.len() =>
            {
                (part.results, part.prepare) =
                    (results, PrepareState::Prepared(position.revision()));
                if !is_active {
                    self.abort_intents(now, effects);
                } else if self.calls_in_flight == 0 {
                    self.send_next_round(effects);
                }
            }
            Ok((Outcome::LockConflict, _)) => {
                part.is_contended = true;
                // A prepare that may wait has a conflict only if there are too many intents.
                self.retry(now, may_wait, effects);
            }
            _ if self.phase == CoordinatorPhase::Complete => {}
            Ok((Outcome::ConditionFailed { index: condition }, _)) => {
                self.fail_condition(now, index, condition, effects);
            }
            Ok(_) => self.fail(now, NotDoneReason::UnexpectedReply, effects),
            Err(reason) => self.fail(now, reason, effects),
        }
    }

    /// Handles the outcome of the commit, or of a transaction's only batch.
    pub(super) fn on_commit_outcome(
        &mut self,
        now: Time,
        outcome: SessionCallOutcome,
        effects: &mut Vec<CoordinatorEffect>,
    ) {
        let reply = match outcome {
            SessionCallOutcome::Done(reply) => executed(reply),
            SessionCallOutcome::NotDone(reason) => return self.fail(now, reason, effects),
            SessionCallOutcome::Unknown(reason) => return self.on_unknown(now, reason, effects),
        };
        let index = self.record_part();
        match reply {
            Some((Outcome::Results(results), position))
                if results.len() == self.parts[index].batch.steps.len() =>
            {
                self.parts[index].results = results;
                let record = position.revision();
                self.resolve_intents(now, |intent| Decision::Commit { record, intent }, effects);
                self.commit(Some(position), effects);
            }
            Some((Outcome::Script { result, .. }, _)) if self.script.is_some() => {
                self.complete(TransactionOutcome::Script(result), effects);
            }
            Some((Outcome::ConditionFailed { index: condition }, _)) => {
                self.fail_condition(now, index, condition, effects);
            }
            Some((Outcome::Aborted, position)) => {
                self.record_revision = position.revision();
                if let Some(id) = self.id.filter(|_| planted(Mutant::StartPositionAdvanced)) {
                    return self
                        .send_commit(TransactionId { start: self.record_revision, ..id }, effects);
                }
                self.retry(now, self.attempts > 1, effects);
            }
            Some(_) | None => self.on_unknown(now, UnknownOutcomeReason::UnexpectedReply, effects),
        }
    }

    /// The commit may have succeeded, so the intents are left to recovery.
    fn on_unknown(
        &mut self,
        now: Time,
        reason: UnknownOutcomeReason,
        effects: &mut Vec<CoordinatorEffect>,
    ) {
        if self.is_read_only {
            // Its intents change nothing, so both decisions have the same effect.
            return match reason {
                UnknownOutcomeReason::Forgotten => self.retry(now, true, effects),
                reason => self.fail(now, as_not_done(reason), effects),
            };
        }
        if planted(Mutant::AbortOnUnknown) {
            self.abort_intents(now, effects);
        }
        self.complete(TransactionOutcome::Unknown(reason), effects);
    }

    /// Aborts the attempt, and schedules another one unless the transaction has ended.
    fn retry(&mut self, now: Time, backs_off: bool, effects: &mut Vec<CoordinatorEffect>) {
        self.abort_intents(now, effects);
        if self.phase != CoordinatorPhase::Complete {
            self.phase = CoordinatorPhase::Aborting { backs_off };
        }
    }

    pub(super) fn abort_intents(&mut self, now: Time, effects: &mut Vec<CoordinatorEffect>) {
        self.resolve_intents(now, |_| Decision::Abort, effects);
    }

    /// Resolves all known intents. `decide` gets the revision of an intent.
    fn resolve_intents(
        &mut self,
        now: Time,
        decide: impl Fn(Revision) -> Decision,
        effects: &mut Vec<CoordinatorEffect>,
    ) {
        for index in 0..self.parts.len() {
            if let Some(intent) = self.parts[index].intent() {
                self.parts[index].prepare = PrepareState::Ended;
                self.resolve(now, index, decide(intent), effects);
            }
        }
    }

    fn resolve(
        &self,
        now: Time,
        index: usize,
        decision: Decision,
        effects: &mut Vec<CoordinatorEffect>,
    ) {
        let TransactionId { nonce, .. } = self.id.expect("only two-phase commit has intents");
        let (set, resolutions) = (self.parts[index].set, vec![Resolution { nonce, decision }]);
        let command = Command::Resolve(Box::new(ResolveCommand { set, resolutions }));
        effects.push(CoordinatorEffect::Resolve { command, deadline: now + INTENT_TIMEOUT_MAX });
    }
}

/// Converts the unknown outcome of a call that cannot have given the transaction any effect.
#[must_use]
pub fn as_not_done(reason: UnknownOutcomeReason) -> NotDoneReason {
    match reason {
        UnknownOutcomeReason::Deadline { waiting } => timed_out(waiting),
        UnknownOutcomeReason::Refused(refusal) => NotDoneReason::Refused(refusal),
        UnknownOutcomeReason::Forgotten
        | UnknownOutcomeReason::Earlier(_)
        | UnknownOutcomeReason::UnexpectedReply => NotDoneReason::UnexpectedReply,
    }
}
