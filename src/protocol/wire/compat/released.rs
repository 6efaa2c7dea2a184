//! The data-path types of version 0.1.0.
//!
//! Old peers send these types, and applications match them without a wildcard. They must never gain
//! a variant or a field.

use serde::{Deserialize, Serialize};

pub use super::released_meta::{MetaAnswer, MetaRefusal, MetaRequest};
use crate::message::{AckLevel, Expect, Rejection};
use crate::placement::Partitioner;
use crate::types::{
    Configuration, Key, KeySet, Op, Origin, Position, Record, Revision, ServerId, Value, Written,
};

/// A request to one key set, as used by batches and pipelines.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum Operation {
    /// Reads a key.
    Get { key: Key },
    /// Sets a key, and removes any TTL.
    Put { key: Key, value: Value },
    /// Deletes a key.
    Delete { key: Key },
    /// If the key matches `expect`, sets it to `value`, or deletes it if `value` is `None`.
    Cas { key: Key, expect: Expect, value: Option<Value> },
    /// Adds to a decimal integer. A missing key counts as 0.
    Incr { key: Key, by: i64 },
    /// Reads one page of the keys in `set` that start with `prefix`, in key order, starting after
    /// the key `after`.
    Scan { set: KeySet, prefix: Key, after: Option<Key>, items_max: u32, bytes_max: u32 },
    /// Reads the current state of the keys in `set` that changed after revision `after`, in the
    /// order of their first change.
    Changes { set: KeySet, after: Revision, items_max: u32, bytes_max: u32 },
    /// Like `Put`, with a TTL of `lifetime_ms` milliseconds.
    PutFor { key: Key, value: Value, lifetime_ms: u64 },
    /// Like `Cas` with a value, with a TTL of `lifetime_ms` milliseconds.
    CasFor { key: Key, expect: Expect, value: Value, lifetime_ms: u64 },
}

impl Operation {
    /// Returns the operation's name in logs and metrics.
    #[must_use]
    pub fn name(&self) -> &'static str {
        Self::NAMES[self.name_index()]
    }

    /// All names.
    pub const NAMES: [&'static str; 7] = ["get", "put", "delete", "cas", "incr", "scan", "changes"];

    /// Returns the index of the operation's name in `NAMES`.
    #[must_use]
    #[inline]
    pub fn name_index(&self) -> usize {
        match self {
            Operation::Get { .. } => 0,
            Operation::Put { .. } | Operation::PutFor { .. } => 1,
            Operation::Delete { .. } => 2,
            Operation::Cas { .. } | Operation::CasFor { .. } => 3,
            Operation::Incr { .. } => 4,
            Operation::Scan { .. } => 5,
            Operation::Changes { .. } => 6,
        }
    }

    /// Returns true if the operation may change data, and so needs an origin.
    #[must_use]
    pub fn is_write(&self) -> bool {
        match self {
            Operation::Get { .. } | Operation::Scan { .. } | Operation::Changes { .. } => false,
            Operation::Put { .. }
            | Operation::Delete { .. }
            | Operation::Cas { .. }
            | Operation::PutFor { .. }
            | Operation::CasFor { .. }
            | Operation::Incr { .. } => true,
        }
    }

    /// Returns the operation's key, or `None` if it addresses a whole key set.
    #[must_use]
    pub fn key(&self) -> Option<&Key> {
        match self {
            Operation::Get { key }
            | Operation::Put { key, .. }
            | Operation::Delete { key }
            | Operation::Cas { key, .. }
            | Operation::PutFor { key, .. }
            | Operation::CasFor { key, .. }
            | Operation::Incr { key, .. } => Some(key),
            Operation::Scan { .. } | Operation::Changes { .. } => None,
        }
    }

    /// Returns the value that the operation may store.
    #[must_use]
    pub fn value(&self) -> Option<&Value> {
        match self {
            Operation::Put { value, .. }
            | Operation::PutFor { value, .. }
            | Operation::CasFor { value, .. } => Some(value),
            Operation::Cas { value, .. } => value.as_ref(),
            Operation::Get { .. }
            | Operation::Delete { .. }
            | Operation::Incr { .. }
            | Operation::Scan { .. }
            | Operation::Changes { .. } => None,
        }
    }

    /// Returns the value that the condition compares with.
    #[must_use]
    pub fn expected(&self) -> Option<&Value> {
        match self {
            Operation::Cas { expect: Expect::Value(value), .. }
            | Operation::CasFor { expect: Expect::Value(value), .. } => Some(value),
            _ => None,
        }
    }

    /// Returns the total size of the key and the values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let values = self.expected().into_iter().chain(self.value());
        self.key().map_or(0, Key::len) + values.map(Value::len).sum::<usize>()
    }

    /// Returns the TTL that the operation sets, in milliseconds.
    #[must_use]
    pub fn lifetime_ms(&self) -> Option<u64> {
        match self {
            Operation::PutFor { lifetime_ms, .. } | Operation::CasFor { lifetime_ms, .. } => {
                Some(*lifetime_ms)
            }
            _ => None,
        }
    }

    /// Returns the operation's key set in a cluster with `count` key sets and no hash tags.
    #[must_use]
    pub fn key_set(&self, count: u16) -> KeySet {
        self.set_in(count.into())
    }

    /// Returns the operation's key set.
    #[must_use]
    pub fn set_in(&self, spread: Partitioner) -> KeySet {
        match self {
            Operation::Scan { set, .. } | Operation::Changes { set, .. } => *set,
            Operation::Get { key }
            | Operation::Put { key, .. }
            | Operation::Delete { key }
            | Operation::Cas { key, .. }
            | Operation::PutFor { key, .. }
            | Operation::CasFor { key, .. }
            | Operation::Incr { key, .. } => spread.key_set(key),
        }
    }
}

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum ReadLevel {
    /// Committed state at the primary under its leases.
    #[default]
    Linearizable,
    /// As above, confirmed by a beacon round trip begun after the request.
    Confirmed,
    /// The committed state of any replica.
    Any,
}

/// A request as a custom `Transport` receives it.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Request {
    pub operation: Operation,
    /// For writes.
    pub origin: Option<Origin>,
    pub read_level: ReadLevel,
    pub ack_level: AckLevel,
    /// With `ReadLevel::Any`, the staleness bound. Otherwise an opcode that changes the meaning of
    /// the operation. A custom transport forwards it unchanged.
    pub expiry_ms: Option<u64>,
}

impl Request {
    /// Returns a linearizable read.
    #[must_use]
    pub fn read(operation: Operation) -> Request {
        Request {
            operation,
            origin: None,
            read_level: ReadLevel::Linearizable,
            ack_level: AckLevel::Every,
            expiry_ms: None,
        }
    }
}

/// The reason that a server refused a request. The refused attempt had no effect.
///
/// This type cannot gain variants, so it represents some errors as a size limit of 0, or of 1 GiB
/// or more. Use `Error::kind` to tell errors apart, and `Error::size_limit` for the limit. `Debug`
/// shows the actual cause.
#[derive(Clone, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum Refusal {
    /// The server is not the key set's primary. `configuration` is the latest that it knows.
    NotPrimary { configuration: Option<Configuration> },
    /// The server is overloaded: a queue is full, or the request was queued for too long.
    Busy,
    /// The server cannot deduplicate the write from its base revision. The client resends it with
    /// `base`.
    BaseNeeded { base: Revision },
    /// The key is longer than `bytes_max`.
    KeyTooLarge { bytes_max: u32 },
    /// The value is longer than `bytes_max`.
    ValueTooLarge { bytes_max: u32 },
    /// The key is empty.
    EmptyKey,
    /// The key set has fewer replicas than `min_write_copies`, and serves only reads.
    BelowWriteFloor { copies: u16, floor: u16 },
    /// All replicas of the key set are lost. An administrator must recover or revive it.
    Lost,
    /// The cluster is not initialized yet.
    Unborn,
    /// The key set does not exist.
    UnknownSet,
    /// The server's version does not support the request.
    Unsupported,
    /// The request is invalid, for example a write with a TTL of zero or without a session.
    Malformed,
    /// The key set's index of keys with a TTL has reached `bytes_max`.
    TooManyExpire { bytes_max: u32 },
    /// A server that holds the key set is full. It refuses writes that add data, and still accepts
    /// reads, deletes and writes that shrink a value.
    Full { server: ServerId },
}

/// A server's response to an [`Operation`]. `position` is the key set's position when the response
/// was computed.
///
/// The client handles `Rejected`, `Refused`, `Forgotten` and `Moved` itself, by retrying or
/// returning an error.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum Answer {
    /// The key exists.
    Found { position: Position, revision: Revision, value: Value },
    /// The key to read or delete does not exist.
    Absent { position: Position },
    /// The write was applied.
    Written { position: Position, written: Written },
    /// A comparison failed. `found` is the key's current revision, if the key exists.
    Mismatch { position: Position, found: Option<Revision> },
    /// The stored data does not allow the operation.
    Rejected { position: Position, reason: Rejection },
    /// One page of a scan. `more` is true if further records follow.
    Page { position: Position, records: Vec<Record>, more: bool },
    /// The server refused this attempt.
    Refused(Refusal),
    /// The retry is older than the deduplication records, so the outcome of the write is unknown.
    Forgotten { position: Position },
    /// The server accepted the write but is no longer the primary. A retry at the new primary
    /// determines the outcome.
    Moved { configuration: Option<Configuration> },
    /// The keys that were written or deleted up to op `ends`. More changes follow if `ends` is
    /// below the position's op.
    Changes { position: Position, ends: Op, records: Vec<Record>, deleted: Vec<Key> },
}

impl Answer {
    /// Returns the name of the outcome in logs and metrics.
    #[must_use]
    pub fn name(&self) -> &'static str {
        Self::NAMES[self.name_index()]
    }

    /// All names.
    pub const NAMES: [&'static str; 6] =
        ["done", "absent", "mismatch", "refused", "moved", "forgotten"];

    /// Returns the index of the outcome's name in `NAMES`.
    #[must_use]
    #[inline]
    pub fn name_index(&self) -> usize {
        match self {
            Answer::Found { .. }
            | Answer::Written { .. }
            | Answer::Page { .. }
            | Answer::Changes { .. } => 0,
            Answer::Absent { .. } => 1,
            Answer::Mismatch { .. } | Answer::Rejected { .. } => 2,
            Answer::Refused(_) => 3,
            Answer::Moved { .. } => 4,
            Answer::Forgotten { .. } => 5,
        }
    }

    /// Returns the position at which the answer was computed. Refusals have none.
    #[must_use]
    pub fn position(&self) -> Option<Position> {
        match self {
            Answer::Found { position, .. }
            | Answer::Absent { position }
            | Answer::Written { position, .. }
            | Answer::Mismatch { position, .. }
            | Answer::Rejected { position, .. }
            | Answer::Page { position, .. }
            | Answer::Changes { position, .. }
            | Answer::Forgotten { position } => Some(*position),
            Answer::Refused(_) | Answer::Moved { .. } => None,
        }
    }
}
