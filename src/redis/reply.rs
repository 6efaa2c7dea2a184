//! What clients are answered, in either version of the protocol.

use bytes::{Bytes, BytesMut};

/// Which version of the protocol a client speaks.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Version {
    #[default]
    Two,
    Three,
}

/// An answer.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// A short word of the protocol: `OK`, `PONG`.
    Word(&'static str),
    /// Begins with its kind, as in `ERR syntax error`.
    Error(String),
    Number(i64),
    Text(Bytes),
    /// There is no such value.
    Null,
    /// There is no such list: an aborted transaction.
    NullList,
    List(Vec<Reply>),
    Map(Vec<(Reply, Reply)>),
    /// What concerns a subscription.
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
    pub const OK: Reply = Reply::Word("OK");

    #[must_use]
    pub fn error(words: impl Into<String>) -> Reply {
        Reply::Error(words.into())
    }

    #[must_use]
    pub fn text(text: impl Into<String>) -> Reply {
        Reply::Text(text.into().into())
    }

    /// A value, or that there is none.
    #[must_use]
    pub fn value(value: Option<Bytes>) -> Reply {
        value.map_or(Reply::Null, Reply::Text)
    }

    /// Appends the reply as it is sent.
    pub fn write(&self, version: Version, out: &mut BytesMut) {
        match (self, version) {
            (Reply::Word(word), _) => line(out, b'+', word.as_bytes()),
            (Reply::Status(text), _) => line(out, b'+', &one_line(text)),
            (Reply::Error(words), _) => line(out, b'-', &one_line(words.as_bytes())),
            (Reply::Number(number), _) => head(out, b':', *number),
            (Reply::Boolean(flag), Version::Two) => head(out, b':', i64::from(*flag)),
            (Reply::Boolean(flag), Version::Three) => {
                line(out, b'#', if *flag { b"t" } else { b"f" });
            }
            (Reply::Double(number), Version::Two) => bulk(out, double_text(*number).as_bytes()),
            (Reply::Double(number), Version::Three) => {
                line(out, b',', double_text(*number).as_bytes());
            }
            (Reply::BigNumber(digits), Version::Two) => bulk(out, &one_line(digits)),
            (Reply::BigNumber(digits), Version::Three) => line(out, b'(', &one_line(digits)),
            (Reply::Verbatim { format, text }, Version::Three) => {
                head(out, b'=', (format.len() + 1 + text.len()) as i64);
                out.extend_from_slice(format);
                line(out, b':', text);
            }
            (Reply::Text(text) | Reply::Verbatim { text, .. }, _) => bulk(out, text),
            (Reply::Null, Version::Two) => out.extend_from_slice(b"$-1\r\n"),
            (Reply::NullList, Version::Two) => out.extend_from_slice(b"*-1\r\n"),
            (Reply::Null | Reply::NullList, Version::Three) => out.extend_from_slice(b"_\r\n"),
            (Reply::Push(replies), Version::Three) => {
                head(out, b'>', replies.len() as i64);
                replies.iter().for_each(|it| it.write(version, out));
            }
            (Reply::Set(replies), Version::Three) => {
                head(out, b'~', replies.len() as i64);
                replies.iter().for_each(|it| it.write(version, out));
            }
            (Reply::List(replies) | Reply::Push(replies) | Reply::Set(replies), _) => {
                head(out, b'*', replies.len() as i64);
                replies.iter().for_each(|it| it.write(version, out));
            }
            (Reply::Map(pairs), _) => {
                match version {
                    Version::Two => head(out, b'*', 2 * pairs.len() as i64),
                    Version::Three => head(out, b'%', pairs.len() as i64),
                }
                for (key, value) in pairs {
                    key.write(version, out);
                    value.write(version, out);
                }
            }
        }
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
    head(out, b'$', text.len() as i64);
    out.extend_from_slice(text);
    out.extend_from_slice(b"\r\n");
}

fn line(out: &mut BytesMut, kind: u8, text: &[u8]) {
    out.reserve(text.len() + 3);
    out.extend_from_slice(&[kind]);
    out.extend_from_slice(text);
    out.extend_from_slice(b"\r\n");
}

fn head(out: &mut BytesMut, kind: u8, number: i64) {
    // As many digits as the longest number has, and its sign.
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
    //! Goal: replies are understood in both versions of the protocol.
    //! Method: an independent library reads what is written.

    use redis_protocol::resp2::{decode::decode, types::OwnedFrame};
    use redis_protocol::resp3;

    use super::*;

    fn written(reply: &Reply, version: Version) -> Vec<u8> {
        let mut out = BytesMut::new();
        reply.write(version, &mut out);
        out.to_vec()
    }

    #[test]
    fn others_read_what_is_written() {
        let text = |it: &str| OwnedFrame::BulkString(it.into());
        let map = Reply::Map(vec![(Reply::text("a"), Reply::Null)]);
        for (reply, two) in [
            (Reply::OK, OwnedFrame::SimpleString("OK".into())),
            (Reply::error("ERR a\r\nb"), OwnedFrame::Error("ERR a  b".into())),
            (Reply::Number(i64::MIN), OwnedFrame::Integer(i64::MIN)),
            (Reply::Number(0), OwnedFrame::Integer(0)),
            (Reply::text("one\r\ntwo"), text("one\r\ntwo")),
            (Reply::Null, OwnedFrame::Null),
            (Reply::NullList, OwnedFrame::Null),
            (map.clone(), OwnedFrame::Array(vec![text("a"), OwnedFrame::Null])),
            (Reply::List(vec![Reply::Number(7)]), OwnedFrame::Array(vec![OwnedFrame::Integer(7)])),
        ] {
            let bytes = written(&reply, Version::Two);
            let read = decode(&bytes).expect("it is well formed");
            assert_eq!(read, Some((two, bytes.len())), "{reply:?}");
        }
        let bytes = written(&Reply::List(vec![map, Reply::NullList]), Version::Three);
        let read = resp3::decode::complete::decode(&bytes).expect("it is well formed");
        let Some((resp3::types::OwnedFrame::Array { data, .. }, _)) = read else {
            panic!("{read:?}");
        };
        assert!(matches!(&data[0], resp3::types::OwnedFrame::Map { data, .. } if data.len() == 1));
        assert_eq!(data[1], resp3::types::OwnedFrame::Null);
    }
}
