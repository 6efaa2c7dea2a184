//! Checks atomicity, strict serializability, and that decisions are final.
//!
//! The oracle runs all writes on a single copy of the data, each at the instant at which its entry
//! commits: the record, for a transaction. That instant is between the request and the reply, so
//! the history is strictly serializable if every result matches that copy. The result of a read
//! must match the copy at one instant between its request and its reply.
//!
//! If a key set loses a committed change, its attempt is **damaged** (rule 42): it may be partially
//! applied, and the values of the keys that it writes are no longer checked. All other attempts and
//! keys keep every guarantee. Even a damaged attempt is never applied unless it has committed, and
//! a key set applies both parts of its intent or neither (rule 61).

use std::rc::Rc;

use super::coordinator::Attempt;
use super::keys::{Keys, SetId, Values};
use super::log::{EntryKind, Evaluated, ModelEntry};
use super::primary::ModelPrimary;
use super::reader::ReadResult;
use super::spec::{ATTEMPTS_MAX, AttemptId, ReadKind, TransactionSpec};
use crate::search::{Checked, ModelViolation};

/// What has really happened to an attempt.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
struct Fate {
    is_committed: bool,
    is_damaged: bool,
    /// The keys of the key sets that have lost the outcome of its batch.
    lost_outcomes: Keys,
}

#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct TransactionOracle {
    values: Values,
    /// The keys that a damaged attempt writes.
    unchecked: Keys,
    fates: [Fate; ATTEMPTS_MAX],
}

fn broken(property: &'static str, message: String) -> Checked {
    Err(ModelViolation { property, message })
}

/// Checks the entry that has just committed against the parts before it.
fn check_parts(primary: &ModelPrimary, ModelEntry { attempt, kind }: ModelEntry) -> Checked {
    let before = primary.log.rows_at(primary.log.commit_point().op - 1);
    let is_torn = match kind {
        EntryKind::ApplyIntent { .. } => !before.has_last_part(attempt),
        EntryKind::DiscardIntent => !before.has_first_part(attempt),
        _ => false,
    };
    if is_torn {
        return broken(
            "atomicity",
            format!("{:?} applies only one part of {attempt}", primary.set),
        );
    }
    Ok(())
}

impl TransactionOracle {
    #[must_use]
    pub fn values(&self) -> Values {
        self.values
    }

    #[must_use]
    pub fn is_damaged(&self, attempt: AttemptId) -> bool {
        self.fates[attempt.index()].is_damaged
    }

    #[must_use]
    pub fn has_lost_outcome(&self, attempt: AttemptId, set: SetId) -> bool {
        self.fates[attempt.index()].lost_outcomes.overlaps(set.keys())
    }

    /// Notes that a committed entry was lost.
    pub fn on_loss(&mut self, spec: &TransactionSpec, set: SetId, entry: ModelEntry) {
        use EntryKind::{ApplyIntent, FirstPart, Intent, Record, Write};
        let fate = &mut self.fates[entry.attempt.index()];
        if entry.kind.is_outcome() {
            fate.lost_outcomes = fate.lost_outcomes.union(set.keys());
        }
        if matches!(
            entry.kind,
            Write(_) | FirstPart(_) | Intent(_) | Record { .. } | ApplyIntent { .. }
        ) {
            fate.is_damaged = true;
            self.unchecked = self.unchecked.union(spec.program(entry.attempt).writes);
        }
    }

    /// Checks an entry that has just committed.
    pub fn on_commit(
        &mut self,
        spec: &TransactionSpec,
        primaries: &[Rc<ModelPrimary>],
        set: SetId,
        entry: ModelEntry,
    ) -> Checked {
        let (attempt, program) = (entry.attempt, spec.program(entry.attempt));
        let Fate { is_committed, is_damaged, .. } = self.fates[attempt.index()];
        if program.has_parts_in(set) {
            check_parts(&primaries[set.index()], entry)?;
        }
        match entry.kind {
            EntryKind::Write(batch) | EntryKind::Record { batch, .. } => {
                self.check_results(attempt, batch)?;
                for set in program.participant_keys().sets().filter(|_| !is_damaged) {
                    let intent = primaries[set.index()].log.newest().intent(attempt);
                    let is_whole = |it: &Evaluated| it.locks.keys() == program.keys().within(set);
                    let Some(intent) = intent.filter(is_whole) else {
                        let message = format!("{attempt} commits, but {set:?} has no intent");
                        return broken("atomicity", message);
                    };
                    self.check_results(attempt, intent)?;
                }
                self.values.write(program.writes, attempt);
                self.fates[attempt.index()].is_committed = true;
                Ok(())
            }
            EntryKind::ConditionFailed => {
                let requires = program.requires.within(set);
                if self.values.all_exist(requires) && !requires.overlaps(self.unchecked) {
                    let message =
                        format!("the condition of {attempt} fails, but {requires} exists");
                    return broken("serializability", message);
                }
                Ok(())
            }
            EntryKind::ApplyIntent { .. } if !is_committed => {
                broken("atomicity", format!("{set:?} applies {attempt}, which has not committed"))
            }
            EntryKind::DiscardIntent if is_committed && !is_damaged => {
                broken("atomicity", format!("{set:?} discards {attempt}, which has committed"))
            }
            EntryKind::Intent(_)
            | EntryKind::FirstPart(_)
            | EntryKind::CommitRejected
            | EntryKind::ApplyIntent { .. }
            | EntryKind::DiscardIntent
            | EntryKind::RaiseWatermark(_)
            | EntryKind::DeleteRecord { .. } => Ok(()),
        }
    }

    fn check_results(&self, attempt: AttemptId, batch: Evaluated) -> Checked {
        let keys = batch.locks.keys().without(self.unchecked);
        if batch.results.only(keys) == self.values.only(keys) {
            return Ok(());
        }
        let (read, current) = (batch.results.describe(keys), self.values.describe(keys));
        broken("serializability", format!("{attempt} has read {read}, but commits after {current}"))
    }

    /// Checks that no decision in flight is false (rules 38 and 39). A committed transaction may
    /// read as aborted once all its intents are resolved, because its record may be deleted then.
    pub fn check_decisions(
        &self,
        spec: &TransactionSpec,
        attempts: &[Attempt],
        primaries: &[Rc<ModelPrimary>],
    ) -> Checked {
        for attempt in spec.attempts() {
            let (sent, fate) = (&attempts[attempt.index()], self.fates[attempt.index()]);
            let program = spec.program(attempt);
            if sent.abort_sent && fate.is_committed && !fate.is_damaged {
                let has_intent =
                    |set: &SetId| primaries[set.index()].log.committed().intent(attempt).is_some();
                if let Some(set) = program.participant_keys().sets().find(has_intent) {
                    let message = format!(
                        "{attempt} has committed, but {set:?} has its intent and is told to abort"
                    );
                    return broken("final-decisions", message);
                }
            }
            let has_record =
                || primaries[program.record_set().index()].log.newest().has_record(attempt);
            if sent.commit_sent.is_some() && !fate.is_committed && !has_record() {
                let message = format!("{attempt} was reported as committed, but has no record");
                return broken("final-decisions", message);
            }
        }
        Ok(())
    }

    /// Checks the reply to every `get` that a primary would answer immediately.
    pub fn check_gets(&self, spec: &TransactionSpec, primaries: &[Rc<ModelPrimary>]) -> Checked {
        for primary in primaries {
            for key in primary.set.keys().without(self.unchecked).each() {
                if let Some(values) = primary.get(spec, key) {
                    self.check_values("a get", key, values, &[self.values])?;
                }
            }
        }
        Ok(())
    }

    /// Checks the result of the reader. A scan may read each key at a different instant.
    pub fn check_read(&self, spec: &TransactionSpec, result: &ReadResult) -> Checked {
        let check = |keys| self.check_values("the read", keys, result.values, &result.instants);
        let keys = spec.read.without(self.unchecked);
        if spec.read_kind == ReadKind::Scan { keys.each().try_for_each(check) } else { check(keys) }
    }

    fn check_values(&self, read: &str, keys: Keys, values: Values, instants: &[Values]) -> Checked {
        if instants.iter().any(|it| it.only(keys) == values.only(keys)) {
            return Ok(());
        }
        let correct: Vec<_> =
            instants.iter().map(|it| format!("({})", it.describe(keys))).collect();
        let (values, correct) = (values.describe(keys), correct.join(" or "));
        broken("serializability", format!("{read} returns ({values}) instead of {correct}"))
    }
}
