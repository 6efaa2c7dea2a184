//! The text form of a watch position.
//!
//! | format | text |
//! |---|---|
//! | 1 | base64url of the positions of the key sets |
//! | 2 | `2.`, then base64url of the whole position and a 32-bit checksum |
//!
//! Both use postcard. Format 1 is only read.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::xxh3_64;

use crate::watch::WatchPosition;

const FORMAT_2: &str = "2.";

fn checksum(bytes: &[u8]) -> [u8; 4] {
    (xxh3_64(bytes) as u32).to_le_bytes()
}

fn decode_exactly<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (decoded, rest) = postcard::take_from_bytes(bytes).ok()?;
    rest.is_empty().then_some(decoded)
}

fn parse(text: &str) -> Option<WatchPosition> {
    let Some(text) = text.strip_prefix(FORMAT_2) else {
        let sets = decode_exactly(&URL_SAFE_NO_PAD.decode(text).ok()?)?;
        return Some(WatchPosition::of_key_sets(sets));
    };
    let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
    let (encoded, sum) = bytes.split_last_chunk()?;
    decode_exactly(encoded).filter(|_| *sum == checksum(encoded))
}

impl fmt::Display for WatchPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut encoded = postcard::to_vec(self).map_err(|_| fmt::Error)?;
        encoded.extend(checksum(&encoded));
        write!(f, "{FORMAT_2}{}", URL_SAFE_NO_PAD.encode(encoded))
    }
}

impl FromStr for WatchPosition {
    type Err = String;

    fn from_str(text: &str) -> Result<WatchPosition, String> {
        match parse(text.trim()) {
            Some(position) if !position.key_sets().is_empty() => Ok(position),
            Some(_) => Err("the position was saved before its watch started".to_owned()),
            None => Err("invalid watch position; pass it exactly as the watch printed it".into()),
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: both formats parse, and a corrupt position is rejected.
    //! Method: a position of format 1 is printed in format 2, then truncated and altered at every
    //! index.

    use tandem_protocol::types::{KeySet, Op};

    use super::*;

    #[test]
    fn both_formats_are_read_and_damage_is_refused() {
        // Key set 3 at loss epoch 0, epoch 2, op 7.
        let position: WatchPosition = "AQMAAgc\n".parse().expect("format 1");
        assert_eq!(position.key_sets().get(&KeySet(3)).map(|it| it.op), Some(Op(7)));
        let text = position.to_string();
        assert_eq!(text.parse(), Ok(position));
        for index in FORMAT_2.len()..text.len() {
            let other = if &text[index..=index] == "A" { "B" } else { "A" };
            let changed = [&text[..index], other, &text[index + 1..]].concat();
            for damaged in [&text[..index], &changed] {
                assert!(damaged.parse::<WatchPosition>().is_err(), "{damaged}");
            }
        }
    }
}
