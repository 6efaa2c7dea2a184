//! Requests: a command, its origin for deduplication, and the consistency that the client asks for.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{
    BATCH_STEPS_MAX, Batch, Command, KeyFootprint, KeyUpdate, Refusal, SizeLimits, Step,
    StepAction, TRANSACTION_KEYS_MAX,
};
use crate::time::Span;
use crate::types::{Key, Origin, RequestNumber, Revision, Value};

/// One attempt to execute a command.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Request {
    pub command: Command,
    /// Identifies a write across its retries. Reads have no origin.
    pub origin: Option<Origin>,
    /// Only `Command::Get` supports levels other than the default.
    pub consistency: ReadConsistency,
    /// Only writes support levels other than the default.
    pub ack_level: AckLevel,
}

/// Selects which replica serves a read, and how it proves that its state is current.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum ReadConsistency {
    /// The primary reads committed state under its leases.
    #[default]
    Linearizable,
    /// The primary also confirms its role by a round trip that starts after the request (rule 28).
    Confirmed,
    /// Follower read: any replica may serve committed state (rule 18).
    Follower {
        /// The state was current at most this long before the request arrived.
        staleness_max: Span,
        /// The state includes this revision, the newest that the session has seen.
        seen: Revision,
    },
}

/// Selects when a write is acknowledged.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum AckLevel {
    /// Every replica has the write: it is committed.
    #[default]
    Every,
    /// The primary has the write, which a failover may still lose (rule 20).
    Primary,
}

impl ReadConsistency {
    /// Returns a follower read for a session that has seen no revision yet.
    #[must_use]
    pub fn follower(staleness_max: Span) -> ReadConsistency {
        ReadConsistency::Follower { staleness_max, seen: Revision::default() }
    }

    #[must_use]
    pub fn is_follower(self) -> bool {
        matches!(self, ReadConsistency::Follower { .. })
    }
}

impl Request {
    /// Returns a request with the default consistency and no origin.
    #[must_use]
    #[inline]
    pub fn new(command: Command) -> Request {
        let (consistency, ack_level) = Default::default();
        Request { command, origin: None, consistency, ack_level }
    }

    /// Returns a request with those of the given levels that apply to `command`.
    #[must_use]
    #[inline]
    pub fn with_levels(
        command: Command,
        consistency: ReadConsistency,
        ack_level: AckLevel,
    ) -> Request {
        match command {
            Command::Get { .. } => Request { consistency, ..Request::new(command) },
            _ if command.allows_primary_ack() => Request { ack_level, ..Request::new(command) },
            _ => Request::new(command),
        }
    }

    /// Runs the checks that do not depend on the key set's state.
    ///
    /// # Errors
    /// The request exceeds a limit, or is invalid.
    #[inline]
    pub fn validate(&self, limits: SizeLimits) -> Result<(), Refusal> {
        match self.command.footprint() {
            KeyFootprint::Read(key) => validate_key(key, limits)?,
            KeyFootprint::Write { key, value, .. } => {
                validate_key(key, limits)?;
                value.map_or(Ok(()), |value| validate_value(value, limits))?;
            }
            KeyFootprint::Updates(updates) => {
                updates.iter().try_for_each(|it| validate_key(&it.key, limits))?;
                if let Command::Transaction { .. } = self.command {
                    validate_transaction(updates, limits)?;
                }
                updates.iter().try_for_each(|it| validate_value(&it.operand, limits))?;
            }
            KeyFootprint::Batch(batch) => {
                let names_set =
                    matches!(&self.command, Command::Batch(it) if it.named_set().is_some());
                if batch.is_empty() && !names_set {
                    return Err(Refusal::Malformed);
                }
                batch.validate(limits)?;
                let bytes_max = limits.batch_bytes_max();
                if matches!(&self.command, Command::Batch(it)
                    if it.script().is_some() && it.bytes() > bytes_max as usize)
                {
                    return Err(Refusal::TransactionTooLarge { bytes_max });
                }
            }
            KeyFootprint::Range { .. } | KeyFootprint::ById { .. } => {}
        }
        let (is_get, is_write) =
            (matches!(self.command, Command::Get { .. }), self.command.is_write());
        if self.consistency != ReadConsistency::Linearizable && !is_get
            || self.ack_level != AckLevel::Every && !self.command.allows_primary_ack()
        {
            return Err(Refusal::Unsupported);
        }
        let lacks_origin = self.origin.is_none_or(|it| it.number == RequestNumber::NONE);
        if is_write && (lacks_origin || self.command.ttl_ms() == Some(0)) {
            return Err(Refusal::Malformed);
        }
        Ok(())
    }
}

#[inline]
fn validate_key(key: &Key, limits: SizeLimits) -> Result<(), Refusal> {
    let bytes_max = limits.key_bytes_max;
    match key.len() {
        0 => Err(Refusal::EmptyKey),
        length if length > bytes_max as usize => Err(Refusal::KeyTooLarge { bytes_max }),
        _ => Ok(()),
    }
}

#[inline]
fn validate_value(value: &Value, limits: SizeLimits) -> Result<(), Refusal> {
    let bytes_max = limits.value_bytes_max;
    if value.len() > bytes_max as usize {
        Err(Refusal::ValueTooLarge { bytes_max })
    } else {
        Ok(())
    }
}

/// A transaction becomes one log entry, so its encoded size counts against the limit of one value.
fn validate_transaction(updates: &[KeyUpdate], limits: SizeLimits) -> Result<(), Refusal> {
    let bytes_max = limits.value_bytes_max;
    let size = postcard::serialized_size(updates);
    if !size.is_ok_and(|size| size <= bytes_max as usize) {
        return Err(Refusal::TransactionTooLarge { bytes_max });
    }
    let distinct: BTreeSet<&Key> = updates.iter().map(|it| &it.key).collect();
    let is_valid =
        distinct.len() == updates.len() && (1..=TRANSACTION_KEYS_MAX).contains(&updates.len());
    if is_valid { Ok(()) } else { Err(Refusal::Malformed) }
}

impl Batch {
    /// # Errors
    /// The batch exceeds a limit, or is invalid.
    pub fn validate(&self, limits: SizeLimits) -> Result<(), Refusal> {
        self.keys().try_for_each(|key| validate_key(key, limits))?;
        self.values().try_for_each(|value| validate_value(value, limits))?;
        let bytes_max = limits.batch_bytes_max();
        let is_unordered =
            |step: &Step| matches!(&step.action, StepAction::Merged(it) if !it.is_sorted());
        if self.steps.iter().any(is_unordered) {
            Err(Refusal::Malformed)
        } else if self.conditions.len().max(self.steps.len()) > BATCH_STEPS_MAX {
            Err(Refusal::TooManySteps { steps_max: BATCH_STEPS_MAX as u32 })
        } else if self.bytes() > bytes_max as usize {
            Err(Refusal::TransactionTooLarge { bytes_max })
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the limits apply to every key of a transaction, and to the transaction as a whole.
    //! Method: one transaction for each check, under small limits.

    use super::*;
    use crate::message::Only;
    use crate::types::{RequestNumber, SessionId};

    fn validate(keys: &[&'static str]) -> Result<(), Refusal> {
        let updates = keys.iter().map(|&key| KeyUpdate::check(key.into(), Only::Absent)).collect();
        let (number, base) = (RequestNumber(1), Revision::default());
        let origin = Some(Origin { session: SessionId(1), number, answered_below: number, base });
        let request = Request { origin, ..Request::new(Command::Transaction { updates }) };
        request.validate(SizeLimits { key_bytes_max: 4, value_bytes_max: 20 })
    }

    #[test]
    fn every_key_of_a_transaction_is_validated() {
        assert_eq!(validate(&["a", "four"]), Ok(()));
        assert_eq!(validate(&["a", "longer"]), Err(Refusal::KeyTooLarge { bytes_max: 4 }));
        assert_eq!(validate(&["a", ""]), Err(Refusal::EmptyKey));
        assert_eq!(validate(&["a", "a"]), Err(Refusal::Malformed));
        assert_eq!(validate(&[]), Err(Refusal::Malformed));
        let too_large = Refusal::TransactionTooLarge { bytes_max: 20 };
        assert_eq!(validate(&["a", "b", "c", "d"]), Err(too_large));
    }
}
