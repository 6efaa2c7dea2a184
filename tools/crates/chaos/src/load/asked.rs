//! An operation of the load: its form in the history, and the request to the cluster.
//!
//! The length of a large value follows from its name, up to the limit. The history records only the
//! names, which are unique like all values. A returned value with any wrong byte has no name.

use bytes::Bytes;
use tandem_client::Error;
use tandem_history::{Outcome, Text, What};
use tandem_protocol::message::{self, Operation};

use super::keys::Use;

/// The default limit of `cluster.toml` for a value.
const VALUE_BYTES_MAX: usize = 1 << 20;

/// Marks the end of the name within its value.
const END: u8 = b'~';

/// An operation on a key.
#[derive(Clone, Debug)]
pub struct Asked {
    pub key: Text,
    pub what: What,
    /// The lifetime of the stored value; none if it stays until it is overwritten.
    pub lifetime_ms: Option<u64>,
}

impl Asked {
    pub fn get(key: Text) -> Asked {
        Asked { key, what: What::Get, lifetime_ms: None }
    }

    /// The operation as a request.
    pub fn request(&self) -> Operation {
        let operation = self.what.request_for(&self.key, self.lifetime_ms);
        if !Use::Big.is_of(&self.key) {
            return operation;
        }
        match operation {
            Operation::Put { key, value } => Operation::Put { key, value: padded(&value) },
            Operation::Cas { key, expect, value } => {
                let expect = match expect {
                    message::Expect::Value(value) => message::Expect::Value(padded(&value)),
                    other => other,
                };
                Operation::Cas { key, expect, value: value.map(|it| padded(&it)) }
            }
            other => other,
        }
    }

    /// Converts the client library's result to an outcome.
    pub fn outcome(&self, result: Result<message::Answer, Error>) -> Outcome {
        match result {
            Ok(answer) => self.answered(answer),
            Err(Error::Rejected { position, why, .. }) => {
                self.answered(message::Answer::Rejected { position, reason: why })
            }
            Err(error) if error.is_surely_not_done() => Outcome::Fail,
            Err(_) => Outcome::Unknown,
        }
    }

    /// Converts a server's answer to an outcome.
    pub fn answered(&self, answer: message::Answer) -> Outcome {
        let answer = match answer {
            message::Answer::Found { position, revision, value } => {
                message::Answer::Found { position, revision, value: named(&self.key, value) }
            }
            other => other,
        };
        Outcome::of(&self.what, &answer)
    }
}

/// The name that the history records for a stored value of `key`.
pub fn named(key: &str, value: Bytes) -> Bytes {
    if !Use::Big.is_of(key) {
        return value;
    }
    let end = value.iter().position(|&it| it == END).unwrap_or(value.len());
    let name = value.slice(..end);
    if padded(&name) == value {
        return name;
    }
    Bytes::from(format!("{} bytes that nobody wrote", value.len()))
}

/// The size of the value that the history records as `name` for `key`.
pub fn value_bytes(key: &str, name: &str) -> usize {
    if Use::Big.is_of(key) { padded_bytes(name.as_bytes()) } else { name.len() }
}

/// One value in 64 has the largest allowed size, most have a few thousand bytes.
fn padded_bytes(name: &[u8]) -> usize {
    let sum = name.iter().fold(7_usize, |sum, &it| (sum * 31 + usize::from(it)) % 1_000_003);
    let length = match sum % 64 {
        0 => VALUE_BYTES_MAX,
        1..=4 => 60_000 + sum % 60_000,
        _ => 1_000 + sum % 4_000,
    };
    length.max(name.len() + 1)
}

/// The large value with this name.
pub fn padded(name: &[u8]) -> Bytes {
    let (piece, length) = ([name, &[END]].concat(), padded_bytes(name));
    Bytes::from(piece.repeat(length.div_ceil(piece.len()))).slice(..length)
}

#[cfg(test)]
mod tests {
    //! Goal: large values reach the limit, and only an undamaged value has its name.
    //! Method: name, pad and name again; then change one byte, or drop one.

    use tandem_protocol::types::{Epoch, LossEpoch, Op, Position};

    use super::*;

    #[test]
    fn a_large_value_has_a_name_only_if_it_is_whole() {
        let key = Text::from("big-1-1-1");
        let mut longest = 0;
        for number in 0..300 {
            let name = Bytes::from(format!("17-{number}"));
            let value = padded(&name);
            longest = longest.max(value.len());
            assert_eq!(named(&key, value.clone()), name);
            let mut changed = value.to_vec();
            *changed.last_mut().expect("it is long") ^= 1;
            for damaged in [Bytes::from(changed), value.slice(..value.len() - 1)] {
                assert!(named(&key, damaged).ends_with(b"nobody wrote"));
            }
        }
        assert_eq!(longest, VALUE_BYTES_MAX);
    }

    #[test]
    fn the_history_has_names_where_the_cluster_has_values() {
        let what = What::Put { value: Text::from("17-4") };
        let asked = Asked { key: Text::from("big-1-1-1"), what, lifetime_ms: None };
        let Operation::Put { value, .. } = asked.request() else { panic!("a put stays a put") };
        assert!(value.len() >= 1_000);
        let position = Position { loss_epoch: LossEpoch(0), epoch: Epoch(1), op: Op(1) };
        let answer = message::Answer::Found { position, revision: position.revision(), value };
        let Outcome::Ok(read) = Asked::get(asked.key).answered(answer) else { panic!("found") };
        assert_eq!(read.reply, tandem_history::Reply::Value(Some(Text::from("17-4"))));
    }
}
