//! Turns a part of a change log into the current state of its keys, for both engines.

use std::collections::BTreeSet;

use bytes::Bytes;
use tandem_protocol::row::{Row, StoredValue};
use tandem_protocol::types::{ChangedKeys, Op};

use crate::change_log::{LoggedChange, TRANSACTION_BYTES_MAX};

/// A result ends after this many changes, even if they concern only a few keys.
const CHANGES_MAX: usize = 65_536;

/// The current state, according to `read`, of the keys in `changes`, which cover the ops `(after,
/// through]`. The result stays within `items_max` keys and `bytes_max` bytes, but includes all keys
/// of the first op. `None` if those exceed `TRANSACTION_BYTES_MAX`.
///
/// # Errors
/// Any error from `read`.
pub fn read_changed_keys<'a, E>(
    changes: impl Iterator<Item = LoggedChange<'a>>,
    (after, through): (Op, Op),
    items_max: u32,
    bytes_max: u32,
    mut read: impl FnMut(&[u8]) -> Result<Option<StoredValue>, E>,
) -> Result<Option<ChangedKeys>, E> {
    let mut result = ChangedKeys { through, ..ChangedKeys::default() };
    let mut seen: BTreeSet<&[u8]> = BTreeSet::new();
    let (mut bytes, mut largest) = (0_u64, 0);
    for (index, LoggedChange { op, key, .. }) in changes.enumerate() {
        if seen.contains(key) && (index < CHANGES_MAX || op == after.next()) {
            continue;
        }
        let found = read(key)?;
        let size = (key.len() + found.as_ref().map_or(0, |it| it.value.len())) as u64;
        bytes += size;
        let is_full = seen.len() >= items_max as usize || bytes > u64::from(bytes_max);
        if op == after.next() {
            // A reader resumes after an op, so the first write cannot be split.
            largest = largest.max(size);
            if bytes - largest > TRANSACTION_BYTES_MAX {
                return Ok(None);
            }
        } else if is_full || index >= CHANGES_MAX {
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
    Ok(Some(result))
}
