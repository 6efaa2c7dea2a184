//! The results of operations. Every result has the position at which it was computed, and every
//! value has the revision of the write that stored it.

use tandem_protocol::message::{Batch, Command, LeaseAction, Reply};
use tandem_protocol::types::{Position, Revision, Value, Written};
use tandem_session::session::SessionCallOutcome;

use super::error::{Error, Result, describe};
use crate::compat::{NotDone, Unknown};

/// A stored value and its revision.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Item {
    /// The value, as a slice of a network buffer. Retaining a small value can keep up to 64 KiB
    /// allocated, so copy long-lived values with `Value::copy_from_slice`.
    pub value: Value,
    /// The revision of the write that stored the value.
    pub revision: Revision,
}

/// The result of [`Session::get`](crate::Session::get).
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Read {
    /// The key set's position when the read was served.
    pub position: Position,
    /// `None` if the key does not exist.
    pub item: Option<Item>,
}

/// The result of [`Session::put`](crate::Session::put).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Write {
    /// The position of the write in the key set's history.
    pub position: Position,
}

impl Write {
    /// Returns the key's new revision.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.position.revision()
    }
}

/// The result of [`Session::delete`](crate::Session::delete).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Deleted {
    /// The key set's position after the delete.
    pub position: Position,
    /// Whether the key existed.
    pub existed: bool,
}

/// The result of [`Session::cas`](crate::Session::cas).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CasAnswer {
    /// The comparison succeeded and the write was applied.
    Swapped { position: Position },
    /// The comparison failed and nothing was written. `found` is the key's current revision, or
    /// `None` if the key does not exist.
    Mismatch { position: Position, found: Option<Revision> },
}

/// The result of [`Session::incr`](crate::Session::incr).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Count {
    /// The position of the write in the key set's history.
    pub position: Position,
    /// The value after the increment.
    pub value: i64,
}

/// Converts an outcome for callers that want the raw reply. `None` means that the client was
/// closed.
pub(crate) fn result_of(command: &Command, outcome: Option<SessionCallOutcome>) -> Result<Reply> {
    match outcome {
        Some(SessionCallOutcome::Done(answer)) if !matches!(answer, Reply::Rejected { .. }) => {
            Ok(answer)
        }
        other => ErrorContext::of(command).answer(other),
    }
}

/// Describes an operation in errors: a verb, and the key or prefix.
#[derive(Clone, Debug)]
pub(crate) struct ErrorContext {
    pub(crate) verb: &'static str,
    /// None for an operation on a whole key set.
    pub(crate) name: Option<bytes::Bytes>,
    /// The number of further keys of a transaction, any of which may have caused the error.
    pub(crate) other_keys: usize,
    pub(crate) is_write: bool,
}

impl ErrorContext {
    pub(crate) fn of(command: &Command) -> ErrorContext {
        let is_write = command.is_write();
        let of_key_set = |verb| ErrorContext { verb, name: None, other_keys: 0, is_write };
        let (verb, name) = match command {
            Command::Get { key } | Command::GetWithTtl { key } | Command::GetForUpdate { key } => {
                ("get", key)
            }
            Command::Stat { key } => ("stat", key),
            Command::AwaitChange { key, .. } => ("wait for", key),
            Command::Put { key, .. } | Command::PutWithTtl { key, .. } => ("put", key),
            Command::Delete { key } => ("delete", key),
            Command::Cas { key, .. } | Command::CasWithTtl { key, .. } => ("cas", key),
            Command::Incr { key, .. } => ("incr", key),
            Command::Update(it) => ("update", &it.key),
            Command::Transaction { .. } | Command::Batch(_) => match command.key() {
                Some(key) => ("transaction on", key),
                None => return of_key_set("transaction"),
            },
            Command::Watch { prefix, .. } => ("watch", prefix),
            Command::Scan { prefix, .. } => ("scan", prefix),
            Command::Changes { .. } => return of_key_set("read of changes"),
            Command::ScanRows { .. } => return of_key_set("scan"),
            Command::Count { .. } => return of_key_set("count"),
            Command::WatchRows { .. } => return of_key_set("read of changes"),
            Command::HoldCommits { .. } => return of_key_set("read of the commit point"),
            Command::KeepAlive { .. } => return of_key_set("transaction"),
            Command::Lease(it) => match it.action {
                LeaseAction::Acquire { .. } => ("acquire", &it.key),
                LeaseAction::Renew => ("renew", &it.key),
                LeaseAction::Revoke => ("release", &it.key),
                LeaseAction::Await { .. } => ("wait for", &it.key),
            },
            Command::FindLease { .. }
            | Command::LeaseKeys { .. }
            | Command::DeleteLeaseKeys { .. } => return of_key_set("lease request"),
            Command::Resolve(_)
            | Command::QueryTransaction { .. }
            | Command::ReleaseOutcomes(_) => return of_key_set("transaction recovery"),
        };
        let other_keys = match command {
            Command::Transaction { updates } => updates.len().saturating_sub(1),
            _ => 0,
        };
        ErrorContext { verb, name: Some(name.clone()), other_keys, is_write }
    }

    pub(crate) fn of_batch(batch: &Batch) -> ErrorContext {
        // A key usually has both a condition and a step, or only one kind is present. Its steps
        // are usually adjacent.
        let step_keys = batch.steps.chunk_by(|one, next| one.key == next.key).count();
        let other_keys = batch.conditions.len().max(step_keys).saturating_sub(1);
        let name = batch.keys().next().cloned();
        let verb = if name.is_some() { "transaction on" } else { "transaction" };
        ErrorContext { verb, name, other_keys, is_write: !batch.is_read_only() }
    }

    pub(crate) fn what(&self) -> String {
        let Some(name) = &self.name else { return self.verb.to_owned() };
        let first = describe(self.verb, name);
        match self.other_keys {
            0 => first,
            1 => format!("{first} and 1 other key"),
            count => format!("{first} and {count} other keys"),
        }
    }

    /// Returns the reply of a successful operation. An outcome of `None` means that the client was
    /// closed.
    pub(crate) fn answer(&self, outcome: Option<SessionCallOutcome>) -> Result<Reply> {
        let what = || self.what();
        match outcome {
            Some(SessionCallOutcome::Done(Reply::Rejected { position, reason })) => {
                Err(Error::Rejected { what: what(), position, why: reason })
            }
            Some(SessionCallOutcome::Done(answer)) => Ok(answer),
            Some(SessionCallOutcome::NotDone(why)) => {
                Err(Error::NotDone { what: what(), why: why.into() })
            }
            Some(SessionCallOutcome::Unknown(why)) => {
                Err(Error::Unknown { what: what(), why: why.into() })
            }
            None => Err(Error::Closed { what: what(), sent: self.is_write }),
        }
    }

    /// Reached only if the session has accepted a reply of the wrong type.
    pub(crate) fn unexpected_reply<T, E: From<Error>>(&self) -> std::result::Result<T, E> {
        let what = self.what();
        if self.is_write {
            Err(Error::Unknown { what, why: Unknown::Misfit }.into())
        } else {
            Err(Error::NotDone { what, why: NotDone::Misfit }.into())
        }
    }

    pub(crate) fn read(&self, reply: Reply) -> Result<Read> {
        match reply {
            Reply::Found { position, revision, value } => {
                Ok(Read { position, item: Some(Item { value, revision }) })
            }
            Reply::Absent { position } => Ok(Read { position, item: None }),
            _ => self.unexpected_reply(),
        }
    }

    pub(crate) fn write(&self, reply: Reply) -> Result<Write> {
        match reply {
            Reply::Written { position, .. } => Ok(Write { position }),
            _ => self.unexpected_reply(),
        }
    }

    pub(crate) fn deleted(&self, outcome: Option<SessionCallOutcome>) -> Result<Deleted> {
        match self.answer(outcome)? {
            Reply::Written { position, .. } => Ok(Deleted { position, existed: true }),
            Reply::Absent { position } => Ok(Deleted { position, existed: false }),
            _ => self.unexpected_reply(),
        }
    }

    pub(crate) fn cas(&self, reply: Reply) -> Result<CasAnswer> {
        match reply {
            Reply::Written { position, .. } => Ok(CasAnswer::Swapped { position }),
            Reply::Mismatch { position, found } => Ok(CasAnswer::Mismatch { position, found }),
            _ => self.unexpected_reply(),
        }
    }

    pub(crate) fn count(&self, outcome: Option<SessionCallOutcome>) -> Result<Count> {
        match self.answer(outcome)? {
            Reply::Written { position, written: Written::Counter(value), .. } => {
                Ok(Count { position, value })
            }
            _ => self.unexpected_reply(),
        }
    }
}
