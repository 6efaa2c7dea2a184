//! Evaluates commands as steps that take effect atomically, for scripts and procedures.
//!
//! An evaluation runs on a thread of its own, and blocks whenever it needs the cluster. So a slow
//! one delays no other connection. Its keys are in the buffer of a sidecar's transaction (rule 58),
//! or at the primary whose executor runs it (rule 68).

use std::any::Any;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use tandem_client::engine::ELEMENT_BYTES;
use tandem_protocol::collections::string::{StringOperation, StringReply};
use tandem_protocol::collections::{Operation, OperationReply, ValueKind};
use tandem_protocol::database::Database;
use tandem_protocol::message::{DeclineReason, Step, StepResult};

use crate::commands::errors::corrupt;
use crate::commands::key_command::{KeyCommand, KeyOutcome};
use crate::commands::parsed::{KeyspaceCommand, ParsedCommand};
use crate::commands::procedure::{Interrupted, StepExecutor, copy_range};
use crate::commands::scripts::limits::ScriptLimits;
use crate::commands::user::UserState;
use crate::resp::reply::{RespReply, element_count, memory_bytes};

/// Why an evaluation has ended early. Nothing may be written.
#[derive(Clone, Debug)]
pub enum Abort {
    /// The cluster has failed, or the transaction is too large.
    Failed(RespReply),
    /// A script has exceeded a limit. Inconsistent reads may be the cause.
    ScriptLimit(RespReply),
    /// `SCRIPT KILL`.
    Killed(RespReply),
    /// An executor cannot run the commands (rule 68).
    Declined(DeclineReason),
    /// All commands must run again.
    WrongGuess,
}

impl From<RespReply> for Abort {
    fn from(error: RespReply) -> Abort {
        Abort::Failed(error)
    }
}

impl From<DeclineReason> for Abort {
    fn from(reason: DeclineReason) -> Abort {
        Abort::Declined(reason)
    }
}

#[derive(Clone, Copy)]
pub struct EvaluationLimits {
    pub key_bytes_max: usize,
    pub script: ScriptLimits,
}

/// A command that has no steps, and that only a sidecar can answer.
pub enum SidecarQuery {
    Keyspace(Database, KeyspaceCommand),
    Info(Vec<Bytes>),
    /// `PUBSUB`, with its arguments.
    Subscribers(Arc<UserState>, Vec<Bytes>),
}

/// What a script does with the reply of a command.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ReplyUse {
    Needed,
    /// It discards the result of `redis.call`, which raises an error.
    OnlyError,
    /// It discards the result of `redis.pcall`.
    Ignored,
}

/// The keys of an evaluation. Each step sees the changes of the earlier ones.
pub trait EvaluatedKeys: Any + Send {
    /// `StepAction::Describe` replaces only the events of its own command.
    fn start_command(&mut self);

    /// Starts another transaction that shares the commit.
    fn start_transaction(&mut self);

    /// Sets whether a full server or namespace accepts the following steps (rule 16). An executor
    /// ignores this: its primary declines them, and the sidecar runs the commands.
    fn allow_reserve(&mut self, _is_allowed: bool) {}

    fn run_steps(&mut self, steps: Vec<Step>) -> Result<Vec<StepResult>, Abort>;

    fn run_step(&mut self, step: Step) -> Result<StepResult, Abort> {
        Ok(self.run_steps(vec![step])?.pop().expect("each step has a result"))
    }

    /// Whether `defer` may accept a command.
    fn can_defer(&self) -> bool {
        false
    }

    /// Runs the operations of a command without waiting for their results, or returns false. If the
    /// script should have seen an error, a later call ends with `Abort::WrongGuess`.
    fn defer(&mut self, _operations: &[KeyCommand], _reply_use: ReplyUse) -> Result<bool, Abort> {
        Ok(false)
    }

    /// Completes the deferred and the predicted steps of an executor.
    fn finish(&mut self) -> Result<(), Abort> {
        Ok(())
    }

    /// As in `StepExecutor`.
    fn move_collection(&mut self, from: &Bytes, to: &Bytes) -> Result<bool, Abort>;

    /// The limit of `reserve`.
    fn memory_bytes_max(&self) -> usize;

    /// Makes room for `bytes` in total, besides the data of the keys.
    fn reserve(&mut self, bytes: usize) -> Result<(), Abort> {
        if bytes > self.memory_bytes_max() {
            return Err(Abort::Declined(DeclineReason::Limit));
        }
        Ok(())
    }

    /// Announces the keys of a procedure.
    fn read_in_advance(&mut self, _keys: Vec<Bytes>) -> Result<(), Abort> {
        Ok(())
    }

    /// Whether a key that a step has used can be read in parts.
    fn is_paged_string(&self, _key: &Bytes) -> bool {
        false
    }

    fn ask(&mut self, _query: SidecarQuery) -> Result<RespReply, Abort> {
        Err(Abort::Declined(DeclineReason::Unsupported))
    }

    /// Called regularly while a script runs between its commands.
    fn check_signals(&mut self) -> Result<(), Abort> {
        Ok(())
    }
}

pub struct Evaluation {
    pub keys: Box<dyn EvaluatedKeys>,
    pub limits: EvaluationLimits,
    /// The cause of the latest `Interrupted`.
    abort: Option<Abort>,
    memory: EvaluationMemory,
}

/// The bytes that an evaluation has reserved.
#[derive(Default)]
struct EvaluationMemory {
    /// The replies of the commands that have ended.
    replies: usize,
    /// The heap of the running script.
    heap: usize,
    /// The working memory of the running command.
    command: usize,
}

impl EvaluationMemory {
    fn total(&self) -> usize {
        self.command.saturating_add(self.replies + self.heap)
    }
}

impl Evaluation {
    pub fn new(keys: Box<dyn EvaluatedKeys>, limits: EvaluationLimits) -> Evaluation {
        Evaluation { keys, limits, abort: None, memory: EvaluationMemory::default() }
    }

    /// Ends a command or a script, whose reply stays in memory until the commit.
    pub fn keep_reply(&mut self, reply: &RespReply) -> Result<(), Abort> {
        let replies = self.memory.replies + memory_bytes(reply);
        self.memory = EvaluationMemory { replies, heap: 0, command: 0 };
        self.keys.reserve(replies)
    }

    /// No reply is kept any more.
    pub fn drop_replies(&mut self) {
        self.memory = EvaluationMemory::default();
    }

    pub fn reserve_heap(&mut self, bytes: usize) -> Result<(), Abort> {
        if bytes <= self.memory.heap {
            return Ok(());
        }
        self.memory.heap = bytes;
        self.keys.reserve(self.memory.total())
    }

    fn reserve_for_command(&mut self, bytes: usize) -> Result<(), Abort> {
        self.memory.command = self.memory.command.saturating_add(bytes);
        self.keys.reserve(self.memory.total())
    }

    /// Applies a command other than a script or a local one.
    pub fn apply(
        &mut self,
        parsed: &ParsedCommand,
        database: Database,
    ) -> Result<RespReply, Abort> {
        self.keys.start_command();
        // A script has copied the reply of its previous command to its heap.
        if std::mem::take(&mut self.memory.command) > 0 {
            self.keys.reserve(self.memory.total())?;
        }
        match parsed {
            ParsedCommand::Atomic(procedure) => self.run_procedure(|keys| procedure.run(keys)),
            ParsedCommand::Keyspace(command) => {
                self.keys.ask(SidecarQuery::Keyspace(database, command.clone()))
            }
            parsed => {
                if let ParsedCommand::SingleKey(command) = parsed
                    && let Some(reply) = self.read_part_of_string(command)?
                {
                    return Ok(reply);
                }
                let results = self.keys.run_steps(parsed.steps().collect())?;
                parsed.try_reply(&mut results.into_iter(), &mut |reply| {
                    self.reserve_for_command(ELEMENT_BYTES * element_count(reply))
                })
            }
        }
    }

    /// Like `apply`, but the reply is null if the script does not need it.
    pub fn apply_for(
        &mut self,
        reply_use: ReplyUse,
        parsed: &ParsedCommand,
        database: Database,
    ) -> Result<RespReply, Abort> {
        let operations = match parsed {
            ParsedCommand::SingleKey(one) if !one.format.reads_part() => std::slice::from_ref(one),
            ParsedCommand::Compound(operations, _) => operations,
            _ => &[],
        };
        if reply_use != ReplyUse::Needed && !operations.is_empty() {
            self.keys.start_command();
            if self.keys.defer(operations, reply_use)? {
                return Ok(RespReply::Null);
            }
        }
        self.apply(parsed, database)
    }

    pub fn run_procedure(
        &mut self,
        procedure: impl FnOnce(&mut dyn StepExecutor) -> Result<RespReply, Interrupted>,
    ) -> Result<RespReply, Abort> {
        procedure(self).map_err(|Interrupted| self.abort.take().expect("a step has aborted"))
    }

    /// Answers `GETBIT` or `GETRANGE` of a string from the bytes that it needs.
    fn read_part_of_string(&mut self, command: &KeyCommand) -> Result<Option<RespReply>, Abort> {
        let KeyCommand { key, format, .. } = command;
        if format.reads_part()
            && let [StepResult::Stat(metadata)] =
                self.keys.run_steps(vec![Step::stat(key.clone())])?[..]
            && metadata.kind == ValueKind::String
        {
            let (range, format) = format.narrowed(metadata.length as usize);
            return Ok(Some(format.reply(KeyOutcome::Value(Some(self.read_range(key, range)?)))));
        }
        Ok(None)
    }

    /// Reads only the pages that have the range. The transaction has used the key.
    fn read_range(&mut self, key: &Bytes, range: Range<usize>) -> Result<Bytes, Abort> {
        if !self.keys.is_paged_string(key) {
            return Ok(copy_range(self.keys.run_step(Step::get(key.clone()))?, range));
        }
        let read = StringOperation::Read { start: range.start as u64, end: range.end as u64 };
        match self.keys.run_step(Step::collection(key.clone(), &Operation::String(read)))? {
            StepResult::Collection(reply, _)
                if let Some(OperationReply::String(StringReply::Content(part))) =
                    reply.decode() =>
            {
                Ok(part)
            }
            _ => Err(corrupt().into()),
        }
    }

    fn interrupt(&mut self, abort: Abort) -> Interrupted {
        self.abort = Some(abort);
        Interrupted
    }
}

impl StepExecutor for Evaluation {
    fn step(&mut self, step: Step) -> Result<StepResult, Interrupted> {
        match self.keys.run_step(step) {
            // The procedure's earlier writes must not be applied without this one.
            Ok(StepResult::Corrupt) => Err(self.interrupt(corrupt().into())),
            result => result.map_err(|abort| self.interrupt(abort)),
        }
    }

    fn reserve(&mut self, bytes: usize) -> Result<(), Interrupted> {
        self.reserve_for_command(bytes).map_err(|abort| self.interrupt(abort))
    }

    fn reservable_bytes(&self) -> usize {
        self.keys.memory_bytes_max().saturating_sub(self.memory.total())
    }

    fn announce(&mut self, keys: Vec<Bytes>) -> Result<(), Interrupted> {
        self.keys.read_in_advance(keys).map_err(|abort| self.interrupt(abort))
    }

    fn get_range(&mut self, key: &Bytes, range: Range<usize>) -> Result<Bytes, Interrupted> {
        self.read_range(key, range).map_err(|abort| self.interrupt(abort))
    }

    fn move_collection(&mut self, from: &Bytes, to: &Bytes) -> Result<bool, Interrupted> {
        self.keys.move_collection(from, to).map_err(|abort| self.interrupt(abort))
    }
}
