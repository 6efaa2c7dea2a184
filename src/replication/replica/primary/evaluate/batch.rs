//! Batches (rule 48), and their three roles: standalone, prepare (rule 36) and commit (rule 38).

use std::collections::BTreeMap;

use tandem_protocol::limits::{INTENT_TIMEOUT_MAX, INTENT_TIMEOUT_MIN};
use tandem_protocol::message::{
    Batch, BatchCommand, BatchRole, KeyMetadata, Outcome, Refusal, Requirement, SetRevision, Step,
    StepAction, StepResult, TransactionId,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::{Expiration, RowChange};
use tandem_protocol::system::{Intent, LeaseRecord, ResidentRow};
use tandem_protocol::types::Written;

use super::{Evaluator, Mutation, NoLogEntryReason, UnchangedOutcome};
use crate::replica::primary::task::{KeyState, TaskRow, TaskRows};

/// The steps of a batch may grow values by this many times its size limit in total. Steps that
/// alternately delete and pad a value would otherwise block the worker.
const GROWTH_FACTOR_MAX: usize = 4;

impl Evaluator<'_> {
    pub(super) fn batch(
        &self,
        command: &BatchCommand,
        rows: &mut TaskRows,
    ) -> Result<Mutation, NoLogEntryReason> {
        let BatchCommand { batch, role } = command;
        match role {
            BatchRole::Standalone if batch.is_read_only() => {
                Err(UnchangedOutcome::Executed(self.read(batch, rows)?).into())
            }
            BatchRole::Standalone => {
                let (changes, outcome) = self.execute(batch, rows)?;
                if changes.is_empty() && planted(Mutant::EmptyRetryUnlogged) {
                    return Err(UnchangedOutcome::Executed(outcome).into());
                }
                Ok(Mutation::of_rows(changes, Some(outcome)))
            }
            &BatchRole::Prepare { id, timeout_ms, .. } => self.prepare(batch, id, timeout_ms, rows),
            BatchRole::Commit { id, intents } => self.commit(batch, *id, intents, rows),
        }
    }

    /// Runs as many steps of a read-only batch as fit in one reply.
    fn read(&self, batch: &Batch, rows: &mut TaskRows) -> Result<Outcome, Refusal> {
        if let Some(index) = self.failed_condition(batch, rows) {
            return Ok(Outcome::ConditionFailed { index });
        }
        let (mut results, mut bytes) = (Vec::with_capacity(batch.steps.len()), 0);
        for step in &batch.steps {
            let result = self.step(step, rows.get(&step.key))?;
            bytes += result.bytes();
            if bytes > self.ctx.policy.sizes.batch_bytes_max() as usize && !results.is_empty() {
                break;
            }
            results.push(result);
        }
        Ok(Outcome::Results(results))
    }

    /// Runs a batch, and returns its changes, including those of lease records.
    fn execute(
        &self,
        batch: &Batch,
        rows: &mut TaskRows,
    ) -> Result<(Vec<RowChange>, Outcome), Refusal> {
        if let Some(index) = self.failed_condition(batch, rows) {
            return Ok((Vec::new(), Outcome::ConditionFailed { index }));
        }
        let outcome = Outcome::Results(self.run_steps(batch, rows)?);
        let mut changes = rows.changes();
        changes.extend(self.note_attached_sets(batch));
        self.check_size(&changes, outcome.bytes())?;
        Ok((changes, outcome))
    }

    fn prepare(
        &self,
        batch: &Batch,
        id: TransactionId,
        timeout_ms: u32,
        rows: &mut TaskRows,
    ) -> Result<Mutation, NoLogEntryReason> {
        if !self.transactions.can_add_intent(id.nonce, self.ctx.limits) {
            return Err(UnchangedOutcome::Executed(Outcome::LockConflict).into());
        }
        // A failure needs no entry: if a delayed attempt creates the intent, recovery aborts it.
        if let Some(index) = self.failed_condition(batch, rows) {
            return Err(UnchangedOutcome::Executed(Outcome::ConditionFailed { index }).into());
        }
        let outcome = Outcome::Results(self.run_steps(batch, rows)?);
        let unchanged = rows.as_slice().iter().filter(|row| !row.is_changed());
        let (timeout_min, timeout_max) =
            (INTENT_TIMEOUT_MIN.as_millis(), INTENT_TIMEOUT_MAX.as_millis());
        let intent = Intent {
            id,
            timeout_ms: timeout_ms.clamp(timeout_min as u32, timeout_max as u32),
            shared: unchanged.map(|row| row.key.clone()).collect(),
            rows: rows.changes(),
        };
        // Renewals ignore shared locks, so a lease's record must not wait in the intent. Listing a
        // key set too many is harmless.
        let mut changes = self.note_attached_sets(batch);
        let shared_bytes: usize = intent.shared.iter().map(|key| key.len() + 4).sum();
        let other_bytes = shared_bytes + changes.iter().map(RowChange::bytes).sum::<usize>();
        self.check_size(&intent.rows, other_bytes + outcome.bytes())?;
        changes.push(ResidentRow::Intent(intent).put());
        Ok(Mutation::of_rows(changes, Some(outcome)))
    }

    /// Every outcome is logged, so that a delayed attempt cannot have another one.
    fn commit(
        &self,
        batch: &Batch,
        id: TransactionId,
        intents: &[SetRevision],
        rows: &mut TaskRows,
    ) -> Result<Mutation, NoLogEntryReason> {
        if self.transactions.record(id.nonce).is_some() {
            return Err(Refusal::Malformed.into());
        }
        let (mut changes, outcome) =
            if self.transactions.may_commit(id.start, self.state.loss_epoch()) {
                self.execute(batch, rows)?
            } else {
                (Vec::new(), Outcome::Aborted)
            };
        if !outcome.is_conflict() {
            changes.push(ResidentRow::Record { nonce: id.nonce, intents: intents.to_vec() }.put());
            changes.push(ResidentRow::Dependencies(intents.to_vec()).put());
        } else if planted(Mutant::FailureUnlogged) {
            return Err(UnchangedOutcome::Executed(outcome).into());
        }
        Ok(Mutation::of_rows(changes, Some(outcome)))
    }

    /// The index of the first condition that does not hold.
    fn failed_condition(&self, batch: &Batch, rows: &mut TaskRows) -> Option<u32> {
        let index = batch.conditions.iter().position(|condition| {
            let row = rows.get(&condition.key);
            match condition.requires {
                Requirement::Key(ref only) => !self.holds(only, row),
                Requirement::Uncontended(ref only) => {
                    self.turns.contains_key(&condition.key) || !self.holds(only, row)
                }
                Requirement::Lease { nonce, .. } => !self.is_held(nonce, row),
            }
        })?;
        Some(index as u32)
    }

    fn run_steps(&self, batch: &Batch, rows: &mut TaskRows) -> Result<Vec<StepResult>, Refusal> {
        let bytes_max = self.ctx.policy.sizes.batch_bytes_max();
        let (mut results, mut bytes) = (Vec::with_capacity(batch.steps.len()), 0);
        for step in &batch.steps {
            let row = rows.get(&step.key);
            let old_length = row.length().unwrap_or(0);
            let result = self.step(step, row)?;
            bytes += result.bytes() + row.length().unwrap_or(0).saturating_sub(old_length);
            if bytes > GROWTH_FACTOR_MAX * bytes_max as usize {
                return Err(Refusal::TransactionTooLarge { bytes_max });
            }
            results.push(result);
        }
        Ok(results)
    }

    fn step(&self, step: &Step, row: &mut TaskRow) -> Result<StepResult, Refusal> {
        Ok(match (&step.action, &row.state) {
            (StepAction::Get | StepAction::Stat, None) => StepResult::Absent,
            (StepAction::Get, Some(it)) => StepResult::Found(it.value.clone(), self.metadata(it)),
            (StepAction::Stat, Some(it)) => StepResult::Stat(self.metadata(it)),
            (StepAction::Update { update, operand }, _) => self.update(row, update, operand)?,
            (StepAction::PutWithLease { value, lease }, _) => {
                self.check_space(row.length(), Some(value.len()))?;
                row.put(value.clone(), Expiration::WithLease(*lease));
                StepResult::Written(Written::Stored)
            }
        })
    }

    fn metadata(&self, state: &KeyState) -> KeyMetadata {
        KeyMetadata {
            revision: state.revision,
            length: state.length as u32,
            ttl_ms: self.leases.remaining_ttl_ms(state.expiration, self.ctx.ttl_time()),
            lease: state.expiration.lease(),
        }
    }

    /// Adds the key sets to which the batch's transaction attaches keys to their leases' records.
    fn note_attached_sets(&self, batch: &Batch) -> Vec<RowChange> {
        let mut changed = BTreeMap::<u64, LeaseRecord>::new();
        for condition in &batch.conditions {
            let Requirement::Lease { nonce, attaches } = condition.requires else { continue };
            let Some(record) = changed.get(&nonce).or(self.leases.get(nonce)) else { continue };
            if let Err(index) = record.sets.binary_search(&attaches) {
                let mut record = record.clone();
                record.sets.insert(index, attaches);
                changed.insert(nonce, record);
            }
        }
        changed
            .into_iter()
            .map(|(nonce, record)| ResidentRow::Lease { nonce, record }.put())
            .collect()
    }

    /// Checks that `changes` and `other_bytes` fit in one entry.
    pub(super) fn check_size(
        &self,
        changes: &[RowChange],
        other_bytes: usize,
    ) -> Result<(), Refusal> {
        let bytes_max = self.ctx.policy.sizes.batch_bytes_max();
        let bytes = other_bytes + changes.iter().map(RowChange::bytes).sum::<usize>();
        if bytes > bytes_max as usize {
            Err(Refusal::TransactionTooLarge { bytes_max })
        } else {
            Ok(())
        }
    }
}
