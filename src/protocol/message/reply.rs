//! Replies: the result of a command, or the reason that a server refused it.

use serde::{Deserialize, Serialize};

use super::{AckLevel, Outcome};
use crate::row::{LeaseId, ScannedKey, ValueKind};
use crate::types::{
    Configuration, Expiry, Key, Op, Position, Record, Revision, ServerId, Value, Written,
};

/// A server's response to a request. `position` is the key set's position when the reply was
/// computed. `Command::accepts` defines which replies each command can have.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum Reply {
    /// The key exists.
    Found { position: Position, revision: Revision, value: Value },
    /// The key exists. `ttl_ms` is its remaining TTL, at least 1, if it has one. For a key that is
    /// attached to `lease`, it is that of the lease if the lease is in the same key set.
    FoundWithTtl {
        position: Position,
        revision: Revision,
        value: Value,
        ttl_ms: Option<u64>,
        lease: Option<LeaseId>,
    },
    /// Like `FoundWithTtl`, with the value's length instead of the value. The length of a
    /// collection is its number of elements.
    Stat {
        position: Position,
        revision: Revision,
        length: u64,
        ttl_ms: Option<u64>,
        lease: Option<LeaseId>,
        kind: ValueKind,
    },
    /// The key to read or delete does not exist.
    Absent { position: Position },
    /// The write was applied. With `AckLevel::Primary` it is not committed yet, so a failover may
    /// lose the write.
    Written { position: Position, written: Written, ack_level: AckLevel },
    /// The conditions of an update or a transaction hold, and there was nothing to write.
    Unchanged { position: Position },
    /// Like `Unchanged`, with the existing keys that the transaction read by `Action::Get`.
    Records { position: Position, records: Vec<Record> },
    /// A condition failed. `found` is the key's current revision, if the key exists.
    Mismatch { position: Position, found: Option<Revision> },
    /// The stored data does not allow the command.
    Rejected { position: Position, reason: Rejection },
    /// One page of a scan. `more` is true if further records may follow. With `keys_only`, the
    /// values are omitted.
    Page { position: Position, records: Vec<ScannedKey>, more: bool, keys_only: bool },
    /// The keys that were written or deleted up to op `ends`. More changes follow if `ends` is
    /// below the position's op.
    Changes { position: Position, ends: Op, records: Vec<Record>, deleted: Vec<Key> },
    /// The changes that match a watch, in log order, up to and including `position`. `continued`
    /// has, in order, the ops of the events after which the watch gets further changes of a large
    /// transaction that has begun (rule 24).
    Events { position: Position, events: Vec<ChangeEvent>, continued: Vec<Op> },
    /// The outcome of a command of format 2. If that wrote an entry, `position` is the entry's.
    Executed { position: Position, outcome: Outcome },
    /// One page of `Command::ScanRows`: each row as the event that would create it. Intents and
    /// lease records contain deadlines, which refer to `ttl_clock`, the primary's current reading.
    Rows { position: Position, ttl_clock: Expiry, rows: Vec<ChangeEvent>, more: bool },
    /// A scan has found no record up to the key `through`, and continues after it.
    Skipped { position: Position, through: Key },
    /// The number of keys at `position`.
    Count { position: Position, keys: u64 },
    /// The server refused this attempt.
    Refused(Refusal),
    /// The retry is older than the deduplication records, so the outcome of the write is unknown.
    Forgotten { position: Position },
    /// The server accepted the write, but is no longer the primary or cannot send the result now. A
    /// retry determines the outcome.
    Moved { configuration: Option<Configuration> },
}

/// A committed change of one key, as a watch delivers it.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ChangeEvent {
    pub key: Key,
    /// `None` if the key was deleted.
    pub value: Option<Value>,
    pub revision: Revision,
    /// Milliseconds since the commit.
    pub age_ms: u32,
    /// The remaining TTL, if the key has one.
    pub ttl_ms: Option<u64>,
    /// The lease that the key is attached to, if any.
    pub lease: Option<LeaseId>,
    /// For a collection, `value` is empty. Only `ScanRows` and `WatchRows` return its header.
    pub kind: ValueKind,
}

/// The reason that a request was refused. The refused attempt had no effect. Append-only.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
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
    Uninitialized,
    /// The key set does not exist.
    UnknownSet,
    /// The version of the server, or of one of its followers, does not support the request.
    Unsupported,
    /// The request is invalid, for example a write with a TTL of zero or without an origin.
    Malformed,
    /// The key set's index of keys with a TTL has reached `bytes_max`.
    TooManyTtls { bytes_max: u32 },
    /// A server that holds the key set is full. It refuses writes that add data, and still accepts
    /// reads, deletes and writes that shrink a value.
    Full { server: ServerId },
    /// The `[access]` rules do not allow the command to this client (rule 25).
    PermissionDenied,
    /// The client's certificate is revoked. Servers report this in the handshake, and the session
    /// then refuses the calls that wait for a connection.
    CertificateRevoked,
    /// The client has reached its storage quota.
    QuotaExceeded,
    /// The key's previous write is not replicated yet, and its `[[keys]]` rule refuses another.
    PreviousWriteUnreplicated,
    /// The transaction, or the data that it writes or reads, is larger than `bytes_max`.
    TransactionTooLarge { bytes_max: u32 },
    /// The transaction has more than `steps_max` operations, in total or in one key set.
    TooManySteps { steps_max: u32 },
    /// The command needs format 2, which `admin finalize-format` enables (rule 35).
    FormatNotFinalized,
    /// The key starts with `system::RESERVED_PREFIX`.
    ReservedKey,
    /// The leases and lock waiters of the key set have reached `bytes_max` of memory.
    TooManyLeases { bytes_max: u32 },
    /// The key holds a value of this kind, which the command does not apply to (rule 53).
    WrongKind { kind: ValueKind },
    /// The request needs rows that are damaged on every member (rule 76). A scan can continue
    /// after the key `resume_after`. Without that key, the damage extends to the end of the scan.
    Damaged { resume_after: Option<Key> },
}

/// The reason that the stored data does not allow an operation. The operation had no effect.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum Rejection {
    /// The value to increment is not a 64-bit decimal integer.
    NotANumber,
    /// The result would overflow a 64-bit integer.
    Overflow,
    /// The change history no longer reaches back to the requested position.
    ChangesForgotten,
}

impl Reply {
    /// The values of the metrics label `outcome`.
    pub const NAMES: [&'static str; 6] =
        ["done", "absent", "mismatch", "refused", "moved", "forgotten"];

    /// Returns the reply to a write that is committed.
    #[must_use]
    #[inline]
    pub fn committed(position: Position, written: Written) -> Reply {
        Reply::Written { position, written, ack_level: AckLevel::Every }
    }

    /// Returns the reply to a watch whose events leave no transaction unfinished.
    #[must_use]
    pub fn events(position: Position, events: Vec<ChangeEvent>) -> Reply {
        Reply::Events { position, events, continued: Vec::new() }
    }

    /// Returns the name of the outcome in logs and metrics.
    #[must_use]
    pub fn name(&self) -> &'static str {
        Self::NAMES[self.name_index()]
    }

    /// Returns the index of the outcome's name in `NAMES`.
    #[must_use]
    #[inline]
    pub fn name_index(&self) -> usize {
        match self {
            Reply::Found { .. }
            | Reply::FoundWithTtl { .. }
            | Reply::Stat { .. }
            | Reply::Written { .. }
            | Reply::Unchanged { .. }
            | Reply::Records { .. }
            | Reply::Page { .. }
            | Reply::Changes { .. }
            | Reply::Rows { .. }
            | Reply::Skipped { .. }
            | Reply::Count { .. }
            | Reply::Events { .. } => 0,
            Reply::Absent { .. } | Reply::Executed { outcome: Outcome::Lease(None), .. } => 1,
            Reply::Mismatch { .. } | Reply::Rejected { .. } => 2,
            Reply::Executed { outcome, .. } if outcome.is_conflict() => 2,
            Reply::Executed { .. } => 0,
            Reply::Refused(_) => 3,
            Reply::Moved { .. } => 4,
            Reply::Forgotten { .. } => 5,
        }
    }

    /// Returns the kind of the first collection that the reply reports in place of a string's value
    /// or length. A reader that knows only strings must treat that as an error (rule 53).
    #[must_use]
    pub fn collection_kind(&self) -> Option<ValueKind> {
        let is_collection = |kind: &ValueKind| *kind != ValueKind::String;
        match self {
            Reply::Stat { kind, .. } => Some(*kind).filter(is_collection),
            Reply::Page { records, keys_only: false, .. } => {
                records.iter().map(|it| it.kind).find(is_collection)
            }
            Reply::Events { events, .. } => {
                events.iter().filter(|it| it.value.is_some()).map(|it| it.kind).find(is_collection)
            }
            _ => None,
        }
    }

    /// Returns the position at which the reply was computed. Refusals and redirects have none.
    #[must_use]
    #[inline]
    pub fn position(&self) -> Option<Position> {
        match self {
            Reply::Found { position, .. }
            | Reply::FoundWithTtl { position, .. }
            | Reply::Stat { position, .. }
            | Reply::Absent { position }
            | Reply::Written { position, .. }
            | Reply::Unchanged { position }
            | Reply::Records { position, .. }
            | Reply::Mismatch { position, .. }
            | Reply::Rejected { position, .. }
            | Reply::Page { position, .. }
            | Reply::Changes { position, .. }
            | Reply::Events { position, .. }
            | Reply::Executed { position, .. }
            | Reply::Rows { position, .. }
            | Reply::Skipped { position, .. }
            | Reply::Count { position, .. }
            | Reply::Forgotten { position } => Some(*position),
            Reply::Refused(_) | Reply::Moved { .. } => None,
        }
    }

    /// For a reply that carries stored data: a small reply that makes the client retry. A server
    /// sends that instead while the client reads too slowly.
    #[must_use]
    #[inline]
    pub fn substitute(&self) -> Option<Reply> {
        match self {
            Reply::Found { .. }
            | Reply::FoundWithTtl { .. }
            | Reply::Records { .. }
            | Reply::Page { .. }
            | Reply::Changes { .. }
            | Reply::Rows { .. }
            | Reply::Events { .. } => Some(Reply::Refused(Refusal::Busy)),
            // The batch may have been logged, so this must not claim that it had no effect.
            Reply::Executed { outcome, .. } => {
                outcome.values().next().map(|_| Reply::Moved { configuration: None })
            }
            Reply::Stat { .. }
            | Reply::Skipped { .. }
            | Reply::Count { .. }
            | Reply::Absent { .. }
            | Reply::Written { .. }
            | Reply::Unchanged { .. }
            | Reply::Mismatch { .. }
            | Reply::Rejected { .. }
            | Reply::Refused(_)
            | Reply::Forgotten { .. }
            | Reply::Moved { .. } => None,
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: no reply with values can pile up for a slow client, and no logged batch is refused.
    //! Method: the substitutes of a batch's replies.

    use super::*;
    use crate::message::{KeyMetadata, StepResult};

    #[test]
    fn only_results_with_values_have_a_substitute() {
        let reply = |result| Reply::Executed {
            position: Position::default(),
            outcome: Outcome::Results(vec![result]),
        };
        let metadata = KeyMetadata {
            revision: None,
            kind: Default::default(),
            length: 1,
            bytes: 1,
            ttl_ms: None,
            lease: None,
        };
        let retry = Reply::Moved { configuration: None };
        assert_eq!(reply(StepResult::Found("v".into(), metadata)).substitute(), Some(retry));
        assert_eq!(reply(StepResult::Stat(metadata)).substitute(), None);
    }
}
