//! Goal: messages round-trip, however the stream is fragmented. Invalid bytes are rejected with a
//! reason, without a panic, and without allocating the length that they claim.
//! Method: a sample of every variant, and a seeded generator for values, fragmentation and
//! corruption.

use bytes::{BufMut, Bytes, BytesMut};

use super::compat::{answer_for, is_for_peer, upgrade_peer};
use super::*;
use crate::message::{
    ClusterAnswer, ClusterRefusal, Command, FEATURES, FEATURES_OF_0_2_0, Hello, PeerMessage, Reply,
    Request,
};
use crate::types::{Incarnation, Member, Position, Revision, ServerId};
use samples::Message;

mod batches;
mod compat;
mod golden;
mod large;
mod round_trips;
mod samples;

/// A small seeded generator (xorshift64*).
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33) as usize % bound
    }

    fn bytes(&mut self, length_max: usize) -> Bytes {
        let length = self.below(length_max + 1);
        (0..length).map(|_| self.below(256) as u8).collect()
    }
}

fn get(key: Bytes) -> Request {
    Request::new(Command::Get { key })
}

fn put(key: Bytes, value: Bytes) -> Request {
    Request::new(Command::Put { key, value })
}

#[test]
fn samples_survive_any_cut_of_the_stream() {
    let messages: Vec<Message> = samples::all().into_iter().map(|(_, it)| it).collect();
    let mut stream = BytesMut::new();
    for (message, id) in messages.iter().zip(0..) {
        message.encode(&mut stream, id).expect("samples are within the limits");
    }
    let decoder = FrameDecoder::new(Limits::default());
    for seed in 1..40 {
        let mut rng = Rng(seed);
        let mut rest = stream.clone().freeze();
        let (mut buffer, mut decoded) = (BytesMut::new(), Vec::new());
        while !rest.is_empty() {
            let piece = rest.split_to((1 + rng.below(90)).min(rest.len()));
            buffer.extend_from_slice(&piece);
            while let Some(frame) = decoder.next(&mut buffer).expect("good frames") {
                decoded.push(Message::decode(&frame).expect("a good message"));
            }
        }
        assert!(buffer.is_empty());
        assert_eq!(decoded, messages, "seed {seed}");
    }
}

#[test]
fn keys_and_values_of_any_bytes_survive_and_share_the_frame() {
    let mut rng = Rng(7);
    for id in 0..500 {
        let request = put(rng.bytes(1_024), rng.bytes(5_000));
        let frame = Message::Command(request.clone()).frame(id);
        let decoded = decode_command(&frame).expect("a request");
        assert_eq!((frame.request, &decoded), (id, &request));
        if let Command::Put { key, value } = decoded.command {
            let frame_range = frame.body.as_ptr_range();
            for part in [key, value].into_iter().filter(|part| !part.is_empty()) {
                assert!(frame_range.contains(&part.as_ptr()), "a part was copied");
            }
        }
    }
}

#[test]
fn an_excessive_length_is_refused_after_five_bytes() {
    let decoder = FrameDecoder::new(Limits::default());
    for kind in Kind::ALL {
        let mut buffer = BytesMut::new();
        buffer.put_u32_le(u32::MAX);
        buffer.put_u8(kind as u8);
        let capacity = buffer.capacity();
        let refused = decoder.next(&mut buffer).expect_err("4 GiB");
        let length = u32::MAX as usize;
        let length_max = 9 + Limits::default().body_bytes_max(kind);
        assert_eq!(refused, WireError::TooLong { kind, length, length_max });
        assert_eq!(buffer.capacity(), capacity, "memory was allocated for a claimed length");
    }
}

#[test]
fn invalid_frames_are_refused_with_the_reason() {
    let decoder = FrameDecoder::new(Limits::default());
    let refuse = |bytes: &[u8]| decoder.next(&mut BytesMut::from(bytes)).expect_err("bad");
    assert_eq!(refuse(&[9, 0, 0, 0, 0]), WireError::UnknownKind { number: 0 });
    assert_eq!(refuse(&[9, 0, 0, 0, 15]), WireError::UnknownKind { number: 15 });
    assert_eq!(refuse(&[8, 0, 0, 0, 1]), WireError::TooShort { length: 8 });
    let mut buffer = BytesMut::new();
    encode_command(&mut buffer, &Limits::default(), 1, &get(Bytes::from_static(b"k")))
        .expect("within the limits");
    let good = buffer.freeze();
    let open = |bytes: Bytes| decoder.datagram(bytes);
    assert!(open(good.clone()).is_ok());
    let cut = good.slice(..good.len() - 1);
    assert_eq!(open(cut.clone()), Err(WireError::Truncated { received: cut.len() }));
    let longer = Bytes::from([good.as_ref(), b"x"].concat());
    assert_eq!(open(longer), Err(WireError::Trailing { kind: Kind::Command, extra: 1 }));
    let mut frame = open(good).expect("a frame");
    let unexpected = WireError::Unexpected { kind: Kind::Command, expected: Kind::Hello };
    assert_eq!(decode_hello(&frame), Err(unexpected));
    frame.body = [frame.body.as_ref(), b"xy"].concat().into();
    let trailing = WireError::Trailing { kind: Kind::Command, extra: 2 };
    assert_eq!(decode_command(&frame), Err(trailing));
}

#[test]
fn an_oversized_message_is_not_encoded() {
    let mut buffer = BytesMut::from(&b"before"[..]);
    let limits = Limits { key_bytes_max: 16, value_bytes_max: 16 };
    let value = Bytes::from(vec![0; 3 << 20]);
    let refused = encode_command(&mut buffer, &limits, 1, &put(value.clone(), value));
    assert!(matches!(refused, Err(WireError::TooLong { kind: Kind::Command, .. })));
    assert_eq!(buffer, &b"before"[..]);
}

#[test]
fn damaged_bytes_never_panic() {
    let mut stream = BytesMut::new();
    for (_, message) in samples::all() {
        message.encode(&mut stream, 3).expect("within the limits");
    }
    let (decoder, mut refused) = (FrameDecoder::new(Limits::default()), 0);
    for seed in 1..3_000 {
        let mut rng = Rng(seed);
        let mut damaged = stream.clone();
        for _ in 0..=rng.below(8) {
            let index = rng.below(damaged.len());
            damaged[index] = rng.below(256) as u8;
        }
        while let Ok(Some(frame)) = decoder.next(&mut damaged) {
            refused += usize::from(Message::decode(&frame).is_err());
        }
        let mut noise = BytesMut::from(rng.bytes(300).as_ref());
        while let Ok(Some(frame)) = decoder.next(&mut noise) {
            refused += usize::from(Message::decode(&frame).is_err());
        }
        for kind in Kind::ALL {
            let frame = FrameBuf { kind, request: 0, body: rng.bytes(120) };
            refused += usize::from(Message::decode(&frame).is_err());
        }
    }
    assert!(refused > 10_000, "only {refused} damaged messages were refused");
}

#[test]
fn an_empty_value_is_not_an_absent_one() {
    let (position, revision) = (Position::default(), Revision::default());
    let answer = Reply::Found { position, revision, value: Bytes::new() };
    let frame = Message::Reply(answer.clone()).frame(1);
    assert_eq!(decode_reply(&frame), Ok(answer));
}

#[test]
fn a_client_of_the_first_version_gets_only_answers_that_it_knows() {
    let member = Member { server: ServerId(2), incarnation: Incarnation(7) };
    let known = |refusal: ClusterRefusal| {
        let number = postcard::to_vec(&refusal).expect("it encodes")[0];
        let last = postcard::to_vec(&ClusterRefusal::DiskFull).expect("it encodes")[0];
        number <= last
    };
    for refusal in [ClusterRefusal::Alive(member), ClusterRefusal::Outdated, ClusterRefusal::Busy] {
        let answer = ClusterAnswer::Refused(refusal);
        assert_eq!(answer_for(FEATURES, answer.clone()), answer);
        let ClusterAnswer::Refused(told) = answer_for(0, answer) else { panic!("no refusal") };
        assert!(known(told), "{refusal:?} became {told:?}");
    }
}

#[test]
fn peers_agree_on_the_newest_common_minor_version() {
    let local = AcceptingNode { cluster: Default::default(), member: None };
    let of = |version_min, version_max, features| Hello {
        version_min,
        version_max,
        features,
        ..client_hello(None)
    };
    let refused = HelloRefusal::Version { min: VERSION_MIN, max: VERSION_MAX };
    let older = local.admit(&of(0, VERSION_MIN - 1, 0)).expect_err("there is no common version");
    assert!(older == refused && older.to_string().contains("upgrade the older process"), "{older}");
    assert_eq!(local.admit(&of(VERSION_MAX + 1, VERSION_MAX + 3, 0)), Err(refused));
    // A newer peer also speaks our version, and has unknown features. The reply has the common
    // ones.
    let newer = local.admit(&of(VERSION_MIN, VERSION_MAX + 3, u64::MAX)).expect("a common one");
    assert_eq!((newer.version, newer.features), (VERSION_MAX, FEATURES));
}

#[test]
fn a_server_of_the_previous_release_gets_only_messages_that_it_knows() {
    let number = |message: &PeerMessage| postcard::to_vec(message).expect("it encodes")[0];
    let messages = samples::all().into_iter().filter_map(|(_, message)| match message {
        Message::Peer(message) => Some(message),
        _ => None,
    });
    let messages: Vec<_> = messages.collect();
    // New variants are appended, and `Repair` is the first one that version 0.2.0 lacks.
    let first_new = messages.iter().find(|it| matches!(it, PeerMessage::Repair { .. }));
    let first_new = number(first_new.expect("every variant has a sample"));
    for message in &messages {
        let is_known = number(message) < first_new;
        assert_eq!(is_for_peer(FEATURES_OF_0_2_0, message), is_known, "{message:?}");
        assert!(is_for_peer(FEATURES, message), "{message:?}");
    }
}

#[test]
fn chunks_in_the_oldest_encoding_are_converted() {
    let mut chunks = 0;
    for (name, message) in samples::all() {
        if let Message::Peer(
            released
            @ (PeerMessage::LegacyCopyChunk { .. } | PeerMessage::LegacyCopyChanges { .. }),
        ) = message
        {
            let current = upgrade_peer(released.clone());
            assert_ne!(current, released, "{name}");
            chunks += 1;
        }
    }
    assert_eq!(chunks, 2);
}
