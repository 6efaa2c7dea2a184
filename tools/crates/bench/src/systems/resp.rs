//! The subset of RESP that the load needs: encodes commands and decodes replies.
//!
//! Source: the RESP2 specification. A command is an array of bulk strings. The first byte of a
//! reply is its type.

use std::fmt;

use bytes::{BufMut, BytesMut};

/// A longer line or bulk string cannot be a reply to these commands.
const LINE_BYTES_MAX: usize = 64 << 10;
const BULK_BYTES_MAX: usize = 16 << 20;

/// One reply. Only the length of a bulk string matters here.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Reply {
    Simple(String),
    Error(String),
    Integer(i64),
    Bulk { bytes: usize },
    Nil,
}

/// A malformed reply.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct MalformedReply(String);

impl fmt::Display for MalformedReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "malformed Redis reply: {}", self.0)
    }
}

impl std::error::Error for MalformedReply {}

/// Appends a command.
pub fn command(to: &mut BytesMut, parts: &[&[u8]]) {
    number(to, b'*', parts.len());
    for part in parts {
        number(to, b'$', part.len());
        to.put_slice(part);
        to.put_slice(b"\r\n");
    }
}

fn number(to: &mut BytesMut, kind: u8, value: usize) {
    let mut digits = [0; 20];
    let (mut rest, mut index) = (value, digits.len());
    loop {
        index -= 1;
        digits[index] = b'0' + (rest % 10) as u8;
        rest /= 10;
        if rest == 0 {
            break;
        }
    }
    to.put_u8(kind);
    to.put_slice(&digits[index..]);
    to.put_slice(b"\r\n");
}

/// The first reply in `bytes` and its length; none while it is incomplete.
///
/// # Errors
/// The reply is malformed.
pub fn parse(bytes: &[u8]) -> Result<Option<(Reply, usize)>, MalformedReply> {
    let Some((&kind, rest)) = bytes.split_first() else { return Ok(None) };
    let Some(end) = rest.iter().position(|&it| it == b'\r') else {
        if rest.len() > LINE_BYTES_MAX {
            return Err(MalformedReply("an unterminated line".to_owned()));
        }
        return Ok(None);
    };
    match rest.get(end + 1) {
        None => return Ok(None),
        Some(b'\n') => {}
        Some(_) => return Err(MalformedReply("a line that ends in CR alone".to_owned())),
    }
    let (line, length) = (&rest[..end], end + 3);
    let reply = match kind {
        b'+' => Reply::Simple(to_text(line)),
        b'-' => Reply::Error(to_text(line)),
        b':' => Reply::Integer(integer(line)?),
        b'$' => return bulk(integer(line)?, bytes, length),
        other => return Err(MalformedReply(format!("it begins with byte {other}"))),
    };
    Ok(Some((reply, length)))
}

fn bulk(
    length: i64,
    bytes: &[u8],
    header: usize,
) -> Result<Option<(Reply, usize)>, MalformedReply> {
    if length == -1 {
        return Ok(Some((Reply::Nil, header)));
    }
    let length = usize::try_from(length).ok().filter(|&it| it <= BULK_BYTES_MAX);
    let length =
        length.ok_or_else(|| MalformedReply("a bulk string of invalid length".to_owned()))?;
    let all = header + length + 2;
    if bytes.len() < all {
        return Ok(None);
    }
    if &bytes[all - 2..all] != b"\r\n" {
        return Err(MalformedReply("an unterminated bulk string".to_owned()));
    }
    Ok(Some((Reply::Bulk { bytes: length }, all)))
}

fn to_text(line: &[u8]) -> String {
    String::from_utf8_lossy(line).into_owned()
}

fn integer(line: &[u8]) -> Result<i64, MalformedReply> {
    let text = std::str::from_utf8(line).ok().and_then(|it| it.parse().ok());
    text.ok_or_else(|| MalformedReply(format!("{:?} is not a number", to_text(line))))
}

#[cfg(test)]
mod tests {
    //! Goal: replies are decoded once they are complete, invalid replies are rejected, and commands
    //! are encoded as specified.
    //! Method: examples of each kind, truncated at every byte.

    use super::*;

    #[test]
    fn commands_are_arrays_of_bulk_strings() {
        let mut bytes = BytesMut::new();
        command(&mut bytes, &[b"SET", b"key", b"0123456789"]);
        assert_eq!(&bytes[..], b"*3\r\n$3\r\nSET\r\n$3\r\nkey\r\n$10\r\n0123456789\r\n");
    }

    #[test]
    fn replies_are_decoded_once_they_are_complete() {
        let all: &[(&[u8], Reply)] = &[
            (b"+OK\r\n", Reply::Simple("OK".to_owned())),
            (b"-ERR no\r\n", Reply::Error("ERR no".to_owned())),
            (b":-12\r\n", Reply::Integer(-12)),
            (b"$4\r\n\r\n\r\n\r\n", Reply::Bulk { bytes: 4 }),
            (b"$0\r\n\r\n", Reply::Bulk { bytes: 0 }),
            (b"$-1\r\n", Reply::Nil),
        ];
        for (bytes, reply) in all {
            for end in 0..bytes.len() {
                assert_eq!(parse(&bytes[..end]), Ok(None), "{reply:?} cut at {end}");
            }
            let mut more = bytes.to_vec();
            more.extend_from_slice(b"+NEXT");
            assert_eq!(parse(&more), Ok(Some((reply.clone(), bytes.len()))));
        }
    }

    #[test]
    fn malformed_replies_are_rejected() {
        for bytes in [&b"*1\r\n"[..], b":x\r\n", b"$99999999999\r\n", b"+a\rb", b"$1\r\nabc"] {
            parse(bytes).expect_err("it is no reply");
        }
        parse(&[b'+'; LINE_BYTES_MAX + 2]).expect_err("it never ends");
    }
}
