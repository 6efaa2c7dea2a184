//! The encoding of the metaserver's rows, and the `MetaStore` interface that the journal and etcd
//! implement.

use tandem_protocol::encoding::{describe, encode_after};
use tandem_protocol::records::MetaRecord;

use crate::journal::MetaStoreError;

/// The version of the row encoding. Other versions are rejected.
pub const FORMAT: u8 = 2;

/// Rows of this kind and above are *extension rows*. Each store keeps them where 0.1.1 does not
/// look, so that version can still open the state during a rolling upgrade or after a rollback. It
/// then changes the other rows without updating these, which their readers must tolerate.
const FIRST_EXTENSION_KIND: u8 = 16;

/// Whether rows of `kind` are extension rows.
#[must_use]
pub fn is_extension(kind: u8) -> bool {
    kind >= FIRST_EXTENSION_KIND
}

/// Whether rows of `kind` are *optional rows*: extension rows that any version may ignore. Version
/// 0.2.0 rejects an unknown extension row, so each store keeps these where that version does not
/// look either.
#[must_use]
pub fn is_optional(kind: u8) -> bool {
    (64..128).contains(&kind)
}

/// Durable storage for the metaserver's rows.
pub trait MetaStore: Send {
    /// Makes `records` durable atomically. A later record replaces an earlier one of the same row.
    ///
    /// # Errors
    /// After `Full` or `EtcdFull`, nothing is lost and the same records can be retried. After any
    /// other error the store must not be used again.
    fn commit(&mut self, records: &[MetaRecord]) -> Result<(), MetaStoreError>;

    /// All rows as of the last commit: cluster, servers, key sets, recoveries, disks, losses, each
    /// sorted by ID.
    fn records(&self) -> Vec<MetaRecord>;

    /// Frees the space that is reserved for a full disk. Returns whether there was any.
    ///
    /// # Errors
    /// An I/O error.
    fn release_reserve(&self) -> Result<bool, MetaStoreError> {
        Ok(false)
    }

    /// Calls `callback` when this process loses the right to write, even if it is not writing.
    fn on_deposed(&mut self, callback: Box<dyn FnOnce(MetaStoreError) + Send>) {
        drop(callback);
    }
}

/// An error from decoding a stored row.
#[derive(Debug)]
pub enum RowDecodeError {
    Corrupt(String),
    /// Another version of Tandem wrote the row.
    Unknown(String),
    /// The row has this unsupported format version.
    UnsupportedFormat(u8),
}

/// The row key of a record: its kind, and its ID within that kind.
pub fn row(record: &MetaRecord) -> (u8, u64) {
    match record {
        MetaRecord::Cluster(_) => (1, 0),
        MetaRecord::Server(server) => (2, u64::from(server.entry.id.0)),
        MetaRecord::Set(set) => (3, u64::from(set.set.0)),
        MetaRecord::Recovery(recovery) => (4, recovery.id.0),
        MetaRecord::RecoveryForgotten(id) => (4, id.0),
        MetaRecord::Disk(disk) => (5, u64::from(disk.server.0)),
        MetaRecord::Loss(loss) => (6, u64::from(loss.set.0)),
        MetaRecord::Drain(row) => (7, u64::from(row.server.0)),
        MetaRecord::Membership(server, _) => (8, u64::from(server.0)),
        MetaRecord::FormatGuard(_) => (9, 0),
        MetaRecord::MovedToMajority => (10, 0),
        MetaRecord::LastBackup(_) => (20, 0),
        MetaRecord::Settings(_) => (24, 0),
        MetaRecord::Causes(_) => (28, 0),
        MetaRecord::Replication(_) => (32, 0),
        MetaRecord::Placed(_) => (64, 0),
    }
}

/// Encodes a record as a row value.
#[must_use]
pub fn encode(record: &MetaRecord) -> Vec<u8> {
    encode_after(vec![FORMAT], record)
}

/// Decodes the row with this key and value.
///
/// # Errors
/// The row is corrupt, or was written by another version.
pub fn decode(key: (u8, u64), value: &[u8]) -> Result<MetaRecord, RowDecodeError> {
    let row_is = |what: &str| format!("row {} of kind {} {what}", key.1, key.0);
    let corrupt = |what| RowDecodeError::Corrupt(row_is(what));
    let (&format, encoded) = value.split_first().ok_or_else(|| corrupt("is empty"))?;
    if format != FORMAT {
        return Err(RowDecodeError::UnsupportedFormat(format));
    }
    match postcard::take_from_bytes::<MetaRecord>(encoded) {
        Ok((MetaRecord::RecoveryForgotten(_), _)) => {
            Err(corrupt("contains a record that is not a row"))
        }
        Ok((record, [])) if row(&record) == key => Ok(record),
        Ok((_, [])) => Err(corrupt("contains the record of a different row")),
        Ok((_, _)) => Err(RowDecodeError::Unknown(row_is("has trailing bytes"))),
        Err(error) => Err(RowDecodeError::Unknown(row_is(&format!(
            "cannot be decoded: {}",
            describe(&error)
        )))),
    }
}

/// As `decode`, but returns `None` for an optional row that this version does not know.
///
/// # Errors
/// As for `decode`.
pub fn decode_known(key: (u8, u64), value: &[u8]) -> Result<Option<MetaRecord>, RowDecodeError> {
    match decode(key, value) {
        Err(RowDecodeError::Unknown(_)) if is_optional(key.0) => Ok(None),
        decoded => decoded.map(Some),
    }
}
