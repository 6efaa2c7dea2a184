//! The frames of the released requests and answers. Decoding them copies no keys and values.
//!
//! Keys are in the header and values in the tail. Both are returned as slices that share the
//! frame's memory. The headers have the same fields as the messages, with borrowed bytes.

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use super::released::{Answer, Operation, ReadLevel, Refusal, Request};
use crate::limits::LARGE_BYTES;
use crate::message::{AckLevel, Rejection};
use crate::types::{Configuration, KeySet, Op, Origin, Position, Record, Revision, Value, Written};
use crate::wire::frame::{
    Frame, HEADER_BYTES_USUAL, WireError, decode_header, encode, in_pieces, no_tail,
};
use crate::wire::limits::{Kind, Limits};
use crate::wire::pieces::{VectoredBuffer, find};
use crate::wire::raw::BorrowedBytes;
use crate::wire::reply::{RecordHeader, record_headers, records_of};
use crate::wire::request::ExpectHeader;

/// A `Request` without the value that is in the tail.
#[derive(Serialize, Deserialize)]
struct LegacyRequestHeader<'a> {
    #[serde(borrow)]
    operation: LegacyOperationHeader<'a>,
    origin: Option<Origin>,
    read_level: ReadLevel,
    ack_level: AckLevel,
    expiry_ms: Option<u64>,
}

#[derive(Serialize, Deserialize)]
enum LegacyOperationHeader<'a> {
    Get {
        #[serde(borrow)]
        key: BorrowedBytes<'a>,
    },
    /// The value is the tail.
    Put {
        #[serde(borrow)]
        key: BorrowedBytes<'a>,
    },
    Delete {
        #[serde(borrow)]
        key: BorrowedBytes<'a>,
    },
    /// The new value, if there is one, is the tail.
    Cas {
        #[serde(borrow)]
        key: BorrowedBytes<'a>,
        #[serde(borrow)]
        expect: ExpectHeader<'a>,
        stores: bool,
    },
    Incr {
        #[serde(borrow)]
        key: BorrowedBytes<'a>,
        by: i64,
    },
    Scan {
        set: KeySet,
        #[serde(borrow)]
        prefix: BorrowedBytes<'a>,
        #[serde(borrow)]
        after: Option<BorrowedBytes<'a>>,
        items_max: u32,
        bytes_max: u32,
    },
    Changes {
        set: KeySet,
        after: Revision,
        items_max: u32,
        bytes_max: u32,
    },
    /// The value is the tail.
    PutFor {
        #[serde(borrow)]
        key: BorrowedBytes<'a>,
        lifetime_ms: u64,
    },
    /// The value is the tail.
    CasFor {
        #[serde(borrow)]
        key: BorrowedBytes<'a>,
        #[serde(borrow)]
        expect: ExpectHeader<'a>,
        lifetime_ms: u64,
    },
}

/// An `Answer` without the value that is in the tail.
#[derive(Serialize, Deserialize)]
enum LegacyAnswerHeader<'a> {
    /// The value is the tail.
    Found {
        position: Position,
        revision: Revision,
    },
    Absent {
        position: Position,
    },
    Written {
        position: Position,
        written: Written,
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
        #[serde(borrow)]
        records: Vec<RecordHeader<'a>>,
        more: bool,
    },
    Refused(Refusal),
    Forgotten {
        position: Position,
    },
    Moved {
        configuration: Option<Configuration>,
    },
    Changes {
        position: Position,
        ends: Op,
        #[serde(borrow)]
        records: Vec<RecordHeader<'a>>,
        #[serde(borrow)]
        deleted: Vec<BorrowedBytes<'a>>,
    },
}

/// Appends a request, which has the number `id` on its connection.
///
/// # Errors
/// The frame is larger than the limits allow; the buffer is unchanged.
pub fn encode_request(
    buffer: &mut BytesMut,
    limits: &Limits,
    id: u64,
    request: &Request,
) -> Result<(), WireError> {
    let (header, tail) = request_header(request);
    encode(buffer, limits, Kind::Request, id, &header, HEADER_BYTES_USUAL, tail)
}

/// Whether the request should be sent with `request_pieces`, because it is too large to be copied
/// at once.
#[must_use]
pub fn is_large_request(request: &Request) -> bool {
    request.operation.bytes() > LARGE_BYTES
}

/// The frame of `encode_request` in pieces; large values are not copied.
///
/// # Errors
/// As for `encode_request`.
pub fn request_pieces(
    limits: &Limits,
    id: u64,
    request: &Request,
) -> Result<Vec<Bytes>, WireError> {
    let (header, _) = request_header(request);
    let mut body = VectoredBuffer::default();
    let encoded = body.append(&header, |part| find(request.operation.expected(), part));
    encoded.map_err(|_| WireError::Malformed { kind: Kind::Request })?;
    request.operation.value().into_iter().for_each(|value| body.push(value.clone()));
    in_pieces(limits, Kind::Request, id, body)
}

fn request_header(request: &Request) -> (LegacyRequestHeader<'_>, &[u8]) {
    let (operation, tail) = operation_header(&request.operation);
    let header = LegacyRequestHeader {
        operation,
        origin: request.origin,
        read_level: request.read_level,
        ack_level: request.ack_level,
        expiry_ms: request.expiry_ms,
    };
    (header, tail)
}

fn operation_header(operation: &Operation) -> (LegacyOperationHeader<'_>, &[u8]) {
    match operation {
        Operation::Get { key } => (LegacyOperationHeader::Get { key: BorrowedBytes(key) }, &[]),
        Operation::Put { key, value } => {
            (LegacyOperationHeader::Put { key: BorrowedBytes(key) }, value)
        }
        Operation::Delete { key } => {
            (LegacyOperationHeader::Delete { key: BorrowedBytes(key) }, &[])
        }
        Operation::Cas { key, expect, value } => {
            let (key, expect) = (BorrowedBytes(key), ExpectHeader::of(expect));
            let header = LegacyOperationHeader::Cas { key, expect, stores: value.is_some() };
            (header, value.as_deref().unwrap_or_default())
        }
        Operation::Incr { key, by } => {
            (LegacyOperationHeader::Incr { key: BorrowedBytes(key), by: *by }, &[])
        }
        Operation::Scan { set, prefix, after, items_max, bytes_max } => {
            let header = LegacyOperationHeader::Scan {
                set: *set,
                prefix: BorrowedBytes(prefix),
                after: after.as_deref().map(BorrowedBytes),
                items_max: *items_max,
                bytes_max: *bytes_max,
            };
            (header, &[])
        }
        &Operation::Changes { set, after, items_max, bytes_max } => {
            (LegacyOperationHeader::Changes { set, after, items_max, bytes_max }, &[])
        }
        Operation::PutFor { key, value, lifetime_ms } => (
            LegacyOperationHeader::PutFor { key: BorrowedBytes(key), lifetime_ms: *lifetime_ms },
            value,
        ),
        Operation::CasFor { key, expect, value, lifetime_ms } => {
            let (key, expect, lifetime_ms) =
                (BorrowedBytes(key), ExpectHeader::of(expect), *lifetime_ms);
            (LegacyOperationHeader::CasFor { key, expect, lifetime_ms }, value)
        }
    }
}

/// Decodes the request in `frame`. Its key and value share the frame's memory.
///
/// # Errors
/// The frame is not exactly one request.
pub fn decode_request<'a>(frame: impl Into<Frame<'a>>) -> Result<Request, WireError> {
    let frame = frame.into();
    let (header, tail) = decode_header::<LegacyRequestHeader<'_>>(frame, Kind::Request)?;
    let (operation, tail_used) = operation_of(header.operation, frame, tail);
    if !tail_used {
        no_tail(frame.kind, tail)?;
    }
    Ok(Request {
        operation,
        origin: header.origin,
        read_level: header.read_level,
        ack_level: header.ack_level,
        expiry_ms: header.expiry_ms,
    })
}

/// The operation, and whether it uses the tail.
fn operation_of(
    header: LegacyOperationHeader<'_>,
    frame: Frame<'_>,
    tail: &[u8],
) -> (Operation, bool) {
    let key_of = |key: BorrowedBytes<'_>| key.share(frame);
    match header {
        LegacyOperationHeader::Get { key } => (Operation::Get { key: key_of(key) }, false),
        LegacyOperationHeader::Put { key } => {
            (Operation::Put { key: key_of(key), value: BorrowedBytes(tail).share(frame) }, true)
        }
        LegacyOperationHeader::Delete { key } => (Operation::Delete { key: key_of(key) }, false),
        LegacyOperationHeader::Cas { key, expect, stores } => {
            let expect = expect.share(frame);
            let value: Option<Value> = stores.then(|| BorrowedBytes(tail).share(frame));
            (Operation::Cas { key: key_of(key), expect, value }, stores)
        }
        LegacyOperationHeader::Incr { key, by } => {
            (Operation::Incr { key: key_of(key), by }, false)
        }
        LegacyOperationHeader::Scan { set, prefix, after, items_max, bytes_max } => {
            let (prefix, after) = (key_of(prefix), after.map(key_of));
            (Operation::Scan { set, prefix, after, items_max, bytes_max }, false)
        }
        LegacyOperationHeader::Changes { set, after, items_max, bytes_max } => {
            (Operation::Changes { set, after, items_max, bytes_max }, false)
        }
        LegacyOperationHeader::PutFor { key, lifetime_ms } => {
            let value = BorrowedBytes(tail).share(frame);
            (Operation::PutFor { key: key_of(key), value, lifetime_ms }, true)
        }
        LegacyOperationHeader::CasFor { key, expect, lifetime_ms } => {
            let (expect, value) = (expect.share(frame), BorrowedBytes(tail).share(frame));
            (Operation::CasFor { key: key_of(key), expect, value, lifetime_ms }, true)
        }
    }
}

/// Appends the answer to request `id`.
///
/// # Errors
/// The frame is larger than the limits allow; the buffer is unchanged.
pub fn encode_answer(
    buffer: &mut BytesMut,
    limits: &Limits,
    id: u64,
    answer: &Answer,
) -> Result<(), WireError> {
    let (header, tail) = answer_header(answer);
    encode(buffer, limits, Kind::Answer, id, &header, HEADER_BYTES_USUAL, tail)
}

/// Whether the answer should be sent with `answer_pieces`, because it is too large to be copied at
/// once.
#[must_use]
pub fn is_large_answer(answer: &Answer) -> bool {
    let (value, records) = contents(answer);
    let values = value.into_iter().chain(records.iter().map(|it| &it.value));
    values.map(Value::len).sum::<usize>() > LARGE_BYTES
}

/// The frame of `encode_answer` in pieces; large values are not copied.
///
/// # Errors
/// As for `encode_answer`.
pub fn answer_pieces(limits: &Limits, id: u64, answer: &Answer) -> Result<Vec<Bytes>, WireError> {
    let (value, records) = contents(answer);
    let (header, _) = answer_header(answer);
    let mut body = VectoredBuffer::default();
    let encoded = body.append(&header, |part| find(records.iter().map(|it| &it.value), part));
    encoded.map_err(|_| WireError::Malformed { kind: Kind::Answer })?;
    value.into_iter().for_each(|value| body.push(value.clone()));
    in_pieces(limits, Kind::Answer, id, body)
}

/// The parts of an answer that have values; the first is the tail.
fn contents(answer: &Answer) -> (Option<&Value>, &[Record]) {
    match answer {
        Answer::Found { value, .. } => (Some(value), &[]),
        Answer::Page { records, .. } | Answer::Changes { records, .. } => (None, records),
        Answer::Absent { .. }
        | Answer::Written { .. }
        | Answer::Mismatch { .. }
        | Answer::Rejected { .. }
        | Answer::Refused(_)
        | Answer::Forgotten { .. }
        | Answer::Moved { .. } => (None, &[]),
    }
}

fn answer_header(answer: &Answer) -> (LegacyAnswerHeader<'_>, &[u8]) {
    let header = match *answer {
        Answer::Found { position, revision, ref value } => {
            return (LegacyAnswerHeader::Found { position, revision }, value);
        }
        Answer::Absent { position } => LegacyAnswerHeader::Absent { position },
        Answer::Written { position, written } => LegacyAnswerHeader::Written { position, written },
        Answer::Mismatch { position, found } => LegacyAnswerHeader::Mismatch { position, found },
        Answer::Rejected { position, reason } => LegacyAnswerHeader::Rejected { position, reason },
        Answer::Page { position, ref records, more } => {
            LegacyAnswerHeader::Page { position, records: record_headers(records), more }
        }
        Answer::Refused(ref refusal) => LegacyAnswerHeader::Refused(refusal.clone()),
        Answer::Forgotten { position } => LegacyAnswerHeader::Forgotten { position },
        Answer::Moved { ref configuration } => {
            LegacyAnswerHeader::Moved { configuration: configuration.clone() }
        }
        Answer::Changes { position, ends, ref records, ref deleted } => {
            let deleted = deleted.iter().map(|key| BorrowedBytes(key)).collect();
            LegacyAnswerHeader::Changes {
                position,
                ends,
                records: record_headers(records),
                deleted,
            }
        }
    };
    (header, &[])
}

/// Decodes the answer in `frame`. Its keys and values share the frame's memory.
///
/// # Errors
/// The frame is not exactly one answer.
pub fn decode_answer<'a>(frame: impl Into<Frame<'a>>) -> Result<Answer, WireError> {
    let frame = frame.into();
    let (header, tail) = decode_header::<LegacyAnswerHeader<'_>>(frame, Kind::Answer)?;
    let answer = match header {
        LegacyAnswerHeader::Found { position, revision } => {
            return Ok(Answer::Found {
                position,
                revision,
                value: BorrowedBytes(tail).share(frame),
            });
        }
        LegacyAnswerHeader::Absent { position } => Answer::Absent { position },
        LegacyAnswerHeader::Written { position, written } => Answer::Written { position, written },
        LegacyAnswerHeader::Mismatch { position, found } => Answer::Mismatch { position, found },
        LegacyAnswerHeader::Rejected { position, reason } => Answer::Rejected { position, reason },
        LegacyAnswerHeader::Page { position, records, more } => {
            Answer::Page { position, records: records_of(records, frame), more }
        }
        LegacyAnswerHeader::Refused(refusal) => Answer::Refused(refusal),
        LegacyAnswerHeader::Forgotten { position } => Answer::Forgotten { position },
        LegacyAnswerHeader::Moved { configuration } => Answer::Moved { configuration },
        LegacyAnswerHeader::Changes { position, ends, records, deleted } => {
            let deleted = deleted.into_iter().map(|key| key.share(frame)).collect();
            Answer::Changes { position, ends, records: records_of(records, frame), deleted }
        }
    };
    no_tail(frame.kind, tail)?;
    Ok(answer)
}
