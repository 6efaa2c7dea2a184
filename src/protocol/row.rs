//! Rows: what a key set stores for each key, and how an entry of format 2 changes them (rule 47).

use std::fmt;

use serde::{Deserialize, Serialize};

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
}

impl FormatVersion {
    /// The highest version that this build supports.
    pub const LATEST: FormatVersion = FormatVersion::V2;

    /// The number that users see.
    #[must_use]
    pub fn number(self) -> u8 {
        match self {
            FormatVersion::V1 => 1,
            FormatVersion::V2 => 2,
        }
    }

    #[must_use]
    pub fn from_number(number: u64) -> Option<FormatVersion> {
        [FormatVersion::V1, FormatVersion::V2]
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

/// A row without its key, as a point read returns it.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct StoredValue {
    pub value: Value,
    pub revision: Revision,
    pub expiration: Expiration,
}

/// A stored row: a user's key, or a system row.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct Row {
    pub key: Key,
    pub value: Value,
    pub revision: Revision,
    pub expiration: Expiration,
}

impl Row {
    #[must_use]
    pub fn new(key: Key, StoredValue { value, revision, expiration }: StoredValue) -> Row {
        Row { key, value, revision, expiration }
    }

    /// Converts rows to the records of format 1. Returns `None` if that would drop an expiration.
    #[must_use]
    pub fn to_records(rows: &[Row]) -> Option<Vec<Record>> {
        let is_lossless = rows.iter().all(|row| row.expiration == Expiration::Never);
        is_lossless.then(|| rows.iter().cloned().map(Record::from).collect())
    }

    /// Converts the records of format 1 to rows.
    #[must_use]
    pub fn from_records(records: Vec<Record>) -> Vec<Row> {
        records.into_iter().map(Row::from).collect()
    }
}

impl From<Row> for StoredValue {
    fn from(Row { value, revision, expiration, .. }: Row) -> StoredValue {
        StoredValue { value, revision, expiration }
    }
}

impl From<Record> for Row {
    fn from(Record { key, value, revision }: Record) -> Row {
        Row { key, value, revision, expiration: Expiration::Never }
    }
}

impl From<Row> for Record {
    fn from(Row { key, value, revision, .. }: Row) -> Record {
        Record { key, value, revision }
    }
}

/// The new state of one row.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct RowChange {
    pub key: Key,
    /// `None` for a delete.
    pub value: Option<Value>,
    pub expiration: Expiration,
}

impl RowChange {
    /// An upper bound on the encoded size of a change, apart from its key and value.
    pub const OVERHEAD_BYTES: usize = 32;

    /// Stores a row that does not expire.
    #[must_use]
    pub fn put(key: Key, value: Value) -> RowChange {
        RowChange { key, value: Some(value), expiration: Expiration::Never }
    }

    #[must_use]
    pub fn delete(key: Key) -> RowChange {
        RowChange { key, value: None, expiration: Expiration::Never }
    }

    /// An upper bound on the encoded size.
    #[must_use]
    pub fn bytes(&self) -> usize {
        RowChange::OVERHEAD_BYTES + self.key.len() + self.value.as_ref().map_or(0, Value::len)
    }
}
