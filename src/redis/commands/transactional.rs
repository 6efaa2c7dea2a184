//! Evaluates commands on an optimistic transaction, for scripts and procedures. The caller commits.
//!
//! An evaluation runs on a thread of its own, and blocks whenever it needs the cluster. So a slow
//! one delays no other connection. It does not wait for each undeclared key, however: it guesses
//! that the key is absent, and all commands run again if a guess was wrong (rule 58).

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use tandem_client::{MissingData, Transaction};
use tandem_protocol::collections::string::{StringOperation, StringReply};
use tandem_protocol::collections::{Operation, OperationReply, ValueKind};
use tandem_protocol::database::Database;
use tandem_protocol::message::{Step, StepResult};

use crate::commands::errors::{corrupt, is_unavailable};
use crate::commands::key_command::{KeyCommand, KeyOutcome};
use crate::commands::parsed::{KeyspaceCommand, ParsedCommand};
use crate::commands::procedure::{Interrupted, StepExecutor, copy_range};
use crate::resp::reply::RespReply;

/// This many runs guess all keys. Each further one first waits for four times as many keys as the
/// last, so that a chain of n keys, of which each names the next, needs O(log n) runs.
const GUESSING_RUNS: u32 = 3;

/// The guesses are checked when they outnumber the keys that were read by this factor.
const GUESSES_PER_KNOWN_KEY: usize = 256;
const GUESSES_MIN: usize = 4_096;

/// They are also checked after this many steps without a new guess, which may be an endless loop.
const STEPS_PER_CHECK: usize = 4_096;

/// What an evaluation needs from its connection's thread.
pub enum ClusterRequest {
    Keys(Vec<Bytes>),
    Data(MissingData),
    /// Fails if a key has changed since it was read.
    CheckReads,
    CanMove {
        from: Bytes,
        to: Bytes,
    },
    Keyspace(Database, KeyspaceCommand),
    Info(Vec<Bytes>),
}

/// The answer to a `ClusterRequest`.
pub enum ClusterAnswer {
    Done,
    CanMove(bool),
    Reply(RespReply),
}

/// Lends the transaction to the connection's thread, and waits for both. `None` if the connection
/// has ended.
pub type ClusterLink = Box<
    dyn Fn(
            Box<Transaction>,
            ClusterRequest,
        ) -> Option<(Box<Transaction>, Result<ClusterAnswer, RespReply>)>
        + Send,
>;

/// Why an evaluation has ended early. Each has the error reply, and nothing may be written.
#[derive(Clone, Debug)]
pub enum Abort {
    /// The cluster has failed, or the transaction is too large.
    Failed(RespReply),
    /// A script has exceeded a limit. Inconsistent reads may be the cause.
    ScriptLimit(RespReply),
    /// `SCRIPT KILL`.
    Killed(RespReply),
    /// All commands must run again.
    WrongGuess,
}

impl From<RespReply> for Abort {
    fn from(error: RespReply) -> Abort {
        Abort::Failed(error)
    }
}

/// How the connection's thread interrupts a running evaluation.
#[derive(Default)]
pub struct EvaluationSignals {
    /// Nobody waits for the result any more.
    pub is_cancelled: AtomicBool,
    /// The evaluation has run for a while, so a conflict should be found before the commit.
    pub should_check_reads: AtomicBool,
}

#[derive(Clone, Copy)]
pub struct EvaluationLimits {
    /// Applies separately to the reads and to the writes.
    pub transaction_bytes_max: usize,
    pub key_bytes_max: usize,
    /// Only for `Mutant::OversizedWriteSkipped`.
    pub skips_oversized_writes: bool,
}

/// A transaction and its way to the cluster.
pub struct Evaluation {
    /// `None` only after the connection has ended.
    transaction: Option<Box<Transaction>>,
    link: ClusterLink,
    signals: Arc<EvaluationSignals>,
    pub limits: EvaluationLimits,
    /// The cause of the latest `Interrupted`.
    abort: Option<Abort>,
    /// The runs that a wrong guess has ended.
    restarts: u32,
    /// The reads that this run still waits for, before it guesses.
    awaited_reads: usize,
    /// The number of guesses at the last signal.
    guesses_at_signal: usize,
    steps_since_guess: usize,
}

impl Evaluation {
    pub fn new(
        transaction: Box<Transaction>,
        link: ClusterLink,
        signals: Arc<EvaluationSignals>,
        limits: EvaluationLimits,
    ) -> Evaluation {
        Evaluation {
            transaction: Some(transaction),
            link,
            signals,
            limits,
            abort: None,
            restarts: 0,
            awaited_reads: 0,
            guesses_at_signal: 0,
            steps_since_guess: 0,
        }
    }

    pub fn into_transaction(self) -> Option<Box<Transaction>> {
        self.transaction
    }

    pub fn transaction(&mut self) -> Result<&mut Transaction, Abort> {
        self.transaction.as_deref_mut().ok_or_else(disconnected)
    }

    fn request(&mut self, request: ClusterRequest) -> Result<ClusterAnswer, Abort> {
        let lent = self.transaction.take().ok_or_else(disconnected)?;
        let (returned, answer) = (self.link)(lent, request).ok_or_else(disconnected)?;
        self.transaction = Some(returned);
        Ok(answer?)
    }

    /// Runs a command that is not part of the transaction's steps.
    pub fn ask(&mut self, request: ClusterRequest) -> Result<RespReply, Abort> {
        match self.request(request)? {
            ClusterAnswer::Reply(reply) => Ok(reply),
            ClusterAnswer::Done | ClusterAnswer::CanMove(_) => {
                unreachable!("a command has a reply")
            }
        }
    }

    /// Acts on the signals.
    pub fn check_signals(&mut self) -> Result<(), Abort> {
        if self.signals.is_cancelled.load(Relaxed) {
            return Err(disconnected());
        }
        if self.signals.should_check_reads.load(Relaxed) {
            self.signals.should_check_reads.store(false, Relaxed);
            // A wrong guess may have led into an endless loop.
            let guesses = self.transaction()?.guesses().len();
            if guesses == std::mem::replace(&mut self.guesses_at_signal, guesses) {
                self.check_guesses()?;
            }
            self.request(ClusterRequest::CheckReads)?;
        }
        Ok(())
    }

    /// Reads the guessed keys. If one exists, the transaction is ready for the next run.
    pub fn check_guesses(&mut self) -> Result<(), Abort> {
        let keys = self.transaction()?.take_guesses();
        if keys.is_empty() {
            return Ok(());
        }
        let read = self.request(ClusterRequest::Keys(keys.clone()));
        if read.is_ok() && self.transaction()?.check_guesses(&keys) {
            return Ok(());
        }
        self.transaction()?.restart();
        self.restarts += 1;
        self.awaited_reads = match read {
            Err(Abort::Failed(error)) if is_unavailable(&error) => return Err(error.into()),
            // Only a wrong guess may have led to a key that is refused.
            Err(_) => usize::MAX,
            Ok(_) => self
                .restarts
                .checked_sub(GUESSING_RUNS)
                .map_or(0, |run| 4_usize.saturating_pow(run + 1)),
        };
        Err(Abort::WrongGuess)
    }

    /// Reads or guesses those of the keys that were not read yet.
    pub fn read_in_advance(&mut self, keys: impl Iterator<Item = Bytes>) -> Result<(), Abort> {
        let transaction = self.transaction.as_deref_mut().ok_or_else(disconnected)?;
        if self.awaited_reads > 0 {
            let unread = Vec::from_iter(keys.filter(|key| !transaction.has_read(key)));
            if !unread.is_empty() {
                self.awaited_reads -= 1;
                self.request(ClusterRequest::Keys(unread))?;
            }
            return Ok(());
        }
        for key in keys {
            if !transaction.has_read(&key) {
                transaction.guess_absent(key);
                self.steps_since_guess = 0;
            }
        }
        let guesses = transaction.guesses().len();
        if guesses
            > GUESSES_MIN
                .max(GUESSES_PER_KNOWN_KEY * transaction.known_keys().saturating_sub(guesses))
        {
            self.check_guesses()?;
        }
        Ok(())
    }

    /// Applies a command other than a script or a local one.
    pub fn apply(
        &mut self,
        parsed: &ParsedCommand,
        database: Database,
    ) -> Result<RespReply, Abort> {
        self.transaction()?.start_command();
        match parsed {
            ParsedCommand::Atomic(procedure) => procedure
                .run(self)
                .map_err(|Interrupted| self.abort.take().expect("a step has aborted")),
            ParsedCommand::Keyspace(command) => {
                // A listing would contradict a wrong guess.
                self.check_guesses()?;
                self.ask(ClusterRequest::Keyspace(database, command.clone()))
            }
            parsed => {
                let steps = Vec::from_iter(parsed.steps());
                let transaction = self.transaction()?;
                let unread = steps.iter().filter(|step| transaction.lacks_key(step));
                let unread = Vec::from_iter(unread.map(|step| step.key.clone()));
                self.read_in_advance(unread.into_iter())?;
                if let ParsedCommand::SingleKey(command) = parsed
                    && let Some(reply) = self.read_part_of_string(command)?
                {
                    return Ok(reply);
                }
                let results: Result<Vec<_>, _> =
                    steps.iter().map(|step| self.run_step(step)).collect();
                Ok(parsed.clone().reply(&mut results?.into_iter()))
            }
        }
    }

    /// Answers `GETBIT` or `GETRANGE` of a string from the bytes that it needs.
    fn read_part_of_string(&mut self, command: &KeyCommand) -> Result<Option<RespReply>, Abort> {
        let KeyCommand { key, format, .. } = command;
        if format.reads_part()
            && let StepResult::Stat(metadata) = self.run_step(&Step::stat(key.clone()))?
            && metadata.kind == ValueKind::String
        {
            let (range, format) = format.narrowed(metadata.length as usize);
            return Ok(Some(format.reply(KeyOutcome::Value(Some(self.read_range(key, range)?)))));
        }
        Ok(None)
    }

    /// Reads only the pages that have the range. The transaction has used the key.
    fn read_range(&mut self, key: &Bytes, range: Range<usize>) -> Result<Bytes, Abort> {
        if self.transaction()?.kind_of(key) != ValueKind::PagedString {
            return Ok(copy_range(self.run_step(&Step::get(key.clone()))?, range));
        }
        let read = StringOperation::Read { start: range.start as u64, end: range.end as u64 };
        match self.run_step(&Step::collection(key.clone(), &Operation::String(read)))? {
            StepResult::Collection(reply, _)
                if let Some(OperationReply::String(StringReply::Content(part))) =
                    reply.decode() =>
            {
                Ok(part)
            }
            _ => Err(corrupt().into()),
        }
    }

    fn run_step(&mut self, step: &Step) -> Result<StepResult, Abort> {
        self.check_signals()?;
        self.steps_since_guess += 1;
        if self.steps_since_guess == STEPS_PER_CHECK {
            self.check_guesses()?;
        }
        let result = loop {
            match self.transaction()?.try_step(step) {
                Ok(result) => break result,
                Err(missing) => drop(self.request(ClusterRequest::Data(missing))?),
            }
        };
        let EvaluationLimits { transaction_bytes_max, skips_oversized_writes, .. } = self.limits;
        let transaction = self.transaction()?;
        // Redis would have stored the value, so the other commands do not expect this error.
        if result == StepResult::TooLong && !skips_oversized_writes {
            transaction.exceed_size_limit();
        }
        check_transaction_size(transaction, transaction_bytes_max)?;
        Ok(result)
    }

    fn interrupt(&mut self, abort: Abort) -> Interrupted {
        self.abort = Some(abort);
        Interrupted
    }

    fn try_move(&mut self, from: &Bytes, to: &Bytes) -> Result<bool, Abort> {
        if !self.transaction()?.kind_of(from).is_collection() {
            return Ok(false);
        }
        let request = ClusterRequest::CanMove { from: from.clone(), to: to.clone() };
        let can_move = matches!(self.request(request)?, ClusterAnswer::CanMove(true));
        if can_move {
            self.transaction()?.move_collection(from, to);
        }
        Ok(can_move)
    }
}

impl StepExecutor for Evaluation {
    fn step(&mut self, step: Step) -> Result<StepResult, Interrupted> {
        match self.run_step(&step) {
            // The procedure's earlier writes must not be applied without this one.
            Ok(StepResult::Corrupt) => Err(self.interrupt(corrupt().into())),
            result => result.map_err(|abort| self.interrupt(abort)),
        }
    }

    fn get_range(&mut self, key: &Bytes, range: Range<usize>) -> Result<Bytes, Interrupted> {
        self.read_range(key, range).map_err(|abort| self.interrupt(abort))
    }

    fn move_collection(&mut self, from: &Bytes, to: &Bytes) -> Result<bool, Interrupted> {
        self.try_move(from, to).map_err(|abort| self.interrupt(abort))
    }
}

/// # Errors
/// The sidecar would hold more than `bytes_max` of the transaction's reads, or of its writes.
pub fn check_transaction_size(
    transaction: &Transaction,
    bytes_max: usize,
) -> Result<(), RespReply> {
    if transaction.read_bytes().max(transaction.written_bytes()) > bytes_max {
        return Err(RespReply::error(format!(
            "ERR the transaction was not applied: its reads or its writes exceed the limit of \
             {bytes_max} bytes (--resp-transaction-size)"
        )));
    }
    Ok(())
}

fn disconnected() -> Abort {
    Abort::Failed(RespReply::no_effect("not applied: the connection has ended"))
}
