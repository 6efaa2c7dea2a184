//! The methods that take an `Operation` and return an `Answer`.

use std::task::{Context, Poll, ready};

use tandem_protocol::message::{Command, Update};
use tandem_protocol::types::{Key, Value};
use tandem_protocol::wire::compat::{downgrade_reply, upgrade_operation};

use super::{Answer, Operation};
use crate::engine::pipeline::{CommandPipeline, Completion};
use crate::{Result, Session};

/// A completed [`Pipeline`] operation: its tag and its result.
pub type Ended = (u64, Result<Answer>);

/// Keeps many operations in flight from one task, with less overhead than one future each.
///
/// The caller identifies each operation by a tag, because operations complete in any order.
/// Submitted operations are sent by the next call to [`Pipeline::next_batch`] or
/// [`Pipeline::poll_done`], which also starts their timeout. Operations beyond the session's
/// in-flight limit fail with [`NotDone::TooMany`](crate::NotDone::TooMany).
///
/// Dropping a pipeline discards its unsent operations. Operations that were already sent may still
/// be applied.
///
/// ```no_run
/// # use tandem_client::{Operation, Session};
/// # async fn example(session: Session) -> Result<(), tandem_client::Error> {
/// let mut pipeline = session.pipeline();
/// for number in 0..100 {
///     let key = format!("user/{number}").into();
///     pipeline.submit(Operation::Incr { key, by: 1 }, number);
/// }
/// let mut ended = Vec::new();
/// while pipeline.in_flight() > 0 {
///     pipeline.next_batch(&mut ended).await;
///     for (number, result) in ended.drain(..) {
///         println!("user {number}: {:?}", result?);
///     }
/// }
/// # Ok(())
/// # }
/// ```
pub struct Pipeline {
    commands: CommandPipeline,
    /// Empty between calls. Keeps its allocation.
    completions: Vec<Completion>,
}

impl Pipeline {
    /// Queues an operation. Its result is returned with `tag`.
    #[inline]
    pub fn submit(&mut self, operation: Operation, tag: u64) {
        self.commands.submit(upgrade_operation(operation), tag);
    }

    /// Queues an update (see [`Session::update`]). The result is [`Answer::Written`], or
    /// [`Answer::Mismatch`] if the condition is not met.
    pub fn submit_update(
        &mut self,
        key: impl Into<Key>,
        update: &Update,
        operand: impl Into<Value>,
        tag: u64,
    ) {
        self.commands.submit(Command::update(key.into(), update.clone(), operand.into()), tag);
    }

    /// Returns the number of submitted operations whose results have not been collected.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.commands.in_flight()
    }

    /// Sends the queued operations, waits until at least one operation completes, and appends all
    /// available results to `into`. Returns immediately if nothing is in flight. This method is
    /// cancel safe.
    pub async fn next_batch(&mut self, into: &mut Vec<Ended>) {
        std::future::poll_fn(|context| self.poll_done(context, into)).await;
    }

    /// The polling form of [`Pipeline::next_batch`].
    pub fn poll_done(&mut self, context: &mut Context<'_>, into: &mut Vec<Ended>) -> Poll<()> {
        ready!(self.commands.poll_done(context, &mut self.completions));
        into.extend(self.completions.drain(..).map(|(tag, it)| (tag, it.and_then(answer_of))));
        Poll::Ready(())
    }
}

/// Converts a reply to the released type, which cannot represent a collection.
fn answer_of(reply: tandem_protocol::message::Reply) -> Result<Answer> {
    match reply.collection_kind() {
        Some(kind) => Err(crate::Error::wrong_kind("scan".to_owned(), kind)),
        None => Ok(downgrade_reply(reply)),
    }
}

impl Session {
    /// Runs operations concurrently, and returns their results in the order of `operations`.
    ///
    /// A batch is not atomic, and its operations may be applied in any order. It can have any size:
    /// operations beyond the session's in-flight limit wait for earlier operations, including those
    /// of other batches in the same session.
    pub async fn batch(&self, operations: Vec<Operation>) -> Vec<Result<Answer>> {
        let commands = operations.into_iter().map(upgrade_operation).collect();
        let results = self.engine().execute_all(commands).await;
        results.into_iter().map(|result| result.and_then(answer_of)).collect()
    }

    /// Creates a [`Pipeline`], the most efficient way to keep many operations in flight from one
    /// task.
    #[must_use]
    pub fn pipeline(&self) -> Pipeline {
        Pipeline { commands: self.engine().command_pipeline(), completions: Vec::new() }
    }

    /// Starts an operation immediately, without waiting for the returned future to be polled. This
    /// lets an application keep many operations in flight without spawning tasks.
    pub fn begin(&self, operation: Operation) -> impl Future<Output = Result<Answer>> + use<> {
        let result = self.engine().execute(upgrade_operation(operation));
        async { result.await.and_then(answer_of) }
    }
}
