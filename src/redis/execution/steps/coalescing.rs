//! Single-key commands of one connection that are sent as separate, concurrent requests: a lone
//! command, an unordered pipeline, or consecutive commands on one key that `plan` keeps out of
//! the ordered pipeline.
//!
//! A session does not preserve order, so a batch has one operation per key. Commands of one kind on
//! one key are coalesced: reads share one read, and puts or increments are the steps of one
//! request, which a watch sees separately. The batch of an ordered connection has only one key.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use hashbrown::HashTable;
use tandem_client::engine::{CommandPipeline, Completion};
use tandem_client::{Error, Session};
use tandem_protocol::merged::mark_merged;
use tandem_protocol::message::Reply as ServerReply;
use tandem_protocol::message::{Batch, BatchCommand, BatchRole, Command, Outcome, Step};
use tandem_session::pipeline::fits_in_group;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::lease_ttls::lease_ttl_ms;
use crate::commands::errors::{error_reply, is_unavailable, unexpected_result};
use crate::commands::key_command::{KeyCommand, KeyOp};
use crate::commands::reply_format::ReplyFormat;
use crate::execution::cluster::{check_buffer_space, check_reply_size};
use crate::execution::runner::CommandRunner;
use crate::memory::{BufferReservation, EXEMPT_BYTES};
use crate::resp::reply::RespReply;

/// The maximum number of commands in a batch.
const COMMANDS_MAX: usize = 1_024;

/// The most bytes that the reads of a batch can return, if every value has the largest size.
const READ_BYTES_MAX: usize = 64 << 20;

#[derive(Default)]
pub struct CoalescedCommands {
    operations: Vec<CoalescedOp>,
    /// The hash of each operation's key, and its index.
    by_key: HashTable<(u64, usize)>,
    /// The operations that return a value.
    reads: usize,
    key_commands: VecDeque<PendingReply>,
    completions: Vec<Completion>,
    /// Counts the values that were read, if they are large, until the last reply.
    reservation: Option<BufferReservation>,
}

/// The operation on one key.
struct CoalescedOp {
    key: Bytes,
    /// The operation of the first command.
    op: KeyOp,
    /// The steps of all commands, if they are several writes.
    steps: Vec<Step>,
    /// The number of commands, and the bytes of their keys and values.
    key_commands: usize,
    bytes: usize,
    answer: Option<Result<ServerReply, Error>>,
    /// The error that replaces a value for which there is no memory.
    dropped: Option<Box<RespReply>>,
}

/// A command that waits for its reply.
struct PendingReply {
    operation: usize,
    format: ReplyFormat,
    /// The index among the commands of the operation.
    index: usize,
}

impl CoalescedOp {
    fn accepts(&self, next: &KeyCommand) -> bool {
        match (&self.op, &next.op) {
            (KeyOp::Put(..), KeyOp::Put(..)) | (KeyOp::Add(_), KeyOp::Add(_)) => {
                fits_in_group(self.key_commands + 1, self.bytes + next.data_bytes())
            }
            (first, next) => first == next && !first.is_write(),
        }
    }

    fn add(&mut self, next: &KeyCommand) {
        if self.op.is_write() {
            // A lone write is a plain request, so the first one becomes a step only now.
            if self.steps.is_empty() {
                self.steps.push(self.op.step(self.key.clone()));
            }
            self.steps.push(next.op.step(self.key.clone()));
        }
        self.key_commands += 1;
        self.bytes += next.data_bytes();
    }

    fn submit(&mut self, pipeline: &mut CommandPipeline, tag: u64) {
        if self.steps.is_empty() {
            return self.op.submit(&self.key, pipeline, tag);
        }
        let mut steps = std::mem::take(&mut self.steps);
        mark_merged(&mut steps, 0..);
        let batch = Batch { conditions: Vec::new(), steps };
        let role = BatchRole::Standalone;
        pipeline.submit(Command::Batch(Box::new(BatchCommand { batch, role })), tag);
    }

    /// The reply to the command `index`, after the operation has run.
    fn reply(&mut self, index: usize, format: ReplyFormat) -> RespReply {
        let outcome = match &self.answer {
            _ if let Some(error) = &self.dropped => Err(RespReply::clone(error)),
            Some(Ok(ServerReply::Executed { outcome: Outcome::Results(results), .. }))
                if self.key_commands > 1 =>
            {
                // The first result is that of the mark.
                let result = results.get(index + 1).cloned().ok_or_else(unexpected_result);
                result.and_then(|it| self.op.step_outcome(it))
            }
            _ => {
                let is_alone = self.key_commands == 1;
                let answer = if is_alone { self.answer.take() } else { self.answer.clone() };
                self.op.outcome(answer.expect("the batch has run"))
            }
        };
        outcome.map_or_else(|error| error, |it| format.reply_to(&self.key, &self.op, it))
    }
}

fn hash(key: &[u8]) -> u64 {
    // Clients choose the keys, so they must not know the seed.
    static SEED: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(0));
    xxh3_64_with_seed(key, *SEED)
}

impl CoalescedCommands {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.key_commands.is_empty()
    }

    /// The number of commands that fit without reallocation.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.key_commands.capacity()
    }

    /// The index of the operation on `key`.
    fn find(&self, hash: u64, key: &Bytes) -> Option<usize> {
        self.by_key.find(hash, |it| self.operations[it.1].key == key).map(|it| it.1)
    }

    /// Whether a command can join the batch.
    #[must_use]
    pub fn accepts(
        &self,
        key_command: &KeyCommand,
        is_unordered: bool,
        value_bytes_max: usize,
    ) -> bool {
        self.key_commands.len() < COMMANDS_MAX
            && match self.find(hash(&key_command.key), &key_command.key) {
                Some(index) => self.operations[index].accepts(key_command),
                None => is_unordered && self.reads * value_bytes_max < READ_BYTES_MAX,
            }
    }

    /// Adds the first command, or a command that `accepts` has allowed.
    pub fn add(&mut self, key_command: KeyCommand) {
        let hash = hash(&key_command.key);
        let bytes = key_command.data_bytes();
        let found = self.find(hash, &key_command.key);
        if let Some(index) = found {
            self.operations[index].add(&key_command);
        }
        let KeyCommand { key, op, format } = key_command;
        let operation = found.unwrap_or_else(|| {
            self.reads += usize::from(op == KeyOp::Get);
            self.by_key.insert_unique(hash, (hash, self.operations.len()), |it| it.0);
            self.operations.push(CoalescedOp {
                key,
                op,
                steps: Vec::new(),
                key_commands: 1,
                bytes,
                answer: None,
                dropped: None,
            });
            self.operations.len() - 1
        });
        let index = self.operations[operation].key_commands - 1;
        self.key_commands.push_back(PendingReply { operation, format, index });
    }

    /// Runs all commands concurrently. `next_reply` returns their replies.
    pub async fn run(&mut self, runner: &CommandRunner, pipeline: &mut CommandPipeline) {
        let CommandRunner { cluster, session, .. } = runner;
        let mut read_bytes = 0;
        for (tag, operation) in (0..).zip(&mut self.operations) {
            operation.submit(pipeline, tag);
        }
        while pipeline.in_flight() > 0 {
            pipeline.next_batch(&mut self.completions).await;
            for (tag, answer) in self.completions.drain(..) {
                let operation = &mut self.operations[tag as usize];
                if let (KeyOp::Get, Ok(ServerReply::Found { value, .. })) = (&operation.op, &answer)
                {
                    // Only paged values can exceed `READ_BYTES_MAX`.
                    let excess = (read_bytes + value.len()).saturating_sub(READ_BYTES_MAX);
                    let buffers = cluster.buffers.get().map(Arc::as_ref);
                    let checked = check_reply_size(cluster.reply_bytes_max(), excess)
                        .and_then(|()| check_buffer_space(buffers, read_bytes + value.len()));
                    if let Err(error) = checked {
                        operation.dropped = Some(Box::new(error));
                        continue;
                    }
                    read_bytes += value.len();
                    if let Some(buffers) =
                        cluster.buffers.get().filter(|_| read_bytes > EXEMPT_BYTES)
                    {
                        self.reservation
                            .get_or_insert_with(|| buffers.reserve())
                            .resize(read_bytes);
                    }
                }
                operation.answer = Some(answer);
            }
        }
        if self.key_commands.iter().any(|it| it.format.reports_ttl()) {
            Box::pin(self.resolve_lease_ttls(session)).await;
        }
    }

    /// Completes the responses that name a lease in place of a TTL. Nothing is read after a
    /// failure, so that the batch waits for at most one timeout.
    async fn resolve_lease_ttls(&mut self, session: &Session) {
        let mut failure = None;
        for command in self.key_commands.iter().filter(|it| it.format.reports_ttl()) {
            let answer = &mut self.operations[command.operation].answer;
            if let Some(Ok(ServerReply::Stat { ttl_ms, lease: Some(lease), .. })) = answer
                && ttl_ms.is_none()
            {
                let result = match failure.take() {
                    Some(error) => Err(error),
                    None => lease_ttl_ms(session, *lease).await,
                };
                match result {
                    Ok(remaining) => *ttl_ms = remaining,
                    Err(error) => {
                        *answer = Some(Err(error.clone()));
                        failure = Some(error);
                    }
                }
            }
        }
    }

    /// The key of an operation that timed out or has an unknown outcome, and whether it is a write.
    #[must_use]
    pub fn unavailable(&self) -> Option<(Bytes, bool)> {
        self.operations.iter().find_map(|it| {
            let error = error_reply(it.answer.as_ref()?.as_ref().err()?);
            is_unavailable(&error).then(|| (it.key.clone(), it.op.is_write()))
        })
    }

    /// Removes the first command of a batch that has run, and returns its reply.
    pub fn next_reply(&mut self) -> Option<RespReply> {
        let PendingReply { operation, format, index } = self.key_commands.pop_front()?;
        let reply = self.operations[operation].reply(index, format);
        if self.key_commands.is_empty() {
            self.operations.clear();
            self.by_key.clear();
            self.reads = 0;
            self.reservation = None;
        }
        Some(reply)
    }
}
