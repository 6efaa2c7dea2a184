//! The payload of `DUMP` and `RESTORE`.
//!
//! ```text
//!   type (1), value, RDB version (2), CRC-64 (8)
//! ```
//!
//! A payload comes from the network. Compression and the shared field names of a stream let a short
//! one describe a huge value, so its expansion is limited. That bounds both memory and time.

use std::io::Write;

use bytes::Bytes;
use tandem_protocol::collections::ValueKind;

use crate::CHECKSUM;
use crate::builder::CollectionBuilder;
use crate::element::Element;
use crate::list::ListingError;
use crate::local::LocalCollection;
use crate::reader::{RdbValuePart, ValueError, read_value};
use crate::writer::{Checksummed, RdbValue, RdbVersion};

/// LZF shrinks a list of zeros about 600 times, by the measure of `Element::bytes`.
const EXPANSION_MAX: usize = 1_024;

/// The limit on the decompressed data and the elements of any payload.
pub const EXPANDED_BYTES_MAX: usize = 1 << 30;

/// No encoding of an empty collection is longer.
const EMPTY_BYTES_MAX: usize = 32;

pub enum DecodedValue {
    String(Bytes),
    /// It is not empty, unless it is a stream.
    Collection(Box<LocalCollection>),
}

#[derive(Debug, Eq, PartialEq)]
pub enum PayloadError {
    Checksum,
    Invalid,
    TooLarge,
    /// A phrase such as "has the module type ReJSON-RL".
    Unsupported(String),
}

/// Each value gets the lowest version that it needs, so that more servers load it. Only a stream
/// needs `version`, and a hash whose fields have TTLs, for which it is at least 12.
pub fn encode(
    out: impl Write,
    value: RdbValue<'_>,
    version: RdbVersion,
) -> Result<(), ListingError> {
    let is_stream = matches!(value, RdbValue::Collection(it) if it.kind == ValueKind::Stream);
    let version = match is_stream {
        true => version.min(RdbVersion::V10),
        false if value.has_field_ttls() => version.max(RdbVersion::V12),
        false => RdbVersion::V9,
    };
    let mut out = Checksummed::new(out);
    out.write_all(&[value.type_number(version)?])?;
    value.write(&mut out, version)?;
    out.write_all(&(version as u16).to_le_bytes())?;
    Ok(out.finish()?)
}

/// Decodes a payload of any version whose type is known. It uses no files.
pub fn decode(payload: &[u8]) -> Result<DecodedValue, PayloadError> {
    decode_within(payload, EXPANDED_BYTES_MAX)
}

/// The fields with a TTL in a payload, and their expiry times. An invalid payload may have some.
#[must_use]
pub fn field_deadlines(payload: &[u8]) -> Vec<(Bytes, u64)> {
    let mut deadlines = Vec::new();
    if has_field_ttls(payload)
        && let Some((value, &[low, high, ..])) = payload.split_last_chunk::<10>()
    {
        let (version, bytes_max) =
            (u16::from_le_bytes([low, high]), expanded_bytes_max(value.len()));
        // `RESTORE` reports the error.
        let _ = read_value(value, version, bytes_max, &mut |_, part| {
            if let RdbValuePart::Element(Element::ExpiringField(field, _, deadline_ms)) = part {
                deadlines.push((field, deadline_ms));
            }
        });
    }
    deadlines
}

/// A copy whose fields expire `delay_ms` later, if this is a valid hash whose fields have TTLs.
#[must_use]
pub fn with_delayed_fields(payload: &[u8], delay_ms: i64) -> Option<Bytes> {
    if delay_ms == 0 || !has_field_ttls(payload) {
        return None;
    }
    let DecodedValue::Collection(hash) = decode(payload).ok()? else { return None };
    let delayed = hash.view()?.with_delayed_fields(delay_ms).ok()??;
    let mut copy = Vec::new();
    encode(&mut copy, RdbValue::Collection(&delayed.view()?), RdbVersion::V12).ok()?;
    Some(copy.into())
}

/// Whether the value is a collection without elements. `RESTORE` refuses it, but Valkey 9.1 can
/// have one after a `COPY` of a hash whose fields have just expired.
#[must_use]
pub fn is_empty_collection(payload: &[u8]) -> bool {
    let Some((value, &[low, high, ..])) = payload.split_last_chunk::<10>() else { return false };
    let mut has_parts = false;
    let version = u16::from_le_bytes([low, high]);
    value.len() <= EMPTY_BYTES_MAX
        && read_value(value, version, EXPANSION_MAX, &mut |_, _| has_parts = true).is_ok()
        && !has_parts
}

/// By the number of its type.
fn has_field_ttls(payload: &[u8]) -> bool {
    matches!(payload, [22..=25, ..])
}

/// The limit on the decompressed data and the elements of a payload of this length.
#[must_use]
pub fn expanded_bytes_max(payload_bytes: usize) -> usize {
    payload_bytes.saturating_mul(EXPANSION_MAX).min(EXPANDED_BYTES_MAX)
}

/// Like `decode`, with a further limit on the expansion.
pub fn decode_within(payload: &[u8], bytes_max: usize) -> Result<DecodedValue, PayloadError> {
    let (data, checksum) = payload.split_last_chunk().ok_or(PayloadError::Checksum)?;
    if CHECKSUM.checksum(data) != u64::from_le_bytes(*checksum) {
        return Err(PayloadError::Checksum);
    }
    decode_value(data, bytes_max)
}

/// Decodes a payload without its checksum, which a fuzzer would never guess.
pub fn decode_verified(data: &[u8]) -> Result<DecodedValue, PayloadError> {
    decode_value(data, EXPANDED_BYTES_MAX)
}

fn decode_value(data: &[u8], bytes_max: usize) -> Result<DecodedValue, PayloadError> {
    let (value, version) = data.split_last_chunk().ok_or(PayloadError::Checksum)?;
    let bytes_max = expanded_bytes_max(data.len()).min(bytes_max);
    let (mut string, mut builder, mut failure) = (None, None, None);
    let new_builder = |kind| CollectionBuilder::into(kind, LocalCollection::in_memory());
    let read =
        read_value(value, u16::from_le_bytes(*version), bytes_max, &mut |kind, part| match part {
            _ if failure.is_some() => {}
            RdbValuePart::String(value) => string = Some(value),
            RdbValuePart::Element(element) => {
                let pushed = builder.get_or_insert_with(|| new_builder(kind)).push(element);
                failure = pushed.err().map(|_| PayloadError::Invalid);
            }
            RdbValuePart::Unsupported(cause) => failure = Some(PayloadError::Unsupported(cause)),
        });
    read.map_err(|error| match error {
        ValueError::Invalid => PayloadError::Invalid,
        ValueError::TooLarge => PayloadError::TooLarge,
    })?;
    match (failure, string, builder.map(CollectionBuilder::finish)) {
        (Some(failure), ..) => Err(failure),
        (None, Some(value), _) => Ok(DecodedValue::String(value)),
        (None, None, Some(Ok(collection))) => Ok(DecodedValue::Collection(Box::new(collection))),
        (None, None, Some(Err(_)) | None) => Err(PayloadError::Invalid),
    }
}
