//! Goal: a message that decodes stays the same when it is encoded and decoded again.
//! Method: a seeded generator damages the samples of every variant. A damaged sample that still
//! decodes is another message of its kind, with numbers, lists and texts that no sample has.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};

use super::Rng;
use super::samples::{self, Message};
use crate::message::PeerMessage;
use crate::wire::{FrameBuf, FrameDecoder, Kind, Limits, decode_peer};

/// At least this many damaged messages of each kind must decode, so that every kind is tested.
const EACH_MIN: usize = 50;

/// Writes have a decoder of their own, which shares the frame's memory.
#[test]
fn writes_decode_as_the_library_decodes_them() {
    let (mut good, mut bad) = (0, 0);
    for (_, message) in samples::all() {
        if !matches!(message, Message::Peer(PeerMessage::Prepare { .. })) {
            continue;
        }
        let sample = message.frame(0);
        for seed in 1..=20_000 {
            let mut rng = Rng(seed);
            let body = damaged(&mut rng, &sample.body);
            let decoded = decode_peer(&FrameBuf { body: body.clone(), ..sample.clone() }).ok();
            let expected = postcard::take_from_bytes::<PeerMessage>(&body).ok();
            let expected = expected.filter(|(_, tail)| tail.is_empty()).map(|(it, _)| it);
            assert_eq!(decoded, expected, "seed {seed}: {body:?}");
            *(if decoded.is_some() { &mut good } else { &mut bad }) += 1;
        }
    }
    assert!(good > 1_000 && bad > 1_000, "{good} good, {bad} bad");
}

#[test]
fn every_decoded_message_survives_a_round_trip() {
    let decoder = FrameDecoder::new(Limits::default());
    let samples: Vec<FrameBuf> = samples::all().iter().map(|(_, sample)| sample.frame(9)).collect();
    let mut survivors: BTreeMap<Kind, usize> = BTreeMap::new();
    for seed in 1..=400 {
        let mut rng = Rng(seed);
        for sample in &samples {
            let frame = FrameBuf { body: damaged(&mut rng, &sample.body), ..sample.clone() };
            let Ok(message) = Message::decode(&frame) else { continue };
            let mut buffer = BytesMut::new();
            message.encode(&mut buffer, frame.request).expect("it arrived within the limits");
            let bytes = buffer.clone();
            let again = decoder.next(&mut buffer).expect("a good frame").expect("a complete frame");
            assert!(buffer.is_empty(), "seed {seed}: more than one frame for {message:?}");
            assert_eq!(Message::decode(&again).as_ref(), Ok(&message), "seed {seed}");
            let mut twice = BytesMut::new();
            message.encode(&mut twice, frame.request).expect("as before");
            assert_eq!(twice, bytes, "seed {seed}: two encodings of {message:?}");
            *survivors.entry(frame.kind).or_default() += 1;
        }
    }
    for kind in Kind::ALL {
        let count = survivors.get(&kind).copied().unwrap_or_default();
        assert!(count >= EACH_MIN, "only {count} damaged messages of kind {kind} decode");
    }
}

/// A body with a few bytes replaced, added or taken away.
pub(super) fn damaged(rng: &mut Rng, body: &Bytes) -> Bytes {
    let mut bytes = body.to_vec();
    for _ in 0..=rng.below(3) {
        let at = rng.below(bytes.len() + 1);
        let byte = rng.below(256) as u8;
        match rng.below(4) {
            0 => bytes.insert(at, byte),
            1 if at < bytes.len() => {
                bytes.remove(at);
            }
            _ => {
                if let Some(there) = bytes.get_mut(at) {
                    *there = byte;
                }
            }
        }
    }
    bytes.into()
}
