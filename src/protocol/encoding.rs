//! Helpers for postcard, the encoding of messages and of stored data.

use std::convert::Infallible;

use postcard::de_flavors::UnexpectedEnd;
use postcard::{DecodeError, DeserializerError, SerializerError};
use serde::Serialize;

/// A failure to encode into a buffer that can grow.
pub type EncodingError = SerializerError<Infallible, Infallible>;

/// A failure to decode a slice.
pub type DecodingError = DeserializerError<UnexpectedEnd, Infallible>;

/// Returns `prefix` followed by the encoding of `value`.
///
/// # Panics
/// If `value` has a sequence of unknown length, or a `Serialize` implementation that fails.
#[must_use]
pub fn encode_after(prefix: Vec<u8>, value: &(impl Serialize + ?Sized)) -> Vec<u8> {
    postcard::serialize_with_flavor(value, prefix).expect("encoding into memory cannot fail")
}

/// Describes `error` for an operator. postcard itself only prints the name of a variant.
#[must_use]
pub fn describe(error: &DecodingError) -> &'static str {
    match error {
        DeserializerError::Decode(DecodeError::Pop(_)) => "the data ends too early",
        DeserializerError::Decode(DecodeError::BadUtf8) => "a string is not UTF-8",
        DeserializerError::Decode(_) => "a field is malformed",
        _ => "a field has an unknown or invalid value",
    }
}

#[cfg(test)]
mod tests {
    //! Goal: prefixes are kept, and errors are readable.
    //! Method: short encodings that are written by hand.

    use super::*;

    #[test]
    fn a_value_follows_its_prefix() {
        assert_eq!(encode_after(vec![7], &(300_u16, "a")), [7, 0xac, 0x02, 1, b'a']);
    }

    #[test]
    fn errors_name_their_cause() {
        let cause = |bytes: &[u8]| {
            describe(&postcard::from_bytes::<Result<String, bool>>(bytes).expect_err("invalid"))
        };
        assert_eq!(cause(&[0, 2, b'a']), "the data ends too early");
        assert_eq!(cause(&[0, 1, 0xff]), "a string is not UTF-8");
        assert_eq!(cause(&[1, 2]), "a field is malformed");
        assert_eq!(cause(&[2]), "a field has an unknown or invalid value");
    }
}
