//! The semantics of write commands: from a command and the current values to a change.
//!
//! Evaluation has no side effects. A new write command needs an arm in `WriteEvaluator::evaluate`.

use tandem_protocol::message::{
    Action, Command, CurrentValue, Expect, KeyUpdate, Only, Refusal, Rejection, Reply,
    UpdateOutcome,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::StoredValue;
use tandem_protocol::types::{
    Change, Key, Position, Record, Revision, ServerId, TransactionChange, Value, Written,
};

use super::ttl::{check_ttl_allowed, put};
use crate::replica::ReplicaContext;
use crate::replica::state::{ReplicaState, ValueIfPresent};

/// The contents of a write's log entry.
pub struct Mutation {
    /// The key, or the first key of a transaction.
    pub key: Key,
    pub change: Change,
    pub written: Written,
}

/// Why a write gets no log entry.
pub enum NoLogEntryReason {
    Unchanged(UnchangedOutcome),
    Refused(Refusal),
}

/// The outcome of a write that changes nothing. It depends on the values that were read.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum UnchangedOutcome {
    /// The key to delete does not exist.
    Absent,
    /// All conditions hold, and there is nothing to write.
    NothingToWrite,
    /// The same, with the records that a transaction has read.
    Records(Vec<Record>),
    /// A condition failed on a key with this revision.
    Mismatch(Option<Revision>),
    Rejected(Rejection),
}

impl UnchangedOutcome {
    pub fn into_reply(self, position: Position) -> Reply {
        match self {
            UnchangedOutcome::Absent => Reply::Absent { position },
            UnchangedOutcome::NothingToWrite => Reply::Unchanged { position },
            UnchangedOutcome::Records(records) => Reply::Records { position, records },
            UnchangedOutcome::Mismatch(found) => Reply::Mismatch { position, found },
            UnchangedOutcome::Rejected(reason) => Reply::Rejected { position, reason },
        }
    }

    /// An upper bound on the size of the reply's records.
    pub fn bytes(&self) -> usize {
        let UnchangedOutcome::Records(records) = self else { return 0 };
        records.iter().map(|it| 32 + it.key.len() + it.value.len()).sum()
    }
}

impl From<UnchangedOutcome> for NoLogEntryReason {
    fn from(outcome: UnchangedOutcome) -> NoLogEntryReason {
        NoLogEntryReason::Unchanged(outcome)
    }
}

impl From<Refusal> for NoLogEntryReason {
    fn from(refusal: Refusal) -> NoLogEntryReason {
        NoLogEntryReason::Refused(refusal)
    }
}

/// The read-only inputs of an evaluation.
pub struct WriteEvaluator<'a> {
    pub state: &'a ReplicaState,
    pub ctx: &'a ReplicaContext<'a>,
    /// While a server is full, writes that add data are refused.
    pub full_server: Option<ServerId>,
}

impl WriteEvaluator<'_> {
    /// Evaluates a write. `values` has the current value of each of its keys, in their order.
    pub fn evaluate(
        &self,
        command: &Command,
        values: &[ValueIfPresent],
    ) -> Result<Mutation, NoLogEntryReason> {
        let found = &values[0];
        let store =
            |value: &Value| (put(self.ctx, value.clone(), command.ttl_ms()), Written::Stored);
        let (key, (change, written)) = match command {
            Command::Put { key, value } | Command::PutWithTtl { key, value, .. } => {
                (key, store(value))
            }
            Command::Delete { .. } if found.is_none() => {
                return Err(UnchangedOutcome::Absent.into());
            }
            Command::Delete { key } => (key, (Change::Delete, Written::Deleted)),
            Command::Cas { key, expect, .. } | Command::CasWithTtl { key, expect, .. } => {
                compare(expect, found)?;
                (key, command.value().map_or((Change::Delete, Written::Deleted), store))
            }
            Command::Incr { key, by } => (key, self.increment(key, *by, found)?),
            Command::Update(update) => return self.update(update, found),
            Command::Transaction { updates } => return self.transaction(updates, values),
            _ => unreachable!("{} is not a write", command.name()),
        };
        // An existing counter grows by a few digits at most, so a full server still accepts that.
        if !(matches!(command, Command::Incr { .. }) && found.is_some()) {
            self.check_space(&change, found)?;
        }
        Ok(Mutation { key: key.clone(), change, written })
    }

    /// Increments a counter, which keeps its TTL.
    fn increment(
        &self,
        key: &Key,
        by: i64,
        found: &ValueIfPresent,
    ) -> Result<(Change, Written), UnchangedOutcome> {
        let parse = |value: &Value| std::str::from_utf8(value).ok()?.parse::<i64>().ok();
        let old = found.as_ref().map_or(Some(0), |StoredValue { value, .. }| parse(value));
        let old = old.ok_or(UnchangedOutcome::Rejected(Rejection::NotANumber))?;
        let new = old.checked_add(by).ok_or(UnchangedOutcome::Rejected(Rejection::Overflow))?;
        let value = Value::from(new.to_string());
        let change = match self.state.latest_expiry(key) {
            Some(expiry) => Change::Expiring(value, expiry),
            None => Change::Put(value),
        };
        Ok((change, Written::Counter(new)))
    }

    /// Evaluates a read-modify-write of one key (rule 21).
    fn update(
        &self,
        update: &KeyUpdate,
        found: &ValueIfPresent,
    ) -> Result<Mutation, NoLogEntryReason> {
        let (change, written) =
            self.apply(update, found)?.ok_or(UnchangedOutcome::NothingToWrite)?;
        let is_counter =
            matches!((&update.update.action, written), (Action::Increment(_), Written::Counter(_)));
        if !(is_counter && found.is_some()) {
            self.check_space(&change, found)?;
        }
        Ok(Mutation { key: update.key.clone(), change, written })
    }

    /// Evaluates all updates of a transaction. Their changes form one entry (rule 22).
    fn transaction(
        &self,
        updates: &[KeyUpdate],
        values: &[ValueIfPresent],
    ) -> Result<Mutation, NoLogEntryReason> {
        let bytes_max = self.ctx.policy.sizes.value_bytes_max;
        let (mut parts, mut bytes) = (Vec::new(), 0);
        for (update, found) in updates.iter().zip(values) {
            let change = match self.apply(update, found) {
                Ok(Some((change, _))) => change,
                Ok(None) => continue,
                Err(NoLogEntryReason::Unchanged(UnchangedOutcome::Mismatch(_)))
                    if planted(Mutant::HalfTransaction) =>
                {
                    continue;
                }
                Err(error) => return Err(error),
            };
            // A small update can produce a large value.
            bytes += change.value().map_or(0, Value::len);
            if bytes > bytes_max as usize {
                return Err(Refusal::TransactionTooLarge { bytes_max }.into());
            }
            self.check_space(&change, found)?;
            let (value, expiry) = (change.value().cloned(), change.expiry());
            parts.push(TransactionChange { key: update.key.clone(), value, expiry });
        }
        if let Some(first) = parts.first() {
            let key = first.key.clone();
            return Ok(Mutation { key, change: Change::Several(parts), written: Written::Stored });
        }
        let outcome = read_only_outcome(updates, values);
        if outcome.bytes() > self.ctx.limits.page_bytes_max.max(bytes_max) as usize {
            return Err(Refusal::TransactionTooLarge { bytes_max }.into());
        }
        Err(outcome.into())
    }

    /// Applies an update to the current value of its key. Returns `None` if nothing changes.
    fn apply(
        &self,
        update: &KeyUpdate,
        found: &ValueIfPresent,
    ) -> Result<Option<(Change, Written)>, NoLogEntryReason> {
        let KeyUpdate { key, update, operand } = update;
        if let Only::AbsentSince(since) = update.only
            && !self.state.is_undeleted_since(key, since)
            && !planted(Mutant::AbsentKeyUnchanged)
        {
            return Err(mismatch(found).into());
        }
        let expiry = self.state.latest_expiry(key);
        let present = found.as_ref().map(|&StoredValue { ref value, revision, .. }| CurrentValue {
            value,
            revision,
            expiry,
        });
        let bytes_max = self.ctx.policy.sizes.value_bytes_max;
        match update.evaluate(present, operand, self.ctx.ttl_time(), bytes_max as usize) {
            UpdateOutcome::Changed(change, written) => {
                if change.expiry().is_some() {
                    check_ttl_allowed(self.state, self.ctx, key)?;
                }
                Ok(Some((change, written)))
            }
            UpdateOutcome::Unchanged => Ok(None),
            UpdateOutcome::Unmet => Err(mismatch(found).into()),
            UpdateOutcome::Rejected(reason) => Err(UnchangedOutcome::Rejected(reason).into()),
            UpdateOutcome::TooLong => Err(Refusal::ValueTooLarge { bytes_max }.into()),
        }
    }

    /// Refuses a change that adds a key or lengthens a value while a server is full (rule 16).
    fn check_space(&self, change: &Change, found: &ValueIfPresent) -> Result<(), Refusal> {
        let adds_data = change.value().map(Value::len)
            > found.as_ref().map(|StoredValue { value, .. }| value.len());
        self.full_server
            .filter(|_| adds_data)
            .map_or(Ok(()), |server| Err(Refusal::Full { server }))
    }
}

/// Checks the condition of a compare-and-swap.
fn compare(expect: &Expect, found: &ValueIfPresent) -> Result<(), UnchangedOutcome> {
    let holds = match (expect, found) {
        (Expect::Absent, None) => true,
        (Expect::Value(expected), Some(StoredValue { value, .. })) => expected == value,
        (Expect::Revision(expected), Some(StoredValue { revision, .. })) => expected == revision,
        (Expect::Absent, Some(_)) | (Expect::Value(_) | Expect::Revision(_), None) => false,
    };
    if holds { Ok(()) } else { Err(mismatch(found)) }
}

fn mismatch(found: &ValueIfPresent) -> UnchangedOutcome {
    UnchangedOutcome::Mismatch(found.as_ref().map(|it| it.revision))
}

/// The outcome of a transaction whose conditions hold and that changes nothing.
fn read_only_outcome(updates: &[KeyUpdate], values: &[ValueIfPresent]) -> UnchangedOutcome {
    let is_read = |update: &KeyUpdate| update.update.action == Action::Get;
    if !updates.iter().any(is_read) {
        return UnchangedOutcome::NothingToWrite;
    }
    let reads = updates.iter().zip(values).filter(|(update, _)| is_read(update));
    let records = reads.filter_map(|(update, found)| {
        let StoredValue { value, revision, .. } = found.clone()?;
        Some(Record { key: update.key.clone(), value, revision })
    });
    UnchangedOutcome::Records(records.collect())
}
