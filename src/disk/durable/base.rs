//! The store behind the log, as the engine sees it: the records as of the last checkpoint.

use std::fmt;
use std::ops::Bound;

use tandem_protocol::types::{Incarnation, KeySet, Record, Revision, Value};
use tandem_store::Page;

use super::overlay::Overlay;

/// Why the store cannot be read or written.
#[derive(Debug)]
pub enum BaseError {
    /// It is not what was written.
    Corrupt(String),
    /// Another version of the program wrote it.
    UnsupportedFormat(String),
    /// Another process has it open.
    InUse,
    /// The disk or the system refused.
    Io(String),
    /// There is no space. The existing content is unchanged.
    Full(String),
}

impl fmt::Display for BaseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BaseError::Corrupt(detail) => write!(f, "the store is corrupt: {detail}"),
            BaseError::UnsupportedFormat(found) => write!(
                f,
                "the store has an unsupported format, {found}: run the version of Tandem that \
                 wrote it"
            ),
            BaseError::InUse => f.write_str("the store is in use by another process"),
            BaseError::Io(detail) => write!(f, "cannot read or write the store: {detail}"),
            BaseError::Full(detail) => write!(f, "no disk space is left for the store: {detail}"),
        }
    }
}

impl std::error::Error for BaseError {}

/// The content of a checkpoint beside the records.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct CheckpointMeta {
    /// The first log file whose content comes after this checkpoint; 0 = the whole log does.
    pub log_from: u64,
    /// The incarnation whose state this is.
    pub identity: Option<Incarnation>,
    /// The state of each key set, encoded.
    pub sets: Vec<(KeySet, Vec<u8>)>,
}

/// How much one read of a store covers. It ends with the row that reaches either limit.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ScanLimit {
    /// Rows, including those of deleted records.
    pub rows: usize,
    /// Bytes of keys and values.
    pub bytes: usize,
}

#[cfg(test)]
impl ScanLimit {
    pub const ALL: ScanLimit = ScanLimit { rows: usize::MAX, bytes: usize::MAX };
}

/// The records as of the last checkpoint.
pub trait BaseStore: Send + Sync {
    /// The record of `key`.
    fn get(&self, set: KeySet, key: &[u8]) -> Result<Option<(Value, Revision)>, BaseError>;

    /// The records of `set` from a bound on, in the order of their keys, within `reach`.
    fn range(&self, set: KeySet, from: Bound<&[u8]>, limit: ScanLimit) -> Result<Page, BaseError>;

    /// The records whose keys are too long for a row of the store. They are stored apart, and `get`
    /// and `range` do not return them.
    fn oversized(&self) -> Result<Vec<(KeySet, Record)>, BaseError> {
        Ok(Vec::new())
    }

    /// The content of the last checkpoint beside the records.
    fn meta(&self) -> Result<CheckpointMeta, BaseError>;

    /// Makes changes and meta durable, all or nothing. A call that found no space may be repeated.
    fn checkpoint(&self, changes: &Overlay, meta: &CheckpointMeta) -> Result<(), BaseError>;

    /// The approximate number of records.
    fn count(&self) -> u64;

    /// Merges the runs that checkpoints left, if a merge is due. This takes long. A checkpoint
    /// waits for it only if there would be too many runs.
    fn merge(&self) -> Result<(), BaseError>;

    /// The number of overlapping sorted runs, which a read has to search.
    fn runs(&self) -> usize;

    /// Frees the space of deleted and replaced records, if there is enough space for the merge that
    /// does it. This takes long, and nothing waits for it.
    fn reclaim(&self) -> Result<(), BaseError>;
}
