//! The operations on hashes.
//!
//! ```text
//!   tree 0:   hashed field -> sequence number (varint) | value
//!   metadata: the last sequence number (varint)
//! ```
//!
//! A full read sorts the fields by sequence number, which is the order of insertion. A hash that
//! outgrows `SMALL_LEN_MAX` drops its metadata, and from then on has no order. `deadlines` has
//! the trees of fields with a TTL.

mod deadlines;
#[cfg(test)]
mod tests;
mod ttl;
#[cfg(test)]
mod ttl_tests;

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::deadlines::FieldTtlSummary;
pub(crate) use self::deadlines::is_deadline_tree;
pub use self::ttl::{
    FieldDeadline, FieldPutCondition, FieldTtlAction, FieldTtlChange, FieldTtlCondition,
    FieldTtlOperation, FieldTtlOutcome,
};
use crate::collection::{Collection, Stop};
use crate::hashed::{self, ElementScan, SMALL_LEN_MAX};
use crate::number::{canonical_integer, float, sum};
use crate::operation::{Operation, OperationAccess, encode};
use crate::random::{RandomPick, check_repeats, read_ranks};
use crate::tree::node::TreeEntry;

/// Each variant names its replies.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum HashOperation {
    /// `Count`.
    Len,
    /// `Values`.
    Get(Vec<Bytes>),
    /// `ValueLen`.
    ValueLen(Bytes),
    /// `Entries`.
    Entries,
    /// `Fields`.
    Fields,
    /// `Entries`.
    Random(RandomPick),
    /// `Page`.
    Scan(ElementScan),
    /// Stores pairs of a field and a value, without a TTL. `Count` of the new fields.
    Set(Vec<(Bytes, Bytes)>),
    /// Stores a value unless the field exists. `Count` of the new fields.
    SetNew {
        field: Bytes,
        value: Bytes,
    },
    /// `Count` of the removed fields.
    Remove(Vec<Bytes>),
    /// Removes fields. `Values` that they had.
    Take(Vec<Bytes>),
    /// `Integer`, `NotANumber` or `Overflow`.
    Increment {
        field: Bytes,
        by: i64,
    },
    /// `by` is a decimal number. `Float`, `NotANumber` or `Overflow`.
    IncrementFloat {
        field: Bytes,
        by: Bytes,
    },
    /// Like `Scan`, but omits the elements that do not match a glob pattern.
    ScanMatching {
        scan: ElementScan,
        pattern: Bytes,
    },
    Ttl(FieldTtlOperation),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum HashReply {
    Count(u64),
    /// One item for each requested field.
    Values(Vec<Option<Bytes>>),
    /// `None` if the field does not exist.
    ValueLen(Option<u64>),
    /// Pairs of a field and its value.
    Entries(Vec<(Bytes, Bytes)>),
    Fields(Vec<Bytes>),
    Page {
        cursor: u64,
        entries: Vec<(Bytes, Bytes)>,
    },
    /// The new value.
    Integer(i64),
    /// The new value, as it is stored.
    Float(Bytes),
    /// The value is not a number of the required type.
    NotANumber,
    /// The sum is out of range, or is not finite.
    Overflow,
    /// One item for each requested field, and the time of the operation.
    Deadlines {
        now: u64,
        deadlines: Vec<FieldDeadline>,
    },
    /// One item for each requested field.
    TtlOutcomes(Vec<FieldTtlOutcome>),
}

impl From<FieldTtlAction> for Operation {
    fn from(action: FieldTtlAction) -> Operation {
        Operation::Hash(HashOperation::Ttl(FieldTtlOperation { now: None, action }))
    }
}

impl HashOperation {
    pub(crate) fn access(&self) -> OperationAccess {
        match self {
            HashOperation::Len
            | HashOperation::Get(_)
            | HashOperation::ValueLen(_)
            | HashOperation::Entries
            | HashOperation::Fields
            | HashOperation::Random(_)
            | HashOperation::Scan(_)
            | HashOperation::ScanMatching { .. } => OperationAccess::Read,
            HashOperation::Remove(_) | HashOperation::Take(_) => OperationAccess::Consume,
            HashOperation::Set(_)
            | HashOperation::SetNew { .. }
            | HashOperation::Increment { .. }
            | HashOperation::IncrementFloat { .. } => OperationAccess::Store,
            HashOperation::Ttl(operation) => operation.action.access(),
        }
    }
}

pub(crate) fn run(
    operation: &HashOperation,
    collection: &mut Collection<'_>,
) -> Result<HashReply, Stop> {
    Ok(match operation {
        HashOperation::Len => HashReply::Count(deadlines::live_count(collection)),
        HashOperation::Get(fields) => {
            let keys = hashed::keys(collection.elements(fields));
            HashReply::Values(get_all(collection, &keys)?)
        }
        HashOperation::ValueLen(field) => {
            HashReply::ValueLen(get(collection, field)?.map(|it| it.len() as u64))
        }
        HashOperation::Entries => HashReply::Entries(read_all(collection)?),
        HashOperation::Fields => {
            HashReply::Fields(read_all(collection)?.into_iter().map(|it| it.0).collect())
        }
        HashOperation::Random(pick) if pick.is_whole(deadlines::live_count(collection)) => {
            HashReply::Entries(read_all(collection)?)
        }
        HashOperation::Random(pick) => {
            let len = deadlines::live_count(collection);
            let ranks = pick.ranks(collection, len)?;
            let ranks = deadlines::stored_ranks(collection, ranks)?;
            HashReply::Entries(pairs(&read_ranks(collection, &ranks)?)?)
        }
        HashOperation::ScanMatching { scan, pattern } => {
            let mut reply = run(&HashOperation::Scan(*scan), collection)?;
            if let HashReply::Page { entries, .. } = &mut reply {
                hashed::retain_matching(collection, entries, pattern, |it| &it.0)?;
            }
            reply
        }
        HashOperation::Scan(scan) if scan.is_whole(&collection.tree(0)) => {
            HashReply::Page { cursor: 0, entries: read_all(collection)? }
        }
        HashOperation::Scan(scan) => {
            let (cursor, entries) = scan.read(collection, 0)?;
            HashReply::Page {
                cursor,
                entries: pairs(&deadlines::without_stale(collection, entries)?)?,
            }
        }
        HashOperation::Set(pairs) => {
            let pairs = collection.elements(pairs);
            let keys = hashed::keys(pairs.iter().map(|(field, _)| field));
            let added = set_all(collection, &keys, pairs)?;
            deadlines::remove(collection, &keys)?;
            HashReply::Count(added)
        }
        HashOperation::SetNew { field, value } => {
            let is_new = get(collection, field)?.is_none();
            HashReply::Count(if is_new { set(collection, field, value.clone())? } else { 0 })
        }
        HashOperation::Remove(fields) => {
            let keys = hashed::keys(collection.elements(fields));
            HashReply::Count(remove_all(collection, keys)?)
        }
        HashOperation::Take(fields) => HashReply::Values(take(collection, fields)?),
        HashOperation::Increment { field, by } => increment(collection, field, *by)?,
        HashOperation::IncrementFloat { field, by } => increment_float(collection, field, by)?,
        HashOperation::Ttl(operation) => ttl::run(operation, collection)?,
    })
}

/// The sequence number and the value in the value of an entry.
fn decode(stored: &Bytes) -> Result<(u64, Bytes), Stop> {
    let (sequence, value) = postcard::take_from_bytes::<u64>(stored).map_err(|_| Stop::Corrupt)?;
    Ok((sequence, stored.slice_ref(value)))
}

fn value_of(stored: Option<Bytes>) -> Result<Option<Bytes>, Stop> {
    stored.map(|it| Ok(decode(&it)?.1)).transpose()
}

fn pairs(entries: &[TreeEntry]) -> Result<Vec<(Bytes, Bytes)>, Stop> {
    entries.iter().map(|it| Ok((hashed::element(&it.key)?, decode(&it.value)?.1))).collect()
}

fn get(collection: &mut Collection<'_>, field: &[u8]) -> Result<Option<Bytes>, Stop> {
    value_of(stored_values(collection, &[hashed::key(field)])?.pop().flatten())
}

/// The values of the entries of the fields that exist.
fn stored_values(
    collection: &mut Collection<'_>,
    keys: &[Bytes],
) -> Result<Vec<Option<Bytes>>, Stop> {
    let mut stored = hashed::get_all(&mut collection.tree(0), keys)?;
    for (value, is_stale) in stored.iter_mut().zip(deadlines::find_stale(collection, keys)?) {
        value.take_if(|_| is_stale);
    }
    Ok(stored)
}

fn get_all(collection: &mut Collection<'_>, keys: &[Bytes]) -> Result<Vec<Option<Bytes>>, Stop> {
    let stored = stored_values(collection, keys)?;
    let bytes = stored.iter().flatten().map(|it| it.len() as u64).sum();
    check_repeats(collection, bytes)?;
    collection.charge(0, bytes)?;
    stored.into_iter().map(value_of).collect()
}

fn read_all(collection: &mut Collection<'_>) -> Result<Vec<(Bytes, Bytes)>, Stop> {
    let entries = hashed::read_all(collection)?;
    let mut entries = deadlines::without_stale(collection, entries)?;
    if !collection.metadata().is_empty() {
        entries.sort_by_cached_key(|it| decode(&it.value).ok().map(|(sequence, _)| sequence));
    }
    pairs(&entries)
}

/// Keeps the TTLs of the fields, which have these `keys`. Returns the number of new fields.
fn set_all(
    collection: &mut Collection<'_>,
    keys: &[Bytes],
    pairs: &[(Bytes, Bytes)],
) -> Result<u64, Stop> {
    deadlines::purge(collection, keys)?;
    let old_len = collection.tree(0).len();
    let mut order = InsertionOrder { len: old_len, metadata: collection.metadata().clone() };
    collection.tree(0).upsert_all(keys, |index, old| {
        let sequence = old.map_or_else(|| order.next_sequence(), |old| Ok(decode(old)?.0))?;
        let value = &pairs[index].1;
        let mut stored = Vec::with_capacity(2 + value.len());
        postcard::to_extend(&sequence, &mut stored).expect("encoding into memory cannot fail");
        stored.extend_from_slice(value);
        Ok(stored.into())
    })?;
    collection.set_metadata(order.metadata);
    Ok(order.len - old_len)
}

fn set(collection: &mut Collection<'_>, field: &Bytes, value: Bytes) -> Result<u64, Stop> {
    set_all(collection, &[hashed::key(field)], &[(field.clone(), value)])
}

/// Returns the number of fields that existed.
fn remove_all(collection: &mut Collection<'_>, mut keys: Vec<Bytes>) -> Result<u64, Stop> {
    let mut is_stale = deadlines::find_stale(collection, &keys)?.into_iter();
    keys.retain(|_| is_stale.next() != Some(true));
    let removed = hashed::remove_all(&mut collection.tree(0), &keys)?;
    deadlines::remove(collection, &keys).map(|()| removed)
}

/// The length and the metadata of a hash while fields are added.
struct InsertionOrder {
    len: u64,
    metadata: Bytes,
}

impl InsertionOrder {
    /// Allocates the number of a new field. A hash without an order uses the shortest number.
    fn next_sequence(&mut self) -> Result<u64, Stop> {
        let next = match self.len {
            0 => Some(0),
            SMALL_LEN_MAX.. => None,
            _ if self.metadata.is_empty() => None,
            _ => decode(&self.metadata)?.0.checked_add(1),
        };
        self.len = self.len.saturating_add(1);
        self.metadata = next.map_or(Bytes::new(), |it| encode(&it));
        Ok(next.unwrap_or(0))
    }
}

fn take(collection: &mut Collection<'_>, fields: &[Bytes]) -> Result<Vec<Option<Bytes>>, Stop> {
    let fields = collection.elements(fields);
    let (keys, mut seen) = (hashed::keys(fields), BTreeSet::new());
    let values = get_all(collection, &keys)?.into_iter().zip(fields);
    let values = values.map(|(value, field)| value.filter(|_| seen.insert(field))).collect();
    remove_all(collection, keys)?;
    collection.replay_as(Operation::Hash(HashOperation::Remove(fields.to_vec())));
    Ok(values)
}

fn increment(collection: &mut Collection<'_>, field: &Bytes, by: i64) -> Result<HashReply, Stop> {
    let Some(old) = get(collection, field)?.map_or(Some(0), |it| canonical_integer(&it)) else {
        return Ok(HashReply::NotANumber);
    };
    let Some(new) = old.checked_add(by) else { return Ok(HashReply::Overflow) };
    set(collection, field, new.to_string().into())?;
    Ok(HashReply::Integer(new))
}

fn increment_float(
    collection: &mut Collection<'_>,
    field: &Bytes,
    by: &[u8],
) -> Result<HashReply, Stop> {
    let old = get(collection, field)?.unwrap_or(Bytes::from_static(b"0"));
    if float(&old).and(float(by)).is_none() {
        return Ok(HashReply::NotANumber);
    }
    let Some(new) = sum(&old, by) else { return Ok(HashReply::Overflow) };
    let new = Bytes::from(new);
    set(collection, field, new.clone())?;
    Ok(HashReply::Float(new))
}
