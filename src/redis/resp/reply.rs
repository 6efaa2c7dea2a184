//! Replies, and their encoding in RESP2 and RESP3.

use bytes::{Bytes, BytesMut};

/// The protocol version of a connection.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum RespVersion {
    #[default]
    Resp2,
    Resp3,
}

/// A reply to a Redis client.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// A simple string, such as `OK` or `PONG`.
    Simple(&'static str),
    /// Starts with an error code, as in `ERR syntax error`.
    Error(String),
    Integer(i64),
    Bulk(Bytes),
    /// A missing value.
    Null,
    /// The reply to an aborted transaction.
    NullArray,
    Array(Vec<Reply>),
    Map(Vec<(Reply, Reply)>),
    /// A Pub/Sub message or confirmation.
    Push(Vec<Reply>),
    /// A status reply with a script's own text.
    Status(Bytes),
    /// This and the following types exist in RESP3 only, and fall back to those of RESP2.
    Boolean(bool),
    Double(f64),
    BigNumber(Bytes),
    Verbatim {
        format: [u8; 3],
        text: Bytes,
    },
    Set(Vec<Reply>),
}

impl Reply {
    pub const OK: Reply = Reply::Simple("OK");

    #[must_use]
    pub fn error(message: impl Into<String>) -> Reply {
        Reply::Error(message.into())
    }

    #[must_use]
    pub fn bulk(text: impl Into<String>) -> Reply {
        Reply::Bulk(text.into().into())
    }

    /// A bulk string, or null.
    #[must_use]
    pub fn value(value: Option<Bytes>) -> Reply {
        value.map_or(Reply::Null, Reply::Bulk)
    }

    /// Appends the encoded reply to `out`.
    pub fn write(&self, version: RespVersion, out: &mut BytesMut) {
        match (self, version) {
            (Reply::Simple(text), _) => line(out, b'+', text.as_bytes()),
            (Reply::Status(text), _) => line(out, b'+', &one_line(text)),
            (Reply::Error(message), _) => line(out, b'-', &one_line(message.as_bytes())),
            (Reply::Integer(number), _) => header(out, b':', *number),
            (Reply::Boolean(flag), RespVersion::Resp2) => header(out, b':', i64::from(*flag)),
            (Reply::Boolean(flag), RespVersion::Resp3) => {
                line(out, b'#', if *flag { b"t" } else { b"f" });
            }
            (Reply::Double(number), RespVersion::Resp2) => {
                bulk(out, double_text(*number).as_bytes())
            }
            (Reply::Double(number), RespVersion::Resp3) => {
                line(out, b',', double_text(*number).as_bytes());
            }
            (Reply::BigNumber(digits), RespVersion::Resp2) => bulk(out, &one_line(digits)),
            (Reply::BigNumber(digits), RespVersion::Resp3) => line(out, b'(', &one_line(digits)),
            (Reply::Verbatim { format, text }, RespVersion::Resp3) => {
                header(out, b'=', (format.len() + 1 + text.len()) as i64);
                out.extend_from_slice(format);
                line(out, b':', text);
            }
            (Reply::Bulk(text) | Reply::Verbatim { text, .. }, _) => bulk(out, text),
            (Reply::Null, RespVersion::Resp2) => out.extend_from_slice(b"$-1\r\n"),
            (Reply::NullArray, RespVersion::Resp2) => out.extend_from_slice(b"*-1\r\n"),
            (Reply::Null | Reply::NullArray, RespVersion::Resp3) => out.extend_from_slice(b"_\r\n"),
            (Reply::Push(replies), RespVersion::Resp3) => {
                header(out, b'>', replies.len() as i64);
                replies.iter().for_each(|it| it.write(version, out));
            }
            (Reply::Set(replies), RespVersion::Resp3) => {
                header(out, b'~', replies.len() as i64);
                replies.iter().for_each(|it| it.write(version, out));
            }
            (Reply::Array(replies) | Reply::Push(replies) | Reply::Set(replies), _) => {
                header(out, b'*', replies.len() as i64);
                replies.iter().for_each(|it| it.write(version, out));
            }
            (Reply::Map(pairs), _) => {
                match version {
                    RespVersion::Resp2 => header(out, b'*', 2 * pairs.len() as i64),
                    RespVersion::Resp3 => header(out, b'%', pairs.len() as i64),
                }
                for (key, value) in pairs {
                    key.write(version, out);
                    value.write(version, out);
                }
            }
        }
    }
}

/// The bytes of the values in a reply. Values are shared until they are written, so a short command
/// can have a reply that is larger than memory.
#[must_use]
pub fn value_bytes(reply: &Reply) -> usize {
    match reply {
        Reply::Bulk(text) => text.len(),
        Reply::Array(replies) => replies.iter().map(value_bytes).sum(),
        Reply::Map(pairs) => pairs.iter().map(|it| value_bytes(&it.0) + value_bytes(&it.1)).sum(),
        _ => 0,
    }
}

/// A number as Redis prints it: the shortest digits that identify it, with an exponent if it is
/// very large or has a long fraction.
#[must_use]
pub fn double_text(number: f64) -> String {
    if number.is_nan() {
        return "nan".to_owned();
    }
    if number != 0.0 && number.fract() == 0.0 && number.abs() <= (1_u64 << 62) as f64 {
        return (number as i64).to_string();
    }
    let scientific = format!("{number:e}");
    let Some((mantissa, exponent)) = scientific.split_once('e') else { return scientific };
    let exponent: i32 = exponent.parse().expect("an exponent is an integer");
    let digits = mantissa.bytes().filter(u8::is_ascii_digit).count() as i32;
    let is_plain = match digits - 1 - exponent {
        ..=0 => exponent < digits + 7,
        decimals => decimals < 7 || exponent.abs() < 4,
    };
    if is_plain { number.to_string() } else { format!("{mantissa}e{exponent:+}") }
}

/// Replaces line breaks, which would end the reply early.
fn one_line(text: &[u8]) -> Vec<u8> {
    text.iter().map(|&it| if matches!(it, b'\r' | b'\n') { b' ' } else { it }).collect()
}

fn bulk(out: &mut BytesMut, text: &[u8]) {
    out.reserve(text.len() + 32);
    header(out, b'$', text.len() as i64);
    out.extend_from_slice(text);
    out.extend_from_slice(b"\r\n");
}

fn line(out: &mut BytesMut, kind: u8, text: &[u8]) {
    out.reserve(text.len() + 3);
    out.extend_from_slice(&[kind]);
    out.extend_from_slice(text);
    out.extend_from_slice(b"\r\n");
}

fn header(out: &mut BytesMut, kind: u8, number: i64) {
    // Fits `i64::MIN` with its sign.
    let mut digits = [0; 20];
    let mut at = digits.len();
    let mut rest = number.unsigned_abs();
    loop {
        at -= 1;
        digits[at] = b'0' + (rest % 10) as u8;
        rest /= 10;
        if rest == 0 {
            break;
        }
    }
    if number < 0 {
        at -= 1;
        digits[at] = b'-';
    }
    line(out, kind, &digits[at..]);
}

#[cfg(test)]
mod tests {
    //! Goal: replies are valid in RESP2 and RESP3.
    //! Method: an independent library decodes them.

    use redis_protocol::resp2::{decode::decode, types::OwnedFrame};
    use redis_protocol::resp3;

    use super::*;

    fn written(reply: &Reply, version: RespVersion) -> Vec<u8> {
        let mut out = BytesMut::new();
        reply.write(version, &mut out);
        out.to_vec()
    }

    #[test]
    fn an_independent_decoder_accepts_the_replies() {
        let text = |it: &str| OwnedFrame::BulkString(it.into());
        let map = Reply::Map(vec![(Reply::bulk("a"), Reply::Null)]);
        for (reply, two) in [
            (Reply::OK, OwnedFrame::SimpleString("OK".into())),
            (Reply::error("ERR a\r\nb"), OwnedFrame::Error("ERR a  b".into())),
            (Reply::Integer(i64::MIN), OwnedFrame::Integer(i64::MIN)),
            (Reply::Integer(0), OwnedFrame::Integer(0)),
            (Reply::bulk("one\r\ntwo"), text("one\r\ntwo")),
            (Reply::Null, OwnedFrame::Null),
            (Reply::NullArray, OwnedFrame::Null),
            (map.clone(), OwnedFrame::Array(vec![text("a"), OwnedFrame::Null])),
            (
                Reply::Array(vec![Reply::Integer(7)]),
                OwnedFrame::Array(vec![OwnedFrame::Integer(7)]),
            ),
        ] {
            let bytes = written(&reply, RespVersion::Resp2);
            let read = decode(&bytes).expect("it is well formed");
            assert_eq!(read, Some((two, bytes.len())), "{reply:?}");
        }
        let bytes = written(&Reply::Array(vec![map, Reply::NullArray]), RespVersion::Resp3);
        let read = resp3::decode::complete::decode(&bytes).expect("it is well formed");
        let Some((resp3::types::OwnedFrame::Array { data, .. }, _)) = read else {
            panic!("{read:?}");
        };
        assert!(matches!(&data[0], resp3::types::OwnedFrame::Map { data, .. } if data.len() == 1));
        assert_eq!(data[1], resp3::types::OwnedFrame::Null);
    }
}
