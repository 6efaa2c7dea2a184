//! Messages with which the members of a key set repair and compare ranges of keys (rules 76, 77).

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::damage::{DamagedRange, KeyRange};
use crate::row::Row;
use crate::types::{CopyRunId, Epoch, Key, Op};

/// The content of a `PeerMessage::Repair`.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum RepairMessage {
    Request(RangeRequest),
    Reply(RangeReply),
    /// Like `PeerMessage::CopyChunk`, for a range that no member has intact. `rows` are the rows
    /// that are newer than the damage.
    DamagedChunk {
        run: CopyRunId,
        range: DamagedRange,
        read_at: Op,
        rows: Vec<Row>,
    },
    /// The last chunk of an incremental resync, if the primary has lost some of the changes up to
    /// the op `after`. Each key comes with the op of its last change.
    DamagedKeys {
        run: CopyRunId,
        after: Op,
        read_at: Op,
        keys: Vec<(Key, Op)>,
    },
}

/// Requests the first page of a range from another member.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct RangeRequest {
    pub id: u64,
    pub epoch: Epoch,
    pub keys: KeyRange,
    /// The page is read only after this op has committed.
    pub not_before: Op,
    pub detail: RangeDetail,
}

/// What a `RangeRequest` asks for.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum RangeDetail {
    Rows,
    Digests,
}

/// The first page of a requested range.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct RangeReply {
    pub id: u64,
    /// The page reflects no later op.
    pub read_at: Op,
    /// The last key that the page covers. `None` is the end of the key set.
    pub through: Option<Key>,
    pub content: RangeContent,
}

/// The content of a page.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum RangeContent {
    Rows(Vec<Row>),
    Digests(Vec<RowDigest>),
    /// The whole page is damaged on this member too.
    Damaged,
}

/// The hashes by which two replicas compare a row.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct RowDigest {
    pub key: u64,
    /// Covers the value, the revision, the expiration and the type.
    pub content: u64,
}

impl RowDigest {
    #[must_use]
    pub fn of(row: &Row) -> RowDigest {
        let metadata = postcard::to_vec(&(row.revision, row.expiration, row.kind));
        let seed = xxh3_64(&metadata.expect("encoding into memory cannot fail"));
        RowDigest { key: Self::hash_key(&row.key), content: xxh3_64_with_seed(&row.value, seed) }
    }

    #[must_use]
    pub fn hash_key(key: &[u8]) -> u64 {
        xxh3_64(key)
    }
}

impl RepairMessage {
    /// The rows that the message carries.
    #[must_use]
    pub fn rows(&self) -> &[Row] {
        match self {
            RepairMessage::Reply(RangeReply { content: RangeContent::Rows(rows), .. })
            | RepairMessage::DamagedChunk { rows, .. } => rows,
            RepairMessage::Reply(_)
            | RepairMessage::Request(_)
            | RepairMessage::DamagedKeys { .. } => &[],
        }
    }
}
