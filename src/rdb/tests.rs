//! Goal: every type survives a payload, and no payload causes a panic or an unbounded expansion.
//! Method: collections that spill to a file, every corruption of one byte, and handwritten bombs.

use bytes::Bytes;
use tandem_protocol::collections::ValueKind;
use tandem_protocol::collections::stream::StreamId;

use crate::builder::CollectionBuilder;
use crate::element::Element;
use crate::list::list_elements;
use crate::local::LocalCollection;
use crate::payload::{DecodedValue, PayloadError, decode, decode_verified, encode};
use crate::writer::{RdbValue, RdbVersion, write_length, write_string};

fn samples(count: u64) -> Vec<LocalCollection> {
    // The lengths cross the limits of the short encodings.
    let text = |number: u64| Bytes::from(format!("{number:0width$}", width = 20 * number as usize));
    let id = |number: u64| StreamId::new(1 + number * 1_000, count - number);
    let entry =
        |number| Element::Entry { id: id(number), fields: vec![(text(number / 3), text(number))] };
    let stream = (0..count).map(entry).chain([
        Element::Position {
            last_id: id(count),
            max_deleted_id: id(count),
            entries_added: count + 1,
        },
        Element::Group { name: "first".into(), last_id: id(1), entries_read: Some(2) },
        Element::Consumer { name: "one".into(), seen_ms: 5, active_ms: Some(5) },
        Element::Pending { id: id(1), delivered_ms: 4, deliveries: 3 },
        Element::Group { name: "second".into(), last_id: StreamId::ZERO, entries_read: None },
    ]);
    let all: [(ValueKind, Vec<Element>); 6] = [
        (ValueKind::List, (0..count).map(|it| Element::Item(text(it))).collect()),
        (ValueKind::Set, (0..count).map(|it| Element::Item(text(it))).collect()),
        (ValueKind::Hash, (0..count).map(|it| Element::Field(text(it), text(1))).collect()),
        (ValueKind::SortedSet, (0..count).map(|it| Element::Scored(text(it), 0.1)).collect()),
        (ValueKind::Stream, stream.collect()),
        (ValueKind::Stream, Vec::new()),
    ];
    let build = |(kind, elements): (ValueKind, Vec<Element>)| {
        let mut builder = CollectionBuilder::new(kind, usize::MAX);
        elements.into_iter().try_for_each(|element| builder.push(element)).expect("they are valid");
        builder.finish().expect("they are valid")
    };
    all.into_iter().map(build).collect()
}

fn payload_of(collection: &LocalCollection) -> Vec<u8> {
    let (mut payload, view) = (Vec::new(), collection.view().expect("it exists"));
    encode(&mut payload, RdbValue::Collection(&view), RdbVersion::V10).expect("it is valid");
    payload
}

fn elements_of(collection: &LocalCollection) -> Vec<Element> {
    let mut elements = Vec::new();
    let mut push = |element| {
        elements.push(element);
        Ok(())
    };
    list_elements(&collection.view().expect("it exists"), &mut push).expect("it is valid");
    elements
}

#[test]
fn every_type_survives_a_payload() {
    for original in samples(3).into_iter().chain(samples(300)) {
        let Ok(DecodedValue::Collection(copy)) = decode(&payload_of(&original)) else {
            panic!("{:?} is not decoded", original.view().map(|view| view.kind));
        };
        assert!(elements_of(&copy) == elements_of(&original));
    }
}

#[test]
fn the_payload_of_a_string_is_that_of_redis() {
    let from_redis = b"\x00\xc0\n\t\x00\xbem\x06\x89Z(\x00\n";
    assert!(matches!(decode(from_redis), Ok(DecodedValue::String(value)) if value == "10"));
}

#[test]
fn only_a_collection_without_elements_is_empty() {
    let is_empty = |value: &[u8]| {
        crate::payload::is_empty_collection(&[value, b"\x0b\0checksum".as_slice()].concat())
    };
    assert!(is_empty(b"\x04\0"));
    for value in [b"\0\0".as_slice(), b"\x04\x01\x01f\x01v", b"\x04\x01", b""] {
        assert!(!is_empty(value), "{value:?}");
    }
    let mut stream = b"\x0f".to_vec();
    stream.extend([0; 5]);
    assert!(!is_empty(&stream), "a stream exists without entries");
}

#[test]
fn a_corrupt_payload_causes_no_panic() {
    for payload in samples(3).iter().map(payload_of) {
        for index in 0..payload.len() {
            assert!(decode(&payload[..index]).is_err());
            for mask in [1 << (index % 8), 0xff] {
                let mut corrupt = payload.clone();
                corrupt[index] ^= mask;
                assert_eq!(decode(&corrupt).err(), Some(PayloadError::Checksum));
                drop(decode_verified(&corrupt[..corrupt.len() - 8]));
            }
        }
    }
    for invalid in [&b"\x01\x00\x09\0"[..], b"\x63\x00\x09\0", b"\x00\x01ab\x09\0"] {
        assert_eq!(decode_verified(invalid).err(), Some(PayloadError::Invalid), "{invalid:?}");
    }
}

#[test]
fn a_payload_cannot_expand_without_bound() {
    // A stream node whose 30,000 entries of 10 bytes share one field name of 100 KB.
    let mut node = b"\0\0\0\0\xff\xff\xf1\x30\x75\x03\x00\x01\x01\x01\xf0".to_vec();
    node.extend(
        100_000_u32.to_le_bytes().into_iter().chain([b'x'; 100_000]).chain([6, 0x8d, 0xa5]),
    );
    node.extend(b"\x00\x01");
    for number in 0..30_000_u16 {
        let [low, high] = number.to_le_bytes();
        node.extend([2, 1, 0xf1, low, high, 3, 0, 1, 0, 1, 4, 1]);
    }
    node.push(0xff);
    let total = node.len() as u32;
    node[..4].copy_from_slice(&total.to_le_bytes());
    let mut data = vec![15, 1];
    write_string(&mut data, &[1; 16])
        .and_then(|()| write_string(&mut data, &node))
        .expect("a vector");
    data.extend(b"\0\0\0\0\x09\0");
    assert_eq!(decode_verified(&data).err(), Some(PayloadError::TooLarge));

    // A consumer whose name of 50 KB is stored with each of its 2,000 pending entries.
    let ids = || (1..=2_000_u128).map(u128::to_be_bytes);
    let mut data = b"\x0f\0\0\0\0\x01\x01g\0\0\x47\xd0".to_vec();
    data.extend(ids().flat_map(|id| id.into_iter().chain([0; 9])).chain([1]));
    write_string(&mut data, &[b'x'; 50_000]).expect("a vector");
    data.extend([0; 8].into_iter().chain([0x47, 0xd0]).chain(ids().flatten()).chain([9, 0]));
    assert_eq!(decode_verified(&data).err(), Some(PayloadError::TooLarge));

    let mut compressed = vec![0, 0xc3, 1];
    write_length(&mut compressed, 1 << 29).expect("a vector");
    compressed.extend(b"\0\x09\0");
    assert_eq!(decode_verified(&compressed).err(), Some(PayloadError::TooLarge));
}
