//! Updates: conditional read-modify-write operations on one key (rule 21).
//!
//! `Update::evaluate` defines their effect on a value, and `crate::evaluate` applies that to a key.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
pub use tandem_collections::number::canonical_integer;

use super::{Command, Expect, KeyFootprint, Rejection};
use crate::collections::KeyEvent;
use crate::types::{Change, Expiry, Key, Revision, Value, Written};

/// The maximum number of keys in a transaction.
pub const TRANSACTION_KEYS_MAX: usize = 1_024;

/// An atomic, conditional change to one key.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Update {
    /// The precondition.
    pub only: Only,
    /// The change to make if the precondition is met.
    pub action: Action,
}

/// The precondition of an [`Update`].
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Only {
    /// No precondition.
    #[default]
    Always,
    /// The key does not exist.
    Absent,
    /// The key exists.
    Present,
    /// The key has this value.
    Value(Value),
    /// The key has this revision.
    Revision(Revision),
    /// The key does not exist, and has not existed since this revision of its key set. The
    /// condition also fails if the primary no longer has enough history to check it. Servers
    /// of version 0.1.1 and earlier do not support this condition.
    AbsentSince(Revision),
}

/// The change that an [`Update`] makes. The operand is a value that is passed along with the
/// update.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Action {
    /// Sets the value to the operand, with the given TTL.
    Put(Ttl),
    /// Deletes the key. The update is unmet if the key does not exist.
    Delete,
    /// Appends the operand to the value. Returns the new length.
    Append,
    /// Overwrites the value with the operand, starting at this byte offset. A shorter value is
    /// padded with zeros. Returns the new length.
    Overwrite(u32),
    /// Sets or clears the bit at this offset, where 0 is the most significant bit of the first
    /// byte. Returns the previous bit.
    SetBit(u64, bool),
    /// Changes the TTL of an existing key if the [`When`] condition is met. Returns 1.
    Expire(Ttl, When),
    /// Evaluates the condition without writing.
    Check,
    /// Adds to an integer and returns the sum. Unlike `Session::incr`, this rejects a stored
    /// value with a leading zero or plus sign.
    Increment(i64),
    /// Like [`Action::Check`]. A read-only transaction also returns the records of these keys.
    Get,
}

impl Action {
    /// Deletes the key. Unlike [`Action::Delete`], it does not require the key to exist.
    #[doc(hidden)]
    pub const UNCONDITIONAL_DELETE: Action = Action::Put(Ttl::EXPIRED);
}

/// An update of one key in a transaction.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct KeyUpdate {
    pub key: Key,
    pub update: Update,
    pub operand: Value,
}

impl KeyUpdate {
    /// Returns an update that only checks a condition.
    #[must_use]
    pub fn check(key: Key, only: Only) -> KeyUpdate {
        KeyUpdate { key, update: Update { only, action: Action::Check }, operand: Value::new() }
    }

    /// Returns the operand, and the value that the condition compares with.
    pub fn values(&self) -> impl Iterator<Item = &Value> {
        std::iter::once(&self.operand).chain(self.update.only.value())
    }

    /// Returns the total size of the key and the values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.key.len() + self.values().map(Value::len).sum::<usize>()
    }
}

/// The TTL (time to live) that a write gives its key.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Ttl {
    /// The key does not expire. This is the default.
    #[default]
    Endless,
    /// The key keeps its current TTL, if it has one.
    Unchanged,
    /// The key expires after this many milliseconds on the primary's clock. Zero deletes the key.
    Milliseconds(u64),
}

/// A condition on a key's current TTL, for [`Action::Expire`].
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum When {
    /// No condition.
    #[default]
    Always,
    /// The key has no TTL.
    Endless,
    /// The key has a TTL.
    Expiring,
    /// The key has a TTL, and the new expiry time is later.
    Later,
    /// The new expiry time is earlier, or the key has no TTL.
    Sooner,
    /// The key has a TTL, and the new expiry time is earlier.
    ExpiringSooner,
}

/// The current value of the key that an update applies to.
#[derive(Clone, Copy, Debug)]
pub struct CurrentValue<'a> {
    pub value: &'a Value,
    pub revision: Revision,
    pub expiry: Option<Expiry>,
}

/// The outcome of evaluating an update.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum UpdateOutcome {
    Changed(Change, Written),
    /// The condition holds, and there is nothing to change.
    Unchanged,
    /// The condition does not hold.
    Unmet,
    /// The value would exceed the size limit.
    TooLong,
    /// The stored value does not permit the action.
    Rejected(Rejection),
}

impl Command {
    /// The update of a put, a delete or a compare-and-swap, whose operand is the command's value. A
    /// TTL has been validated not to be zero.
    #[must_use]
    pub fn put_or_delete(&self) -> Option<Update> {
        let KeyFootprint::Write { value, expect, ttl_ms, .. } = self.footprint() else {
            return None;
        };
        let only = match expect {
            None => Only::Always,
            Some(Expect::Absent) => Only::Absent,
            Some(Expect::Value(value)) => Only::Value(value.clone()),
            Some(Expect::Revision(revision)) => Only::Revision(*revision),
        };
        let ttl = ttl_ms.map_or(Ttl::Endless, Ttl::Milliseconds);
        Some(Update {
            only,
            action: value.map_or(Action::UNCONDITIONAL_DELETE, |_| Action::Put(ttl)),
        })
    }
}

impl Update {
    /// Evaluates the update at time `now`, with values limited to `bytes_max` bytes.
    #[must_use]
    pub fn evaluate(
        &self,
        found: Option<CurrentValue<'_>>,
        operand: &Value,
        now: Expiry,
        bytes_max: usize,
    ) -> UpdateOutcome {
        if !self.only.holds(found) {
            return UpdateOutcome::Unmet;
        }
        let value = found.map(|it| it.value.as_ref()).unwrap_or_default();
        let known = found.and_then(|it| it.expiry);
        // Changing a part of the value preserves the TTL.
        let put = |value: Vec<u8>, result: i64| {
            let change = Ttl::Unchanged.store(Bytes::from(value), known, now);
            UpdateOutcome::Changed(change, Written::Counter(result))
        };
        match self.action {
            Action::Put(ttl) => {
                UpdateOutcome::Changed(ttl.store(operand.clone(), known, now), Written::Stored)
            }
            Action::Delete if found.is_some() => {
                UpdateOutcome::Changed(Change::Delete, Written::Deleted)
            }
            Action::Delete => UpdateOutcome::Unmet,
            Action::Check | Action::Get => UpdateOutcome::Unchanged,
            Action::Increment(by) => {
                let number = found.map_or(Some(0), |it| canonical_integer(it.value));
                match number.map(|it| it.checked_add(by)) {
                    Some(Some(sum)) => put(sum.to_string().into_bytes(), sum),
                    Some(None) => UpdateOutcome::Rejected(Rejection::Overflow),
                    None => UpdateOutcome::Rejected(Rejection::NotANumber),
                }
            }
            Action::Append | Action::Overwrite(_) | Action::SetBit(..) => {
                let length = self.action.edited_length(value.len(), operand);
                let Some(length) = length.filter(|it| *it <= bytes_max) else {
                    return UpdateOutcome::TooLong;
                };
                let mut edited = Vec::with_capacity(length);
                edited.extend_from_slice(value);
                let result = self.action.edit(&mut edited, operand);
                put(edited, result)
            }
            Action::Expire(ttl, when) => match found {
                Some(found) if when.holds(found.expiry, ttl.end(found.expiry, now)) => {
                    let change = ttl.store(found.value.clone(), found.expiry, now);
                    UpdateOutcome::Changed(change, Written::Counter(1))
                }
                Some(_) | None => UpdateOutcome::Unmet,
            },
        }
    }
}

impl Action {
    /// Returns true if the action never changes its key, and so needs only read permission.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        matches!(self, Action::Check | Action::Get)
    }

    /// Returns true if the action changes a part of the value.
    pub(crate) fn is_edit(&self) -> bool {
        matches!(self, Action::Append | Action::Overwrite(_) | Action::SetBit(..))
    }

    /// The length of a value of `length` bytes after this edit. `None` if it would overflow.
    pub(crate) fn edited_length(&self, length: usize, operand: &[u8]) -> Option<usize> {
        let end = match *self {
            Action::Append => length + operand.len(),
            Action::Overwrite(offset) => offset as usize + operand.len(),
            Action::SetBit(offset, _) => usize::try_from(offset / 8).ok()?.checked_add(1)?,
            _ => unreachable!("the action is not an edit"),
        };
        Some(length.max(end))
    }

    /// Edits a value in place, and returns the action's result. The caller checks `edited_length`.
    pub(crate) fn edit(&self, value: &mut Vec<u8>, operand: &[u8]) -> i64 {
        let old_length = value.len();
        value.resize(self.edited_length(old_length, operand).expect("the length was checked"), 0);
        let offset = match *self {
            Action::SetBit(offset, on) => {
                let (byte, bit) = (&mut value[(offset / 8) as usize], 0x80 >> (offset % 8));
                let was = *byte & bit != 0;
                *byte = if on { *byte | bit } else { *byte & !bit };
                return i64::from(was);
            }
            Action::Overwrite(offset) => offset as usize,
            _ => old_length,
        };
        value[offset..offset + operand.len()].copy_from_slice(operand);
        value.len() as i64
    }

    /// Returns true if the action leaves the key's TTL or lease as it is.
    #[doc(hidden)]
    #[must_use]
    pub fn keeps_expiration(&self) -> bool {
        match self {
            Action::Put(ttl) | Action::Expire(ttl, _) => *ttl == Ttl::Unchanged,
            Action::Delete => false,
            Action::Append
            | Action::Overwrite(_)
            | Action::SetBit(..)
            | Action::Increment(_)
            | Action::Check
            | Action::Get => true,
        }
    }

    /// The events of an action that has changed its key (rule 56).
    #[doc(hidden)]
    #[must_use]
    pub fn events(&self) -> &'static [KeyEvent] {
        match self {
            Action::Delete | Action::Put(Ttl::EXPIRED) | Action::Expire(Ttl::EXPIRED, _) => {
                &[KeyEvent::Delete]
            }
            Action::Put(Ttl::Milliseconds(_)) => &[KeyEvent::Set, KeyEvent::Expire],
            Action::Expire(Ttl::Endless, _) => &[KeyEvent::Persist],
            Action::Expire(..) => &[KeyEvent::Expire],
            Action::Append => &[KeyEvent::Append],
            Action::Overwrite(_) => &[KeyEvent::SetRange],
            Action::SetBit(..) => &[KeyEvent::SetBit],
            Action::Increment(_) => &[KeyEvent::Increment],
            _ => &[KeyEvent::Set],
        }
    }

    /// Returns true if the action may store a value. Deletes and TTL changes do not.
    pub(super) fn stores(&self) -> bool {
        !self.is_read_only()
            && !matches!(self, Action::Delete | Action::Put(Ttl::EXPIRED) | Action::Expire(..))
    }
}

impl Only {
    /// Returns the value that the condition compares with.
    pub(crate) fn value(&self) -> Option<&Value> {
        if let Only::Value(value) = self { Some(value) } else { None }
    }

    /// Evaluates the condition. For `AbsentSince`, the caller also has to check the key's history.
    #[doc(hidden)]
    #[must_use]
    pub fn holds(&self, found: Option<CurrentValue<'_>>) -> bool {
        match (self, found) {
            (Only::Always, _)
            | (Only::Absent | Only::AbsentSince(_), None)
            | (Only::Present, Some(_)) => true,
            (Only::Value(value), Some(found)) => value == found.value,
            (Only::Revision(revision), Some(found)) => *revision == found.revision,
            (Only::Absent | Only::AbsentSince(_), Some(_))
            | (Only::Present | Only::Value(_) | Only::Revision(_), None) => false,
        }
    }
}

impl Ttl {
    /// The TTL that has already run out: a write with it deletes the key.
    #[doc(hidden)]
    pub const EXPIRED: Ttl = Ttl::Milliseconds(0);

    /// Returns the new expiry time of a key whose current expiry time is `known`.
    fn end(self, known: Option<Expiry>, now: Expiry) -> Option<Expiry> {
        match self {
            Ttl::Endless => None,
            Ttl::Unchanged => known,
            Ttl::Milliseconds(left) => Some(Expiry(now.0.saturating_add(left))),
        }
    }

    pub(crate) fn store(self, value: Value, known: Option<Expiry>, now: Expiry) -> Change {
        match self.end(known, now) {
            _ if self == Ttl::EXPIRED => Change::Delete,
            Some(expiry) => Change::Expiring(value, expiry),
            None => Change::Put(value),
        }
    }
}

impl When {
    /// Whether the expiry time may change from `known` to `new`.
    fn holds(self, known: Option<Expiry>, new: Option<Expiry>) -> bool {
        let time = |it: Option<Expiry>| it.unwrap_or(Expiry(u64::MAX));
        match self {
            When::Always => true,
            When::Endless => known.is_none(),
            When::Expiring => known.is_some(),
            When::Later => time(new) > time(known),
            When::Sooner => time(new) < time(known),
            When::ExpiringSooner => known.is_some() && time(new) < time(known),
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: each action has its documented effect, preserves the TTL where it should, and respects
    //! the size limit.
    //! Method: hand-written updates of one value.

    use super::*;

    const NOW: Expiry = Expiry(1_000);

    fn update(
        action: Action,
        found: Option<(&'static str, Option<u64>)>,
        operand: &'static str,
    ) -> UpdateOutcome {
        let value = found.map(|(value, _)| Value::from_static(value.as_bytes()));
        let found = value.as_ref().zip(found).map(|(value, (_, expiry))| CurrentValue {
            value,
            revision: Revision::default(),
            expiry: expiry.map(Expiry),
        });
        let update = Update { only: Only::Always, action };
        update.evaluate(found, &Value::from_static(operand.as_bytes()), NOW, 8)
    }

    fn stored(value: &'static str, expiry: Option<u64>, result: i64) -> UpdateOutcome {
        let value = Value::from_static(value.as_bytes());
        let change = match expiry {
            Some(expiry) => Change::Expiring(value, Expiry(expiry)),
            None => Change::Put(value),
        };
        UpdateOutcome::Changed(change, Written::Counter(result))
    }

    #[test]
    fn partial_updates_keep_the_ttl() {
        let found = Some(("abc", Some(5_000)));
        assert_eq!(update(Action::Append, found, "de"), stored("abcde", Some(5_000), 5));
        assert_eq!(update(Action::Append, None, "de"), stored("de", None, 2));
        assert_eq!(update(Action::Append, found, "123456"), UpdateOutcome::TooLong);
        assert_eq!(update(Action::Overwrite(1), found, "X"), stored("aXc", Some(5_000), 3));
        assert_eq!(update(Action::Overwrite(2), None, "x"), stored("\0\0x", None, 3));
        assert_eq!(update(Action::Overwrite(u32::MAX), found, "x"), UpdateOutcome::TooLong);
        assert_eq!(update(Action::SetBit(6, true), Some(("a", None)), ""), stored("c", None, 0));
        assert_eq!(update(Action::SetBit(7, false), Some(("a", None)), ""), stored("`", None, 1));
        assert_eq!(update(Action::SetBit(64, true), None, ""), UpdateOutcome::TooLong);
    }

    #[test]
    fn only_a_canonical_integer_is_incremented() {
        let add = |by, value| update(Action::Increment(by), Some((value, Some(5_000))), "");
        assert_eq!(add(3, "-10"), stored("-7", Some(5_000), -7));
        assert_eq!(update(Action::Increment(2), None, ""), stored("2", None, 2));
        assert_eq!(add(i64::MAX, "1"), UpdateOutcome::Rejected(Rejection::Overflow));
        for value in ["007", "+1", "-0", " 1", "1 ", "", "9223372036854775808"] {
            assert_eq!(add(1, value), UpdateOutcome::Rejected(Rejection::NotANumber), "{value}");
        }
    }

    #[test]
    fn the_ttl_changes_only_if_its_condition_holds() {
        let two_seconds = Ttl::Milliseconds(2_000);
        let outcomes =
            |when, known| update(Action::Expire(two_seconds, when), Some(("a", known)), "");
        let set = stored("a", Some(3_000), 1);
        for (when, never, sooner, later) in [
            (When::Always, true, true, true),
            (When::Endless, true, false, false),
            (When::Expiring, false, true, true),
            (When::Later, false, true, false),
            (When::Sooner, true, false, true),
            (When::ExpiringSooner, false, false, true),
        ] {
            for (known, holds) in [(None, never), (Some(2_000), sooner), (Some(4_000), later)] {
                let wanted = if holds { set.clone() } else { UpdateOutcome::Unmet };
                assert_eq!(outcomes(when, known), wanted, "{when:?} with {known:?}");
            }
        }
        let gone = UpdateOutcome::Changed(Change::Delete, Written::Counter(1));
        let at_once = Action::Expire(Ttl::Milliseconds(0), When::Always);
        assert_eq!(update(at_once.clone(), Some(("a", None)), ""), gone);
        assert_eq!(update(at_once, None, ""), UpdateOutcome::Unmet);
    }
}
