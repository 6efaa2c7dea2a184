//! The frame of a request (`Kind::Command`).
//!
//! A header has the same fields as its message, but borrows the bytes. The main value follows the
//! header as the frame's tail. Decoded keys and values share the frame's memory, except those of a
//! transaction. `CommandHeader` is append-only, because postcard encodes a variant by its index.

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Deserializer, Serialize};

use super::frame::{
    Frame, HEADER_BYTES_USUAL, WireError, decode_header, encode, in_pieces, no_tail,
};
use super::limits::{Kind, Limits};
use super::pieces::{VectoredBuffer, find};
use super::raw::BorrowedBytes;
use crate::database::Database;
use crate::limits::LARGE_BYTES;
use crate::message::{
    AckLevel, BatchCommand, Command, Expect, KeyFootprint, KeyUpdate, LeaseCommand, OutcomeRelease,
    ReadConsistency, Request, ResolveCommand, SetRevision, TRANSACTION_KEYS_MAX, TransactionId,
    TransactionNonce, Update, bounded,
};
use crate::row::LeaseId;
use crate::types::{KeySet, Origin, Position, Revision, Value};

#[derive(Serialize, Deserialize)]
struct RequestHeader<'a> {
    #[serde(borrow)]
    command: CommandHeader<'a>,
    origin: Option<Origin>,
    consistency: ReadConsistency,
    ack_level: AckLevel,
}

#[derive(Serialize, Deserialize)]
#[serde(bound(deserialize = "'de: 'a"))]
enum CommandHeader<'a> {
    Get {
        key: BorrowedBytes<'a>,
    },
    GetWithTtl {
        key: BorrowedBytes<'a>,
    },
    Stat {
        key: BorrowedBytes<'a>,
    },
    Put {
        key: BorrowedBytes<'a>,
    },
    PutWithTtl {
        key: BorrowedBytes<'a>,
        ttl_ms: u64,
    },
    Delete {
        key: BorrowedBytes<'a>,
    },
    Cas {
        key: BorrowedBytes<'a>,
        expect: ExpectHeader<'a>,
        has_value: bool,
    },
    CasWithTtl {
        key: BorrowedBytes<'a>,
        expect: ExpectHeader<'a>,
        ttl_ms: u64,
    },
    Incr {
        key: BorrowedBytes<'a>,
        by: i64,
    },
    Update {
        key: BorrowedBytes<'a>,
        update: Cow<'a, Update>,
    },
    Transaction {
        updates: TransactionUpdates<'a>,
    },
    Scan {
        set: KeySet,
        prefix: BorrowedBytes<'a>,
        after: Option<BorrowedBytes<'a>>,
        items_max: u32,
        bytes_max: u32,
        keys_only: bool,
    },
    Changes {
        set: KeySet,
        after: Revision,
        items_max: u32,
        bytes_max: u32,
    },
    Watch {
        set: KeySet,
        prefix: BorrowedBytes<'a>,
        after: Option<Position>,
        bytes_max: u32,
    },
    GetForUpdate {
        key: BorrowedBytes<'a>,
    },
    Batch(Cow<'a, BatchCommand>),
    Resolve(Cow<'a, ResolveCommand>),
    Lease(Cow<'a, LeaseCommand>),
    FindLease {
        lease: LeaseId,
    },
    LeaseKeys {
        set: KeySet,
        lease: LeaseId,
        after: Option<BorrowedBytes<'a>>,
    },
    ScanRows {
        set: KeySet,
        after: Option<BorrowedBytes<'a>>,
        items_max: u32,
        bytes_max: u32,
    },
    WatchRows {
        set: KeySet,
        after: Option<Position>,
        bytes_max: u32,
    },
    QueryTransaction {
        id: TransactionId,
        may_abort: bool,
    },
    DeleteLeaseKeys {
        set: KeySet,
        lease: LeaseId,
        cause: SetRevision,
        after: Option<BorrowedBytes<'a>>,
    },
    AwaitChange {
        key: BorrowedBytes<'a>,
        seen: Option<Revision>,
        timeout_ms: u32,
    },
    Count {
        set: KeySet,
        database: Option<Database>,
    },
    ReleaseOutcomes(Cow<'a, OutcomeRelease>),
    HoldCommits {
        set: KeySet,
        hold_ms: u32,
    },
    KeepAlive {
        set: KeySet,
        nonce: TransactionNonce,
    },
    /// A `Scan` with `may_skip`.
    SkippingScan {
        set: KeySet,
        prefix: BorrowedBytes<'a>,
        after: Option<BorrowedBytes<'a>>,
        items_max: u32,
        bytes_max: u32,
        keys_only: bool,
    },
    /// A `ScanRows` with `may_skip`.
    SkippingScanRows {
        set: KeySet,
        after: Option<BorrowedBytes<'a>>,
        items_max: u32,
        bytes_max: u32,
    },
}

/// Appends the frame of a request. `id` matches the reply to the request.
///
/// # Errors
/// The frame is larger than the limits allow; the buffer is unchanged.
pub fn encode_command(
    buffer: &mut BytesMut,
    limits: &Limits,
    id: u64,
    request: &Request,
) -> Result<(), WireError> {
    let (header, tail) = split(request);
    let tail = tail.map_or(&[][..], |value| value);
    encode(buffer, limits, Kind::Command, id, &header, HEADER_BYTES_USUAL, tail)
}

/// Returns true if the request is too large to copy, and should be sent with `command_pieces`.
#[must_use]
pub fn is_large_command(request: &Request) -> bool {
    request.command.bytes() > LARGE_BYTES
}

/// Returns the frame of `encode_command` in pieces, without copying large values.
///
/// # Errors
/// As for `encode_command`.
pub fn command_pieces(
    limits: &Limits,
    id: u64,
    request: &Request,
) -> Result<Vec<Bytes>, WireError> {
    let (header, tail) = split(request);
    let shared = |part: &[u8]| match request.command.footprint() {
        KeyFootprint::Write { expect, .. } => find(expect.and_then(Expect::value), part),
        KeyFootprint::Updates(updates) => find(updates.iter().flat_map(KeyUpdate::values), part),
        KeyFootprint::Batch(batch) => find(batch.values(), part),
        KeyFootprint::Read(_) | KeyFootprint::Range { .. } | KeyFootprint::ById { .. } => None,
    };
    let mut body = VectoredBuffer::default();
    body.append(&header, shared).map_err(|_| WireError::Malformed { kind: Kind::Command })?;
    tail.into_iter().for_each(|value| body.push(value.clone()));
    in_pieces(limits, Kind::Command, id, body)
}

/// Splits a request into its header and its tail.
#[inline]
fn split(request: &Request) -> (RequestHeader<'_>, Option<&Value>) {
    use CommandHeader as Header;
    let (command, tail) = match request.command {
        Command::Get { ref key } => (Header::Get { key: BorrowedBytes(key) }, None),
        Command::GetWithTtl { ref key } => (Header::GetWithTtl { key: BorrowedBytes(key) }, None),
        Command::Stat { ref key } => (Header::Stat { key: BorrowedBytes(key) }, None),
        Command::Put { ref key, ref value } => {
            (Header::Put { key: BorrowedBytes(key) }, Some(value))
        }
        Command::PutWithTtl { ref key, ref value, ttl_ms } => {
            (Header::PutWithTtl { key: BorrowedBytes(key), ttl_ms }, Some(value))
        }
        Command::Delete { ref key } => (Header::Delete { key: BorrowedBytes(key) }, None),
        Command::Cas { ref key, ref expect, ref value } => {
            let (key, expect) = (BorrowedBytes(key), ExpectHeader::of(expect));
            (Header::Cas { key, expect, has_value: value.is_some() }, value.as_ref())
        }
        Command::CasWithTtl { ref key, ref expect, ref value, ttl_ms } => {
            let (key, expect) = (BorrowedBytes(key), ExpectHeader::of(expect));
            (Header::CasWithTtl { key, expect, ttl_ms }, Some(value))
        }
        Command::Incr { ref key, by } => (Header::Incr { key: BorrowedBytes(key), by }, None),
        Command::Update(ref it) => {
            let (key, update) = (BorrowedBytes(&it.key), Cow::Borrowed(&it.update));
            (Header::Update { key, update }, Some(&it.operand))
        }
        Command::Transaction { ref updates } => {
            (Header::Transaction { updates: TransactionUpdates(Cow::Borrowed(updates)) }, None)
        }
        Command::Scan { set, ref prefix, ref after, items_max, bytes_max, keys_only, may_skip } => {
            let (prefix, after) = (BorrowedBytes(prefix), after.as_deref().map(BorrowedBytes));
            if may_skip {
                (Header::SkippingScan { set, prefix, after, items_max, bytes_max, keys_only }, None)
            } else {
                (Header::Scan { set, prefix, after, items_max, bytes_max, keys_only }, None)
            }
        }
        Command::Changes { set, after, items_max, bytes_max } => {
            (Header::Changes { set, after, items_max, bytes_max }, None)
        }
        Command::Watch { set, ref prefix, after, bytes_max } => {
            (Header::Watch { set, prefix: BorrowedBytes(prefix), after, bytes_max }, None)
        }
        Command::GetForUpdate { ref key } => {
            (Header::GetForUpdate { key: BorrowedBytes(key) }, None)
        }
        Command::AwaitChange { ref key, seen, timeout_ms } => {
            (Header::AwaitChange { key: BorrowedBytes(key), seen, timeout_ms }, None)
        }
        Command::Batch(ref it) => (Header::Batch(Cow::Borrowed(it)), None),
        Command::Resolve(ref it) => (Header::Resolve(Cow::Borrowed(it)), None),
        Command::ReleaseOutcomes(ref it) => (Header::ReleaseOutcomes(Cow::Borrowed(it)), None),
        Command::Lease(ref it) => (Header::Lease(Cow::Borrowed(it)), None),
        Command::Count { set, database } => (Header::Count { set, database }, None),
        Command::FindLease { lease } => (Header::FindLease { lease }, None),
        Command::LeaseKeys { set, lease, ref after } => {
            (Header::LeaseKeys { set, lease, after: after.as_deref().map(BorrowedBytes) }, None)
        }
        Command::ScanRows { set, ref after, items_max, bytes_max, may_skip } => {
            let after = after.as_deref().map(BorrowedBytes);
            if may_skip {
                (Header::SkippingScanRows { set, after, items_max, bytes_max }, None)
            } else {
                (Header::ScanRows { set, after, items_max, bytes_max }, None)
            }
        }
        Command::HoldCommits { set, hold_ms } => (Header::HoldCommits { set, hold_ms }, None),
        Command::KeepAlive { set, nonce } => (Header::KeepAlive { set, nonce }, None),
        Command::WatchRows { set, after, bytes_max } => {
            (Header::WatchRows { set, after, bytes_max }, None)
        }
        Command::QueryTransaction { ref id, may_abort } => {
            (Header::QueryTransaction { id: **id, may_abort }, None)
        }
        Command::DeleteLeaseKeys { set, lease, cause, ref after } => {
            let after = after.as_deref().map(BorrowedBytes);
            (Header::DeleteLeaseKeys { set, lease, cause, after }, None)
        }
    };
    let Request { origin, consistency, ack_level, .. } = *request;
    (RequestHeader { command, origin, consistency, ack_level }, tail)
}

/// Decodes the request in `frame`.
///
/// # Errors
/// The frame is not exactly one request.
pub fn decode_command<'a>(frame: impl Into<Frame<'a>>) -> Result<Request, WireError> {
    use CommandHeader as Header;
    let frame = frame.into();
    let (header, mut tail) = decode_header::<RequestHeader<'_>>(frame, Kind::Command)?;
    let RequestHeader { command, origin, consistency, ack_level } = header;
    let share = |bytes: BorrowedBytes<'_>| bytes.share(frame);
    let mut value = || frame.share(std::mem::take(&mut tail));
    let may_skip = matches!(command, Header::SkippingScan { .. } | Header::SkippingScanRows { .. });
    let command = match command {
        Header::Get { key } => Command::Get { key: share(key) },
        Header::GetWithTtl { key } => Command::GetWithTtl { key: share(key) },
        Header::Stat { key } => Command::Stat { key: share(key) },
        Header::Put { key } => Command::Put { key: share(key), value: value() },
        Header::PutWithTtl { key, ttl_ms } => {
            Command::PutWithTtl { key: share(key), value: value(), ttl_ms }
        }
        Header::Delete { key } => Command::Delete { key: share(key) },
        Header::Cas { key, expect, has_value } => {
            let (key, expect) = (share(key), expect.share(frame));
            Command::Cas { key, expect, value: has_value.then(value) }
        }
        Header::CasWithTtl { key, expect, ttl_ms } => {
            let (key, expect) = (share(key), expect.share(frame));
            Command::CasWithTtl { key, expect, value: value(), ttl_ms }
        }
        Header::Incr { key, by } => Command::Incr { key: share(key), by },
        Header::Update { key, update } => Command::update(share(key), update.into_owned(), value()),
        Header::Transaction { updates } => Command::Transaction { updates: updates.0.into_owned() },
        Header::Scan { set, prefix, after, items_max, bytes_max, keys_only }
        | Header::SkippingScan { set, prefix, after, items_max, bytes_max, keys_only } => {
            let (prefix, after) = (share(prefix), after.map(share));
            Command::Scan { set, prefix, after, items_max, bytes_max, keys_only, may_skip }
        }
        Header::Changes { set, after, items_max, bytes_max } => {
            Command::Changes { set, after, items_max, bytes_max }
        }
        Header::Watch { set, prefix, after, bytes_max } => {
            Command::Watch { set, prefix: share(prefix), after, bytes_max }
        }
        Header::GetForUpdate { key } => Command::GetForUpdate { key: share(key) },
        Header::AwaitChange { key, seen, timeout_ms } => {
            Command::AwaitChange { key: share(key), seen, timeout_ms }
        }
        Header::Batch(it) => Command::Batch(Box::new(it.into_owned())),
        Header::Resolve(it) => Command::Resolve(Box::new(it.into_owned())),
        Header::ReleaseOutcomes(it) => Command::ReleaseOutcomes(Box::new(it.into_owned())),
        Header::Lease(it) => Command::Lease(Box::new(it.into_owned())),
        Header::Count { set, database } => Command::Count { set, database },
        Header::FindLease { lease } => Command::FindLease { lease },
        Header::LeaseKeys { set, lease, after } => {
            Command::LeaseKeys { set, lease, after: after.map(share) }
        }
        Header::ScanRows { set, after, items_max, bytes_max }
        | Header::SkippingScanRows { set, after, items_max, bytes_max } => {
            Command::ScanRows { set, after: after.map(share), items_max, bytes_max, may_skip }
        }
        Header::HoldCommits { set, hold_ms } => Command::HoldCommits { set, hold_ms },
        Header::KeepAlive { set, nonce } => Command::KeepAlive { set, nonce },
        Header::WatchRows { set, after, bytes_max } => Command::WatchRows { set, after, bytes_max },
        Header::QueryTransaction { id, may_abort } => {
            Command::QueryTransaction { id: Box::new(id), may_abort }
        }
        Header::DeleteLeaseKeys { set, lease, cause, after } => {
            Command::DeleteLeaseKeys { set, lease, cause, after: after.map(share) }
        }
    };
    no_tail(frame.kind, tail)?;
    Ok(Request { command, origin, consistency, ack_level })
}

#[derive(Serialize, Deserialize)]
pub(super) enum ExpectHeader<'a> {
    Absent,
    Value(#[serde(borrow)] BorrowedBytes<'a>),
    Revision(Revision),
}

impl ExpectHeader<'_> {
    pub(super) fn of(expect: &Expect) -> ExpectHeader<'_> {
        match expect {
            Expect::Absent => ExpectHeader::Absent,
            Expect::Value(value) => ExpectHeader::Value(BorrowedBytes(value)),
            Expect::Revision(revision) => ExpectHeader::Revision(*revision),
        }
    }

    pub(super) fn share(self, frame: Frame<'_>) -> Expect {
        match self {
            ExpectHeader::Absent => Expect::Absent,
            ExpectHeader::Value(value) => Expect::Value(value.share(frame)),
            ExpectHeader::Revision(revision) => Expect::Revision(revision),
        }
    }
}

/// The updates of a transaction. An update is up to 30 times larger in memory than on the wire, so
/// decoding fails after `TRANSACTION_KEYS_MAX` of them.
#[derive(Serialize)]
pub(super) struct TransactionUpdates<'a>(pub(super) Cow<'a, [KeyUpdate]>);

impl<'de> Deserialize<'de> for TransactionUpdates<'_> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        bounded::list::<_, _, TRANSACTION_KEYS_MAX>(deserializer)
            .map(|it| TransactionUpdates(Cow::Owned(it)))
    }
}
