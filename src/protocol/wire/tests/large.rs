//! Goal: the joined pieces of a message are its frame, and no step copies large values. Memory is
//! reserved only for a large frame of which a part has arrived.
//! Method: all samples, encoded in both ways; values of more than `LARGE_BYTES`, found by address.

use std::rc::Rc;

use bytes::{BufMut, Bytes, BytesMut};

use super::samples::{Message, SET};
use super::*;
use crate::limits::LARGE_BYTES;
use crate::message::{KeyMetadata, LeaseRequest, Outcome, PeerMessage, StepResult};
use crate::row::{Expiration, Row, RowChange};
use crate::time::{Span, Time};
use crate::types::{
    CopyRunId, EntryChange, Epoch, Expiry, Op, Record, ReplicationLogEntry, RowsChange,
};
use crate::wire::compat::{answer_pieces, encode_answer, encode_request, request_pieces};

const LARGEST: Limits = Limits { key_bytes_max: 1_024, value_bytes_max: 64 << 20 };

fn in_one_piece(encode: impl FnOnce(&mut BytesMut) -> Result<(), WireError>) -> Bytes {
    let mut buffer = BytesMut::new();
    encode(&mut buffer).expect("within the limits");
    buffer.freeze()
}

#[test]
fn joined_pieces_equal_the_whole_frame() {
    let limits = &LARGEST;
    for (name, message) in samples::all() {
        let (pieces, whole) = match &message {
            Message::Peer(it) => {
                (peer_pieces(limits, it), in_one_piece(|out| encode_peer(out, limits, it)))
            }
            Message::Command(it) => (
                command_pieces(limits, 7, it),
                in_one_piece(|out| encode_command(out, limits, 7, it)),
            ),
            Message::Reply(it) => {
                (reply_pieces(limits, 7, it), in_one_piece(|out| encode_reply(out, limits, 7, it)))
            }
            Message::Answer(it) => (
                answer_pieces(limits, 7, it),
                in_one_piece(|out| encode_answer(out, limits, 7, it)),
            ),
            Message::Request(it) => (
                request_pieces(limits, 7, it),
                in_one_piece(|out| encode_request(out, limits, 7, it)),
            ),
            _ => continue,
        };
        assert_eq!(pieces.expect("within the limits").concat(), whole, "{name}");
    }
}

#[test]
fn large_values_are_not_copied() {
    let value = Bytes::from(vec![7; LARGE_BYTES + 1]);
    let small = Bytes::from_static(b"small");
    let record = |value: &Bytes| Record {
        key: Bytes::from_static(b"key"),
        value: value.clone(),
        revision: Revision::default(),
    };
    let records = vec![record(&small), record(&value), record(&small)];
    let (set, run, read_at) = (SET, CopyRunId(1), Op(1));
    let expiration = Expiration::At(Expiry(1));
    let rows = records.iter().map(|it| Row { expiration, ..it.clone().into() }).collect();
    let put = RowChange { expiration, ..RowChange::put(small.clone(), value.clone()) };
    for message in [
        PeerMessage::LegacyCopyChunk { set, run, after: None, through: None, read_at, records },
        PeerMessage::CopyChunk { set, run, after: None, through: None, read_at, records: rows },
        prepare(RowsChange { rows: vec![put], outcome: None }),
    ] {
        let frame = send_without_copying(&message, &value);
        let decoded = decode_peer(&frame).expect("a message");
        assert!(decoded == message, "another message");
        let received = match &decoded {
            PeerMessage::LegacyCopyChunk { records, .. } => &records[1].value,
            PeerMessage::CopyChunk { records, .. } => &records[1].value,
            PeerMessage::Prepare { entries, .. } => entries[0].values().next().expect("a put"),
            _ => unreachable!("it is the same"),
        };
        assert!(frame.body.as_ptr_range().contains(&received.as_ptr()), "read as a copy");
    }
    let metadata = KeyMetadata {
        revision: None,
        kind: Default::default(),
        length: 0,
        bytes: 0,
        ttl_ms: None,
        lease: None,
    };
    let outcome = Some(Outcome::Results(vec![StepResult::Found(value.clone(), metadata)]));
    send_without_copying(&prepare(RowsChange { rows: Vec::new(), outcome }), &value);
}

fn prepare(change: RowsChange) -> PeerMessage {
    let (epoch, change) = (Epoch(1), EntryChange::Rows(Box::new(change)));
    let entry = ReplicationLogEntry { change, ..ReplicationLogEntry::no_op(epoch, Op(1)) };
    let lease_request = LeaseRequest { sent: Time(0), lease: Span(1) };
    let entries = vec![Rc::new(entry)];
    PeerMessage::Prepare { set: SET, epoch, entries, commit: Op(0), lease_request }
}

fn send_without_copying(message: &PeerMessage, value: &Bytes) -> FrameBuf {
    assert!(is_large_peer(message));
    let pieces = peer_pieces(&LARGEST, message).expect("within the limits");
    assert!(pieces.iter().any(|piece| piece.as_ptr() == value.as_ptr()), "sent as a copy");
    let mut stream = BytesMut::from(&pieces.concat()[..]);
    FrameDecoder::new(LARGEST).next(&mut stream).expect("good").expect("complete")
}

#[test]
fn an_oversized_message_is_not_sent_in_pieces() {
    let value = Bytes::from(vec![7; 6 << 20]);
    let answer =
        Reply::Found { position: Position::default(), revision: Revision::default(), value };
    let refused = reply_pieces(&Limits::default(), 1, &answer);
    assert!(matches!(refused, Err(WireError::TooLong { kind: Kind::Reply, .. })));
}

#[test]
fn memory_is_reserved_only_for_large_frames_that_have_begun() {
    let decoder = FrameDecoder::new(LARGEST);
    let front = |length: usize, there: usize| {
        let mut bytes = BytesMut::new();
        bytes.put_u32_le(u32::try_from(length - 4).expect("a length"));
        bytes.put_u8(Kind::Command as u8);
        bytes.resize(there, 0);
        bytes
    };
    assert_eq!(decoder.missing(&front(64 << 20, 100)), None, "a claim");
    assert_eq!(decoder.missing(&front(64 << 20, 2 << 20)), Some(62 << 20));
    assert_eq!(decoder.missing(&front(3 << 20, 2 << 20)), None, "it grows by itself");
}
