//! The state of one key in a transaction: what was read, and what will be written.

use tandem_os::clock;
use tandem_protocol::message::{Action, CurrentValue, Only, Ttl, Update, UpdateOutcome};
use tandem_protocol::row::LeaseId;
use tandem_protocol::types::{Change, Expiry, Position, Revision, Value};

use crate::api::answers::Item;

/// A read of one key from its primary.
#[derive(Clone, Debug)]
pub(super) struct KeyRead {
    pub(super) item: Option<Item>,
    expiry: Option<Expiry>,
    lease: Option<LeaseId>,
    pub(super) source: ReadSource,
}

/// What is known about the time of a `KeyRead`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum ReadSource {
    /// The key's key set was at this position.
    Position(Position),
    /// The key was part of the transaction's one atomic read, which may span key sets.
    AtomicRead,
}

impl KeyRead {
    pub(super) fn new(item: Option<Item>, source: ReadSource) -> KeyRead {
        KeyRead { item, expiry: None, lease: None, source }
    }

    /// Adds the TTL and the lease that the primary returned.
    pub(super) fn expiring(mut self, ttl_ms: Option<u64>, lease: Option<LeaseId>) -> KeyRead {
        self.set_ttl(ttl_ms);
        KeyRead { lease, ..self }
    }

    pub(super) fn set_ttl(&mut self, ttl_ms: Option<u64>) {
        self.expiry = ttl_ms.map(|it| Expiry(now().0.saturating_add(it)));
    }

    /// The key's lease, if its TTL is unknown because it is in another key set.
    pub(super) fn unresolved_lease(&self) -> Option<LeaseId> {
        self.lease.filter(|_| self.expiry.is_none())
    }

    pub(super) fn revision(&self) -> Option<Revision> {
        self.item.as_ref().map(|it| it.revision)
    }
}

/// The buffered state of one key. The default is a key that was neither read nor written.
#[derive(Clone, Debug, Default)]
pub(super) struct BufferedKey {
    /// `None` after a blind write.
    pub(super) read: Option<KeyRead>,
    write: Option<BufferedWrite>,
}

#[derive(Clone, Debug)]
struct BufferedWrite {
    /// `None` for a delete.
    value: Option<Value>,
    /// On the local clock.
    expiry: Option<Expiry>,
    /// No write has replaced the stored TTL or lease. `expiry` cannot show this, because a key with
    /// a lease in another key set is read without a TTL.
    keeps_expiration: bool,
}

/// The local monotonic time, on which a transaction computes expiry times.
fn now() -> Expiry {
    Expiry(clock::now().0 / 1_000_000)
}

fn remaining_ms(expiry: Expiry) -> u64 {
    expiry.0.saturating_sub(now().0).max(1)
}

impl From<KeyRead> for BufferedKey {
    fn from(read: KeyRead) -> BufferedKey {
        BufferedKey { read: Some(read), write: None }
    }
}

impl BufferedKey {
    pub(super) fn is_written(&self) -> bool {
        self.write.is_some()
    }

    pub(super) fn discard_write(&mut self) {
        self.write = None;
    }

    fn current(&self) -> Option<CurrentValue<'_>> {
        let (value, expiry) = match (&self.write, &self.read) {
            (Some(write), _) => (write.value.as_ref()?, write.expiry),
            (None, Some(read)) => (&read.item.as_ref()?.value, read.expiry),
            (None, None) => return None,
        };
        let revision = self.read.as_ref().and_then(KeyRead::revision).unwrap_or_default();
        Some(CurrentValue { value, revision, expiry })
    }

    /// The value and its remaining TTL in milliseconds, including the buffered write.
    pub(super) fn value(&self) -> Option<(Value, Option<u64>)> {
        self.current().map(|it| (it.value.clone(), it.expiry.map(remaining_ms)))
    }

    /// Applies an update to the buffered state.
    pub(super) fn update(
        &mut self,
        update: &Update,
        operand: &Value,
        bytes_max: usize,
    ) -> UpdateOutcome {
        let outcome = update.evaluate(self.current(), operand, now(), bytes_max);
        if let UpdateOutcome::Changed(change, _) = &outcome {
            let (value, expiry) = match change {
                Change::Put(value) => (Some(value.clone()), None),
                Change::Expiring(value, expiry) => (Some(value.clone()), Some(*expiry)),
                _ => (None, None),
            };
            let keeps_expiration = update.action.keeps_expiration()
                && self.write.as_ref().is_none_or(|it| it.keeps_expiration);
            self.write = Some(BufferedWrite { value, expiry, keeps_expiration });
        }
        outcome
    }

    /// The condition that the key is as it was read. With `is_continuous`, an absent key must also
    /// have stayed absent in between.
    pub(super) fn condition(&self, is_continuous: bool) -> Option<Only> {
        let read = self.read.as_ref()?;
        Some(match (read.revision(), read.source) {
            (Some(revision), _) => Only::Revision(revision),
            (None, ReadSource::Position(at)) if is_continuous => Only::AbsentSince(at.revision()),
            (None, _) => Only::Absent,
        })
    }

    /// The write that the primary must apply, if any, and its operand.
    pub(super) fn action(&self) -> Option<(Action, Value)> {
        let write = self.write.as_ref()?;
        let Some(value) = write.value.clone() else {
            let action = match &self.read {
                None => Action::UNCONDITIONAL_DELETE,
                Some(read) => read.item.as_ref().map(|_| Action::Delete)?,
            };
            return Some((action, Value::new()));
        };
        let ttl = match write.expiry {
            _ if write.keeps_expiration => Ttl::Unchanged,
            Some(expiry) => Ttl::Milliseconds(remaining_ms(expiry)),
            None => Ttl::Endless,
        };
        Some((Action::Put(ttl), value))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a commit keeps a key's TTL or lease only if all buffered writes keep it, and validates
    //! an absence as strictly as it was asked to.
    //! Method: sequences of updates on one buffered key.

    use super::*;

    fn read(value: Option<&'static str>) -> BufferedKey {
        let item = value.map(|it| Item { value: it.into(), revision: Revision::default() });
        KeyRead::new(item, ReadSource::Position(Position::default())).into()
    }

    fn committed(mut key: BufferedKey, actions: &[Action]) -> Option<Action> {
        for action in actions {
            key.update(&Update { only: Only::Always, action: action.clone() }, &"1".into(), 100);
        }
        key.action().map(|(action, _)| action)
    }

    #[test]
    fn only_updates_in_place_keep_a_lease() {
        let (keep, replace) = (Action::Put(Ttl::Unchanged), Action::Put(Ttl::Endless));
        for (actions, expected) in [
            (vec![replace.clone()], &replace),
            (vec![keep.clone()], &keep),
            (vec![Action::Append, Action::Increment(1)], &keep),
            (vec![replace.clone(), Action::Append], &replace),
            (vec![Action::Delete, keep.clone()], &replace),
        ] {
            assert_eq!(
                committed(read(Some("7")), &actions).as_ref(),
                Some(expected),
                "{actions:?}"
            );
        }
    }

    #[test]
    fn a_delete_is_sent_unless_the_key_was_read_as_absent() {
        let delete = [Action::UNCONDITIONAL_DELETE];
        assert_eq!(committed(read(Some("7")), &delete), Some(Action::Delete));
        assert_eq!(committed(read(None), &delete), None);
        assert_eq!(committed(BufferedKey::default(), &delete), Some(Action::UNCONDITIONAL_DELETE));
    }

    #[test]
    fn only_a_read_adds_a_condition() {
        assert_eq!(BufferedKey::default().condition(true), None);
        assert_eq!(read(None).condition(false), Some(Only::Absent));
        assert_eq!(read(None).condition(true), Some(Only::AbsentSince(Revision::default())));
    }
}
