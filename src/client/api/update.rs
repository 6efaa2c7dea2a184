//! Updates of one key at its primary, and reads that tell when a key expires.

use std::time::Duration;

use tandem_protocol::message::{
    Answer, Operation, UPDATE, Update, WITH_LIFETIME, WITHOUT_VALUE, lifetime_of,
};
use tandem_protocol::session::{NotDone, Unknown};
use tandem_protocol::types::{Key, Position, Revision, Value, Written};

use super::answers::{Item, Subject};
use super::error::{Error, Result};
use super::handle::Session;

/// The result of [`Session::update`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum UpdateAnswer {
    /// The update was applied. `result` is the number that the [`Action`](crate::Action) returns,
    /// or 0 if it returns none.
    Done { position: Position, result: i64 },
    /// The condition was not met and nothing was written. `found` is the key's current revision, or
    /// `None` if the key does not exist.
    Unmet { position: Position, found: Option<Revision> },
}

/// The result of [`Session::get_with_ttl`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ReadWithTtl {
    /// The key set's position when the read was served.
    pub position: Position,
    /// `None` if the key does not exist.
    pub item: Option<Item>,
    /// The remaining TTL, or `None` if the key has no TTL or does not exist.
    pub expires_in: Option<Duration>,
}

/// The result of [`Session::stat`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Stat {
    /// The size of the value in bytes, or `None` if the key does not exist.
    pub length: Option<u64>,
    /// The remaining TTL, or `None` if the key has no TTL or does not exist.
    pub expires_in: Option<Duration>,
}

impl Session {
    /// Runs an atomic read-modify-write on one key, such as an append, a TTL change or a
    /// conditional put. `operand` is the data for actions that take a value.
    ///
    /// Servers of version 0.1.0 return [`Refusal::Unsupported`](crate::Refusal::Unsupported).
    ///
    /// ```no_run
    /// # use tandem::client::{Action, Error, Only, Session, Update, UpdateAnswer};
    /// # async fn example(session: Session) -> Result<(), Error> {
    /// let append = Update { only: Only::Present, action: Action::Append };
    /// match session.update("log", &append, "one more line\n").await? {
    ///     UpdateAnswer::Done { result: length, .. } => println!("{length} bytes"),
    ///     UpdateAnswer::Unmet { .. } => println!("there is no log"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`Error`]. An unmet condition returns [`UpdateAnswer::Unmet`], not an error.
    pub async fn update(
        &self,
        key: impl Into<Key>,
        update: &Update,
        operand: impl Into<Value>,
    ) -> Result<UpdateAnswer> {
        let key = key.into();
        let subject = Subject { verb: "update", name: key.clone(), is_write: true };
        let operation = update.operation(key, operand.into());
        let outcome = self.submit_marked(operation, Some(UPDATE)).await;
        update_answer(subject.answer(outcome)?)
            .ok_or_else(|| Error::Unknown { what: subject.what(), why: Unknown::Misfit })
    }

    /// Reads the value of a key and its remaining TTL.
    ///
    /// # Errors
    /// See [`Error`]. A failed read has no effect and is safe to retry.
    pub async fn get_with_ttl(&self, key: impl Into<Key>) -> Result<ReadWithTtl> {
        let operation = Operation::Get { key: key.into() };
        let subject = Subject::of(&operation);
        let outcome = self.submit_marked(operation, Some(WITH_LIFETIME)).await;
        look(subject.answer(outcome)?)
            .ok_or_else(|| Error::NotDone { what: subject.what(), why: NotDone::Misfit })
    }

    /// Reads the size of a key's value and its remaining TTL, without transferring the value.
    ///
    /// # Errors
    /// See [`Error`]. A failed read has no effect and is safe to retry.
    pub async fn stat(&self, key: impl Into<Key>) -> Result<Stat> {
        let operation = Operation::Get { key: key.into() };
        let subject = Subject::of(&operation);
        let outcome = self.submit_marked(operation, Some(WITHOUT_VALUE)).await;
        measure(subject.answer(outcome)?)
            .ok_or_else(|| Error::NotDone { what: subject.what(), why: NotDone::Misfit })
    }
}

/// What the answer to an update means; none if it is the answer to something else.
#[must_use]
#[doc(hidden)]
pub fn update_answer(answer: Answer) -> Option<UpdateAnswer> {
    Some(match answer {
        Answer::Written { position, written } => {
            let result = match written {
                Written::Counter(result) => result,
                Written::Stored | Written::Deleted => 0,
            };
            UpdateAnswer::Done { position, result }
        }
        // The condition holds, and there was nothing to change.
        Answer::Absent { position } => UpdateAnswer::Done { position, result: 0 },
        Answer::Mismatch { position, found } => UpdateAnswer::Unmet { position, found },
        _ => return None,
    })
}

fn look(answer: Answer) -> Option<ReadWithTtl> {
    match answer {
        Answer::Absent { position } => Some(ReadWithTtl { position, item: None, expires_in: None }),
        Answer::Page { position, mut records, .. } => {
            let record = records.pop()?;
            let item = Some(Item { value: record.value, revision: record.revision });
            let expires_in = lifetime_of(&record.key)?.map(Duration::from_millis);
            Some(ReadWithTtl { position, item, expires_in })
        }
        _ => None,
    }
}

/// What the answer to a pipeline's `submit_measure` means.
#[must_use]
#[doc(hidden)]
pub fn measure(answer: Answer) -> Option<Stat> {
    let ReadWithTtl { item, expires_in, .. } = look(answer)?;
    let length = match item {
        Some(item) => Some(u64::from_le_bytes(item.value.as_ref().try_into().ok()?)),
        None => None,
    };
    Some(Stat { length, expires_in })
}
