//! Converts operations between their form in the history and the cluster's requests and responses.
//!
//! The history records a large value only by its unique name, from which its length and content are
//! derived. A returned value with any wrong byte maps to no name.

use bytes::Bytes;
use tandem_client::{Answer, Error, Operation};
use tandem_history::{Outcome, Request, Text};
use tandem_protocol::message;

use super::keys::KeyUsage;

/// The longest value that is stored in one row. Only the applications write longer ones.
pub const VALUE_BYTES_MAX: usize = 1 << 20;

/// Marks the end of the name within its value.
const END: u8 = b'~';

/// An operation on a key.
#[derive(Clone, Debug)]
pub struct KeyRequest {
    pub key: Text,
    pub request: Request,
    /// The TTL of the stored value, if any.
    pub lifetime_ms: Option<u64>,
}

impl KeyRequest {
    pub fn get(key: Text) -> KeyRequest {
        KeyRequest { key, request: Request::Get, lifetime_ms: None }
    }

    /// The operation to send to the cluster.
    pub fn to_operation(&self) -> Operation {
        let operation = self.request.to_operation_with_ttl(&self.key, self.lifetime_ms);
        if !KeyUsage::Big.is_of(&self.key) {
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
    pub fn outcome(&self, result: Result<Answer, Error>) -> Outcome {
        match result {
            Ok(answer) => self.answered(answer),
            Err(Error::Rejected { position, why, .. }) => {
                self.answered(Answer::Rejected { position, reason: why })
            }
            Err(error) if error.is_surely_not_done() => Outcome::Fail,
            Err(_) => Outcome::Unknown,
        }
    }

    /// Converts a server's reply to an outcome.
    pub fn answered(&self, answer: Answer) -> Outcome {
        let answer = match answer {
            Answer::Found { position, revision, value } => {
                Answer::Found { position, revision, value: value_name(&self.key, value) }
            }
            other => other,
        };
        Outcome::of(&self.request, &answer)
    }
}

pub fn with_value_limits(spec: tandem_local::ClusterSpec) -> tandem_local::ClusterSpec {
    spec.with_paged_values("1MiB", "4MiB")
}

/// The name that the history records for a stored value of `key`.
pub fn value_name(key: &str, value: Bytes) -> Bytes {
    // A watch does not deliver the content of a paged string.
    if value.len() > VALUE_BYTES_MAX {
        return Bytes::new();
    }
    if !KeyUsage::Big.is_of(key) {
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
    if KeyUsage::Big.is_of(key) { padded_bytes(name.as_bytes()) } else { name.len() }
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
    //! Goal: large values reach the size limit, and only an intact value maps to its name.
    //! Method: round-trip names through their values; then flip a bit, or truncate.

    use tandem_protocol::types::{Epoch, LossEpoch, Op, Position};

    use super::*;

    #[test]
    fn a_large_value_has_a_name_only_if_it_is_intact() {
        let key = Text::from("big-1-1-1");
        let mut longest = 0;
        for number in 0..300 {
            let name = Bytes::from(format!("17-{number}"));
            let value = padded(&name);
            longest = longest.max(value.len());
            assert_eq!(value_name(&key, value.clone()), name);
            let mut changed = value.to_vec();
            *changed.last_mut().expect("it is long") ^= 1;
            for damaged in [Bytes::from(changed), value.slice(..value.len() - 1)] {
                assert!(value_name(&key, damaged).ends_with(b"nobody wrote"));
            }
        }
        assert_eq!(longest, VALUE_BYTES_MAX);
    }

    #[test]
    fn the_history_has_names_where_the_cluster_has_values() {
        let request = Request::Put { value: Text::from("17-4") };
        let key_request = KeyRequest { key: Text::from("big-1-1-1"), request, lifetime_ms: None };
        let Operation::Put { value, .. } = key_request.to_operation() else {
            panic!("a put stays a put")
        };
        assert!(value.len() >= 1_000);
        let position = Position { loss_epoch: LossEpoch(0), epoch: Epoch(1), op: Op(1) };
        let answer = Answer::Found { position, revision: position.revision(), value };
        let Outcome::Ok(read) = KeyRequest::get(key_request.key).answered(answer) else {
            panic!("found")
        };
        assert_eq!(read.reply, tandem_history::Reply::Value(Some(Text::from("17-4"))));
    }
}
