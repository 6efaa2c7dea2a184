//! The JSON lines of a collection, which `export` prints and `import` reads.
//!
//! ```text
//!   {"key": "jobs", "type": "list", "elements": ["a", {"hex": "ff"}], "more": true}
//!   {"key": "jobs", "type": "list", "elements": ["b"], "part": 1}
//! ```
//!
//! `more` and `part` make a missing line detectable.

use std::io;

use bytes::Bytes;
use serde_json::{Map, Value, json};
use tandem_protocol::collections::ValueKind;
use tandem_protocol::collections::stream::StreamId;

use super::element::Element;
use super::list::{ListingError, list_elements};
use super::local::CollectionView;
use crate::now_ms;
use crate::text::hex;

/// A line ends before its elements exceed this size. A single element may be larger.
const LINE_BYTES: usize = 64 << 10;

/// Prints the lines of a collection. Each of them also has `fields`.
pub fn print(
    out: &mut impl io::Write,
    mut fields: Map<String, Value>,
    collection: &CollectionView<'_>,
) -> Result<(), ListingError> {
    fields.insert("type".to_owned(), collection.kind.name().into());
    let mut printer = CollectionPrinter { out, fields, elements: Vec::new(), bytes: 0, part: 0 };
    list_elements(collection, &mut |element| printer.push(&element))?;
    printer.print_line(false).map_err(ListingError::Output)
}

struct CollectionPrinter<'a, W> {
    out: &'a mut W,
    /// The fields that every line has.
    fields: Map<String, Value>,
    elements: Vec<Value>,
    bytes: usize,
    part: u64,
}

impl<W: io::Write> CollectionPrinter<'_, W> {
    fn push(&mut self, element: &Element) -> io::Result<()> {
        if self.bytes > 0 && self.bytes + element.bytes() > LINE_BYTES {
            self.print_line(true)?;
        }
        self.bytes += element.bytes();
        self.elements.push(encode(element));
        Ok(())
    }

    fn print_line(&mut self, has_more: bool) -> io::Result<()> {
        let mut line = self.fields.clone();
        line.insert("elements".to_owned(), std::mem::take(&mut self.elements).into());
        line.extend((self.part > 0).then(|| ("part".to_owned(), self.part.into())));
        line.extend(has_more.then(|| ("more".to_owned(), true.into())));
        (self.part, self.bytes) = (self.part + 1, 0);
        writeln!(self.out, "{}", Value::from(line))
    }
}

fn encode(element: &Element) -> Value {
    let pair = |one, other| json!([encode_bytes(one), encode_bytes(other)]);
    let id = |id: &StreamId| format!("{}-{}", id.milliseconds, id.sequence);
    match element {
        Element::Item(item) => encode_bytes(item),
        Element::Field(field, value) => pair(field, value),
        Element::ExpiringField(field, value, deadline_ms) => {
            let ttl_ms = deadline_ms.saturating_sub(now_ms()).max(1);
            json!([encode_bytes(field), encode_bytes(value), ttl_ms])
        }
        // JSON has no infinite numbers, and many parsers round the others.
        Element::Scored(member, score) => json!([encode_bytes(member), format!("{score:?}")]),
        Element::Entry { id: entry, fields } => {
            let fields: Vec<Value> = fields.iter().map(|it| pair(&it.0, &it.1)).collect();
            json!({ "id": id(entry), "fields": fields })
        }
        Element::Position { last_id, max_deleted_id, entries_added } => json!({
            "last_id": id(last_id),
            "max_deleted_id": id(max_deleted_id),
            "entries_added": entries_added,
        }),
        Element::Group { name, last_id, entries_read } => json!({
            "group": encode_bytes(name), "last_id": id(last_id), "entries_read": entries_read,
        }),
        Element::Consumer { name, seen_ms, active_ms } => {
            json!({ "consumer": encode_bytes(name), "seen_ms": seen_ms, "active_ms": active_ms })
        }
        Element::Pending { id: entry, delivered_ms, deliveries } => {
            json!({ "pending": id(entry), "delivered_ms": delivered_ms, "deliveries": deliveries })
        }
    }
}

/// Text with control characters is hexadecimal too, so that no byte needs more than two characters.
fn encode_bytes(bytes: &Bytes) -> Value {
    let is_plain = |byte: &u8| *byte >= b' ' || b"\t\n\r".contains(byte);
    match str::from_utf8(bytes) {
        Ok(text) if bytes.iter().all(is_plain) => text.into(),
        _ => json!({ "hex": hex(bytes) }),
    }
}

/// Returns `None` unless `value` is an element of this type.
pub fn decode(kind: ValueKind, value: &Value) -> Option<Element> {
    Some(match kind {
        ValueKind::String | ValueKind::PagedString | ValueKind::MessagePart => return None,
        ValueKind::List | ValueKind::Set => Element::Item(decode_bytes(value)?),
        ValueKind::Hash if let [field, value, ttl_ms] = &value.as_array()?[..] => {
            Element::ExpiringField(
                decode_bytes(field)?,
                decode_bytes(value)?,
                now_ms().saturating_add(ttl_ms.as_u64()?).min(i64::MAX.unsigned_abs()),
            )
        }
        ValueKind::Hash => decode_pair(value).map(|(field, value)| Element::Field(field, value))?,
        ValueKind::SortedSet => {
            let [member, score] = &value.as_array()?[..] else { return None };
            let score = score.as_f64().or_else(|| score.as_str()?.parse().ok());
            Element::Scored(decode_bytes(member)?, score.filter(|it| !it.is_nan())?)
        }
        ValueKind::Stream => decode_stream_element(value)?,
    })
}

fn decode_stream_element(value: &Value) -> Option<Element> {
    let has = |name: &str| value.get(name).is_some();
    let number = |name: &str| value[name].as_u64();
    let optional =
        |name: &str| if value[name].is_null() { Some(None) } else { number(name).map(Some) };
    let id = |name: &str| {
        let (ms, sequence) = value[name].as_str()?.split_once('-')?;
        Some(StreamId::new(ms.parse().ok()?, sequence.parse().ok()?))
    };
    Some(if has("id") {
        let fields = value["fields"].as_array().filter(|it| !it.is_empty())?;
        Element::Entry {
            id: id("id")?,
            fields: fields.iter().map(decode_pair).collect::<Option<_>>()?,
        }
    } else if has("group") {
        let (name, last_id) = (decode_bytes(&value["group"])?, id("last_id")?);
        Element::Group { name, last_id, entries_read: optional("entries_read")? }
    } else if has("consumer") {
        let (name, seen_ms) = (decode_bytes(&value["consumer"])?, number("seen_ms")?);
        Element::Consumer { name, seen_ms, active_ms: optional("active_ms")? }
    } else if has("pending") {
        let (delivered_ms, deliveries) = (number("delivered_ms")?, number("deliveries")?);
        Element::Pending { id: id("pending")?, delivered_ms, deliveries }
    } else {
        let (last_id, max_deleted_id) = (id("last_id")?, id("max_deleted_id")?);
        Element::Position { last_id, max_deleted_id, entries_added: number("entries_added")? }
    })
}

fn decode_pair(value: &Value) -> Option<(Bytes, Bytes)> {
    let [one, other] = &value.as_array()?[..] else { return None };
    decode_bytes(one).zip(decode_bytes(other))
}

fn decode_bytes(value: &Value) -> Option<Bytes> {
    match value {
        Value::String(text) => Some(Bytes::copy_from_slice(text.as_bytes())),
        Value::Number(number) if !number.is_f64() => Some(number.to_string().into()),
        _ => bytes_of_hex(value.get("hex")?.as_str()?),
    }
}

pub fn bytes_of_hex(digits: &str) -> Option<Bytes> {
    let digit = |it: u8| char::from(it).to_digit(16);
    let (pairs, []) = digits.as_bytes().as_chunks() else { return None };
    let byte = |&[high, low]: &[u8; 2]| u8::try_from(digit(high)? << 4 | digit(low)?).ok();
    pairs.iter().map(byte).collect::<Option<Vec<u8>>>().map(Bytes::from)
}
