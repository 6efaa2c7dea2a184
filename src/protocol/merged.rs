//! Watches on transactions that share one commit (rule 24).
//!
//! ```text
//!   batch:    Merged(k: 0 1 2), SET k a, SET k b, SET k c
//!   log:      op 7: empty   op 8: empty   op 9: k = c, and version rows for a and b
//!   a watch:  k = a at 7    k = b at 8    k = c at 9
//! ```
//!
//! A *version row* is a notification row (rule 56), so a value that a later transaction of the
//! same commit has superseded is never stored.

use xxhash_rust::xxh3::xxh3_64;

use crate::keyspace::has_prefix;
use crate::message::{Step, StepAction};
use crate::row::RowChange;
use crate::system::NOTIFICATION_PREFIX;
use crate::types::{EntryChange, Key};

/// Follows `NOTIFICATION_PREFIX`. It is no `NotificationKind`: nobody can subscribe to versions,
/// and they are evicted like changes.
const VERSION_TAG: u8 = 0x80;

/// The most empty entries that precede one entry.
pub const RESERVED_OPS_MAX: usize = 4_096;

/// The key of a version row.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum VersionKey<'a> {
    /// The row is a superseded version of `key`. Its op is `distance` below that of its entry.
    Superseded { key: &'a [u8], distance: u32 },
    /// The superseded versions of `key` were not recorded, because the key set was not watched.
    Omitted { key: &'a [u8] },
}

impl<'a> VersionKey<'a> {
    #[must_use]
    pub fn encode(self) -> Key {
        let (tag, distance) = match self {
            VersionKey::Superseded { distance, .. } => (VERSION_TAG, &distance.to_be_bytes()[..]),
            VersionKey::Omitted { .. } => (VERSION_TAG + 1, &[][..]),
        };
        [NOTIFICATION_PREFIX, &[tag], distance, self.key()].concat().into()
    }

    #[must_use]
    #[inline]
    pub fn decode(row_key: &'a [u8]) -> Option<VersionKey<'a>> {
        let (&tag, rest) = row_key.strip_prefix(NOTIFICATION_PREFIX)?.split_first()?;
        match tag.checked_sub(VERSION_TAG)? {
            0 => {
                let (distance, key) = rest.split_first_chunk()?;
                Some(VersionKey::Superseded { key, distance: u32::from_be_bytes(*distance) })
            }
            1 => Some(VersionKey::Omitted { key: rest }),
            _ => None,
        }
    }

    /// The user's key.
    #[must_use]
    pub fn key(self) -> &'a [u8] {
        let (VersionKey::Superseded { key, .. } | VersionKey::Omitted { key }) = self;
        key
    }
}

/// Whether `rows` lack superseded versions of a key with this prefix.
#[must_use]
pub fn omits_versions(rows: &[RowChange], prefix: &[u8]) -> bool {
    rows.iter().any(|row| {
        matches!(VersionKey::decode(&row.key), Some(VersionKey::Omitted { key })
            if has_prefix(key, prefix))
    })
}

/// The number of empty entries that precede an entry, as the ops of its superseded versions.
#[must_use]
#[inline]
pub fn reserved_ops(change: &EntryChange) -> u32 {
    let EntryChange::Rows(change) = change else { return 0 };
    let distance = |row: &RowChange| match VersionKey::decode(&row.key)? {
        VersionKey::Superseded { distance, .. } => Some(distance),
        VersionKey::Omitted { .. } => None,
    };
    change.rows.iter().filter_map(distance).max().unwrap_or(0)
}

/// Prepends a `StepAction::Merged` for each key that several transactions write, and returns how
/// many it has added. `transactions` has the number of each step's transaction.
pub fn mark_merged(steps: &mut Vec<Step>, transactions: impl IntoIterator<Item = u32>) -> usize {
    let numbered = steps.iter().zip(transactions).filter(|(step, _)| step.writes_key());
    // Sorting by hash compares hardly any keys.
    let mut writes =
        Vec::from_iter(numbered.map(|(step, number)| (xxh3_64(&step.key), &step.key, number)));
    writes.sort_unstable();
    let by_key = writes.chunk_by(|one, next| (one.0, one.1) == (next.0, next.1));
    let merged = by_key.filter(|writes| writes[0].2 != writes[writes.len() - 1].2);
    let marks = Vec::from_iter(merged.map(|writes| Step {
        key: writes[0].1.clone(),
        action: StepAction::Merged(writes.iter().map(|it| it.2).collect()),
    }));
    let count = marks.len();
    steps.splice(..0, marks);
    count
}

#[cfg(test)]
mod tests {
    //! Goal: exactly the keys that several transactions write are marked, and the encoding of
    //! version rows never changes.
    //! Method: a batch and row keys by hand.

    use super::*;
    use crate::message::{Action, Only, Update};
    use crate::types::Value;

    fn update(key: &'static str, action: Action) -> Step {
        Step::update(key.into(), Update { only: Only::Always, action }, Value::new())
    }

    #[test]
    fn only_keys_of_several_transactions_are_marked() {
        let write = |key| update(key, Action::Append);
        let message = || Step::publish("a".into(), Value::new());
        let transactions = [
            vec![write("a"), write("b"), write("b"), write("a"), message()],
            vec![Step::get("a".into()), Step::get("b".into()), message()],
            vec![write("c"), write("a")],
        ];
        let numbers = (0..).zip(&transactions).flat_map(|(number, it)| vec![number; it.len()]);
        let mut steps = transactions.concat();
        assert_eq!(mark_merged(&mut steps, numbers), 1);
        assert_eq!(steps[0], Step { key: "a".into(), action: StepAction::Merged(vec![0, 0, 2]) });
        assert_eq!(steps[1..], transactions.concat());
    }

    #[test]
    fn row_keys_keep_their_encoding() {
        for (key, bytes) in [
            (VersionKey::Superseded { key: b"k", distance: 258 }, &b"\x80\0\0\x01\x02k"[..]),
            (VersionKey::Omitted { key: b"k" }, b"\x81k"),
        ] {
            assert_eq!(key.encode(), [b"\0tandem{\0\xf0", bytes].concat());
            assert_eq!(VersionKey::decode(&key.encode()), Some(key));
        }
    }
}
