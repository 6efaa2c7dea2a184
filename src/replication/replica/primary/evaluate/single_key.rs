//! The writes that also exist at format 1: those of one key (rule 21), and transactions (rule 22).

use tandem_protocol::collections::KeyEvent;
use tandem_protocol::message::{
    Action, Command, Expect, KeyUpdate, Only, Refusal, Rejection, StepResult, Update, UpdateOutcome,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::{Expiration, RowChange};
use tandem_protocol::types::{EntryChange, Expiry, Key, Record, TransactionChange, Value, Written};

use super::{Evaluator, Mutation, NoLogEntryReason, UnchangedOutcome};
use crate::replica::ReplicaContext;
use crate::replica::primary::task::{TaskRow, TaskRows};
use crate::replica::state::ReplicaState;

/// Checks that `key` can be given a TTL: a clock is known, and at format 1 the TTL table has space.
pub fn check_ttl_allowed(
    state: &ReplicaState,
    ctx: &ReplicaContext<'_>,
    key: &[u8],
) -> Result<(), Refusal> {
    let bytes_max = ctx.limits.expiries_bytes_max;
    if ctx.clock.is_none() {
        return Err(Refusal::Busy);
    }
    let is_full = state.expiries.bytes() >= bytes_max as usize && !state.is_format_2(ctx);
    if is_full && state.expiries.of(key).is_none() {
        return Err(Refusal::TooManyTtls { bytes_max });
    }
    Ok(())
}

impl Evaluator<'_> {
    pub(super) fn single_key(
        &self,
        command: &Command,
        rows: &mut TaskRows,
    ) -> Result<Mutation, NoLogEntryReason> {
        let row = rows.at(0);
        let written = match command {
            Command::Put { value, .. } | Command::PutWithTtl { value, .. } => {
                self.put(row, value, command.ttl_ms())?
            }
            Command::Delete { .. } if row.state.is_none() => {
                return Err(UnchangedOutcome::Absent.into());
            }
            Command::Delete { .. } => delete(row),
            Command::Cas { expect, .. } | Command::CasWithTtl { expect, .. } => {
                if expect.value().is_some() {
                    require_string(row)?;
                }
                compare(expect, row)?;
                match command.value() {
                    Some(value) => self.put(row, value, command.ttl_ms())?,
                    None => delete(row),
                }
            }
            Command::Incr { by, .. } => {
                require_string(row)?;
                self.increment(row, *by)?
            }
            Command::Update(it) => {
                self.update_or_fail(row, it)?.ok_or(UnchangedOutcome::NothingToWrite)?
            }
            command => unreachable!("{} is not a write of one key", command.name()),
        };
        Ok(self.single_key_mutation(rows, written))
    }

    /// The entry for a change of one key. It has the compact form of format 1 where that suffices.
    pub(super) fn single_key_mutation(&self, rows: &TaskRows, written: Written) -> Mutation {
        let row = &rows.as_slice()[0];
        if row.needs_rows_entry() && self.state.is_format_2(self.ctx) {
            return Mutation { written, ..Mutation::of_rows(rows.changes(), None) };
        }
        let RowChange { key, value, expiration, .. } = row.change();
        let change = match (value, expiration.deadline()) {
            (Some(value), Some(deadline)) => EntryChange::Expiring(value, deadline),
            (Some(value), None) => EntryChange::Put(value),
            (None, _) => EntryChange::Delete,
        };
        Mutation { key, change, written }
    }

    fn put(
        &self,
        row: &mut TaskRow,
        value: &Value,
        ttl_ms: Option<u64>,
    ) -> Result<Written, Refusal> {
        self.check_space(row.length(), Some(value.len()))?;
        let deadline = ttl_ms.map(|ttl| Expiry(self.ctx.ttl_time().0.saturating_add(ttl)));
        row.put(value.clone(), deadline.map_or(Expiration::Never, Expiration::At));
        row.note([KeyEvent::Set].into_iter().chain(deadline.map(|_| KeyEvent::Expire)));
        Ok(Written::Stored)
    }

    /// Increments a counter, which keeps its TTL or lease.
    fn increment(&self, row: &mut TaskRow, by: i64) -> Result<Written, NoLogEntryReason> {
        let parse = |value: &Value| std::str::from_utf8(value).ok()?.parse::<i64>().ok();
        let old = row.state.as_ref().map_or(Some(0), |it| parse(&it.value));
        let old = old.ok_or(UnchangedOutcome::Rejected(Rejection::NotANumber))?;
        let new = old.checked_add(by).ok_or(UnchangedOutcome::Rejected(Rejection::Overflow))?;
        let value = Value::from(new.to_string());
        // An existing counter grows by a few digits at most, so a full server still accepts that.
        if row.state.is_none() {
            self.check_space(None, Some(value.len()))?;
        }
        row.put(value, row.expiration());
        row.note([KeyEvent::Increment]);
        Ok(Written::Counter(new))
    }

    /// Whether a condition holds for the newest state of a key.
    pub(super) fn holds(&self, only: &Only, row: &TaskRow) -> bool {
        let has_stayed_absent = |since| {
            row.uncommitted.is_none()
                && !row.is_changed()
                && self.state.is_undeleted_since(&row.key, since)
                || planted(Mutant::AbsentKeyUnchanged)
        };
        let compares_header = matches!(only, Only::Value(_)) && row.collection_kind().is_some();
        only.holds(row.current())
            && !compares_header
            && !matches!(*only, Only::AbsentSince(since) if !has_stayed_absent(since))
    }

    /// Applies an update to a row. A size limit refuses the whole request, because its other
    /// updates may depend on this one (rule 48).
    pub(super) fn update(
        &self,
        row: &mut TaskRow,
        update: &Update,
        operand: &Value,
    ) -> Result<StepResult, Refusal> {
        if !self.holds(&update.only, row) {
            return Ok(StepResult::Unmet);
        }
        let (bytes_max, old_length) =
            (self.ctx.policy.sizes.value_bytes_max as usize, row.length());
        let too_large = Refusal::ValueTooLarge { bytes_max: bytes_max as u32 };
        let written = if update.action.is_edit() {
            let Some(length) = update
                .action
                .edited_length(old_length.unwrap_or(0), operand)
                .filter(|it| *it <= bytes_max)
            else {
                return Err(too_large);
            };
            // Editing in place keeps a batch of many small edits of one large value linear.
            let expiration = row.expiration();
            let mut value = row.state.take().map_or(Vec::new(), |it| it.value.into());
            value.reserve(length - value.len());
            let result = update.action.edit(&mut value, operand);
            row.put(value.into(), expiration);
            Written::Counter(result)
        } else {
            match update.evaluate(row.current(), operand, self.ctx.ttl_time(), bytes_max) {
                UpdateOutcome::Changed(change, written) => {
                    let expiration = match change.expiry() {
                        _ if update.action.keeps_expiration() => row.expiration(),
                        Some(deadline) => Expiration::At(deadline),
                        None => Expiration::Never,
                    };
                    match change.value() {
                        Some(_) if matches!(update.action, Action::Expire(..)) => {
                            row.set_expiration(expiration)
                        }
                        Some(value) => row.put(value.clone(), expiration),
                        None => row.delete(),
                    }
                    written
                }
                UpdateOutcome::Unchanged => return Ok(StepResult::Unchanged),
                UpdateOutcome::Unmet => return Ok(StepResult::Unmet),
                UpdateOutcome::TooLong => return Err(too_large),
                UpdateOutcome::Rejected(reason) => return Ok(StepResult::Rejected(reason)),
            }
        };
        if row.expiration().deadline().is_some() {
            check_ttl_allowed(self.state, self.ctx, &row.key)?;
        }
        if !(matches!(update.action, Action::Increment(_)) && old_length.is_some()) {
            self.check_space(old_length, row.length())?;
        }
        row.note(update.action.events().iter().copied());
        Ok(StepResult::Written(written))
    }

    /// Applies an update whose failure is that of its request. Returns `None` if nothing changes.
    fn update_or_fail(
        &self,
        row: &mut TaskRow,
        update: &KeyUpdate,
    ) -> Result<Option<Written>, NoLogEntryReason> {
        if update.update.needs_string() {
            require_string(row)?;
        }
        match self.update(row, &update.update, &update.operand)? {
            StepResult::Written(written) => Ok(Some(written)),
            StepResult::Unmet => Err(mismatch(row).into()),
            StepResult::Rejected(reason) => Err(UnchangedOutcome::Rejected(reason).into()),
            StepResult::Unchanged
            | StepResult::TooLong
            | StepResult::Absent
            | StepResult::Found(..)
            | StepResult::Stat(_)
            | StepResult::WrongKind(_)
            | StepResult::Collection(..)
            | StepResult::Pages(_)
            | StepResult::Corrupt => Ok(None),
        }
    }

    /// Evaluates all updates of a transaction. Their changes form one entry.
    pub(super) fn transaction(
        &self,
        updates: &[KeyUpdate],
        rows: &mut TaskRows,
    ) -> Result<Mutation, NoLogEntryReason> {
        let bytes_max = self.ctx.policy.sizes.value_bytes_max;
        let (mut parts, mut bytes, mut needs_rows) = (Vec::new(), 0, false);
        for update in updates {
            let row = rows.get(&update.key);
            match self.update_or_fail(row, update) {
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
            let RowChange { key, value, expiration, .. } = row.change();
            parts.push(TransactionChange { key, value, expiry: expiration.deadline() });
        }
        if needs_rows && self.state.is_format_2(self.ctx) {
            let changes = rows.changes();
            self.check_size(&changes, 0)?;
            return Ok(Mutation::of_rows(changes, None));
        }
        if let Some(first) = parts.first() {
            let key = first.key.clone();
            return Ok(Mutation {
                key,
                change: EntryChange::Several(parts),
                written: Written::Stored,
            });
        }
        let outcome = read_only_outcome(updates, rows);
        if outcome.bytes() > self.ctx.limits.page_bytes_max.max(bytes_max) as usize {
            return Err(Refusal::TransactionTooLarge { bytes_max }.into());
        }
        Err(outcome.into())
    }
}

fn require_string(row: &TaskRow) -> Result<(), UnchangedOutcome> {
    row.collection_kind().map_or(Ok(()), |kind| Err(UnchangedOutcome::WrongKind(kind)))
}

fn delete(row: &mut TaskRow) -> Written {
    row.delete();
    Written::Deleted
}

/// Checks the condition of a compare-and-swap.
fn compare(expect: &Expect, row: &TaskRow) -> Result<(), UnchangedOutcome> {
    let holds = match (expect, row.current()) {
        (Expect::Absent, None) => true,
        (Expect::Value(expected), Some(found)) => expected == found.value,
        (Expect::Revision(expected), Some(found)) => *expected == found.revision,
        (Expect::Absent, Some(_)) | (Expect::Value(_) | Expect::Revision(_), None) => false,
    };
    if holds { Ok(()) } else { Err(mismatch(row)) }
}

fn mismatch(row: &TaskRow) -> UnchangedOutcome {
    UnchangedOutcome::Mismatch(row.state.as_ref().and_then(|it| it.revision))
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
