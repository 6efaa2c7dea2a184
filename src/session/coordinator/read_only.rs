//! Read-only transactions: read all key sets, then validate that no key has changed (rule 41).

use tandem_protocol::message::{
    BATCH_STEPS_MAX, Batch, BatchRole, Condition, Only, Outcome, Refusal, Requirement, StepAction,
    StepResult,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;
use tandem_protocol::types::Revision;

use super::parts::TransactionPart;
use super::{Coordinator, CoordinatorEffect, CoordinatorPhase, executed};
use crate::session::{NotDoneReason, SessionCallOutcome};

/// After this many failed validations, the transaction takes shared locks.
const OPTIMISTIC_ATTEMPTS_MAX: u32 = 2;

impl Coordinator {
    /// Whether the next attempt reads without locks. An intent's results must fit in one reply, so
    /// a read that was split never takes locks.
    pub(super) fn reads_optimistically(&self) -> bool {
        let may_lock = !self.parts.iter().any(|part| part.is_split);
        let needs_locks = !self.parts.iter().all(TransactionPart::can_validate)
            || may_lock && self.attempts >= OPTIMISTIC_ATTEMPTS_MAX;
        self.is_read_only && (self.parts.len() == 1 || !needs_locks)
    }

    pub(super) fn start_reads(&mut self, effects: &mut Vec<CoordinatorEffect>) {
        self.phase = CoordinatorPhase::Reading;
        for part in 0..self.parts.len() {
            self.submit(part, self.parts[part].batch.clone(), BatchRole::Standalone, effects);
        }
    }

    pub(super) fn on_read_outcome(
        &mut self,
        now: Time,
        part: usize,
        outcome: SessionCallOutcome,
        effects: &mut Vec<CoordinatorEffect>,
    ) {
        let reply = match outcome {
            SessionCallOutcome::Done(reply) => executed(reply),
            SessionCallOutcome::NotDone(reason) => return self.fail(now, reason, effects),
            SessionCallOutcome::Unknown(_) => None,
        };
        let is_validating = self.phase == CoordinatorPhase::Validating;
        match reply {
            Some((Outcome::Results(_), _)) if is_validating => {
                if self.calls_in_flight == 0 {
                    self.commit(None, effects);
                }
            }
            Some((Outcome::ConditionFailed { .. }, _)) if is_validating => {
                let backs_off = self.attempts > OPTIMISTIC_ATTEMPTS_MAX;
                self.phase = CoordinatorPhase::Aborting { backs_off };
            }
            Some((Outcome::Results(results), position)) => {
                if part + 1 == self.parts.len() {
                    self.record_revision = position.revision();
                }
                let bytes_max = self.settings.sizes.batch_bytes_max();
                match self.parts[part].add_results(results, position.revision(), bytes_max) {
                    Ok(()) if let Some(refusal) = self.excess_of_reads(part) => {
                        self.fail(now, NotDoneReason::Refused(refusal), effects);
                    }
                    Ok(()) => self.continue_reads(part, effects),
                    Err(reason) => self.fail(now, reason, effects),
                }
            }
            Some((Outcome::ConditionFailed { index }, _)) => {
                self.fail_condition(now, part, index, effects);
            }
            Some(_) | None => self.fail(now, NotDoneReason::UnexpectedReply, effects),
        }
    }

    /// The refusal of a read that would continue although its values already exceed the limit.
    fn excess_of_reads(&self, part: usize) -> Option<Refusal> {
        let continues = !self.parts[part].has_all_results() || self.calls_in_flight > 0;
        let bytes_max = self.read_bytes_max.filter(|_| continues)?;
        let results = self.parts.iter().flat_map(|part| &part.results);
        let length = |it: &StepResult| match it {
            StepResult::Found(value, _) => value.len(),
            StepResult::Collection(reply, _) => reply.bytes(),
            _ => 0,
        };
        (results.map(length).sum::<usize>() > bytes_max).then(|| Refusal::TransactionTooLarge {
            bytes_max: u32::try_from(bytes_max).unwrap_or(u32::MAX),
        })
    }

    /// Reads the rest of a part, or starts the validation once all parts are read.
    fn continue_reads(&mut self, index: usize, effects: &mut Vec<CoordinatorEffect>) {
        let part = &self.parts[index];
        if !part.has_all_results() {
            let steps = part.batch.steps[part.results.len()..].to_vec();
            let rest = Batch { conditions: Vec::new(), steps };
            return self.submit(index, rest, BatchRole::Standalone, effects);
        }
        if self.calls_in_flight > 0 {
            return;
        }
        let is_one_batch = self.parts.len() == 1 && !part.is_split;
        let are_old = match planted(Mutant::NewerKeyNotValidated) {
            true => self.parts.iter().any(TransactionPart::was_current_at_start),
            false => self.parts.iter().all(TransactionPart::was_current_at_start),
        };
        if is_one_batch
            || are_old
            || self.parts.iter().all(TransactionPart::is_validation)
            || planted(Mutant::ValidationSkipped)
        {
            return self.commit(None, effects);
        }
        self.phase = CoordinatorPhase::Validating;
        for part in 0..self.parts.len() {
            let conditions = std::mem::take(&mut self.parts[part].validation);
            let validation = Batch { conditions, steps: Vec::new() };
            self.submit(part, validation, BatchRole::Standalone, effects);
        }
    }
}

impl TransactionPart {
    /// Whether a change of any key is detectable. A value can change and change back.
    fn can_validate(&self) -> bool {
        let Batch { conditions, steps } = &self.batch;
        let is_stable = |it: &Condition| {
            use Only::{Absent, AbsentSince, Revision};
            matches!(
                it.requires,
                Requirement::Key(Revision(_) | AbsentSince(_) | Absent) | Requirement::Reserved(..)
            )
        };
        conditions.len() + steps.len() <= BATCH_STEPS_MAX
            && conditions.iter().all(is_stable)
            && steps.iter().all(|it| {
                matches!(
                    it.action,
                    StepAction::Get
                        | StepAction::Stat
                        | StepAction::Fetch
                        | StepAction::Collection(_)
                )
            })
    }

    /// Whether the batch only validates reads that the application made before the transaction.
    fn is_validation(&self) -> bool {
        let is_absent = |it: &Condition| it.requires == Requirement::Key(Only::Absent);
        self.batch.steps.is_empty() && !self.batch.conditions.iter().any(is_absent)
    }

    /// Whether everything that was read was already current when the transaction began.
    fn was_current_at_start(&self) -> bool {
        let Some(base) = self.base else { return false };
        self.validation.iter().all(|condition| {
            matches!(condition.requires,
                Requirement::Key(Only::Revision(since) | Only::AbsentSince(since)) if since <= base)
        })
    }

    /// Records the next results, which were read at `read_at`.
    fn add_results(
        &mut self,
        results: Vec<StepResult>,
        read_at: Revision,
        bytes_max: u32,
    ) -> Result<(), NotDoneReason> {
        let steps = &self.batch.steps[self.results.len()..];
        if results.len() > steps.len() || results.is_empty() && !steps.is_empty() {
            return Err(NotDoneReason::UnexpectedReply);
        }
        // A loss may have brought an older value back.
        self.base = self.base.filter(|base| base.loss_epoch == read_at.loss_epoch);
        self.is_split |= results.len() < steps.len();
        if self.is_split && !self.can_validate() {
            return Err(NotDoneReason::Refused(Refusal::TransactionTooLarge { bytes_max }));
        }
        if self.results.is_empty() {
            self.validation.extend(self.batch.conditions.iter().map(|it| match it.requires {
                Requirement::Key(Only::Absent) => {
                    Condition::new(it.key.clone(), Only::AbsentSince(read_at))
                }
                Requirement::Key(_)
                | Requirement::Lease { .. }
                | Requirement::Uncontended(_)
                | Requirement::Draining
                | Requirement::Reserved(..) => it.clone(),
            }));
        }
        self.validation.extend(steps.iter().zip(&results).map(|(step, result)| {
            let revision = match result {
                StepResult::Found(_, metadata) | StepResult::Stat(metadata) => metadata.revision,
                StepResult::WrongKind(metadata) => metadata.revision,
                StepResult::Collection(_, revision) => *revision,
                _ => None,
            };
            let unchanged = revision.map_or(Only::AbsentSince(read_at), Only::Revision);
            Condition::new(step.key.clone(), unchanged)
        }));
        self.results.extend(results);
        Ok(())
    }
}
