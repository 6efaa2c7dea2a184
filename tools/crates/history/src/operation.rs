//! One operation of a history: its request, its times and its outcome.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use tandem_protocol::message;
use tandem_protocol::types::{Position, Revision, Written};
use tandem_protocol::wire::compat::released;

/// A key or a value; shared, because a history contains each of them many times.
pub type Text = Arc<str>;

/// The expectation of a `cas`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Expect {
    Absent,
    Value(Text),
    Revision(Revision),
}

/// The request.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Request {
    Get,
    Put {
        value: Text,
    },
    Delete,
    /// Stores `value`, or deletes the key if it is none, provided that the key is as expected.
    Cas {
        expect: Expect,
        value: Option<Text>,
    },
    /// Adds to a decimal number; an absent key counts as 0.
    Incr {
        by: i64,
    },
}

impl Request {
    /// The request for the cluster.
    #[must_use]
    pub fn to_operation(&self, key: &str) -> released::Operation {
        let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
        let key = bytes(key);
        match self {
            Request::Get => released::Operation::Get { key },
            Request::Put { value } => released::Operation::Put { key, value: bytes(value) },
            Request::Delete => released::Operation::Delete { key },
            Request::Cas { expect, value } => {
                let expect = match expect {
                    Expect::Absent => message::Expect::Absent,
                    Expect::Value(value) => message::Expect::Value(bytes(value)),
                    Expect::Revision(revision) => message::Expect::Revision(*revision),
                };
                let value = value.as_ref().map(|value| bytes(value));
                released::Operation::Cas { key, expect, value }
            }
            Request::Incr { by } => released::Operation::Incr { key, by: *by },
        }
    }

    /// The request for the cluster, with an optional TTL for the stored value.
    #[must_use]
    pub fn to_operation_with_ttl(
        &self,
        key: &str,
        lifetime_ms: Option<u64>,
    ) -> released::Operation {
        match (self.to_operation(key), lifetime_ms) {
            (released::Operation::Put { key, value }, Some(lifetime_ms)) => {
                released::Operation::PutFor { key, value, lifetime_ms }
            }
            (released::Operation::Cas { key, expect, value: Some(value) }, Some(lifetime_ms)) => {
                released::Operation::CasFor { key, expect, value, lifetime_ms }
            }
            (other, _) => other,
        }
    }
}

/// The result of an operation.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Reply {
    /// For `get`: the value, none if the key is absent.
    Value(Option<Text>),
    /// For `put`.
    Stored,
    /// For `delete`: whether the key existed.
    Existed(bool),
    /// For `cas`: whether the key was as expected.
    Swapped(bool),
    /// For `incr`: the new number; none if the value is not an integer or the sum overflows.
    Number(Option<i64>),
}

/// The answer to a completed operation.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Answer {
    pub reply: Reply,
    /// The revision of the value that was read or written; none if there is none.
    pub revision: Option<Revision>,
    /// The position in the key set's log at which the response was computed, if the store reports
    /// it.
    pub position: Option<Position>,
}

impl Answer {
    /// Whether the operation changed its key.
    #[must_use]
    pub fn has_effect(&self) -> bool {
        match self.reply {
            Reply::Stored | Reply::Existed(true) | Reply::Swapped(true) => true,
            Reply::Number(number) => number.is_some(),
            Reply::Value(_) | Reply::Existed(false) | Reply::Swapped(false) => false,
        }
    }
}

/// The outcome of an operation, as its client knows it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Outcome {
    Ok(Answer),
    /// The server reported that the operation was not applied and never will be.
    Fail,
    /// The operation may have been applied, or may still be applied.
    Unknown,
}

impl Outcome {
    /// Interprets a server's response to `request`, assuming that there was only one attempt.
    #[must_use]
    pub fn of(request: &Request, answer: &released::Answer) -> Outcome {
        let done = |reply, revision, position| {
            Outcome::Ok(Answer { reply, revision, position: Some(position) })
        };
        match (request, answer) {
            (Request::Get, released::Answer::Found { position, revision, value }) => {
                let value = Text::from(String::from_utf8_lossy(value));
                done(Reply::Value(Some(value)), Some(*revision), *position)
            }
            (Request::Get, released::Answer::Absent { position }) => {
                done(Reply::Value(None), None, *position)
            }
            (Request::Delete, released::Answer::Absent { position }) => {
                done(Reply::Existed(false), None, *position)
            }
            (Request::Cas { .. }, released::Answer::Mismatch { position, found }) => {
                done(Reply::Swapped(false), *found, *position)
            }
            (Request::Incr { .. }, released::Answer::Rejected { position, .. }) => {
                done(Reply::Number(None), None, *position)
            }
            (_, released::Answer::Written { position, written }) => {
                let reply = match (request, written) {
                    (Request::Put { .. }, Written::Stored) => Reply::Stored,
                    (Request::Delete, Written::Deleted) => Reply::Existed(true),
                    (Request::Cas { .. }, Written::Stored | Written::Deleted) => {
                        Reply::Swapped(true)
                    }
                    (Request::Incr { .. }, Written::Counter(number)) => {
                        Reply::Number(Some(*number))
                    }
                    _ => return Outcome::Unknown,
                };
                done(reply, Some(position.revision()), *position)
            }
            (_, released::Answer::Refused(_)) => Outcome::Fail,
            _ => Outcome::Unknown,
        }
    }
}

/// The outcome of an operation, and when its client learned it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Completion {
    Ok {
        return_ns: u64,
        answer: Answer,
    },
    Fail {
        return_ns: u64,
    },
    /// Also for operations without a completion, because the tester crashed.
    Unknown,
}

/// One operation of a history.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Operation {
    /// Its line in the file, counted from 1, for messages.
    pub line: usize,
    /// The client. It has at most one operation in flight, and none after an unknown outcome.
    pub process: u64,
    pub key: Text,
    pub request: Request,
    /// The TTL of the stored value, if any.
    pub lifetime_ms: Option<u64>,
    pub invoke_ns: u64,
    pub completion: Completion,
}

impl Operation {
    #[must_use]
    pub fn answer(&self) -> Option<&Answer> {
        match &self.completion {
            Completion::Ok { answer, .. } => Some(answer),
            Completion::Fail { .. } | Completion::Unknown => None,
        }
    }

    #[must_use]
    pub fn return_ns(&self) -> Option<u64> {
        match self.completion {
            Completion::Ok { return_ns, .. } | Completion::Fail { return_ns } => Some(return_ns),
            Completion::Unknown => None,
        }
    }

    /// Whether the operation is a write of unknown outcome.
    #[must_use]
    pub fn is_ambiguous(&self) -> bool {
        self.completion == Completion::Unknown && self.request != Request::Get
    }
}

/// `line 7: process 3 put k1 = "a" (0.120 to 0.340 ms): ok`, times in milliseconds.
impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: process {} ", self.line, self.process)?;
        let key = &self.key;
        match &self.request {
            Request::Get => write!(f, "get {key}")?,
            Request::Put { value } => write!(f, "put {key} = {value:?}")?,
            Request::Delete => write!(f, "delete {key}")?,
            Request::Cas { expect, value } => {
                write!(f, "cas {key} from ")?;
                match expect {
                    Expect::Absent => f.write_str("absent")?,
                    Expect::Value(value) => write!(f, "{value:?}")?,
                    Expect::Revision(revision) => {
                        write!(f, "revision {}", DisplayRevision(*revision))?
                    }
                }
                match value {
                    Some(value) => write!(f, " to {value:?}")?,
                    None => f.write_str(" to absent")?,
                }
            }
            Request::Incr { by } => write!(f, "incr {key} by {by}")?,
        }
        if let Some(lifetime_ms) = self.lifetime_ms {
            write!(f, " for {lifetime_ms} ms")?;
        }
        let ms = |ns: u64| ns as f64 / 1e6;
        write!(f, " ({:.6} to ", ms(self.invoke_ns))?;
        match self.return_ns() {
            Some(ns) => write!(f, "{:.6} ms)", ms(ns))?,
            None => f.write_str("? ms)")?,
        }
        match &self.completion {
            Completion::Ok { answer, .. } => write!(f, ": {answer}"),
            Completion::Fail { .. } => f.write_str(": failed with no effect"),
            Completion::Unknown => f.write_str(": outcome unknown"),
        }
    }
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.reply {
            Reply::Value(Some(value)) => write!(f, "found {value:?}")?,
            Reply::Value(None) => f.write_str("found nothing")?,
            Reply::Stored => f.write_str("stored")?,
            Reply::Existed(true) => f.write_str("deleted")?,
            Reply::Existed(false) => f.write_str("found nothing to delete")?,
            Reply::Swapped(true) => f.write_str("swapped")?,
            Reply::Swapped(false) => f.write_str("found something else")?,
            Reply::Number(Some(number)) => write!(f, "now {number}")?,
            Reply::Number(None) => f.write_str("refused to add")?,
        }
        if let Some(revision) = self.revision {
            write!(f, ", revision {}", DisplayRevision(revision))?;
        }
        if let Some(position) = self.position {
            write!(f, ", at {position}")?;
        }
        Ok(())
    }
}

/// Formats a revision for messages.
pub(crate) struct DisplayRevision(pub Revision);

impl fmt::Display for DisplayRevision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0.loss_epoch.0, self.0.op.0)
    }
}
