//! The replies of a program, as an executor returns them and a log entry records them.
//!
//! A reply is a sequence of tokens in preorder, so that decoding can limit its depth.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::resp::reply::RespReply;

/// A script's reply has at most 128 levels.
const DEPTH_MAX: usize = 130;

/// Append-only. A number is the length of a container, whose elements follow.
#[derive(Serialize, Deserialize)]
enum Token {
    Status(Bytes),
    Error(String),
    Integer(i64),
    Bulk(Bytes),
    Null,
    NullArray,
    Boolean(bool),
    Double(f64),
    BigNumber(Bytes),
    Verbatim { format: [u8; 3], text: Bytes },
    Array(usize),
    Set(usize),
    Push(usize),
    Map(usize),
    Pairs(usize),
    NestedMap(usize),
}

/// Appends one reply.
pub fn encode(reply: &RespReply, out: &mut Vec<u8>) {
    let token = match reply {
        RespReply::Simple(text) => Token::Status(Bytes::from_static(text.as_bytes())),
        RespReply::Status(text) => Token::Status(text.clone()),
        RespReply::Error(failure) => Token::Error(failure.to_string()),
        RespReply::Integer(number) => Token::Integer(*number),
        RespReply::Bulk(text) => Token::Bulk(text.clone()),
        RespReply::Null => Token::Null,
        RespReply::NullArray => Token::NullArray,
        RespReply::Boolean(flag) => Token::Boolean(*flag),
        RespReply::Double(number) => Token::Double(*number),
        RespReply::BigNumber(digits) => Token::BigNumber(digits.clone()),
        RespReply::Verbatim { format, text } => {
            Token::Verbatim { format: *format, text: text.clone() }
        }
        RespReply::Array(all) => Token::Array(all.len()),
        RespReply::Set(all) => Token::Set(all.len()),
        RespReply::Push(all) => Token::Push(all.len()),
        RespReply::Map(all) => Token::Map(all.len()),
        RespReply::Pairs(all) => Token::Pairs(all.len()),
        RespReply::NestedMap(all) => Token::NestedMap(all.len()),
    };
    postcard::to_extend(&token, out).expect("encoding into memory cannot fail");
    match reply {
        RespReply::Array(all) | RespReply::Set(all) | RespReply::Push(all) => {
            all.iter().for_each(|element| encode(element, out));
        }
        RespReply::Map(all) | RespReply::Pairs(all) | RespReply::NestedMap(all) => {
            all.iter().flat_map(|(key, value)| [key, value]).for_each(|part| encode(part, out));
        }
        _ => {}
    }
}

/// Returns `None` unless the bytes are whole replies.
pub fn decode(mut bytes: &[u8]) -> Option<Vec<RespReply>> {
    let mut replies = Vec::new();
    while !bytes.is_empty() {
        replies.push(decode_one(&mut bytes, 0)?);
    }
    Some(replies)
}

fn decode_one(bytes: &mut &[u8], depth: usize) -> Option<RespReply> {
    let token;
    (token, *bytes) = postcard::take_from_bytes(bytes).ok().filter(|_| depth < DEPTH_MAX)?;
    let mut next = || decode_one(bytes, depth + 1);
    Some(match token {
        Token::Status(text) => RespReply::Status(text),
        Token::Error(text) => RespReply::error(text),
        Token::Integer(number) => RespReply::Integer(number),
        Token::Bulk(text) => RespReply::Bulk(text),
        Token::Null => RespReply::Null,
        Token::NullArray => RespReply::NullArray,
        Token::Boolean(flag) => RespReply::Boolean(flag),
        Token::Double(number) => RespReply::Double(number),
        Token::BigNumber(digits) => RespReply::BigNumber(digits),
        Token::Verbatim { format, text } => RespReply::Verbatim { format, text },
        Token::Array(length) => RespReply::Array(repeat(length, next)?),
        Token::Set(length) => RespReply::Set(repeat(length, next)?),
        Token::Push(length) => RespReply::Push(repeat(length, next)?),
        Token::Map(length) => RespReply::Map(repeat(length, || next().zip(next()))?),
        Token::Pairs(length) => RespReply::Pairs(repeat(length, || next().zip(next()))?),
        Token::NestedMap(length) => RespReply::NestedMap(repeat(length, || next().zip(next()))?),
    })
}

/// Allocates only for the elements that exist, whatever `length` claims.
fn repeat<T>(length: usize, mut next: impl FnMut() -> Option<T>) -> Option<Vec<T>> {
    (0..length).map(|_| next()).collect()
}

#[cfg(test)]
mod tests {
    //! Goal: every kind of reply survives the encoding, and a malformed one is refused.
    //! Method: one reply with all kinds, its prefixes, and nesting beyond the limit.

    use super::*;

    fn encoded(reply: &RespReply) -> Vec<u8> {
        let mut bytes = Vec::new();
        encode(reply, &mut bytes);
        bytes
    }

    #[test]
    fn only_whole_replies_are_decoded() {
        let pairs = vec![(RespReply::Boolean(true), RespReply::Double(1.5))];
        let reply = RespReply::Array(vec![
            RespReply::Status("OK".into()),
            RespReply::error("TRYAGAIN is only text here"),
            RespReply::Set(vec![RespReply::Null, RespReply::NullArray]),
            RespReply::Push(vec![RespReply::Integer(-1), RespReply::bulk("a")]),
            RespReply::BigNumber("12".into()),
            RespReply::Verbatim { format: *b"txt", text: "b".into() },
            RespReply::Map(pairs.clone()),
            RespReply::Pairs(pairs.clone()),
            RespReply::NestedMap(pairs),
        ]);
        let bytes = encoded(&reply);
        assert_eq!(decode(&bytes), Some(vec![reply]));
        assert!((1..bytes.len()).all(|length| decode(&bytes[..length]).is_none()));
    }

    #[test]
    fn nesting_and_lengths_are_bounded() {
        let nested = |depth| (0..depth).fold(RespReply::Null, |it, _| RespReply::Array(vec![it]));
        assert!(decode(&encoded(&nested(128))).is_some());
        assert!(decode(&encoded(&nested(DEPTH_MAX))).is_none());
        let endless = postcard::to_vec(&Token::Map(usize::MAX)).expect("it is in memory");
        assert!(decode(&endless).is_none());
    }
}
