//! Replies, and their encoding in RESP2 and RESP3.

use bytes::{Bytes, BytesMut};

use super::failure::Failure;

/// The protocol version of a connection.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum RespVersion {
    #[default]
    Resp2,
    Resp3,
}

/// A reply to a Redis client.
#[derive(Clone, Debug, PartialEq)]
pub enum RespReply {
    /// A simple string, such as `OK` or `PONG`.
    Simple(&'static str),
    Error(Failure),
    Integer(i64),
    Bulk(Bytes),
    /// A missing value.
    Null,
    /// The reply to an aborted transaction.
    NullArray,
    Array(Vec<RespReply>),
    Map(Vec<(RespReply, RespReply)>),
    /// A Pub/Sub message or confirmation.
    Push(Vec<RespReply>),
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
    Set(Vec<RespReply>),
    /// An array of pairs, which RESP2 flattens.
    Pairs(Vec<(RespReply, RespReply)>),
    /// A map, which is an array of pairs in RESP2.
    NestedMap(Vec<(RespReply, RespReply)>),
}

impl RespReply {
    #[must_use]
    pub fn bulks(values: impl IntoIterator<Item = Bytes>) -> RespReply {
        RespReply::array(values.into_iter().map(RespReply::Bulk))
    }

    #[must_use]
    pub fn array(elements: impl IntoIterator<Item = RespReply>) -> RespReply {
        RespReply::Array(Vec::from_iter(elements))
    }

    /// A map whose keys are names.
    #[must_use]
    pub fn fields<'a>(fields: impl IntoIterator<Item = (&'a str, RespReply)>) -> RespReply {
        let field = |(name, value): (&str, RespReply)| (RespReply::bulk(name), value);
        RespReply::Map(fields.into_iter().map(field).collect())
    }

    /// The reply to a `HELP` subcommand.
    #[must_use]
    pub fn help(lines: &[&'static str]) -> RespReply {
        RespReply::array(lines.iter().copied().map(RespReply::Simple))
    }

    pub const OK: RespReply = RespReply::Simple("OK");

    /// A `Failure::Other`. The message starts with an error code, as in `ERR syntax error`.
    #[must_use]
    pub fn error(message: impl Into<String>) -> RespReply {
        RespReply::Error(Failure::Other(message.into()))
    }

    /// A `Failure::NoEffect`.
    #[must_use]
    pub fn no_effect(cause: impl ToString) -> RespReply {
        RespReply::Error(Failure::NoEffect(cause.to_string()))
    }

    #[must_use]
    pub fn bulk(text: impl Into<String>) -> RespReply {
        RespReply::Bulk(text.into().into())
    }

    /// A bulk string, or null.
    #[must_use]
    pub fn value(value: Option<Bytes>) -> RespReply {
        value.map_or(RespReply::Null, RespReply::Bulk)
    }

    /// Appends the encoded reply to `out`.
    pub fn write(&self, version: RespVersion, out: &mut BytesMut) {
        match (self, version) {
            (RespReply::Simple(text), _) => line(out, b'+', text.as_bytes()),
            (RespReply::Status(text), _) => line(out, b'+', &one_line(text)),
            (RespReply::Error(failure), _) => {
                line(out, b'-', &one_line(failure.to_string().as_bytes()))
            }
            (RespReply::Integer(number), _) => header(out, b':', *number),
            (RespReply::Boolean(flag), RespVersion::Resp2) => header(out, b':', i64::from(*flag)),
            (RespReply::Boolean(flag), RespVersion::Resp3) => {
                line(out, b'#', if *flag { b"t" } else { b"f" });
            }
            (RespReply::Double(number), RespVersion::Resp2) => {
                bulk(out, double_text(*number).as_bytes())
            }
            (RespReply::Double(number), RespVersion::Resp3) => {
                line(out, b',', double_text(*number).as_bytes());
            }
            (RespReply::BigNumber(digits), RespVersion::Resp2) => bulk(out, &one_line(digits)),
            (RespReply::BigNumber(digits), RespVersion::Resp3) => {
                line(out, b'(', &one_line(digits))
            }
            (RespReply::Verbatim { format, text }, RespVersion::Resp3) => {
                header(out, b'=', (format.len() + 1 + text.len()) as i64);
                out.extend_from_slice(format);
                line(out, b':', text);
            }
            (RespReply::Bulk(text) | RespReply::Verbatim { text, .. }, _) => bulk(out, text),
            (RespReply::Null, RespVersion::Resp2) => out.extend_from_slice(b"$-1\r\n"),
            (RespReply::NullArray, RespVersion::Resp2) => out.extend_from_slice(b"*-1\r\n"),
            (RespReply::Null | RespReply::NullArray, RespVersion::Resp3) => {
                out.extend_from_slice(b"_\r\n")
            }
            (RespReply::Array(replies) | RespReply::Push(replies) | RespReply::Set(replies), _) => {
                let kind = match (self, version) {
                    (RespReply::Push(_), RespVersion::Resp3) => b'>',
                    (RespReply::Set(_), RespVersion::Resp3) => b'~',
                    _ => b'*',
                };
                header(out, kind, replies.len() as i64);
                replies.iter().for_each(|it| it.write(version, out));
            }
            (RespReply::Pairs(pairs), RespVersion::Resp3)
            | (RespReply::NestedMap(pairs), RespVersion::Resp2) => {
                header(out, b'*', pairs.len() as i64);
                for (first, second) in pairs {
                    header(out, b'*', 2);
                    first.write(version, out);
                    second.write(version, out);
                }
            }
            (RespReply::Map(pairs) | RespReply::Pairs(pairs) | RespReply::NestedMap(pairs), _) => {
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
pub fn value_bytes(reply: &RespReply) -> usize {
    match reply {
        RespReply::Bulk(text)
        | RespReply::Status(text)
        | RespReply::BigNumber(text)
        | RespReply::Verbatim { text, .. } => text.len(),
        RespReply::Array(replies) | RespReply::Set(replies) => {
            replies.iter().map(value_bytes).sum()
        }
        RespReply::Map(pairs) | RespReply::Pairs(pairs) | RespReply::NestedMap(pairs) => {
            pairs.iter().map(|it| value_bytes(&it.0) + value_bytes(&it.1)).sum()
        }
        _ => 0,
    }
}

/// The elements of a reply, at any depth.
#[must_use]
pub fn element_count(reply: &RespReply) -> usize {
    match reply {
        RespReply::Array(replies) | RespReply::Set(replies) => {
            replies.iter().map(|it| 1 + element_count(it)).sum()
        }
        RespReply::Map(pairs) | RespReply::Pairs(pairs) | RespReply::NestedMap(pairs) => {
            pairs.iter().map(|it| 2 + element_count(&it.0) + element_count(&it.1)).sum()
        }
        _ => 0,
    }
}

/// The memory of a reply whose values are not shared.
#[must_use]
pub fn memory_bytes(reply: &RespReply) -> usize {
    value_bytes(reply) + tandem_client::engine::ELEMENT_BYTES * element_count(reply)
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

    fn written(reply: &RespReply, version: RespVersion) -> Vec<u8> {
        let mut out = BytesMut::new();
        reply.write(version, &mut out);
        out.to_vec()
    }

    #[test]
    fn an_independent_decoder_accepts_the_replies() {
        let text = |it: &str| OwnedFrame::BulkString(it.into());
        let map = RespReply::Map(vec![(RespReply::bulk("a"), RespReply::Null)]);
        for (reply, two) in [
            (RespReply::OK, OwnedFrame::SimpleString("OK".into())),
            (RespReply::error("ERR a\r\nb"), OwnedFrame::Error("ERR a  b".into())),
            (RespReply::Integer(i64::MIN), OwnedFrame::Integer(i64::MIN)),
            (RespReply::Integer(0), OwnedFrame::Integer(0)),
            (RespReply::bulk("one\r\ntwo"), text("one\r\ntwo")),
            (RespReply::Null, OwnedFrame::Null),
            (RespReply::NullArray, OwnedFrame::Null),
            (map.clone(), OwnedFrame::Array(vec![text("a"), OwnedFrame::Null])),
            (
                RespReply::Array(vec![RespReply::Integer(7)]),
                OwnedFrame::Array(vec![OwnedFrame::Integer(7)]),
            ),
        ] {
            let bytes = written(&reply, RespVersion::Resp2);
            let read = decode(&bytes).expect("it is well formed");
            assert_eq!(read, Some((two, bytes.len())), "{reply:?}");
        }
        let bytes = written(&RespReply::Array(vec![map, RespReply::NullArray]), RespVersion::Resp3);
        let read = resp3::decode::complete::decode(&bytes).expect("it is well formed");
        let Some((resp3::types::OwnedFrame::Array { data, .. }, _)) = read else {
            panic!("{read:?}");
        };
        assert!(matches!(&data[0], resp3::types::OwnedFrame::Map { data, .. } if data.len() == 1));
        assert_eq!(data[1], resp3::types::OwnedFrame::Null);
    }
}
