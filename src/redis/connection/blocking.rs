//! Runs a blocking command (rule 55).
//!
//! ```text
//!   read the keys --> attempt --> join the queues --> wait --> attempt --> reply
//!                                                       ^---------'
//! ```
//!
//! Only a wait is ever interrupted. An attempt runs until its outcome is known, because it may
//! have removed an element.

use std::time::Duration;

use bytes::Bytes;
use tandem_client::{BatchOutcome, Error};
use tandem_os::clock;
use tandem_protocol::blocking::{AttemptOutcome, KeyObservation, observation_of, observe};
use tandem_protocol::database::Database;
use tandem_protocol::message::{Batch, Step};
use tandem_protocol::time::{Span, Time};

use super::RespConnection;
use super::backlog::cancelled;
use crate::commands::blocking::{BlockingMode, BlockingPlan, BlockingPop, BlockingRead};
use crate::commands::parsed::ParsedCommand;
use crate::commands::{CommandSpec, find, is_keyword, number};
use crate::execution::blocked_clients::{RETRY_DELAY, WaiterSignal};
use crate::execution::errors::{error_reply, is_unavailable, wrong_type};
use crate::resp::reply::RespReply;

/// How long an attempt is retried, whatever the timeouts of its command and of the sidecar.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The limit on the keys of one command, each of which needs a poll.
const KEYS_MAX: usize = 16_384;

/// The limit on the commands that are pipelined behind a blocked one.
const PIPELINED_BYTES_MAX: usize = 64 << 20;

/// The longest delay of a command that lets blocked clients go first.
const YIELD_TIMEOUT: Duration = Duration::from_millis(500);

/// The result of an attempt.
enum BlockingProgress {
    Done(RespReply),
    Empty,
    /// The cluster was unavailable, and nothing was applied.
    Failed(RespReply),
}

impl BlockingProgress {
    fn of(reply: RespReply) -> BlockingProgress {
        match &reply {
            RespReply::Null | RespReply::NullArray => BlockingProgress::Empty,
            RespReply::Error(it) if it.starts_with("TRYAGAIN") => BlockingProgress::Failed(reply),
            _ => BlockingProgress::Done(reply),
        }
    }

    fn of_error(error: &Error) -> BlockingProgress {
        BlockingProgress::of(error_reply(error))
    }
}

impl RespConnection {
    /// Runs a blocking command after all earlier commands, and buffers its reply.
    pub(super) async fn block(&mut self, plan: BlockingPlan) {
        self.flush().await;
        if self.is_closing {
            return;
        }
        if self.is_cancelled(None) {
            return self.reply(cancelled()).await;
        }
        let Some(reply) = self.run_blocking(plan).await else {
            self.is_closing = true;
            return;
        };
        if is_unavailable(&reply) {
            self.note_failure(None).await;
        }
        self.reply(reply).await;
    }

    /// Returns `None` if the client has gone.
    async fn run_blocking(&mut self, mut plan: BlockingPlan) -> Option<RespReply> {
        if plan.keys.len() > KEYS_MAX {
            return Some(RespReply::Error(format!(
                "ERR cannot block on more than {KEYS_MAX} keys"
            )));
        }
        let deadline = plan.timeout.map(|it| clock::now() + Span::from(it));
        let id = self.server.blocked.next_id();
        plan.bind(self.database);
        loop {
            let progress = match &mut plan.mode {
                BlockingMode::Pop(pop) => self.pop_first(pop, &plan.keys).await,
                BlockingMode::Read(read) => self.attempt_read(read.as_mut()).await,
            };
            match progress {
                BlockingProgress::Done(reply) => return Some(reply),
                BlockingProgress::Empty => break,
                // Nothing shows that the keys are empty.
                BlockingProgress::Failed(error) if has_passed(deadline) => return Some(error),
                BlockingProgress::Failed(_) if self.has_gone() => return None,
                BlockingProgress::Failed(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
        let client = self.server.blocked.join(id, self.id, &plan);
        while !self.has_gone() && self.input.buffered_bytes() <= PIPELINED_BYTES_MAX {
            let left = deadline.map(|it| Duration::from(it.since(clock::now())));
            let signal = tokio::select! {
                biased;
                () = self.wait() => continue,
                signal = client.signal() => signal,
                () = tokio::time::sleep(left.unwrap_or_default()), if left.is_some() => {
                    WaiterSignal::End(RespReply::NullArray)
                }
            };
            let progress = match (signal, &mut plan.mode) {
                (WaiterSignal::End(reply), _) => return Some(reply),
                (WaiterSignal::Attempt(key), BlockingMode::Pop(pop)) => {
                    self.pop_in_turn(pop, &key).await
                }
                (WaiterSignal::Attempt(_), BlockingMode::Read(read)) => {
                    self.attempt_read(read.as_mut()).await
                }
            };
            match progress {
                BlockingProgress::Done(error @ RespReply::Error(_)) => return Some(error),
                BlockingProgress::Done(reply) => {
                    client.report(AttemptOutcome::Served);
                    return Some(reply);
                }
                BlockingProgress::Empty if has_passed(deadline) => {
                    return Some(RespReply::NullArray);
                }
                BlockingProgress::Empty => client.report(AttemptOutcome::Empty),
                BlockingProgress::Failed(error) if has_passed(deadline) => return Some(error),
                BlockingProgress::Failed(_) => {
                    tokio::time::sleep(RETRY_DELAY).await;
                    client.report(AttemptOutcome::Failed);
                }
            }
        }
        None
    }

    fn has_gone(&mut self) -> bool {
        self.input.read_ahead(&self.server);
        self.is_closing || self.input.has_ended()
    }

    /// Pops from the first key that has more elements than blocked clients. It reads the keys
    /// first, because a pop is logged even if it finds nothing (rule 49).
    async fn pop_first(&mut self, pop: &BlockingPop, keys: &[Bytes]) -> BlockingProgress {
        let blocked = self.server.blocked.clone();
        let is_ready =
            |key: &&Bytes| blocked.has_backlog(key) && blocked.consumers(key, pop.kind) == 0;
        if let Some(key) = keys.first().filter(is_ready) {
            match self.attempt_pop(pop, key).await {
                BlockingProgress::Empty => blocked.set_backlog(key, false),
                progress => return progress,
            }
        }
        let commands = keys.iter().cloned().map(observe).collect();
        for (key, reply) in keys.iter().zip(self.session.execute_all(commands).await) {
            let KeyObservation { kind, len, .. } = match reply.as_ref().map(observation_of) {
                Ok(Some(observation)) => observation,
                Ok(None) => continue,
                Err(error) => return BlockingProgress::of_error(error),
            };
            if kind != pop.kind {
                return BlockingProgress::Done(wrong_type());
            }
            if len > blocked.consumers(key, kind) {
                blocked.set_backlog(key, len > pop.count);
                match self.attempt_pop(pop, key).await {
                    BlockingProgress::Empty => {}
                    progress => return progress,
                }
            }
        }
        BlockingProgress::Empty
    }

    /// As in Redis, a blocked client keeps waiting if its key gets another type.
    async fn pop_in_turn(&mut self, pop: &BlockingPop, key: &Bytes) -> BlockingProgress {
        let progress = self.attempt_pop(pop, key).await;
        if !matches!(&progress, BlockingProgress::Done(reply) if *reply == wrong_type()) {
            return progress;
        }
        match self.session.execute(observe(key.clone())).await.as_ref().map(observation_of) {
            Ok(Some(source)) if source.kind == pop.kind && pop.destination.is_some() => progress,
            Ok(_) => BlockingProgress::Empty,
            Err(error) => BlockingProgress::of_error(error),
        }
    }

    /// Pops from one key, and puts the elements back if the client has gone meanwhile.
    async fn attempt_pop(&mut self, pop: &BlockingPop, key: &Bytes) -> BlockingProgress {
        let name = key.slice_ref(Database::split(key).1);
        let attempt = pop.attempt(&name);
        let reply = self.run_to_completion(&attempt).await;
        if self.has_gone()
            && let Some(undo) = (pop.undo)(&attempt, &reply)
        {
            self.abort();
            if let RespReply::Error(error) = self.run_to_completion(&undo).await {
                tracing::error!(
                    client = self.id,
                    "cannot put back what a blocking command popped for a disconnected Redis \
                     client: {error}"
                );
            }
        }
        BlockingProgress::of((pop.reply)(&name, reply))
    }

    async fn attempt_read(&mut self, read: &mut dyn BlockingRead) -> BlockingProgress {
        let bind = |step: Step| Step { key: self.database.key(&step.key), ..step };
        let steps = read.probes().into_iter().map(bind).collect();
        let probes = Batch { conditions: Vec::new(), steps };
        let mut probed = Vec::new();
        if !probes.is_empty() {
            match Box::pin(self.session.execute_batch(probes)).await {
                Ok(BatchOutcome::Committed { results, .. }) => probed = results,
                Ok(BatchOutcome::ConditionFailed { .. }) => unreachable!("there is no condition"),
                Err(error) => return BlockingProgress::of_error(&error),
            }
        }
        match read.attempt(probed) {
            Some(attempt) => BlockingProgress::of(self.run_to_completion(&attempt).await),
            None => BlockingProgress::Empty,
        }
    }

    /// Runs a command without blocking, and retries its requests until their outcome is known. It
    /// joins no group (rules 44 and 58), whose timeout is that of the sidecar.
    async fn run_to_completion(&mut self, args: &[Bytes]) -> RespReply {
        let command = find(&args[0]).expect("a plan names only commands that exist");
        let parsed = self.parse(command, args);
        let patient = self.session.with_timeout(ATTEMPT_TIMEOUT);
        let session = std::mem::replace(&mut self.session, patient);
        // Boxed, so that blocked connections do not hold the memory of these large futures.
        let reply = match parsed {
            ParsedCommand::Reply(reply) => Ok(reply),
            parsed if parsed.consists_of_steps() => Box::pin(self.run_compound(parsed)).await,
            parsed => Box::pin(self.run_atomically(command, args, parsed)).await,
        };
        self.session = session;
        reply.unwrap_or_else(|error| error)
    }

    /// Redis serves blocked clients before the next command of the client that has pushed. Here,
    /// only a read or a pop waits for that, so that producers keep their throughput.
    pub(super) fn must_yield_to_blocked(&mut self, command: &CommandSpec, args: &[Bytes]) -> bool {
        if self.server.blocked.is_empty() {
            self.awaited_keys.clear();
            return false;
        }
        if command.is_write && !command.name.contains("pop") || command.name == "rpoplpush" {
            for key in command.keys_of(args) {
                self.server.blocked.note_write(&self.database.key(key), &mut self.awaited_keys);
            }
            return false;
        }
        !self.awaited_keys.is_empty()
            && self.multi.is_none()
            && command.keys_of(args).next().is_some()
    }

    pub(super) async fn yield_to_blocked(&mut self) {
        self.flush().await;
        let served = self.server.blocked.until_served(std::mem::take(&mut self.awaited_keys));
        // The next command is correct without the delay.
        let _ = tokio::time::timeout(YIELD_TIMEOUT, served).await;
    }

    /// `CLIENT UNBLOCK id [TIMEOUT | ERROR]`.
    pub(super) fn unblock(
        &self,
        id: &Bytes,
        reason: Option<&Bytes>,
    ) -> Result<RespReply, RespReply> {
        let reply = match reason {
            Some(it) if is_keyword(it, "error") => {
                RespReply::error("UNBLOCKED client unblocked via CLIENT UNBLOCK")
            }
            Some(it) if !is_keyword(it, "timeout") => {
                return Err(RespReply::error(
                    "ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR",
                ));
            }
            _ => RespReply::NullArray,
        };
        let id = u64::try_from(number(id)?);
        Ok(RespReply::Integer(id.is_ok_and(|id| self.server.blocked.unblock(id, reply)).into()))
    }
}

fn has_passed(deadline: Option<Time>) -> bool {
    deadline.is_some_and(|it| it <= clock::now())
}
