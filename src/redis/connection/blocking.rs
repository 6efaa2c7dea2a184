//! Runs a blocking command (rule 55).
//!
//! ```text
//!   read the keys --> attempt --> join the queues --> wait --> attempt --> reply
//!                                                       ^---------'
//! ```
//!
//! An attempt times out like any command, until a server may have applied its write. It then runs
//! until its outcome is known, because it may have removed an element. `abandonment.rs` ends the
//! attempts of clients that have left.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use tandem_client::{BatchOutcome, Error};
use tandem_os::clock;
use tandem_protocol::database::Database;
use tandem_protocol::message::{Batch, Step};
use tandem_protocol::time::{Span, Time};
use tandem_session::blocking::{AttemptOutcome, KeyObservation, observation_of, observe};

use super::RespConnection;
use super::backlog::cancelled;
use super::push_back::PushBack;
use crate::commands::blocking::{BlockingMode, BlockingPlan, BlockingPop, BlockingRead};
use crate::commands::errors::{error_reply, is_unavailable, wrong_type};
use crate::commands::parsed::ParsedCommand;
use crate::commands::{CommandSpec, find, is_keyword, number};
use crate::execution::blocked_clients::{BlockedClient, RETRY_DELAY, WaiterSignal};
use crate::resp::failure::Failure;
use crate::resp::reply::RespReply;

/// How long a write that may have been applied is retried, whatever the timeouts of its command and
/// of the sidecar.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_nanos(tandem_client::REMOVAL_TIMEOUT.0);

/// The limit on the keys of one command, each of which needs a poll.
const KEYS_MAX: usize = 16_384;

/// The limit on the commands that are pipelined behind a blocked one.
pub(super) const PIPELINED_BYTES_MAX: usize = 64 << 20;

/// The reply that ends a blocking command.
pub(super) struct BlockingReply {
    reply: RespReply,
    /// Set if the reply has the only copy of popped elements.
    push_back: Option<PushBack>,
}

impl From<RespReply> for BlockingReply {
    fn from(reply: RespReply) -> BlockingReply {
        BlockingReply { reply, push_back: None }
    }
}

/// The result of an attempt.
pub(super) enum BlockingProgress {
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

    fn of_error(error: &Error) -> BlockingProgress {
        BlockingProgress::of(error_reply(error))
    }
}

impl RespConnection {
    /// Runs a blocking command after all earlier commands, and buffers its reply.
    pub(super) async fn block(&mut self, plan: BlockingPlan) {
        self.flush().await;
        self.is_closing |= self.output.is_broken();
        if self.is_closing {
            return;
        }
        if self.is_cancelled(None) {
            return self.reply(cancelled()).await;
        }
        let Some(BlockingReply { reply, push_back }) = self.run_blocking(plan).await else {
            self.is_closing = true;
            return;
        };
        if is_unavailable(&reply) {
            self.note_failure(None).await;
        }
        match push_back {
            Some(push_back) => self.reply_or_push_back(reply, push_back).await,
            None => self.reply(reply).await,
        }
    }

    /// Returns `None` if the connection must close without a reply.
    async fn run_blocking(&mut self, mut plan: BlockingPlan) -> Option<BlockingReply> {
        if plan.keys.len() > KEYS_MAX {
            let message = format!("ERR cannot block on more than {KEYS_MAX} keys");
            return Some(RespReply::error(message).into());
        }
        let deadline = plan.timeout.map(|it| clock::now() + Span::from(it));
        let id = self.server.blocked.next_id();
        plan.bind(self.database);
        let (mut client, mut retry_deadline) = (None::<BlockedClient>, None);
        loop {
            let mut turn = None;
            if let Some(client) = &client {
                match self.wait_for_signal(client, deadline).await? {
                    WaiterSignal::End(reply) => return Some(reply.into()),
                    WaiterSignal::Attempt(key) => turn = Some(key),
                }
            }
            if plan.destination().is_some_and(|it| self.is_suspect(it)) {
                (client, turn) = (None, None);
            }
            let attempt =
                self.attempt_while_connected(&mut plan, turn.as_ref(), &mut client, retry_deadline);
            let outcome = match attempt.await? {
                BlockingProgress::Done(error) if matches!(error.reply, RespReply::Error(_)) => {
                    return Some(error);
                }
                BlockingProgress::Done(reply) => {
                    client.inspect(|it| it.report(AttemptOutcome::Served));
                    return Some(reply);
                }
                BlockingProgress::Empty if turn.is_some() && has_passed(deadline) => {
                    return Some(RespReply::NullArray.into());
                }
                BlockingProgress::Empty => AttemptOutcome::Empty,
                // Nothing shows that the keys are empty.
                BlockingProgress::Failed(error) if has_passed(deadline) => {
                    return Some(error.into());
                }
                BlockingProgress::Failed(_) => {
                    tokio::time::sleep(RETRY_DELAY).await;
                    if !self.may_wait() {
                        return None;
                    }
                    AttemptOutcome::Failed
                }
            };
            // Only a retry is cut short, so a short timeout does not fail on a healthy cluster.
            retry_deadline = deadline.filter(|_| outcome == AttemptOutcome::Failed);
            if let Some(client) = &client {
                client.report(outcome);
            } else if outcome == AttemptOutcome::Empty {
                if let BlockingMode::Read(read) = &mut plan.mode {
                    read.on_wait();
                }
                client = Some(self.server.blocked.join(id, self.id, &plan));
            }
        }
    }

    /// Returns `None` if the connection must close.
    async fn wait_for_signal(
        &mut self,
        client: &BlockedClient,
        deadline: Option<Time>,
    ) -> Option<WaiterSignal> {
        while self.may_wait() && self.input.buffered_bytes() <= PIPELINED_BYTES_MAX {
            let left = deadline.map(|it| Duration::from(it.since(clock::now())));
            let signal = tokio::select! {
                biased;
                () = self.wait() => continue,
                signal = client.signal() => signal,
                () = tokio::time::sleep(left.unwrap_or_default()), if left.is_some() => {
                    WaiterSignal::End(RespReply::NullArray)
                }
            };
            self.unanswered.on_unblocked();
            return Some(signal);
        }
        None
    }

    /// Whether a transaction on the key set of `key` has stalled. A client that moves elements
    /// there stays out of the queues until the key set answers, or it would hold up later clients.
    fn is_suspect(&self, key: &Bytes) -> bool {
        self.server.shared.key_locks.suspects_any(&self.sets_of([key].into_iter()))
    }

    /// Runs the command once without blocking. `turn` is the key that has woken the client.
    /// `is_popping` is set while a pop is in flight whose elements only its reply will have.
    pub(super) async fn attempt(
        &self,
        plan: &mut BlockingPlan,
        turn: Option<&Bytes>,
        is_popping: &Cell<bool>,
    ) -> BlockingProgress {
        match (&mut plan.mode, turn) {
            (BlockingMode::Pop(pop), None) => self.pop_first(pop, &plan.keys, is_popping).await,
            (BlockingMode::Pop(pop), Some(key)) => self.pop_in_turn(pop, key, is_popping).await,
            (BlockingMode::Read(read), _) => self.attempt_read(read.as_mut()).await,
        }
    }

    /// As in Redis, the end of the input ends a wait, also after a half-close.
    fn may_wait(&mut self) -> bool {
        self.input.read_ahead(&self.server);
        !self.is_closing && !self.input.has_ended() && !self.server.is_draining()
    }

    /// Pops from the first key that has more elements than blocked clients. It reads the keys
    /// first, because a pop is logged even if it finds nothing (rule 49).
    async fn pop_first(
        &self,
        pop: &BlockingPop,
        keys: &[Bytes],
        is_popping: &Cell<bool>,
    ) -> BlockingProgress {
        if let Some(destination) = pop.destination.as_ref().filter(|it| self.is_suspect(it)) {
            if let Err(error) = self.session.execute(observe(destination.clone())).await {
                return BlockingProgress::of_error(&error);
            }
            self.server.shared.key_locks.clear_suspicion(&self.sets_of([destination].into_iter()));
        }
        let blocked = self.server.blocked.clone();
        let is_ready =
            |key: &&Bytes| blocked.has_backlog(key) && blocked.consumers(key, pop.kind) == 0;
        if let Some(key) = keys.first().filter(is_ready) {
            match self.attempt_pop(pop, key, is_popping).await {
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
                return BlockingProgress::Done(wrong_type().into());
            }
            if len > blocked.consumers(key, kind) {
                blocked.set_backlog(key, len > pop.count);
                match self.attempt_pop(pop, key, is_popping).await {
                    BlockingProgress::Empty => {}
                    progress => return progress,
                }
            }
        }
        BlockingProgress::Empty
    }

    /// As in Redis, a blocked client keeps waiting if its key gets another type.
    async fn pop_in_turn(
        &self,
        pop: &BlockingPop,
        key: &Bytes,
        is_popping: &Cell<bool>,
    ) -> BlockingProgress {
        let progress = self.attempt_pop(pop, key, is_popping).await;
        if !matches!(&progress, BlockingProgress::Done(it) if it.reply == wrong_type()) {
            return progress;
        }
        match self.session.execute(observe(key.clone())).await.as_ref().map(observation_of) {
            Ok(Some(source)) if source.kind == pop.kind && pop.destination.is_some() => progress,
            Ok(_) => BlockingProgress::Empty,
            Err(error) => BlockingProgress::of_error(error),
        }
    }

    /// Pops from one key. A pop that may have to be reverted also reads the key's TTL, because
    /// removing the last element deletes the key.
    async fn attempt_pop(
        &self,
        pop: &BlockingPop,
        key: &Bytes,
        is_popping: &Cell<bool>,
    ) -> BlockingProgress {
        let name = key.slice_ref(Database::split(key).1);
        let attempt = pop.attempt(&name);
        let mut parsed = self.parse_attempt(&attempt);
        if pop.destination.is_some() {
            let moved = self.run_to_completion(&attempt, parsed).await;
            return BlockingProgress::of((pop.reply)(&name, moved));
        }
        let read_ttl = self.parse_attempt(&["pttl".into(), name.clone()]);
        parsed = ParsedCommand::Transaction(vec![read_ttl, parsed]);
        is_popping.set(true);
        let reply = self.run_to_completion(&attempt, parsed).await;
        is_popping.set(false);
        let (popped, ttl_ms) = match reply {
            RespReply::Array(mut both) => match (both.remove(1), both.remove(0)) {
                (popped, RespReply::Integer(ttl_ms @ 0..)) => (popped, Some(ttl_ms)),
                (popped, _) => (popped, None),
            },
            error => (error, None),
        };
        let push_back = (pop.undo)(&attempt, &popped).map(|command| PushBack { command, ttl_ms });
        match BlockingProgress::of((pop.reply)(&name, popped)) {
            BlockingProgress::Done(done) => {
                BlockingProgress::Done(BlockingReply { push_back, ..done })
            }
            progress => progress,
        }
    }

    async fn attempt_read(&self, read: &mut dyn BlockingRead) -> BlockingProgress {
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
        let Some(attempt) = read.attempt(probed) else { return BlockingProgress::Empty };
        let parsed = self.parse_attempt(&attempt);
        BlockingProgress::of(self.run_to_completion(&attempt, parsed).await)
    }

    /// Parses a command that the sidecar has built.
    pub(super) fn parse_attempt(&self, args: &[Bytes]) -> ParsedCommand {
        self.parse(command_of(args), args)
    }

    /// Runs a command without blocking. It joins no group (rules 44 and 58), whose commit has the
    /// timeout of the sidecar.
    async fn run_to_completion(&self, args: &[Bytes], parsed: ParsedCommand) -> RespReply {
        // Boxed, so that blocked connections do not hold the memory of these large futures.
        let reply = match parsed {
            ParsedCommand::Reply(reply) => Ok(reply),
            parsed if parsed.consists_of_steps() => Box::pin(self.run_compound(parsed)).await,
            parsed => Box::pin(self.run_atomically(command_of(args), args, parsed)).await,
        };
        reply.unwrap_or_else(|error| error)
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

fn command_of(args: &[Bytes]) -> &'static CommandSpec {
    find(&args[0]).expect("a plan names only commands that exist")
}

fn has_passed(deadline: Option<Time>) -> bool {
    deadline.is_some_and(|it| it <= clock::now())
}
