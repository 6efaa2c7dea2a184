//! The batches of a large transaction, whose changes are logged in several entries (rule 61).

use tandem_protocol::collections::WorkSlice;
use tandem_protocol::limits::INTENT_TIMEOUT_MAX;
use tandem_protocol::message::{BatchCommand, Outcome, Refusal, TransactionId};
use tandem_protocol::row::RowChange;
use tandem_protocol::system::{Intent, ResidentRow};

use super::{Evaluator, Mutation, NoLogEntryReason, UnchangedOutcome};
use crate::replica::primary::space::check_intent_space;
use crate::replica::primary::task::{BatchProgress, TaskRows};

impl Evaluator<'_> {
    /// Runs the steps, and returns the next part. Only the entry of the last part has an outcome. A
    /// failure needs no entry, because the coordinator then aborts.
    pub(super) fn stage(
        &self,
        command: &BatchCommand,
        id: TransactionId,
        rows: &mut TaskRows,
        progress: &mut BatchProgress,
        slice: &mut WorkSlice,
    ) -> Result<Mutation, NoLogEntryReason> {
        let staged = progress.staged.as_ref().expect("an admitted `Stage` has an upload");
        if !self.tables.transactions.may_stage(id.nonce, staged.next_part) {
            return Err(UnchangedOutcome::Executed(Outcome::Aborted).into());
        }
        let mut changes = Vec::new();
        if !staged.is_evaluated {
            let outcome = self.outcome(command, rows, progress, slice)?;
            if outcome.is_conflict() {
                return Err(UnchangedOutcome::Executed(outcome).into());
            }
            changes = self.note_attached_sets(&command.batch);
            changes.extend(self.note_first_page(rows));
        }
        let staged = progress.staged.as_mut().expect("it was checked above");
        if !std::mem::replace(&mut staged.is_evaluated, true) {
            staged.measure(&command.batch, rows);
        }
        let unlogged_bytes = staged.unlogged_bytes;
        let may_use_reserve = !staged.adds_data || command.batch.is_draining();
        let timeout_ms = INTENT_TIMEOUT_MAX.as_millis() as u32;
        let mut part = Intent { id, timeout_ms, shared: Vec::new(), rows: Vec::new() };
        staged.fill(&mut part, rows, self.ctx);
        changes.push(ResidentRow::IntentPart(part, staged.next_part).put());
        let bytes = changes.iter().map(RowChange::bytes).sum();
        if let Err(refusal) = self.check_staged_bytes(bytes) {
            // As in `TransactionTable::on_upload`.
            return Err(match self.tables.transactions.fits_alone(self.ctx, id.nonce, bytes) {
                true => UnchangedOutcome::Executed(Outcome::Aborted).into(),
                false => refusal.into(),
            });
        }
        // Other transactions may have claimed the space since the previous part (rule 79).
        if let Some(unlogged_bytes) = unlogged_bytes {
            check_intent_space(self.ctx, self.followers, unlogged_bytes.max(bytes), |free| {
                if may_use_reserve { free.with_reserve } else { free.for_writes }
            })?;
        }
        staged.next_part += 1;
        let outcome = Outcome::Staged { parts: staged.next_part };
        Ok(Mutation::of_rows(changes, (!staged.has_more_parts()).then_some(outcome)))
    }

    /// Checks that the worker's large transactions may take `bytes` more memory.
    pub(super) fn check_staged_bytes(&self, bytes: usize) -> Result<(), Refusal> {
        let bytes_max = self.ctx.limits.large_transactions_bytes_max;
        let fits = self.ctx.memory.large_transactions + bytes <= bytes_max as usize;
        if fits { Ok(()) } else { Err(Refusal::TransactionTooLarge { bytes_max }) }
    }
}
