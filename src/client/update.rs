//! Updates of one key at its primary, and reads that tell when a key expires.

use std::time::Duration;

use super::answers::{Item, Subject};
use super::error::{Error, Result};
use super::handle::Session;
use crate::protocol::message::{
    Answer, Operation, UPDATE, Update, WITH_LIFETIME, WITHOUT_VALUE, lifetime_of,
};
use crate::protocol::session::{NotDone, Unknown};
use crate::protocol::types::{Key, Position, Revision, Value, Written};

/// The answer to `update`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum UpdateAnswer {
    /// It was done. `result` is the number that its action returns, 0 if it returns none.
    Done { position: Position, result: i64 },
    /// Its condition does not hold, and nothing changed. `found` is the key's revision, none if the
    /// key is absent.
    Unmet { position: Position, found: Option<Revision> },
}

/// The answer to `look`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Look {
    pub position: Position,
    /// None if the key is absent.
    pub item: Option<Item>,
    /// How long the key is there from now on; none if it does not expire.
    pub expires_in: Option<Duration>,
}

/// The answer to `measure`: what there is to know of a key without its value.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Measure {
    /// The length of its value in bytes; none if the key is absent.
    pub length: Option<u64>,
    /// How long the key is there from now on; none if it does not expire.
    pub expires_in: Option<Duration>,
}

impl Session {
    /// Changes a key at its primary in one step: what it becomes may depend on what it is. Servers
    /// of the version 0.1.0 refuse it as `Refusal::Unsupported`.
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
    /// See `Error`. An unmet condition is not an error.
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

    /// The value of a key, and how long it is there.
    ///
    /// # Errors
    /// The read was surely not done; it changes nothing.
    pub async fn look(&self, key: impl Into<Key>) -> Result<Look> {
        let operation = Operation::Get { key: key.into() };
        let subject = Subject::of(&operation);
        let outcome = self.submit_marked(operation, Some(WITH_LIFETIME)).await;
        look(subject.answer(outcome)?)
            .ok_or_else(|| Error::NotDone { what: subject.what(), why: NotDone::Misfit })
    }

    /// How long the value of a key is, and how long the key is there. The value stays where it is.
    ///
    /// # Errors
    /// The read was surely not done; it changes nothing.
    pub async fn measure(&self, key: impl Into<Key>) -> Result<Measure> {
        let operation = Operation::Get { key: key.into() };
        let subject = Subject::of(&operation);
        let outcome = self.submit_marked(operation, Some(WITHOUT_VALUE)).await;
        measure(subject.answer(outcome)?)
            .ok_or_else(|| Error::NotDone { what: subject.what(), why: NotDone::Misfit })
    }
}

/// What the answer to an update means; none if it is the answer to something else.
#[must_use]
pub(crate) fn update_answer(answer: Answer) -> Option<UpdateAnswer> {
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

fn look(answer: Answer) -> Option<Look> {
    match answer {
        Answer::Absent { position } => Some(Look { position, item: None, expires_in: None }),
        Answer::Page { position, mut records, .. } => {
            let record = records.pop()?;
            let item = Some(Item { value: record.value, revision: record.revision });
            let expires_in = lifetime_of(&record.key)?.map(Duration::from_millis);
            Some(Look { position, item, expires_in })
        }
        _ => None,
    }
}

/// What the answer to a pipeline's `submit_measure` means.
#[must_use]
pub(crate) fn measure(answer: Answer) -> Option<Measure> {
    let Look { item, expires_in, .. } = look(answer)?;
    let length = match item {
        Some(item) => Some(u64::from_le_bytes(item.value.as_ref().try_into().ok()?)),
        None => None,
    };
    Some(Measure { length, expires_in })
}
