//! The writes that are no batch: those of one key (rule 21), and transactions (rule 22).
//!
//! Each is evaluated as updates, and keeps its own reply and its compact log entry.

use tandem_protocol::message::{
    Action, Command, KeyUpdate, Only, Refusal, StepResult, Update, canonical_integer,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::RowChange;
use tandem_protocol::types::{EntryChange, Key, Record, TransactionChange, Value, Written};

use super::working_row::WorkingRow;
use super::{Evaluator, Mutation, NoLogEntryReason, UnchangedOutcome};
use crate::replica::primary::task::{TaskRow, TaskRows};

impl Evaluator<'_> {
    pub(super) fn single_key(
        &self,
        command: &Command,
        rows: &mut TaskRows,
    ) -> Result<Mutation, NoLogEntryReason> {
        let mut key = self.working(rows.at(0));
        let written = match *command {
            Command::Update(ref it) => self.update(&mut key, &it.update, &it.operand)?,
            Command::Incr { by, .. } => {
                canonicalize_counter(key.row);
                // A counter keeps its TTL, and is incremented even while no TTL can be set.
                key.checks_ttl = false;
                let update = Update { only: Only::Always, action: Action::Increment(by) };
                self.update(&mut key, &update, &Value::new())?
            }
            Command::Delete { .. } if key.row.state.is_none() => {
                return Err(UnchangedOutcome::Absent.into());
            }
            _ => {
                let update = command.put_or_delete().expect("the command is a write of one key");
                match command.value() {
                    Some(value) => self.update(&mut key, &update, value)?,
                    None => {
                        self.update(&mut key, &update, &Value::new())?.map(|_| Written::Deleted)
                    }
                }
            }
        };
        let written = written.ok_or(UnchangedOutcome::NothingToWrite)?;
        Ok(self.single_key_mutation(rows, written))
    }

    /// The entry for a change of one key. It has a compact form where that suffices.
    pub(super) fn single_key_mutation(&self, rows: &TaskRows, written: Written) -> Mutation {
        let row = &rows.as_slice()[0];
        if row.needs_rows_entry() {
            return Mutation { written, ..Mutation::of_rows(rows.changes(), None) };
        }
        let RowChange { key, value, .. } = row.change();
        let change = value.map_or(EntryChange::Delete, EntryChange::Put);
        Mutation { key, change, written }
    }

    /// Applies an update whose failure is that of its request. Returns `None` if nothing changes.
    fn update(
        &self,
        key: &mut WorkingRow<'_>,
        update: &Update,
        operand: &Value,
    ) -> Result<Option<Written>, NoLogEntryReason> {
        let failure = match self.steps.update(key, update, operand)? {
            StepResult::Written(written) => return Ok(Some(written)),
            StepResult::Unchanged => return Ok(None),
            StepResult::TooLong => return Err(self.value_too_large().into()),
            StepResult::Unmet => {
                UnchangedOutcome::Mismatch(key.row.view().and_then(|it| it.revision))
            }
            StepResult::Rejected(reason) => UnchangedOutcome::Rejected(reason),
            StepResult::WrongKind(metadata) => UnchangedOutcome::WrongKind(metadata.kind),
            result => unreachable!("{result:?} is not the result of an update"),
        };
        Err(failure.into())
    }

    /// Evaluates all updates of a transaction. Their changes form one entry.
    pub(super) fn transaction(
        &self,
        updates: &[KeyUpdate],
        rows: &mut TaskRows,
    ) -> Result<Mutation, NoLogEntryReason> {
        let bytes_max = self.ctx.policy.sizes.value_bytes_max;
        let mut parts = Vec::new();
        let mut bytes = 0;
        let mut needs_rows = false;
        for KeyUpdate { key, update, operand } in updates {
            let row = rows.get(key);
            match self.update(&mut self.working(row), update, operand) {
                Ok(Some(_)) => {}
                Ok(None) => continue,
                Err(NoLogEntryReason::Unchanged(UnchangedOutcome::Mismatch(_)))
                    if planted(Mutant::HalfTransaction) =>
                {
                    continue;
                }
                Err(error) => return Err(error),
            }
            // A small update can produce a large value.
            bytes += row.length().unwrap_or(0);
            if bytes > bytes_max as usize {
                return Err(Refusal::TransactionTooLarge { bytes_max }.into());
            }
            needs_rows |= row.needs_rows_entry();
            let RowChange { key, value, .. } = row.change();
            parts.push(TransactionChange { key, value, expiry: None });
        }
        if needs_rows {
            let changes = rows.changes();
            self.check_size(&changes, 0)?;
            return Ok(Mutation::of_rows(changes, None));
        }
        if let Some(first) = parts.first() {
            let key = first.key.clone();
            let change = EntryChange::Several(parts);
            return Ok(Mutation { key, change, written: Written::Stored });
        }
        let outcome = read_only_outcome(updates, rows);
        if outcome.bytes() > self.ctx.limits.page_bytes_max.max(bytes_max) as usize {
            return Err(Refusal::TransactionTooLarge { bytes_max }.into());
        }
        Err(outcome.into())
    }
}

/// Unlike `Action::Increment`, `Command::Incr` accepts leading zeros and a plus sign.
fn canonicalize_counter(row: &mut TaskRow) {
    if let Some(state) = &mut row.state
        && canonical_integer(&state.value).is_none()
        && let Some(number) =
            str::from_utf8(&state.value).ok().and_then(|it| it.parse::<i64>().ok())
    {
        state.value = number.to_string().into();
    }
}

/// The outcome of a transaction whose conditions hold and that changes nothing.
fn read_only_outcome(updates: &[KeyUpdate], rows: &mut TaskRows) -> UnchangedOutcome {
    let mut reads = updates.iter().filter(|it| it.update.action == Action::Get).peekable();
    if reads.peek().is_none() {
        return UnchangedOutcome::NothingToWrite;
    }
    let record = |key: &Key| {
        let found = rows.get(key).take_stored()?;
        Some(Record { key: key.clone(), value: found.value, revision: found.revision })
    };
    UnchangedOutcome::Records(reads.map(|it| &it.key).filter_map(record).collect())
}
