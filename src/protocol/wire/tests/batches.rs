//! Goal: a batch has the same frames as single reads, up to the first invalid one; the estimated
//! size of an entry or a record fits the longest one.
//! Method: streams with an invalid frame, an incomplete one, and more frames than the limit; an
//! entry and a record whose numbers have their longest encodings.

use bytes::{BufMut, Bytes, BytesMut};

use super::get;
use crate::row::{Expiration, LeaseId, Row, ValueKind};
use crate::types::{
    EntryChange, Epoch, Expiry, KeySet, LossEpoch, Op, Origin, ReplicationLogEntry, RequestNumber,
    Revision, SessionId, Written,
};
use crate::wire::peer::{entry_bytes, row_bytes};
use crate::wire::{FrameBuf, FrameDecoder, Limits, WireError, encode_command};

fn stream(count: u64) -> BytesMut {
    let mut stream = BytesMut::new();
    for id in 0..count {
        let request = get(Bytes::from(format!("key {id}")));
        encode_command(&mut stream, &Limits::default(), id, &request).expect("within limits");
    }
    stream
}

fn ids(buffer: &mut BytesMut, count_max: usize) -> Result<Vec<u64>, WireError> {
    let frames = FrameDecoder::new(Limits::default()).batch(buffer, count_max)?;
    Ok(frames.iter().map(|frame| frame.request).collect())
}

#[test]
fn a_batch_ends_at_its_limit_and_at_an_incomplete_frame() {
    let mut buffer = stream(5);
    let whole = stream(6);
    buffer.extend_from_slice(&whole[buffer.len()..whole.len() - 1]);
    assert_eq!(ids(&mut buffer, 3), Ok(vec![0, 1, 2]));
    assert_eq!(ids(&mut buffer, 3), Ok(vec![3, 4]));
    assert_eq!(ids(&mut buffer, 3), Ok(vec![]));
    buffer.extend_from_slice(&whole[whole.len() - 1..]);
    assert_eq!(ids(&mut buffer, 3), Ok(vec![5]));
    assert!(buffer.is_empty());
}

#[test]
fn frames_before_an_invalid_one_are_taken_first() {
    let mut buffer = stream(2);
    buffer.put_u32_le(9);
    buffer.put_u8(0);
    assert_eq!(ids(&mut buffer, 9), Ok(vec![0, 1]));
    assert_eq!(ids(&mut buffer, 9), Err(WireError::UnknownKind { number: 0 }));
}

#[test]
fn a_batch_has_the_same_frames_as_single_reads() {
    let decoder = FrameDecoder::new(Limits::default());
    let (mut together, mut single) = (stream(9), stream(9));
    let frames = decoder.batch(&mut together, 100).expect("good frames");
    let mut one_by_one = Vec::new();
    while let Some(frame) = decoder.next(&mut single).expect("good frames") {
        one_by_one.push(frame);
    }
    assert_eq!(frames.iter().map(FrameBuf::from).collect::<Vec<_>>(), one_by_one);
    assert_eq!(one_by_one.len(), 9);
}

#[test]
fn the_estimated_size_fits_the_longest_message() {
    let base = Revision { loss_epoch: LossEpoch(u32::MAX), op: Op(u64::MAX) };
    let entry = ReplicationLogEntry {
        epoch: Epoch(u64::MAX),
        first_epoch: Epoch(u64::MAX),
        op: Op(u64::MAX),
        origin: Some(Origin {
            session: SessionId(u128::MAX),
            number: RequestNumber(u64::MAX),
            answered_below: RequestNumber(u64::MAX),
            base,
        }),
        key: Bytes::from(vec![b'k'; 1_024]),
        change: EntryChange::Expiring(Bytes::from(vec![b'v'; 1 << 20]), Expiry(u64::MAX)),
        written: Written::Counter(i64::MIN),
    };
    let length = postcard::to_vec(&entry).expect("it encodes").len();
    let room = entry_bytes(&entry);
    assert!((length..length + 40).contains(&room), "room for {room}, it takes {length}");
    let (key, value) = (entry.key.clone(), Bytes::from(vec![b'v'; 1 << 20]));
    let expiration = Expiration::WithLease(LeaseId { set: KeySet(u16::MAX), nonce: u64::MAX });
    let row = Row { key, value, revision: base, expiration, kind: ValueKind::String };
    let length = postcard::to_vec(&row).expect("it encodes").len();
    let room = row_bytes(&row.key, &row.value);
    assert!((length..length + 40).contains(&room), "room for {room}, it takes {length}");
}
