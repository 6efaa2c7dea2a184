//! One-shot transactions: atomic reads and writes of many keys, which cannot conflict.

use tandem_protocol::message::{Action, Batch, Condition, Only, Step, Ttl, Update};
use tandem_protocol::types::{Key, Value};

use super::answers::{ErrorContext, Item};
use super::error::Result;
use super::handle::Session;
use crate::engine::BatchOutcome;
use crate::engine::batches::found_item;

/// Conditions and writes on any keys, for [`Session::write_many`].
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct WriteBatch(Batch);

impl WriteBatch {
    /// Returns an empty batch.
    pub fn new() -> WriteBatch {
        WriteBatch::default()
    }

    /// Adds a condition on the state before the batch's writes.
    pub fn require(mut self, key: impl Into<Key>, only: Only) -> WriteBatch {
        self.0.conditions.push(Condition::new(key.into(), only));
        self
    }

    /// Sets a key. Unless `ttl` is [`Ttl::Unchanged`], the key leaves its lease.
    pub fn put(mut self, key: impl Into<Key>, value: impl Into<Value>, ttl: Ttl) -> WriteBatch {
        let update = Update { only: Only::Always, action: Action::Put(ttl) };
        self.0.steps.push(Step::update(key.into(), update, value.into()));
        self
    }

    /// Deletes a key if it exists.
    pub fn delete(mut self, key: impl Into<Key>) -> WriteBatch {
        let update = Update { only: Only::Always, action: Action::Delete };
        self.0.steps.push(Step::update(key.into(), update, Value::new()));
        self
    }
}

/// The result of [`Session::write_many`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum WriteBatchAnswer {
    /// All writes were applied.
    Done,
    /// A condition does not hold, and nothing was written. Conditions are counted from 0.
    Unmet { condition: usize },
}

impl Session {
    /// Reads any keys atomically: all values were current at one instant during the call. The
    /// results are in the order of `keys`, with `None` for a key that does not exist.
    ///
    /// # Errors
    /// See [`Error`](crate::Error). A failed read has no effect and is safe to retry.
    pub async fn get_many(
        &self,
        keys: impl IntoIterator<Item = impl Into<Key>>,
    ) -> Result<Vec<Option<Item>>> {
        let steps = keys.into_iter().map(|key| Step::get(key.into())).collect();
        let batch = Batch { conditions: Vec::new(), steps };
        let subject = ErrorContext::of_batch(&batch);
        let outcome = self.engine().execute_batch_of_any_size(batch).await?;
        let BatchOutcome::Committed { results, .. } = outcome else {
            return subject.unexpected_reply();
        };
        results.into_iter().map(|result| Ok(found_item(&subject, result)?)).collect()
    }

    /// Applies writes to any keys atomically and in order, if all conditions hold. Concurrent
    /// writers of the same keys wait for each other, and need no retry loop.
    ///
    /// ```no_run
    /// # use tandem_client::{Error, Only, Session, Ttl, WriteBatch, WriteBatchAnswer};
    /// # async fn example(session: Session) -> Result<(), Error> {
    /// let batch = WriteBatch::new()
    ///     .require("email/ann@example.com", Only::Absent)
    ///     .put("email/ann@example.com", "7", Ttl::Endless)
    ///     .put("user/7", "Ann", Ttl::Endless);
    /// if session.write_many(batch).await? != WriteBatchAnswer::Done {
    ///     println!("the address is taken");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`Error`](crate::Error). An unmet condition is not an error.
    pub async fn write_many(&self, batch: WriteBatch) -> Result<WriteBatchAnswer> {
        Ok(match self.engine().execute_writes(&batch.0, &mut false).await? {
            BatchOutcome::Committed { .. } => WriteBatchAnswer::Done,
            BatchOutcome::ConditionFailed { index } => WriteBatchAnswer::Unmet { condition: index },
        })
    }
}
