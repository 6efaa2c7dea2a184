//! Rows: what a key set stores for each key, and how an entry of format 2 changes them (rule 47).

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::collections::CollectionSummary;
pub use crate::collections::ValueKind;
use crate::collections::hash::FieldTtlSummary;
use crate::types::{Expiry, Key, KeySet, Record, Revision, Value};

/// The version of the data that a cluster may write (rule 35).
#[derive(
    Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize,
)]
pub enum FormatVersion {
    /// What versions 0.1.0 and 0.1.1 can read.
    #[default]
    V1,
    /// Adds system rows, and rows that store their expiration.
    V2,
    /// Adds intents in several parts, reservations, moves of collections, and paged values.
    V3,
}

impl FormatVersion {
    /// The highest version that this build supports.
    pub const LATEST: FormatVersion = FormatVersion::V3;

    /// The number that users see.
    #[must_use]
    pub fn number(self) -> u8 {
        match self {
            FormatVersion::V1 => 1,
            FormatVersion::V2 => 2,
            FormatVersion::V3 => 3,
        }
    }

    #[must_use]
    pub fn from_number(number: u64) -> Option<FormatVersion> {
        [FormatVersion::V1, FormatVersion::V2, FormatVersion::V3]
            .into_iter()
            .find(|it| number == u64::from(it.number()))
    }
}

impl fmt::Display for FormatVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.number().fmt(f)
    }
}

/// Identifies a lease (rule 45).
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct LeaseId {
    /// The key set that stores the lease's record.
    pub set: KeySet,
    /// Chosen at random by the client.
    pub nonce: u64,
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:04x}{:016x}", self.set.0, self.nonce)
    }
}

/// When a row is deleted automatically. At format 1 this is always `Never`, and deadlines are in a
/// separate table.
#[derive(
    Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize,
)]
pub enum Expiration {
    #[default]
    Never,
    /// When the TTL clock reaches this deadline.
    At(Expiry),
    /// When this lease is revoked or expires.
    WithLease(LeaseId),
}

impl Expiration {
    #[must_use]
    pub fn deadline(self) -> Option<Expiry> {
        if let Expiration::At(deadline) = self { Some(deadline) } else { None }
    }

    #[must_use]
    pub fn lease(self) -> Option<LeaseId> {
        if let Expiration::WithLease(lease) = self { Some(lease) } else { None }
    }
}

/// The length that users see: the bytes of a string, or the elements of a collection.
#[must_use]
pub fn length_of(kind: ValueKind, value: &Value) -> u64 {
    if kind.is_collection() {
        let stale = FieldTtlSummary::of(kind, value).map_or(0, |ttls| ttls.stale);
        CollectionSummary::of(value).map_or(0, |it| it.length(kind).saturating_sub(stale))
    } else {
        value.len() as u64
    }
}

/// When the next field of a hash expires (rule 86).
#[must_use]
#[inline]
pub fn next_field_deadline(kind: ValueKind, value: &Value) -> Option<Expiry> {
    FieldTtlSummary::of(kind, value)?.next_deadline.map(Expiry)
}

/// The bytes of a value that count towards a quota. They include a collection's pages.
#[must_use]
pub fn stored_bytes(kind: ValueKind, value: &Value) -> u64 {
    let summary = kind.is_collection().then(|| CollectionSummary::of(value)).flatten();
    summary.map_or(0, |it| it.bytes).max(value.len() as u64)
}

/// A row without its key, as a point read returns it.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct StoredValue {
    pub value: Value,
    pub revision: Revision,
    pub expiration: Expiration,
    /// For a collection, `value` is its header (rule 53).
    pub kind: ValueKind,
}

/// A stored row: a user's key, or a system row.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct Row {
    pub key: Key,
    pub value: Value,
    pub revision: Revision,
    pub expiration: Expiration,
    /// For a collection, `value` is its header (rule 53).
    pub kind: ValueKind,
}

impl Row {
    #[must_use]
    pub fn new(key: Key, StoredValue { value, revision, expiration, kind }: StoredValue) -> Row {
        Row { key, value, revision, expiration, kind }
    }

    /// Whether a record of format 1 cannot represent the row.
    #[must_use]
    pub fn needs_format_2(&self) -> bool {
        self.expiration != Expiration::Never || self.kind.is_collection()
    }

    /// Converts rows to the records of format 1. Returns `None` if that would drop an expiration or
    /// a kind.
    #[must_use]
    pub fn to_records(rows: &[Row]) -> Option<Vec<Record>> {
        let is_lossless = !rows.iter().any(Row::needs_format_2);
        is_lossless.then(|| rows.iter().cloned().map(Record::from).collect())
    }

    /// Converts the records of format 1 to rows.
    #[must_use]
    pub fn from_records(records: Vec<Record>) -> Vec<Row> {
        records.into_iter().map(Row::from).collect()
    }
}

impl From<Row> for StoredValue {
    fn from(Row { value, revision, expiration, kind, .. }: Row) -> StoredValue {
        StoredValue { value, revision, expiration, kind }
    }
}

impl From<Record> for Row {
    fn from(Record { key, value, revision }: Record) -> Row {
        Row { key, value, revision, expiration: Expiration::Never, kind: ValueKind::String }
    }
}

impl From<Row> for Record {
    fn from(Row { key, value, revision, .. }: Row) -> Record {
        Record { key, value, revision }
    }
}

/// A key of any type, as a scan returns it.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct ScannedKey {
    pub key: Key,
    /// Empty for a collection, and in a scan without values.
    pub value: Value,
    /// The revision of the last change. For a collection, that is the last change of any element.
    pub revision: Revision,
    pub kind: ValueKind,
}

impl From<Row> for ScannedKey {
    fn from(Row { key, value, revision, kind, .. }: Row) -> ScannedKey {
        let value = if kind.is_collection() { Value::new() } else { value };
        ScannedKey { key, value, revision, kind }
    }
}

impl From<Record> for ScannedKey {
    fn from(Record { key, value, revision }: Record) -> ScannedKey {
        ScannedKey { key, value, revision, kind: ValueKind::String }
    }
}

impl ScannedKey {
    /// Drops the kind, so that a collection looks like an empty string.
    #[must_use]
    pub fn into_record(self) -> Record {
        Record { key: self.key, value: self.value, revision: self.revision }
    }
}

/// The new state of one row.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct RowChange {
    pub key: Key,
    /// `None` for a delete.
    pub value: Option<Value>,
    pub expiration: Expiration,
    /// For a collection, `value` is its header (rule 53).
    pub kind: ValueKind,
}

impl RowChange {
    /// An upper bound on the encoded size of a change, apart from its key and value.
    pub const OVERHEAD_BYTES: usize = 32;

    /// Stores a string that does not expire.
    #[must_use]
    pub fn put(key: Key, value: Value) -> RowChange {
        RowChange {
            key,
            value: Some(value),
            expiration: Expiration::Never,
            kind: ValueKind::String,
        }
    }

    #[must_use]
    pub fn delete(key: Key) -> RowChange {
        RowChange { key, value: None, expiration: Expiration::Never, kind: ValueKind::String }
    }

    /// An upper bound on the encoded size.
    #[must_use]
    pub fn bytes(&self) -> usize {
        RowChange::OVERHEAD_BYTES + self.key.len() + self.value.as_ref().map_or(0, Value::len)
    }
}
