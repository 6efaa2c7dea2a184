//! A step: one operation on one key, and what its outcome means to the client.
//!
//! Most commands are one step or several in no order. Steps of many clients run at the same time,
//! each evaluated at its key's primary. Inside a transaction the same steps are evaluated on a
//! draft (`draft`).

use std::time::Duration;

use bytes::Bytes;
use tandem_client::{
    Action, CommandPipeline, Error, ErrorKind, Lifetime, Only, Update, update_answer,
};
use tandem_client::{CommitError, UpdateAnswer};
use tandem_protocol::message::Reply as ServerReply;
use tandem_protocol::message::{Command, Rejection, TRANSACTION_KEYS_MAX};
use tandem_protocol::types::Written;

use super::reply::Reply;

/// What is done to a key.
#[derive(Clone, Debug, PartialEq)]
pub enum Deed {
    Get,
    /// The value's length and how long it is there.
    Measure,
    /// Stores, whatever is there.
    Put(Bytes, Option<u64>),
    Delete,
    Add(i64),
    Update(Update, Bytes),
}

/// What came of it.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    Value(Option<Bytes>),
    Measure(Option<u64>, Option<Duration>),
    /// A write was done. The number is what its action returns.
    Done(i64),
    /// A condition does not hold, or there was nothing to delete.
    Unmet,
}

/// How an outcome is told.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Tell {
    Value,
    /// A part of the value, as `GETRANGE` counts.
    Part(i64, i64),
    Bit(u64),
    /// How many bits are set in this part.
    Bits(Option<Range>),
    FirstBit(bool, Option<Range>),
    Length,
    /// 1 if the key is there.
    Exists,
    /// `OK`, or that there is nothing.
    Ok,
    Number,
    /// 1 if something was done.
    Done,
    /// What is left of its time: in milliseconds, or in seconds.
    Left {
        seconds: bool,
    },
    /// When it expires, from a reading of the calendar in milliseconds.
    Until {
        seconds: bool,
        now: u64,
    },
    Type,
    Encoding,
    /// 0 if the key is there: its use is not counted.
    Idle,
}

/// A part of a value, in bytes or in bits, counted from its end where negative.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Range {
    pub first: i64,
    pub last: i64,
    pub in_bits: bool,
    /// Whether `last` was given.
    pub has_end: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Step {
    pub key: Bytes,
    pub deed: Deed,
    pub tell: Tell,
}

impl Step {
    #[must_use]
    pub fn new(key: &Bytes, deed: Deed, tell: Tell) -> Step {
        Step { key: key.clone(), deed, tell }
    }

    /// An update without a condition.
    #[must_use]
    pub fn change(key: &Bytes, action: Action, operand: &Bytes, tell: Tell) -> Step {
        let update = Update { only: Only::Always, action };
        Step::new(key, Deed::Update(update, operand.clone()), tell)
    }

    /// A change of when the key expires.
    #[must_use]
    pub fn expire(key: &Bytes, lifetime: Lifetime, when: tandem_client::When) -> Step {
        Step::change(key, Action::Expire(lifetime, when), &Bytes::new(), Tell::Done)
    }
}

impl Deed {
    /// Submits it. `outcome` reads its result.
    pub fn submit(&self, key: &Bytes, pipeline: &mut CommandPipeline, tag: u64) {
        let key = key.clone();
        let command = match self {
            Deed::Get => Command::Get { key },
            Deed::Measure => Command::Stat { key },
            Deed::Put(value, None) => Command::Put { key, value: value.clone() },
            &Deed::Put(ref value, Some(ttl_ms)) => {
                Command::PutWithTtl { key, value: value.clone(), ttl_ms }
            }
            Deed::Delete => Command::Delete { key },
            Deed::Add(by) => {
                let update = Update { only: Only::Always, action: Action::Increment(*by) };
                Command::update(key, update, Bytes::new())
            }
            Deed::Update(update, operand) => Command::update(key, update.clone(), operand.clone()),
        };
        pipeline.submit(command, tag);
    }

    /// What the answer to this deed means.
    pub fn outcome(&self, answer: Result<ServerReply, Error>) -> Result<Outcome, Reply> {
        let answer = answer.map_err(|error| failed(&error))?;
        let outcome = match self {
            Deed::Get => match answer {
                ServerReply::Found { value, .. } => Some(Outcome::Value(Some(value))),
                ServerReply::Absent { .. } => Some(Outcome::Value(None)),
                _ => None,
            },
            Deed::Measure => match answer {
                ServerReply::Stat { length, ttl_ms, .. } => {
                    Some(Outcome::Measure(Some(length), ttl_ms.map(Duration::from_millis)))
                }
                ServerReply::Absent { .. } => Some(Outcome::Measure(None, None)),
                _ => None,
            },
            Deed::Put(..) | Deed::Delete | Deed::Add(_) => match answer {
                ServerReply::Written { written: Written::Counter(sum), .. } => {
                    Some(Outcome::Done(sum))
                }
                ServerReply::Written { .. } => Some(Outcome::Done(1)),
                ServerReply::Absent { .. } => Some(Outcome::Unmet),
                _ => None,
            },
            Deed::Update(..) => update_answer(answer).map(|it| match it {
                UpdateAnswer::Done { result, .. } => Outcome::Done(result),
                UpdateAnswer::Unmet { .. } => Outcome::Unmet,
            }),
        };
        outcome.ok_or_else(|| Reply::error("ERR the server's response does not match the request"))
    }

    #[must_use]
    pub fn is_write(&self) -> bool {
        !matches!(self, Deed::Get | Deed::Measure)
    }
}

/// An operation that has no result, in the words that clients of Redis know.
///
/// `TRYAGAIN` was surely not done, `UNCERTAIN` may have been.
#[must_use]
pub fn failed(error: &Error) -> Reply {
    let kind = match error.kind() {
        ErrorKind::PermissionDenied => "NOPERM",
        _ if !error.is_surely_not_done() => "UNCERTAIN",
        _ if let Error::Rejected { why, .. } = error => return rejected(*why),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => "OOM",
        ErrorKind::ValueTooLarge if let Some(bytes_max) = error.size_limit() => {
            let words = "ERR string exceeds maximum allowed size";
            return Reply::Error(format!("{words}: the limit is {bytes_max} bytes"));
        }
        ErrorKind::KeyTooLarge
        | ErrorKind::EmptyKey
        | ErrorKind::TooManyTtls
        | ErrorKind::InvalidRequest
        | ErrorKind::Unsupported => "ERR",
        _ => "TRYAGAIN",
    };
    Reply::Error(format!("{kind} {error}"))
}

/// The error of an increment that the stored value does not permit.
#[must_use]
pub fn rejected(reason: Rejection) -> Reply {
    match reason {
        Rejection::Overflow => Reply::error("ERR increment or decrement would overflow"),
        Rejection::NotANumber | Rejection::ChangesForgotten => not_an_integer(),
    }
}

#[must_use]
pub fn commit_failed(error: &CommitError) -> Reply {
    match error {
        CommitError::Failed(error)
            if error.kind() == ErrorKind::ValueTooLarge
                && error.is_surely_not_done()
                && let Some(bytes_max) = error.size_limit() =>
        {
            Reply::Error(format!(
                "ERR the transaction was not applied: it exceeds the limit of {TRANSACTION_KEYS_MAX} \
             keys, or of {bytes_max} bytes for its keys and new values together"
            ))
        }
        CommitError::Failed(error) => failed(error),
        CommitError::Apart { .. } => Reply::Error(format!(
            "CROSSSLOT Keys in request don't hash to the same slot: {error}. Use the same \
             {{tag}} in all keys (requires hash_tags = true), or start the sidecar with \
             --resp-split to run MULTI without atomicity"
        )),
        _ => Reply::Error(format!("ERR {error}")),
    }
}

#[must_use]
pub fn contended() -> Reply {
    Reply::error("TRYAGAIN not applied: timed out while other clients were changing these keys")
}

/// Whether an error of the cluster is a timeout or an unknown outcome.
#[must_use]
pub fn is_unavailable(error: &Reply) -> bool {
    matches!(error, Reply::Error(it) if it.starts_with("TRYAGAIN") || it.starts_with("UNCERTAIN"))
}

#[must_use]
pub fn not_an_integer() -> Reply {
    Reply::error("ERR value is not an integer or out of range")
}

impl Tell {
    /// The outcome as a reply.
    #[must_use]
    pub fn reply(self, outcome: Outcome) -> Reply {
        match (self, outcome) {
            (Tell::Value, Outcome::Value(value)) => Reply::value(value),
            (Tell::Part(first, last), _) if is_reversed(first, last) => Reply::text(""),
            (Tell::Bits(Some(it)), _) if is_reversed(it.first, it.last) => Reply::Number(0),
            (Tell::Part(first, last), Outcome::Value(value)) => {
                let value = value.unwrap_or_default();
                // A slice would keep the whole value in memory.
                Reply::Text(Bytes::copy_from_slice(&value[part(first, last, value.len())]))
            }
            (Tell::Bit(place), Outcome::Value(value)) => {
                Reply::Number(i64::from(bit(&value.unwrap_or_default(), place)))
            }
            (Tell::Bits(range), Outcome::Value(value)) => {
                Reply::Number(bits(&value.unwrap_or_default(), range))
            }
            (Tell::FirstBit(on, range), Outcome::Value(value)) => {
                Reply::Number(first_bit(value.as_deref(), on, range))
            }
            (Tell::Encoding, Outcome::Value(Some(value))) => Reply::text(encoding(&value)),
            (Tell::Encoding | Tell::Idle, Outcome::Value(None) | Outcome::Measure(None, _)) => {
                Reply::Null
            }
            (Tell::Length, Outcome::Measure(length, _)) => {
                Reply::Number(length.unwrap_or(0) as i64)
            }
            (Tell::Exists, Outcome::Measure(length, _)) => {
                Reply::Number(i64::from(length.is_some()))
            }
            (Tell::Idle, Outcome::Measure(Some(_), _)) => Reply::Number(0),
            (Tell::Type, Outcome::Measure(Some(_), _)) => Reply::Word("string"),
            (Tell::Type, Outcome::Measure(None, _)) => Reply::Word("none"),
            (Tell::Left { .. } | Tell::Until { .. }, Outcome::Measure(None, _)) => {
                Reply::Number(-2)
            }
            (Tell::Left { .. } | Tell::Until { .. }, Outcome::Measure(Some(_), None)) => {
                Reply::Number(-1)
            }
            (Tell::Left { seconds }, Outcome::Measure(Some(_), Some(left))) => {
                time(left.as_millis() as u64, seconds)
            }
            (Tell::Until { seconds, now }, Outcome::Measure(Some(_), Some(left))) => {
                time(now + left.as_millis() as u64, seconds)
            }
            (Tell::Ok, Outcome::Done(_)) => Reply::OK,
            (Tell::Ok, Outcome::Unmet) => Reply::Null,
            (Tell::Done, Outcome::Done(_)) => Reply::Number(1),
            (Tell::Done | Tell::Number, Outcome::Unmet) => Reply::Number(0),
            (Tell::Number, Outcome::Done(number)) => Reply::Number(number),
            (_, _) => Reply::error("ERR internal error: unexpected result for this command"),
        }
    }
}

fn time(milliseconds: u64, seconds: bool) -> Reply {
    Reply::Number(if seconds { (milliseconds + 500) / 1_000 } else { milliseconds } as i64)
}

/// `GETRANGE` and `BITCOUNT` take such a range as empty, even if both ends are before the start.
fn is_reversed(first: i64, last: i64) -> bool {
    last < first && first < 0
}

/// The bytes from `first` to `last`, counted from the end where negative.
fn part(first: i64, last: i64, length: usize) -> std::ops::Range<usize> {
    let length = length as i64;
    let place = |it: i64| if it < 0 { (length.saturating_add(it)).max(0) } else { it };
    let (first, last) = (place(first), place(last).min(length - 1));
    if length == 0 || first > last { 0..0 } else { first as usize..last as usize + 1 }
}

fn bit(value: &[u8], place: u64) -> bool {
    let byte = usize::try_from(place / 8).ok().and_then(|it| value.get(it));
    byte.is_some_and(|it| it & (0x80 >> (place % 8)) != 0)
}

/// The bits that a range names.
fn places(length: usize, range: Option<Range>) -> std::ops::Range<u64> {
    let Some(range) = range else { return 0..8 * length as u64 };
    if range.in_bits {
        let bits = part(range.first, range.last, 8 * length);
        return bits.start as u64..bits.end as u64;
    }
    let bytes = part(range.first, range.last, length);
    8 * bytes.start as u64..8 * bytes.end as u64
}

fn bits(value: &[u8], range: Option<Range>) -> i64 {
    let places = places(value.len(), range);
    let (first, last) = (places.start.div_ceil(8), places.end / 8);
    if first >= last {
        return places.filter(|&it| bit(value, it)).count() as i64;
    }
    let whole = &value[first as usize..last as usize];
    let inner: u32 = whole.iter().map(|it| it.count_ones()).sum();
    let edges = (places.start..first * 8).chain(last * 8..places.end);
    i64::from(inner) + edges.filter(|&it| bit(value, it)).count() as i64
}

/// Where the first bit of this kind is; -1 if there is none.
fn first_bit(value: Option<&[u8]>, on: bool, range: Option<Range>) -> i64 {
    let Some(value) = value else { return if on { -1 } else { 0 } };
    let mut places = places(value.len(), range);
    let end = places.end;
    let skipped = if on { 0 } else { 0xff };
    while let Some(place) = places.next() {
        if place % 8 == 0 && place + 8 <= end && value[(place / 8) as usize] == skipped {
            places.start = place + 8;
        } else if bit(value, place) == on {
            return place as i64;
        }
    }
    // Behind a value without a given end there are zeros.
    if !on && range.is_none_or(|it| !it.has_end) && end > 0 { end as i64 } else { -1 }
}

fn encoding(value: &[u8]) -> &'static str {
    let number = std::str::from_utf8(value).ok().and_then(|it| it.parse::<i64>().ok());
    if number.is_some_and(|it| it.to_string().as_bytes() == value) {
        "int"
    } else if value.len() <= 44 {
        "embstr"
    } else {
        "raw"
    }
}

#[cfg(test)]
mod tests {
    //! Goal: parts and bits of values are those that Redis names.
    //! Method: the examples of its documentation, and every range of a short value bit by bit.

    use super::*;

    fn value(text: &'static str) -> Outcome {
        Outcome::Value(Some(Bytes::from_static(text.as_bytes())))
    }

    #[test]
    fn parts_are_counted_from_both_ends() {
        let told = |first, last| Tell::Part(first, last).reply(value("This is a string"));
        assert_eq!(told(0, 3), Reply::text("This"));
        assert_eq!(told(-3, -1), Reply::text("ing"));
        assert_eq!(told(0, -1), Reply::text("This is a string"));
        assert_eq!(told(10, 100), Reply::text("string"));
        assert_eq!(told(5, 3), Reply::text(""));
        assert_eq!(told(-100, i64::MIN), Reply::text(""));
        assert_eq!(Tell::Part(0, -1).reply(Outcome::Value(None)), Reply::text(""));
    }

    #[test]
    fn bits_are_counted_in_every_range() {
        let text: &[u8] = b"\xff\x00\x0fo";
        for first in -34..34i64 {
            for last in -34..34i64 {
                let range = Range { first, last, in_bits: true, has_end: true };
                let places = places(text.len(), Some(range));
                let counted = places.clone().filter(|&it| bit(text, it)).count() as i64;
                assert_eq!(bits(text, Some(range)), counted, "{first} {last}");
                for on in [true, false] {
                    let found = places.clone().find(|&it| bit(text, it) == on);
                    let found = found.map_or(-1, |it| it as i64);
                    assert_eq!(first_bit(Some(text), on, Some(range)), found, "{first} {last}");
                }
            }
        }
        let bytes = Range { first: 1, last: 1, in_bits: false, has_end: true };
        assert_eq!(bits(b"foobar", Some(bytes)), 6);
        let reversed = Some(Range { first: -2, last: -5, ..bytes });
        assert_eq!(Tell::Bits(reversed).reply(value("7")), Reply::Number(0));
        assert_eq!(Tell::FirstBit(true, reversed).reply(value("7")), Reply::Number(2));
        assert_eq!((bits(b"foobar", None), first_bit(Some(b"\xff\xff"), false, None)), (26, 16));
        assert_eq!((first_bit(None, false, None), first_bit(None, true, None)), (0, -1));
    }
}
