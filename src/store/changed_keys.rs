//! Turns a part of a change log into the current state of its keys, for both engines.

use std::collections::BTreeSet;

use bytes::Bytes;
use tandem_protocol::row::{Row, StoredValue};
use tandem_protocol::types::{ChangedKeys, Op};

use crate::change_log::{LoggedChange, TRANSACTION_BYTES_MAX};

/// A result ends after this many changes, even if they concern only a few keys.
const CHANGES_MAX: usize = 65_536;

/// The limits of one read of changes, as in `StoreRead::Changes`.
#[derive(Clone, Copy, Debug)]
pub struct ChangesQuery<'a> {
    /// The ops `(after, through]`.
    pub span: (Op, Op),
    /// The keys of the first op up to this one have been read.
    pub after_key: Option<&'a [u8]>,
    pub items_max: u32,
    pub bytes_max: u32,
}

/// The current state, according to `read`, of the keys in `changes`, which cover the query's span.
/// The result stays within the query's limits, but includes all keys of the first op. If those
/// exceed `TRANSACTION_BYTES_MAX`, it has only the lowest ones, and ends before that op.
///
/// # Errors
/// Any error from `read`.
pub fn read_changed_keys<'a, E>(
    changes: impl Iterator<Item = LoggedChange<'a>>,
    ChangesQuery { span: (after, through), after_key, items_max, bytes_max }: ChangesQuery<'_>,
    mut read: impl FnMut(&[u8]) -> Result<Option<StoredValue>, E>,
) -> Result<ChangedKeys, E> {
    let mut changes = changes.peekable();
    let mut first: Vec<_> =
        std::iter::from_fn(|| changes.next_if(|change| change.op == after.next()))
            .filter(|change| Some(change.key) > after_key)
            .collect();
    first.sort_unstable_by_key(|change| change.key);

    let mut result = ChangedKeys { through, ..ChangedKeys::default() };
    let mut seen: BTreeSet<&[u8]> = BTreeSet::new();
    let (mut bytes, mut largest) = (0_u64, 0);
    for (index, LoggedChange { op, key, .. }) in first.into_iter().chain(changes).enumerate() {
        if seen.contains(key) && (index < CHANGES_MAX || op == after.next()) {
            continue;
        }
        let found = read(key)?;
        let size = (key.len() + found.as_ref().map_or(0, |it| it.value.len())) as u64;
        bytes += size;
        largest = largest.max(size);
        let is_full = if op == after.next() {
            // A client resumes after an op, so the first write may exceed the query's limits.
            bytes - largest > TRANSACTION_BYTES_MAX
        } else {
            seen.len() >= items_max as usize || bytes > u64::from(bytes_max) || index >= CHANGES_MAX
        };
        if is_full {
            result.through = Op(op.0 - 1);
            break;
        }
        let name = Bytes::copy_from_slice(key);
        match found {
            Some(found) => result.records.push(Row::new(name, found)),
            None => result.deleted.push(name),
        }
        seen.insert(key);
    }
    Ok(result)
}
