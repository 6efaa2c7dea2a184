//! Atomic single-key updates, and reads that return a key's TTL.

use std::time::Duration;

use tandem_protocol::message::{Command, Reply, Update};
use tandem_protocol::types::{Key, Position, Revision, Value, Written};

use super::answers::{ErrorContext, Item};
use super::error::Result;
use super::handle::Session;
use crate::compat::ValueKind;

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
    /// The bytes of a string or the elements of a collection, or `None` if the key does not exist.
    pub length: Option<u64>,
    /// The remaining TTL, or `None` if the key has no TTL or does not exist.
    pub expires_in: Option<Duration>,
}

/// The result of [`Session::describe`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct KeyDescription {
    pub kind: ValueKind,
    /// The bytes of a string, or the elements of a collection.
    pub length: u64,
    /// The revision of the last change.
    pub revision: Revision,
    /// The remaining TTL, or `None` if the key has no TTL.
    pub expires_in: Option<Duration>,
}

impl Session {
    /// Runs an atomic read-modify-write on one key, such as an append, a TTL change or a
    /// conditional put. `operand` is the data for actions that take a value.
    ///
    /// ```no_run
    /// # use tandem_client::{Action, Error, Only, Session, Update, UpdateAnswer};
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
    /// See [`Error`](crate::Error). An unmet condition returns [`UpdateAnswer::Unmet`], not an
    /// error.
    pub async fn update(
        &self,
        key: impl Into<Key>,
        update: &Update,
        operand: impl Into<Value>,
    ) -> Result<UpdateAnswer> {
        let command = Command::update(key.into(), update.clone(), operand.into());
        let subject = ErrorContext::of(&command);
        update_answer(self.engine().submit_any_size(command).await?)
            .map_or_else(|| subject.unexpected_reply(), Ok)
    }

    /// Reads the value of a key and its remaining TTL. The TTL of a key that is attached to a lease
    /// is that of the lease, which may take a second request.
    ///
    /// # Errors
    /// See [`Error`](crate::Error). A failed read has no effect and is safe to retry.
    pub async fn get_with_ttl(&self, key: impl Into<Key>) -> Result<ReadWithTtl> {
        let command = Command::GetWithTtl { key: key.into() };
        let subject = ErrorContext::of(&command);
        match self.engine().submit_any_size(command).await? {
            Reply::FoundWithTtl { position, revision, value, ttl_ms, lease } => {
                let expires_in = self.engine().remaining_ttl(ttl_ms, lease).await?;
                Ok(ReadWithTtl { position, item: Some(Item { value, revision }), expires_in })
            }
            Reply::Absent { position } => {
                Ok(ReadWithTtl { position, item: None, expires_in: None })
            }
            _ => subject.unexpected_reply(),
        }
    }

    /// Reads the size of a key's value and its remaining TTL, without transferring the value.
    ///
    /// # Errors
    /// See [`Error`](crate::Error). A failed read has no effect and is safe to retry.
    pub async fn stat(&self, key: impl Into<Key>) -> Result<Stat> {
        let found = self.describe(key).await?;
        Ok(Stat {
            length: found.map(|it| it.length),
            expires_in: found.and_then(|it| it.expires_in),
        })
    }

    /// Like [`Session::stat`], with the key's type and revision. Returns `None` if the key does not
    /// exist.
    ///
    /// # Errors
    /// See [`Error`](crate::Error). A failed read has no effect and is safe to retry.
    pub async fn describe(&self, key: impl Into<Key>) -> Result<Option<KeyDescription>> {
        let command = Command::Stat { key: key.into() };
        let subject = ErrorContext::of(&command);
        match subject.answer(self.submit(command).await)? {
            Reply::Stat { revision, length, ttl_ms, lease, kind, .. } => {
                let expires_in = self.engine().remaining_ttl(ttl_ms, lease).await?;
                Ok(Some(KeyDescription { kind: kind.into(), length, revision, expires_in }))
            }
            Reply::Absent { .. } => Ok(None),
            _ => subject.unexpected_reply(),
        }
    }
}

/// Converts the reply to an update. Returns `None` for other types of reply.
#[must_use]
#[doc(hidden)]
pub fn update_answer(answer: Reply) -> Option<UpdateAnswer> {
    Some(match answer {
        Reply::Written { position, written, .. } => {
            let result = match written {
                Written::Counter(result) => result,
                Written::Stored | Written::Deleted => 0,
            };
            UpdateAnswer::Done { position, result }
        }
        Reply::Unchanged { position } => UpdateAnswer::Done { position, result: 0 },
        Reply::Mismatch { position, found } => UpdateAnswer::Unmet { position, found },
        _ => return None,
    })
}
