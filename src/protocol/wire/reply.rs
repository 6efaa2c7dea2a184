//! The frame of a reply (`Kind::Reply`).
//!
//! As in `request`, the header borrows its bytes, the main value is the frame's tail, and decoded
//! keys and values share the frame's memory. `ReplyHeader` is append-only.

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use super::frame::{
    Frame, HEADER_BYTES_USUAL, WireError, decode_header, encode, in_pieces, no_tail,
};
use super::limits::{Kind, Limits};
use super::pieces::{VectoredBuffer, find};
use super::raw::BorrowedBytes;
use crate::limits::LARGE_BYTES;
use crate::message::{AckLevel, ChangeEvent, Outcome, Refusal, Rejection, Reply};
use crate::row::{LeaseId, ScannedKey, ValueKind};
use crate::types::{Configuration, Expiry, Op, Position, Record, Revision, Value, Written};

#[derive(Serialize, Deserialize)]
#[serde(bound(deserialize = "'de: 'a"))]
enum ReplyHeader<'a> {
    Found {
        position: Position,
        revision: Revision,
    },
    FoundWithTtl {
        position: Position,
        revision: Revision,
        ttl_ms: Option<u64>,
        lease: Option<LeaseId>,
    },
    Stat {
        position: Position,
        revision: Revision,
        length: u64,
        ttl_ms: Option<u64>,
        lease: Option<LeaseId>,
        kind: ValueKind,
    },
    Absent {
        position: Position,
    },
    Written {
        position: Position,
        written: Written,
        ack_level: AckLevel,
    },
    Unchanged {
        position: Position,
    },
    Records {
        position: Position,
        records: Vec<RecordHeader<'a>>,
    },
    Mismatch {
        position: Position,
        found: Option<Revision>,
    },
    Rejected {
        position: Position,
        reason: Rejection,
    },
    Page {
        position: Position,
        records: Vec<ScannedKeyHeader<'a>>,
        more: bool,
        keys_only: bool,
    },
    Changes {
        position: Position,
        ends: Op,
        records: Vec<RecordHeader<'a>>,
        deleted: Vec<BorrowedBytes<'a>>,
    },
    Events {
        position: Position,
        events: Vec<ChangeEventHeader<'a>>,
    },
    Refused(Refusal),
    Forgotten {
        position: Position,
    },
    Moved {
        configuration: Option<Configuration>,
    },
    Executed {
        position: Position,
        outcome: Cow<'a, Outcome>,
    },
    Rows {
        position: Position,
        ttl_clock: Expiry,
        rows: Vec<ChangeEventHeader<'a>>,
        more: bool,
    },
    Count {
        position: Position,
        keys: u64,
    },
    ContinuedEvents {
        position: Position,
        events: Vec<ChangeEventHeader<'a>>,
        continued: Vec<Op>,
    },
    Skipped {
        position: Position,
        through: BorrowedBytes<'a>,
    },
}

/// Appends the frame of the reply to request `id`.
///
/// # Errors
/// The frame is larger than the limits allow; the buffer is unchanged.
pub fn encode_reply(
    buffer: &mut BytesMut,
    limits: &Limits,
    id: u64,
    reply: &Reply,
) -> Result<(), WireError> {
    let tail = tail(reply).map_or(&[][..], |value| value);
    encode(buffer, limits, Kind::Reply, id, &header(reply), HEADER_BYTES_USUAL, tail)
}

/// Returns true if the reply is too large to copy, and should be sent with `reply_pieces`.
#[must_use]
pub fn is_large_reply(reply: &Reply) -> bool {
    tail(reply).into_iter().chain(listed_values(reply)).map(Value::len).sum::<usize>() > LARGE_BYTES
}

/// Returns the frame of `encode_reply` in pieces, without copying large values.
///
/// # Errors
/// As for `encode_reply`.
pub fn reply_pieces(limits: &Limits, id: u64, reply: &Reply) -> Result<Vec<Bytes>, WireError> {
    let mut body = VectoredBuffer::default();
    let encoded = body.append(&header(reply), |part| find(listed_values(reply), part));
    encoded.map_err(|_| WireError::Malformed { kind: Kind::Reply })?;
    tail(reply).into_iter().for_each(|value| body.push(value.clone()));
    in_pieces(limits, Kind::Reply, id, body)
}

/// The value that follows the header.
#[inline]
fn tail(reply: &Reply) -> Option<&Value> {
    match reply {
        Reply::Found { value, .. } | Reply::FoundWithTtl { value, .. } => Some(value),
        _ => None,
    }
}

/// The values inside the header.
#[inline]
fn listed_values(reply: &Reply) -> impl Iterator<Item = &Value> {
    let (records, events): (&[Record], &[ChangeEvent]) = match reply {
        Reply::Records { records, .. } | Reply::Changes { records, .. } => (records, &[]),
        Reply::Events { events, .. } | Reply::Rows { rows: events, .. } => (&[], events),
        _ => (&[], &[]),
    };
    let outcome = if let Reply::Executed { outcome, .. } = reply { Some(outcome) } else { None };
    let scanned = if let Reply::Page { records, .. } = reply { &records[..] } else { &[] };
    let changed = events.iter().filter_map(|it| it.value.as_ref());
    records
        .iter()
        .map(|it| &it.value)
        .chain(scanned.iter().map(|it| &it.value))
        .chain(changed)
        .chain(outcome.into_iter().flat_map(Outcome::values))
}

#[inline]
fn header(reply: &Reply) -> ReplyHeader<'_> {
    use ReplyHeader as Header;
    match *reply {
        Reply::Found { position, revision, .. } => Header::Found { position, revision },
        Reply::FoundWithTtl { position, revision, ttl_ms, lease, .. } => {
            Header::FoundWithTtl { position, revision, ttl_ms, lease }
        }
        Reply::Stat { position, revision, length, ttl_ms, lease, kind } => {
            Header::Stat { position, revision, length, ttl_ms, lease, kind }
        }
        Reply::Absent { position } => Header::Absent { position },
        Reply::Written { position, written, ack_level } => {
            Header::Written { position, written, ack_level }
        }
        Reply::Unchanged { position } => Header::Unchanged { position },
        Reply::Records { position, ref records } => {
            Header::Records { position, records: record_headers(records) }
        }
        Reply::Mismatch { position, found } => Header::Mismatch { position, found },
        Reply::Rejected { position, reason } => Header::Rejected { position, reason },
        Reply::Page { position, ref records, more, keys_only } => {
            let records = records.iter().map(ScannedKeyHeader::of).collect();
            Header::Page { position, records, more, keys_only }
        }
        Reply::Changes { position, ends, ref records, ref deleted } => {
            let deleted = deleted.iter().map(|key| BorrowedBytes(key)).collect();
            Header::Changes { position, ends, records: record_headers(records), deleted }
        }
        Reply::Events { position, ref events, ref continued } => {
            let events = events.iter().map(ChangeEventHeader::of).collect();
            if continued.is_empty() {
                Header::Events { position, events }
            } else {
                Header::ContinuedEvents { position, events, continued: continued.clone() }
            }
        }
        Reply::Executed { position, ref outcome } => {
            Header::Executed { position, outcome: Cow::Borrowed(outcome) }
        }
        Reply::Rows { position, ttl_clock, ref rows, more } => Header::Rows {
            position,
            ttl_clock,
            rows: rows.iter().map(ChangeEventHeader::of).collect(),
            more,
        },
        Reply::Skipped { position, ref through } => {
            Header::Skipped { position, through: BorrowedBytes(through) }
        }
        Reply::Count { position, keys } => Header::Count { position, keys },
        Reply::Refused(ref refusal) => Header::Refused(refusal.clone()),
        Reply::Forgotten { position } => Header::Forgotten { position },
        Reply::Moved { ref configuration } => {
            Header::Moved { configuration: configuration.clone() }
        }
    }
}

/// Decodes the reply in `frame`.
///
/// # Errors
/// The frame is not exactly one reply.
pub fn decode_reply<'a>(frame: impl Into<Frame<'a>>) -> Result<Reply, WireError> {
    use ReplyHeader as Header;
    let frame = frame.into();
    let (header, mut tail) = decode_header::<ReplyHeader<'_>>(frame, Kind::Reply)?;
    let mut value = || frame.share(std::mem::take(&mut tail));
    let reply = match header {
        Header::Found { position, revision } => Reply::Found { position, revision, value: value() },
        Header::FoundWithTtl { position, revision, ttl_ms, lease } => {
            Reply::FoundWithTtl { position, revision, value: value(), ttl_ms, lease }
        }
        Header::Stat { position, revision, length, ttl_ms, lease, kind } => {
            Reply::Stat { position, revision, length, ttl_ms, lease, kind }
        }
        Header::Absent { position } => Reply::Absent { position },
        Header::Written { position, written, ack_level } => {
            Reply::Written { position, written, ack_level }
        }
        Header::Unchanged { position } => Reply::Unchanged { position },
        Header::Records { position, records } => {
            Reply::Records { position, records: records_of(records, frame) }
        }
        Header::Mismatch { position, found } => Reply::Mismatch { position, found },
        Header::Rejected { position, reason } => Reply::Rejected { position, reason },
        Header::Page { position, records, more, keys_only } => {
            let records = records.into_iter().map(|it| it.share(frame)).collect();
            Reply::Page { position, records, more, keys_only }
        }
        Header::Changes { position, ends, records, deleted } => {
            let deleted = deleted.into_iter().map(|key| key.share(frame)).collect();
            Reply::Changes { position, ends, records: records_of(records, frame), deleted }
        }
        Header::Events { position, events } => {
            Reply::events(position, events.into_iter().map(|it| it.share(frame)).collect())
        }
        Header::ContinuedEvents { position, events, continued } => Reply::Events {
            position,
            continued,
            events: events.into_iter().map(|it| it.share(frame)).collect(),
        },
        Header::Executed { position, outcome } => {
            Reply::Executed { position, outcome: outcome.into_owned() }
        }
        Header::Rows { position, ttl_clock, rows, more } => Reply::Rows {
            position,
            ttl_clock,
            rows: rows.into_iter().map(|it| it.share(frame)).collect(),
            more,
        },
        Header::Skipped { position, through } => {
            Reply::Skipped { position, through: through.share(frame) }
        }
        Header::Count { position, keys } => Reply::Count { position, keys },
        Header::Refused(refusal) => Reply::Refused(refusal),
        Header::Forgotten { position } => Reply::Forgotten { position },
        Header::Moved { configuration } => Reply::Moved { configuration },
    };
    no_tail(frame.kind, tail)?;
    Ok(reply)
}

#[derive(Serialize, Deserialize)]
#[serde(bound(deserialize = "'de: 'a"))]
pub(super) struct RecordHeader<'a> {
    key: BorrowedBytes<'a>,
    value: BorrowedBytes<'a>,
    revision: Revision,
}

pub(super) fn record_headers(records: &[Record]) -> Vec<RecordHeader<'_>> {
    let headers = records.iter().map(|record| RecordHeader {
        key: BorrowedBytes(&record.key),
        value: BorrowedBytes(&record.value),
        revision: record.revision,
    });
    headers.collect()
}

pub(super) fn records_of(headers: Vec<RecordHeader<'_>>, frame: Frame<'_>) -> Vec<Record> {
    let record = |header: RecordHeader<'_>| Record {
        key: header.key.share(frame),
        value: header.value.share(frame),
        revision: header.revision,
    };
    headers.into_iter().map(record).collect()
}

#[derive(Serialize, Deserialize)]
#[serde(bound(deserialize = "'de: 'a"))]
struct ScannedKeyHeader<'a> {
    key: BorrowedBytes<'a>,
    value: BorrowedBytes<'a>,
    revision: Revision,
    kind: ValueKind,
}

impl ScannedKeyHeader<'_> {
    fn of(scanned: &ScannedKey) -> ScannedKeyHeader<'_> {
        let ScannedKey { ref key, ref value, revision, kind } = *scanned;
        ScannedKeyHeader { key: BorrowedBytes(key), value: BorrowedBytes(value), revision, kind }
    }

    fn share(self, frame: Frame<'_>) -> ScannedKey {
        let ScannedKeyHeader { key, value, revision, kind } = self;
        ScannedKey { key: key.share(frame), value: value.share(frame), revision, kind }
    }
}

#[derive(Serialize, Deserialize)]
#[serde(bound(deserialize = "'de: 'a"))]
struct ChangeEventHeader<'a> {
    key: BorrowedBytes<'a>,
    value: Option<BorrowedBytes<'a>>,
    revision: Revision,
    age_ms: u32,
    ttl_ms: Option<u64>,
    lease: Option<LeaseId>,
    kind: ValueKind,
}

impl ChangeEventHeader<'_> {
    fn of(event: &ChangeEvent) -> ChangeEventHeader<'_> {
        let ChangeEvent { ref key, ref value, revision, age_ms, ttl_ms, lease, kind } = *event;
        ChangeEventHeader {
            key: BorrowedBytes(key),
            value: value.as_deref().map(BorrowedBytes),
            revision,
            age_ms,
            ttl_ms,
            lease,
            kind,
        }
    }

    fn share(self, frame: Frame<'_>) -> ChangeEvent {
        let ChangeEventHeader { key, value, revision, age_ms, ttl_ms, lease, kind } = self;
        let value = value.map(|it| it.share(frame));
        ChangeEvent { key: key.share(frame), value, revision, age_ms, ttl_ms, lease, kind }
    }
}
