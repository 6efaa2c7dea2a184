//! Watches: every committed change of the keys with a prefix, in the order of the log (rule 24).
//!
//! A watch travels as a `Scan` that `WATCH` marks, with a position in place of the last key. The
//! answer is a page of changes. Servers of the version 0.1.0 refuse the mark as `Unsupported`.

use super::Operation;
use crate::types::{Key, KeySet, Position, Record, Revision, Value};

/// In the `expiry_ms` of a scan: it is answered once a key with its prefix has changed after the
/// position in `after`.
pub const WATCH: u64 = 5;

/// The last byte of a key in such an answer: what happened to it.
const DELETED: u8 = 0;
const STORED: u8 = 1;
const STORED_FOR: u8 = 2;

/// A change as a watch is told of it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ToldChange {
    pub key: Key,
    /// None = it was deleted.
    pub value: Option<Value>,
    pub revision: Revision,
    /// Milliseconds since its commit.
    pub age_ms: u32,
    /// The milliseconds that the key has left; none if it does not expire.
    pub left_ms: Option<u64>,
}

/// The operation that watches the keys of `set` with `prefix`; none = from now on.
#[must_use]
pub fn watch(set: KeySet, prefix: Key, from: Option<Position>, bytes_max: u32) -> Operation {
    let encode = |it: Position| postcard::to_allocvec(&it).expect("a position has an encoding");
    let after = from.map(|it| encode(it).into());
    Operation::Scan { set, prefix, after, items_max: u32::MAX, bytes_max }
}

/// The position that such an operation names.
///
/// # Errors
///
/// The bytes are no position.
pub fn watched_from(after: Option<&Key>) -> Result<Option<Position>, postcard::Error> {
    after.map(|it| postcard::from_bytes(it)).transpose()
}

impl ToldChange {
    /// The change as a record of the answer. Behind the key stand its milliseconds and a mark.
    #[must_use]
    pub fn record(self) -> Record {
        let ToldChange { key, value, revision, age_ms, left_ms } = self;
        let mark = match (&value, left_ms) {
            (None, _) => DELETED,
            (Some(_), None) => STORED,
            (Some(_), Some(_)) => STORED_FOR,
        };
        let mut name = Vec::with_capacity(key.len() + 13);
        name.extend_from_slice(&key);
        if let (STORED_FOR, Some(left_ms)) = (mark, left_ms) {
            name.extend_from_slice(&left_ms.to_le_bytes());
        }
        name.extend_from_slice(&age_ms.to_le_bytes());
        name.push(mark);
        Record { key: name.into(), value: value.unwrap_or_default(), revision }
    }

    /// The change that a record tells; none if it tells something else.
    #[must_use]
    pub fn of(record: Record) -> Option<ToldChange> {
        let Record { key, value, revision } = record;
        let (&mark, rest) = key.split_last()?;
        let (mut rest, age_ms) = rest.split_last_chunk()?;
        let (value, left_ms) = match mark {
            DELETED => (None, None),
            STORED => (Some(value), None),
            STORED_FOR => {
                let (before, left_ms) = rest.split_last_chunk()?;
                rest = before;
                (Some(value), Some(u64::from_le_bytes(*left_ms)))
            }
            _ => return None,
        };
        let age_ms = u32::from_le_bytes(*age_ms);
        Some(ToldChange { key: key.slice(..rest.len()), value, revision, age_ms, left_ms })
    }
}

#[cfg(test)]
mod tests {
    //! Goal: what is told of a change arrives, and bytes that are no change are refused. Method:
    //! changes of each kind, whole and cut.

    use super::*;

    #[test]
    fn changes_survive_a_round_trip() {
        let (key, revision) = (Key::from("k"), Revision::default());
        for (value, left_ms) in [(None, None), (Some("v"), None), (Some("v"), Some(u64::MAX))] {
            let value = value.map(Value::from);
            let told = ToldChange { key: key.clone(), value, revision, age_ms: 70_000, left_ms };
            let record = told.clone().record();
            let cut = Record { key: record.key.slice(2..), ..record.clone() };
            assert_eq!((ToldChange::of(record), ToldChange::of(cut)), (Some(told), None));
        }
        let odd = Record { key: Key::from("12345678\u{7}"), value: Value::new(), revision };
        assert_eq!(ToldChange::of(odd), None);
    }
}
