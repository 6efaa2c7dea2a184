//! Optimistic transactions on any keys, as applications see them. `engine::transaction` runs them.

use std::fmt;

use tandem_protocol::keyspace::shown_name;
use tandem_protocol::message::Ttl;
use tandem_protocol::text;
use tandem_protocol::types::{Key, Position, Value};

use super::error::{Error, Result};
use super::handle::Session;
use crate::engine::BufferedTransaction;

/// An optimistic, strictly serializable transaction. See [`Session::transact`].
///
/// Writes are buffered in the client until [`Transaction::commit`]. Dropping the transaction
/// discards them. Reads are validated only by the commit, so before it they may be inconsistent
/// with each other.
#[derive(Clone)]
pub struct Transaction(pub(crate) BufferedTransaction);

/// The result of [`Transaction::commit`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Commit {
    /// The transaction committed. `position` is `None` if it wrote nothing. With several key sets,
    /// it is a position of the highest-numbered key set.
    Done { position: Option<Position> },
    /// One of the transaction's keys changed after it was read, and nothing was written. Retry the
    /// transaction from the beginning.
    Conflict,
}

/// The error of [`Transaction::commit`].
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum CommitError {
    /// The keys `one` and `other` are in different key sets. This version never returns this error.
    Apart { one: Key, other: Key },
    /// The commit request failed. The inner error says whether the outcome is unknown.
    Failed(Error),
}

impl std::error::Error for CommitError {}

impl fmt::Display for CommitError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CommitError::Apart { one, other } => write!(
                f,
                "the transaction failed with no effect: {} and {} are in different key sets",
                text::in_quotes(shown_name(one)),
                text::in_quotes(shown_name(other))
            ),
            CommitError::Failed(error) => error.fmt(f),
        }
    }
}

impl From<Error> for CommitError {
    fn from(error: Error) -> CommitError {
        CommitError::Failed(error)
    }
}

impl Session {
    /// Runs `body` as a strictly serializable transaction on any keys, and commits it. After a
    /// conflict, a clone of `body` runs on a new [`Transaction`], so it should have no other
    /// effects. Of the transactions that conflict on a hot key, the oldest goes first.
    ///
    /// If `body` returns an error, nothing is written. Its reads are validated first, and an error
    /// that may come from an inconsistent state is retried like a conflict.
    ///
    /// ```no_run
    /// # use tandem_client::{Error, Session, Ttl};
    /// # async fn example(session: Session) -> Result<(), Error> {
    /// let is_moved = session
    ///     .transact(async |transaction| {
    ///         let Some(job) = transaction.get("queued/7").await? else { return Ok(false) };
    ///         transaction.delete_blind("queued/7");
    ///         transaction.put_blind("running/7", job, Ttl::Endless);
    ///         Ok::<_, Error>(true)
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The error of `body`, or an [`Error`] of the commit. No attempt starts after the session's
    /// timeout; the kind is then [`TimedOut`](crate::ErrorKind::TimedOut). A commit with an
    /// unknown outcome is not retried.
    pub async fn transact<T, E: From<Error>>(
        &self,
        // With `AsyncFnMut`, the compiler cannot prove that the future is `Send` if the closure
        // captures a reference.
        body: impl AsyncFnOnce(&mut Transaction) -> std::result::Result<T, E> + Clone,
    ) -> std::result::Result<T, E> {
        let mut attempts = self.engine().transaction_attempts();
        loop {
            let mut transaction = Transaction(attempts.begin().await.map_err(Error::from)?);
            let result = body.clone()(&mut transaction).await;
            if result.is_err() {
                transaction.discard_writes();
            }
            match attempts.commit(transaction.0).await {
                Ok(Commit::Done { .. }) => return result,
                Ok(Commit::Conflict) if attempts.may_retry() => {}
                Ok(Commit::Conflict) => return Err(attempts.timed_out().into()),
                Err(error) => return Err(Error::from(error).into()),
            }
        }
    }

    /// Begins one attempt of an optimistic transaction on any keys. The commit returns
    /// [`Commit::Conflict`] if a key has changed since it was read, and the caller retries.
    /// [`Session::transact`] does that for you, and does not starve under contention.
    ///
    /// ```no_run
    /// # use tandem_client::{Commit, CommitError, Ttl, Session};
    /// # async fn example(session: Session) -> Result<(), CommitError> {
    /// loop {
    ///     let mut transaction = session.transaction();
    ///     let Some(name) = transaction.get("team/lead").await? else { break };
    ///     transaction.put("team/former-lead", name, Ttl::Endless).await?;
    ///     transaction.delete("team/lead").await?;
    ///     if let Commit::Done { .. } = transaction.commit().await? {
    ///         break;
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn transaction(&self) -> Transaction {
        Transaction(self.engine().begin_transaction())
    }

    /// Returns true if all `keys` are in one key set. A transaction on them then commits in one
    /// round trip.
    ///
    /// # Errors
    /// Neither a server nor the metaserver responded within the timeout.
    pub async fn are_together(&self, keys: &[Key]) -> Result<bool> {
        let partitioner = self.engine().spread().await?;
        let mut sets = keys.iter().map(|it| partitioner.key_set(it));
        let first = sets.next();
        Ok(sets.all(|it| Some(it) == first))
    }
}

impl Transaction {
    /// See `Session::engine`.
    #[doc(hidden)]
    pub fn engine(&mut self) -> &mut BufferedTransaction {
        &mut self.0
    }

    /// Reads a key, including the transaction's own uncommitted writes.
    ///
    /// # Errors
    /// See [`Error`]. A failed read has no effect and is safe to retry.
    pub async fn get(&mut self, key: impl Into<Key>) -> Result<Option<Value>> {
        Ok(self.0.get(key.into()).await?)
    }

    /// Buffers a write. The key is read first, so a concurrent write to it causes a conflict.
    /// Unless `ttl` is [`Ttl::Unchanged`], the key leaves its lease.
    ///
    /// # Errors
    /// The key could not be read.
    pub async fn put(
        &mut self,
        key: impl Into<Key>,
        value: impl Into<Value>,
        ttl: Ttl,
    ) -> Result<()> {
        Ok(self.0.put(key.into(), value.into(), ttl).await?)
    }

    /// Buffers a delete, and returns whether the key exists.
    ///
    /// # Errors
    /// The key could not be read.
    pub async fn delete(&mut self, key: impl Into<Key>) -> Result<bool> {
        Ok(self.0.delete(key.into()).await?)
    }

    /// Like [`Transaction::put`], without reading the key. This saves a round trip, and a
    /// concurrent write to the key causes no conflict unless the transaction has read the key.
    pub fn put_blind(&mut self, key: impl Into<Key>, value: impl Into<Value>, ttl: Ttl) {
        self.0.put_blind(key, value, ttl);
    }

    /// Like [`Transaction::delete`], without reading the key.
    pub fn delete_blind(&mut self, key: impl Into<Key>) {
        self.0.delete_blind(key);
    }

    /// Discards the buffered writes. The commit still validates all reads.
    pub fn discard_writes(&mut self) {
        self.0.discard_writes();
    }

    /// Reads keys in parallel, with one request per key set, so that later operations on them do
    /// not wait. The commit validates these reads like any other.
    ///
    /// # Errors
    /// See [`Error`]. A failed read has no effect and is safe to retry.
    pub async fn prefetch(&mut self, keys: &[Key]) -> Result<()> {
        Ok(self.0.prefetch(keys).await?)
    }

    /// Atomically applies the buffered writes, provided that no key has changed since the
    /// transaction read it.
    ///
    /// # Errors
    /// See [`CommitError`]. A conflict returns [`Commit::Conflict`], not an error.
    pub async fn commit(self) -> std::result::Result<Commit, CommitError> {
        self.0.commit().await.map_err(|error| CommitError::Failed(error.into()))
    }
}
