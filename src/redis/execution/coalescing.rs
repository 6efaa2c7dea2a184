//! Single-key commands of one connection that are sent as separate, concurrent requests: a lone
//! command, an unordered pipeline, or consecutive commands on one key at format 1.
//!
//! A session does not preserve order, so a batch has one operation per key. Commands of one kind on
//! one key are coalesced: reads share one read, the last of several values is stored, and
//! increments are summed. The batch of an ordered connection has only one key.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;

use bytes::Bytes;
use hashbrown::HashTable;
use tandem_client::{CommandPipeline, Completion, Error, Session};
use tandem_protocol::message::Rejection;
use tandem_protocol::message::Reply as ServerReply;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::errors::{error_reply, is_unavailable};
use super::key_command::{KeyCommand, KeyOp, KeyOutcome};
use super::lease_ttls::lease_ttl_ms;
use super::reply_format::ReplyFormat;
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
}

/// The operation on one key.
struct CoalescedOp {
    key: Bytes,
    op: KeyOp,
    key_commands: usize,
    answer: Option<Result<ServerReply, Error>>,
}

/// A command that waits for its reply.
struct PendingReply {
    operation: usize,
    format: ReplyFormat,
    /// For an increment: the sum of the merged increments through this one.
    partial_sum: i64,
}

/// Coalesces two operations on one key, if possible.
fn merge(first: &KeyOp, next: &KeyOp) -> Option<KeyOp> {
    match (first, next) {
        (KeyOp::Put(..), KeyOp::Put(..)) => Some(next.clone()),
        // With equal signs, no intermediate value overflows unless the final one does.
        (KeyOp::Add(one), KeyOp::Add(other)) if one.signum() == other.signum() => {
            one.checked_add(*other).map(KeyOp::Add)
        }
        _ if first == next && !first.is_write() => Some(next.clone()),
        _ => None,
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
                Some(index) => merge(&self.operations[index].op, &key_command.op).is_some(),
                None => is_unordered && self.reads * value_bytes_max < READ_BYTES_MAX,
            }
    }

    /// Adds the first command, or a command that `accepts` has allowed.
    pub fn add(&mut self, key_command: KeyCommand) {
        let KeyCommand { key, op, format } = key_command;
        let hash = hash(&key);
        let operation = match self.find(hash, &key) {
            Some(index) => {
                let merged = &mut self.operations[index];
                merged.op = merge(&merged.op, &op).expect("the batch accepts the command");
                merged.key_commands += 1;
                index
            }
            None => {
                self.reads += usize::from(op == KeyOp::Get);
                self.by_key.insert_unique(hash, (hash, self.operations.len()), |it| it.0);
                self.operations.push(CoalescedOp { key, op, key_commands: 1, answer: None });
                self.operations.len() - 1
            }
        };
        let partial_sum = if let KeyOp::Add(by) = self.operations[operation].op { by } else { 0 };
        self.key_commands.push_back(PendingReply { operation, format, partial_sum });
    }

    /// Runs all commands. `next_reply` returns their replies.
    pub async fn run(&mut self, session: &Session, pipeline: &mut CommandPipeline) {
        self.run_from(0, pipeline).await;
        // Only an overflow proves that nothing was applied and that some commands can succeed.
        // After any other error, and above all an unknown outcome, nothing may be sent again.
        for index in 0..self.operations.len() {
            let CoalescedOp { key_commands, answer, .. } = &self.operations[index];
            let overflows =
                matches!(answer, Some(Err(Error::Rejected { why: Rejection::Overflow, .. })));
            if overflows && *key_commands > 1 {
                Box::pin(self.run_separately(index, pipeline)).await;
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
                    Err(error) => (*answer, failure) = (Some(Err(error.clone())), Some(error)),
                }
            }
        }
    }

    /// Runs the operations from `first` on concurrently.
    async fn run_from(&mut self, first: usize, pipeline: &mut CommandPipeline) {
        for (tag, it) in self.operations.iter().enumerate().skip(first) {
            it.op.submit(&it.key, pipeline, tag as u64);
        }
        while pipeline.in_flight() > 0 {
            pipeline.next_batch(&mut self.completions).await;
            for (tag, answer) in self.completions.drain(..) {
                self.operations[tag as usize].answer = Some(answer);
            }
        }
    }

    /// Runs the increments of a merged operation one after the other.
    async fn run_separately(&mut self, merged: usize, pipeline: &mut CommandPipeline) {
        let (mut before, mut failure) = (0, None);
        for index in 0..self.key_commands.len() {
            let key_command = &mut self.key_commands[index];
            if key_command.operation != merged {
                continue;
            }
            let by =
                key_command.partial_sum - std::mem::replace(&mut before, key_command.partial_sum);
            let operation = self.operations.len();
            (key_command.operation, key_command.partial_sum) = (operation, by);
            let (key, answer) = (self.operations[merged].key.clone(), failure.clone().map(Err));
            self.operations.push(CoalescedOp { key, op: KeyOp::Add(by), key_commands: 1, answer });
            if failure.is_none() {
                self.run_from(operation, pipeline).await;
                let error = self.operations[operation].answer.clone().and_then(Result::err);
                failure = error.filter(|it| !matches!(it, Error::Rejected { .. }));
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
        let PendingReply { operation, format, partial_sum } = self.key_commands.pop_front()?;
        let CoalescedOp { key, op, key_commands, answer } = &mut self.operations[operation];
        let answer = if *key_commands == 1 { answer.take() } else { answer.clone() };
        let reply = match (op.outcome(answer.expect("the batch has run")), &*op) {
            (Ok(KeyOutcome::Done(value)), KeyOp::Add(sum)) => {
                format.reply(KeyOutcome::Done(value - (sum - partial_sum)))
            }
            (Ok(outcome), op) => format.reply_to(key, op, outcome),
            (Err(error), _) => error,
        };
        if self.key_commands.is_empty() {
            self.operations.clear();
            self.by_key.clear();
            self.reads = 0;
        }
        Some(reply)
    }
}
