//! The frames of messages between servers. Keys and values are decoded without copying.

use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use serde::Deserialize;

use super::frame::{Frame, HEADER_BYTES_USUAL, WireError, decode, encode, in_pieces, no_tail};
use super::limits::{Kind, Limits};
use super::pieces::{VectoredBuffer, find};
use super::raw::BorrowedBytes;
use super::reply::records_of;
use crate::limits::LARGE_BYTES;
use crate::message::{ChangeEvent, Outcome, PeerMessage};
use crate::row::{Expiration, Row, RowChange, ValueKind};
use crate::types::{
    EntryChange, Epoch, Expiry, Key, Op, Origin, Record, ReplicationLogEntry, Revision, RowsChange,
    TransactionChange, Value, Written,
};

/// The numbers of `PeerMessage`'s variants that carry values.
const PREPARE: u8 = 1;
const LEGACY_COPY_CHUNK: u8 = 6;
const LEGACY_COPY_CHANGES: u8 = 12;
const COPY_CHUNK: u8 = 24;
const COPY_CHANGES: u8 = 25;

/// The smallest size of an entry.
const ENTRY_BYTES_MIN: usize = 7;

/// The maximum lengths of postcard varints of 32 bits (such as lengths), 64 bits and 128 bits.
const LENGTH_BYTES_MAX: usize = 5;
const NUMBER_BYTES_MAX: usize = 10;
const SESSION_BYTES_MAX: usize = 19;

/// The largest size of a record without its key and value.
const RECORD_BYTES_MAX: usize = 3 * LENGTH_BYTES_MAX + NUMBER_BYTES_MAX;

/// The largest size of a row without its key and value. The longest expiration is a lease ID.
const ROW_BYTES_MAX: usize = RECORD_BYTES_MAX + 2 + LENGTH_BYTES_MAX + NUMBER_BYTES_MAX;

/// The largest size of an entry without its key and value. It has its numbers; its origin, which is
/// a session, three numbers and a loss epoch; its expiry and result; and the tags between them.
const ENTRY_BYTES_MAX: usize = 8 * NUMBER_BYTES_MAX + SESSION_BYTES_MAX + 3 * LENGTH_BYTES_MAX + 8;

/// The largest size of a part of a transaction without its key and value.
const PART_BYTES_MAX: usize = 2 * LENGTH_BYTES_MAX + NUMBER_BYTES_MAX + 2;

/// Appends one frame.
///
/// # Errors
/// The frame is larger than the limits allow; the buffer is unchanged.
pub fn encode_peer(
    buffer: &mut BytesMut,
    limits: &Limits,
    message: &PeerMessage,
) -> Result<(), WireError> {
    let expected = HEADER_BYTES_USUAL + peer_bytes(message);
    encode(buffer, limits, Kind::Peer, 0, message, expected, &[])
}

/// Whether the message should be sent with `peer_pieces`, because it is too large to be copied at
/// once.
#[must_use]
pub fn is_large_peer(message: &PeerMessage) -> bool {
    peer_bytes(message) > LARGE_BYTES
}

/// The frame of `encode_peer` in pieces; large values are not copied.
///
/// # Errors
/// As for `encode_peer`.
pub fn peer_pieces(limits: &Limits, message: &PeerMessage) -> Result<Vec<Bytes>, WireError> {
    let entries = entries(message);
    let value = |part: &[u8]| {
        let written = entries.iter().flat_map(|it| it.values());
        let backfilled = events(message).iter().filter_map(|it| it.value.as_ref());
        find(written.chain(backfilled).chain(rows(message).map(|(_, value)| value)), part)
    };
    let mut body = VectoredBuffer::default();
    body.append(message, value).map_err(|_| WireError::Malformed { kind: Kind::Peer })?;
    in_pieces(limits, Kind::Peer, 0, body)
}

/// Decodes the message in `frame`.
///
/// # Errors
/// The frame is not exactly one such message.
pub fn decode_peer<'a>(frame: impl Into<Frame<'a>>) -> Result<PeerMessage, WireError> {
    let frame = frame.into();
    match (frame.kind, frame.body.first()) {
        (Kind::Peer, Some(&PREPARE)) => decode_prepare(frame),
        (Kind::Peer, Some(&LEGACY_COPY_CHUNK)) => decode_legacy_chunk(frame),
        (Kind::Peer, Some(&LEGACY_COPY_CHANGES)) => decode_legacy_changes(frame),
        (Kind::Peer, Some(&COPY_CHUNK)) => decode_chunk(frame),
        (Kind::Peer, Some(&COPY_CHANGES)) => decode_changes(frame),
        _ => decode(frame, Kind::Peer),
    }
}

/// Decodes a `Prepare`. Its keys and values share the frame's memory, which is therefore kept until
/// the writes commit.
fn decode_prepare(frame: Frame<'_>) -> Result<PeerMessage, WireError> {
    let mut rest = &frame.body[1..];
    let (set, epoch) = next(&mut rest)?;
    let count: usize = next(&mut rest)?;
    // The frame's length bounds the allocation, even if the count is false.
    let mut entries = Vec::with_capacity(count.min(rest.len() / ENTRY_BYTES_MIN));
    for _ in 0..count {
        let header: EntryHeader<'_> = next(&mut rest)?;
        entries.push(Rc::new(header.entry(frame)));
    }
    let (commit, ask) = next(&mut rest)?;
    no_tail(Kind::Peer, rest)?;
    Ok(PeerMessage::Prepare { set, epoch, entries, commit, lease_request: ask })
}

/// Decodes a `CopyChunk`. Its records share the frame's memory until they are stored.
fn decode_chunk(frame: Frame<'_>) -> Result<PeerMessage, WireError> {
    let mut rest = &frame.body[1..];
    let (set, run, after, through, read_at) = next(&mut rest)?;
    let records = rows_of(next(&mut rest)?, frame);
    no_tail(Kind::Peer, rest)?;
    Ok(PeerMessage::CopyChunk { set, run, after, through, read_at, records })
}

/// Decodes a `CopyChanges`, as `decode_chunk` does.
fn decode_changes(frame: Frame<'_>) -> Result<PeerMessage, WireError> {
    let mut rest = &frame.body[1..];
    let (set, run, after, ends, through, read_at) = next(&mut rest)?;
    let records = rows_of(next(&mut rest)?, frame);
    let deleted = next(&mut rest)?;
    no_tail(Kind::Peer, rest)?;
    Ok(PeerMessage::CopyChanges { set, run, after, ends, through, read_at, records, deleted })
}

fn decode_legacy_chunk(frame: Frame<'_>) -> Result<PeerMessage, WireError> {
    let mut rest = &frame.body[1..];
    let (set, run, after, through, read_at) = next(&mut rest)?;
    let records = records_of(next(&mut rest)?, frame);
    no_tail(Kind::Peer, rest)?;
    Ok(PeerMessage::LegacyCopyChunk { set, run, after, through, read_at, records })
}

fn decode_legacy_changes(frame: Frame<'_>) -> Result<PeerMessage, WireError> {
    let mut rest = &frame.body[1..];
    let (set, run, after, ends, through, read_at) = next(&mut rest)?;
    let records = records_of(next(&mut rest)?, frame);
    let deleted = next(&mut rest)?;
    no_tail(Kind::Peer, rest)?;
    Ok(PeerMessage::LegacyCopyChanges { set, run, after, ends, through, read_at, records, deleted })
}

/// A row whose key and value are slices of the frame.
#[derive(Deserialize)]
struct RowHeader<'a> {
    #[serde(borrow)]
    key: BorrowedBytes<'a>,
    #[serde(borrow)]
    value: BorrowedBytes<'a>,
    revision: Revision,
    expiration: Expiration,
    kind: ValueKind,
}

fn rows_of(headers: Vec<RowHeader<'_>>, frame: Frame<'_>) -> Vec<Row> {
    let row = |RowHeader { key, value, revision, expiration, kind }| Row {
        key: key.share(frame),
        value: value.share(frame),
        revision,
        expiration,
        kind,
    };
    headers.into_iter().map(row).collect()
}

/// Decodes the next part of a message and removes it from `rest`.
fn next<'a, T: Deserialize<'a>>(rest: &mut &'a [u8]) -> Result<T, WireError> {
    let malformed = WireError::Malformed { kind: Kind::Peer };
    let (part, behind) = postcard::take_from_bytes(rest).map_err(|_| malformed)?;
    *rest = behind;
    Ok(part)
}

/// An entry whose key and value are slices of the frame.
#[derive(Deserialize)]
struct EntryHeader<'a> {
    epoch: Epoch,
    first_epoch: Epoch,
    op: Op,
    origin: Option<Origin>,
    #[serde(borrow)]
    key: BorrowedBytes<'a>,
    #[serde(borrow)]
    change: ChangeHeader<'a>,
    written: Written,
}

#[derive(Deserialize)]
enum ChangeHeader<'a> {
    Put(#[serde(borrow)] BorrowedBytes<'a>),
    Delete,
    Expiring(#[serde(borrow)] BorrowedBytes<'a>, Expiry),
    Several(#[serde(borrow)] Vec<TransactionChangeHeader<'a>>),
    Rows(#[serde(borrow)] Vec<RowChangeHeader<'a>>, Option<Outcome>),
}

#[derive(Deserialize)]
struct RowChangeHeader<'a> {
    #[serde(borrow)]
    key: BorrowedBytes<'a>,
    #[serde(borrow)]
    value: Option<BorrowedBytes<'a>>,
    expiration: Expiration,
    kind: ValueKind,
}

#[derive(Deserialize)]
struct TransactionChangeHeader<'a> {
    #[serde(borrow)]
    key: BorrowedBytes<'a>,
    #[serde(borrow)]
    value: Option<BorrowedBytes<'a>>,
    expiry: Option<Expiry>,
}

impl EntryHeader<'_> {
    fn entry(self, frame: Frame<'_>) -> ReplicationLogEntry {
        let EntryHeader { epoch, first_epoch: born, op, origin, key, change, written } = self;
        let change = match change {
            ChangeHeader::Put(value) => EntryChange::Put(value.share(frame)),
            ChangeHeader::Delete => EntryChange::Delete,
            ChangeHeader::Expiring(value, expiry) => {
                EntryChange::Expiring(value.share(frame), expiry)
            }
            ChangeHeader::Several(parts) => {
                let part = |it: TransactionChangeHeader<'_>| TransactionChange {
                    key: it.key.share(frame),
                    value: it.value.map(|value| value.share(frame)),
                    expiry: it.expiry,
                };
                EntryChange::Several(parts.into_iter().map(part).collect())
            }
            ChangeHeader::Rows(rows, outcome) => {
                let row = |it: RowChangeHeader<'_>| RowChange {
                    key: it.key.share(frame),
                    value: it.value.map(|value| value.share(frame)),
                    expiration: it.expiration,
                    kind: it.kind,
                };
                let rows = rows.into_iter().map(row).collect();
                EntryChange::Rows(Box::new(RowsChange { rows, outcome }))
            }
        };
        ReplicationLogEntry {
            epoch,
            first_epoch: born,
            op,
            origin,
            key: key.share(frame),
            change,
            written,
        }
    }
}

/// Estimates the encoded size of a message's lists, usually from above.
fn peer_bytes(message: &PeerMessage) -> usize {
    let deleted = match message {
        PeerMessage::CopyChanges { deleted, .. }
        | PeerMessage::LegacyCopyChanges { deleted, .. } => &deleted[..],
        _ => &[],
    };
    let deleted = deleted.iter().map(|key| key.len() + LENGTH_BYTES_MAX);
    let entries = entries(message).iter().map(|it| entry_bytes(it));
    let rows = rows(message).map(|(key, value)| row_bytes(key, value));
    let events = events(message).iter().map(event_bytes);
    entries.chain(rows).chain(deleted).chain(events).sum()
}

fn events(message: &PeerMessage) -> &[ChangeEvent] {
    if let PeerMessage::Backfill { changes, .. } = message { changes } else { &[] }
}

fn event_bytes(event: &ChangeEvent) -> usize {
    let fixed = ROW_BYTES_MAX + LENGTH_BYTES_MAX + NUMBER_BYTES_MAX + 2;
    fixed + event.key.len() + event.value.as_ref().map_or(0, Value::len)
}

fn entries(message: &PeerMessage) -> &[Rc<ReplicationLogEntry>] {
    if let PeerMessage::Prepare { entries, .. } = message { entries } else { &[] }
}

/// The keys and values of the rows or records in a message.
fn rows(message: &PeerMessage) -> impl Iterator<Item = (&Key, &Value)> {
    let (rows, records): (&[Row], &[Record]) = match message {
        PeerMessage::CopyChunk { records, .. } | PeerMessage::CopyChanges { records, .. } => {
            (records, &[])
        }
        PeerMessage::LegacyCopyChunk { records, .. }
        | PeerMessage::LegacyCopyChanges { records, .. }
        | PeerMessage::LegacyBackfill { changes: records, .. } => (&[], records),
        PeerMessage::Repair { message, .. } => (message.rows(), &[]),
        _ => (&[], &[]),
    };
    let records = records.iter().map(|it| (&it.key, &it.value));
    rows.iter().map(|it| (&it.key, &it.value)).chain(records)
}

pub(super) fn entry_bytes(entry: &ReplicationLogEntry) -> usize {
    let length = |value: Option<&Value>| value.map_or(0, |it| it.len());
    let part = |it: &TransactionChange| PART_BYTES_MAX + it.key.len() + length(it.value.as_ref());
    let change = match &entry.change {
        EntryChange::Several(parts) => parts.iter().map(part).sum(),
        EntryChange::Rows(change) => change.bytes(),
        change => length(change.value()),
    };
    ENTRY_BYTES_MAX + entry.key.len() + change
}

pub(super) fn row_bytes(key: &Key, value: &Value) -> usize {
    ROW_BYTES_MAX + key.len() + value.len()
}
