//! One attempt of a blocking command, which does not block (rule 55).
//!
//! An attempt times out like any command, until a server may have applied its write. It then runs
//! until its outcome is known, because it may have removed an element. It joins no group (rules 44
//! and 58), whose commit has the timeout of the sidecar.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use tandem_client::engine::BatchOutcome;
use tandem_protocol::database::Database;
use tandem_protocol::message::{Batch, Step};
use tandem_session::blocking::{KeyObservation, observation_of, observe};

use super::ATTEMPT_TIMEOUT;
use super::push_back::PushBack;
use crate::commands::CommandCall;
use crate::commands::blocking::{BlockingMode, BlockingPlan, BlockingPop, BlockingRead};
use crate::commands::errors::{error_reply, wrong_type};
use crate::commands::parsed::ParsedCommand;
use crate::execution::alone::{run_alone, run_batch};
use crate::execution::runner::CommandRunner;
use crate::resp::failure::Failure;
use crate::resp::reply::RespReply;

/// The reply that ends a blocking command.
pub struct BlockingReply {
    pub reply: RespReply,
    /// Set if the reply has the only copy of popped elements.
    pub push_back: Option<PushBack>,
}

impl From<RespReply> for BlockingReply {
    fn from(reply: RespReply) -> BlockingReply {
        BlockingReply { reply, push_back: None }
    }
}

/// The result of an attempt.
pub enum BlockingProgress {
    Done(BlockingReply),
    Empty,
    /// The cluster was unavailable, and nothing was applied.
    Failed(RespReply),
}

impl BlockingProgress {
    fn of(reply: RespReply) -> BlockingProgress {
        match &reply {
            RespReply::Null | RespReply::NullArray => BlockingProgress::Empty,
            RespReply::Error(Failure::NoEffect(_)) => BlockingProgress::Failed(reply),
            _ => BlockingProgress::Done(reply.into()),
        }
    }
}

pub struct BlockingAttempt {
    runner: CommandRunner,
    database: Database,
    is_popping: Cell<bool>,
}

impl BlockingAttempt {
    /// An attempt that fails after `timeout`, unless its write may have been applied.
    pub fn new(runner: &CommandRunner, database: Database, timeout: Duration) -> BlockingAttempt {
        let session =
            runner.session.with_timeout(timeout).engine().with_commit_timeout(ATTEMPT_TIMEOUT);
        let runner = runner.with_session(session);
        BlockingAttempt { runner, database, is_popping: Cell::new(false) }
    }

    /// Whether a pop is in flight whose elements only its reply will have.
    pub fn is_popping(&self) -> bool {
        self.is_popping.get()
    }

    /// `woken_by` is the key that has woken the client, unless this is its first attempt.
    pub async fn run(&self, plan: &mut BlockingPlan, woken_by: Option<&Bytes>) -> BlockingProgress {
        match (&mut plan.mode, woken_by) {
            (BlockingMode::Pop(pop), None) => self.pop_first(pop, &plan.keys).await,
            (BlockingMode::Pop(pop), Some(key)) => self.pop_after_wait(pop, key).await,
            (BlockingMode::Read(read), _) => self.read(read.as_mut()).await,
        }
    }

    /// Pops from the first key that has more elements than blocked clients. It reads the keys
    /// first, because a pop is logged even if it finds nothing (rule 49).
    async fn pop_first(&self, pop: &BlockingPop, keys: &[Bytes]) -> BlockingProgress {
        let CommandRunner { cluster, session, .. } = &self.runner;
        // A read can time out without an effect, so it probes a destination that may be down before
        // any element is removed.
        if let Some(destination) = pop.destination.as_ref().filter(|key| cluster.is_suspect(key)) {
            if let Err(error) = session.engine().execute(observe(destination.clone())).await {
                return BlockingProgress::of(error_reply(&error));
            }
            cluster.shared.key_locks.clear_suspicion(&cluster.sets_of([destination]));
        }
        let blocked = &cluster.blocked;
        // If the key had more elements at the last read, and nobody waits for them, skip the read.
        let is_ready =
            |key: &&Bytes| blocked.has_backlog(key) && blocked.consumers(key, pop.kind) == 0;
        if let Some(key) = keys.first().filter(is_ready) {
            match self.pop(pop, key).await {
                BlockingProgress::Empty => blocked.set_backlog(key, false),
                progress => return progress,
            }
        }
        let commands = keys.iter().cloned().map(observe).collect();
        for (key, reply) in keys.iter().zip(session.engine().execute_all(commands).await) {
            let KeyObservation { kind, len, .. } = match reply.as_ref().map(observation_of) {
                Ok(Some(observation)) => observation,
                Ok(None) => continue,
                Err(error) => return BlockingProgress::of(error_reply(error)),
            };
            if kind != pop.kind {
                return BlockingProgress::Done(wrong_type().into());
            }
            if len > blocked.consumers(key, kind) {
                blocked.set_backlog(key, len > pop.count);
                match self.pop(pop, key).await {
                    BlockingProgress::Empty => {}
                    progress => return progress,
                }
            }
        }
        BlockingProgress::Empty
    }

    /// As in Redis, a blocked client keeps waiting if its key gets another type.
    async fn pop_after_wait(&self, pop: &BlockingPop, key: &Bytes) -> BlockingProgress {
        let progress = self.pop(pop, key).await;
        if !matches!(&progress, BlockingProgress::Done(done) if done.reply == wrong_type()) {
            return progress;
        }
        let reply = self.runner.session.engine().execute(observe(key.clone())).await;
        match reply.as_ref().map(observation_of) {
            // The wrong type is that of the destination.
            Ok(Some(source)) if source.kind == pop.kind && pop.destination.is_some() => progress,
            Ok(_) => BlockingProgress::Empty,
            Err(error) => BlockingProgress::of(error_reply(error)),
        }
    }

    /// Pops from one key. A pop that may have to be reverted also reads the key's TTL, because
    /// removing the last element deletes the key.
    async fn pop(&self, pop: &BlockingPop, key: &Bytes) -> BlockingProgress {
        let name = key.slice_ref(Database::split(key).1);
        if pop.destination.is_some() {
            let moved = self.run_command(pop.attempt(&name)).await;
            return BlockingProgress::of((pop.reply)(&name, moved));
        }
        let database = self.database;
        let parse = |args| self.runner.cluster.parse(&CommandCall::internal(args, database));
        let commands = vec![parse(vec!["pttl".into(), name.clone()]), parse(pop.attempt(&name))];
        self.is_popping.set(true);
        // Boxed, so that blocked connections do not hold the memory of this large future.
        let result = Box::pin(run_batch(&self.runner, ParsedCommand::Transaction(commands))).await;
        self.is_popping.set(false);
        let (popped, ttl_ms) = match result.unwrap_or_else(|error| error) {
            RespReply::Array(mut both) => match (both.remove(1), both.remove(0)) {
                (popped, RespReply::Integer(ttl_ms @ 0..)) => (popped, Some(ttl_ms)),
                (popped, _) => (popped, None),
            },
            error => (error, None),
        };
        let undo = (pop.undo)(&name, &popped);
        let push_back = undo.map(|command| PushBack { command, database, ttl_ms });
        match BlockingProgress::of((pop.reply)(&name, popped)) {
            BlockingProgress::Done(done) => {
                BlockingProgress::Done(BlockingReply { push_back, ..done })
            }
            progress => progress,
        }
    }

    async fn read(&self, read: &mut dyn BlockingRead) -> BlockingProgress {
        let bind = |step: Step| Step { key: self.database.key(&step.key), ..step };
        let steps = read.probes().into_iter().map(bind).collect();
        let probes = Batch { conditions: Vec::new(), steps };
        let mut probed = Vec::new();
        if !probes.is_empty() {
            match Box::pin(self.runner.session.engine().execute_batch_of_any_size(probes)).await {
                Ok(BatchOutcome::Committed { results, .. }) => probed = results,
                Ok(BatchOutcome::ConditionFailed { .. }) => unreachable!("there is no condition"),
                Err(error) => return BlockingProgress::of(error_reply(&error)),
            }
        }
        let Some(attempt) = read.attempt(probed) else { return BlockingProgress::Empty };
        BlockingProgress::of(self.run_command(attempt).await)
    }

    async fn run_command(&self, args: Vec<Bytes>) -> RespReply {
        let call = CommandCall::internal(args, self.database);
        let parsed = self.runner.cluster.parse(&call);
        Box::pin(run_alone(&self.runner, &call, parsed)).await.unwrap_or_else(|error| error)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: an attempt is repeated only if it found nothing or had no effect.
    //! Method: one reply of each kind.

    use super::*;

    #[test]
    fn an_unknown_outcome_ends_the_command() {
        let progress = BlockingProgress::of;
        assert!(matches!(progress(RespReply::Null), BlockingProgress::Empty));
        assert!(matches!(progress(RespReply::no_effect("")), BlockingProgress::Failed(_)));
        for failure in [Failure::Unknown, Failure::OutOfSpace, Failure::Denied, Failure::Other] {
            let reply = RespReply::Error(failure("TRYAGAIN".to_owned()));
            assert!(matches!(progress(reply), BlockingProgress::Done(_)));
        }
    }
}
