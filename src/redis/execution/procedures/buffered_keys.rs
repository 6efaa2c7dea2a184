//! The keys of an evaluation in a sidecar: the buffer of an optimistic transaction (rule 58).
//!
//! The evaluation does not wait for each undeclared key. It guesses that the key is absent, and all
//! commands run again if a guess was wrong. A first run may instead guess every key from the
//! sidecar's cache. That run always counts as wrong, and only shows which keys and pages to read.
//!
//! Invariant: no result of a run leaves the evaluation before `check_guesses` has passed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use tandem_client::engine::{BufferedTransaction, MissingData, PageHint};
use tandem_protocol::collections::ValueKind;
use tandem_protocol::database::Database;
use tandem_protocol::message::{Step, StepResult};
use tandem_protocol::mutants::{Mutant, planted};

use crate::commands::errors::{is_unavailable, out_of_memory};
use crate::commands::key_command::{KeyCommand, KeyOp};
use crate::commands::parsed::KeyspaceCommand;
use crate::commands::transactional::{Abort, EvaluatedKeys, ReplyUse, SidecarQuery};
use crate::execution::cluster::SharedExecution;
use crate::execution::shared::key_cache::CACHED_KEYS_MAX;
use crate::resp::reply::RespReply;

/// This many runs guess all keys. Each further one first waits for four times as many keys as the
/// last, so that a chain of n keys, of which each names the next, needs O(log n) runs.
const GUESSING_RUNS: u32 = 3;

/// The guesses are checked when they outnumber the keys that were read by this factor.
const GUESSES_PER_KNOWN_KEY: usize = 256;
const GUESSES_MIN: usize = 4_096;

/// They are also checked after this many steps without a new guess, which may be an endless loop.
const STEPS_PER_CHECK: usize = 4_096;

/// Beyond this many keys, a `DEL` whose reply is discarded does not read its key. A smaller script
/// would often use that key again, and need another run.
const UNREAD_DELETES_AFTER_KEYS: usize = 64;

/// About 64 writes.
const OPEN_AFTER_BYTES: usize = 8 << 10;

/// A run on the cache ends when it has written this much.
const CACHED_RUN_BYTES_MAX: usize = 4 << 20;

/// It also ends when it needs this much working memory.
const CACHED_RUN_MEMORY_BYTES_MAX: usize = 16 << 20;

/// Who evaluates a step.
#[derive(Clone, Copy)]
enum Caller {
    /// A command that consists of steps, in a script or by itself.
    Command,
    Procedure,
}

/// What an evaluation needs from its connection's thread.
pub enum ClusterRequest {
    Keys(Vec<Bytes>),
    /// The keys that a run on the cache has used, each with its operations.
    Predicted {
        declared: Vec<Bytes>,
        used: Vec<(Bytes, PageHint)>,
    },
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
            Box<BufferedTransaction>,
            ClusterRequest,
        ) -> Option<(Box<BufferedTransaction>, Result<ClusterAnswer, RespReply>)>
        + Send,
>;

/// How the connection's thread interrupts a running evaluation.
#[derive(Default)]
pub struct EvaluationSignals {
    /// Nobody waits for the result any more.
    pub is_cancelled: AtomicBool,
    /// The evaluation has run for a while, so a conflict should be found before the commit.
    pub should_check_reads: AtomicBool,
}

#[derive(Clone, Copy)]
pub struct BufferLimits {
    /// Applies separately to the reads and to the writes.
    pub transaction_bytes_max: usize,
    /// The limit on the working memory and the replies of the commands.
    pub memory_bytes_max: usize,
}

/// The source of the guesses of a first run.
pub struct CacheGuesses {
    pub shared: Arc<SharedExecution>,
    /// The keys that are read after that run, whether it has used them or not.
    pub declared: Vec<Bytes>,
}

/// When a run starts to guess the keys that it has not read, instead of waiting for them.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Guessing {
    AfterReads(usize),
    Never,
}

/// A transaction and its way to the cluster.
pub struct BufferedKeys {
    /// `None` only after the connection has ended.
    pub transaction: Option<Box<BufferedTransaction>>,
    link: ClusterLink,
    signals: Arc<EvaluationSignals>,
    limits: BufferLimits,
    /// Set during a run on the cache, which sends no request.
    cache: Option<CacheGuesses>,
    /// The runs that a wrong guess has ended.
    restarts: u32,
    guessing: Guessing,
    /// The number of guesses at the last signal.
    guesses_at_signal: usize,
    steps_since_guess: usize,
    /// The argument of the latest `reserve`.
    reserved_bytes: usize,
    /// No run has used a key again that it had deleted without reading it.
    may_delete_unread: bool,
}

impl BufferedKeys {
    pub fn new(
        transaction: Box<BufferedTransaction>,
        link: ClusterLink,
        signals: Arc<EvaluationSignals>,
        limits: BufferLimits,
        cache: Option<CacheGuesses>,
    ) -> BufferedKeys {
        BufferedKeys {
            transaction: Some(transaction),
            link,
            signals,
            limits,
            cache,
            restarts: 0,
            guessing: Guessing::AfterReads(0),
            guesses_at_signal: 0,
            steps_since_guess: 0,
            reserved_bytes: 0,
            may_delete_unread: true,
        }
    }

    pub fn is_on_cache(&self) -> bool {
        self.cache.is_some()
    }

    fn transaction(&mut self) -> Result<&mut BufferedTransaction, Abort> {
        self.transaction.as_deref_mut().ok_or_else(disconnected)
    }

    fn request(&mut self, request: ClusterRequest) -> Result<ClusterAnswer, Abort> {
        let lent = self.transaction.take().ok_or_else(disconnected)?;
        let (returned, answer) = (self.link)(lent, request).ok_or_else(disconnected)?;
        self.transaction = Some(returned);
        Ok(answer?)
    }

    /// Reads the guessed keys. If one exists, the transaction is ready for the next run.
    pub fn check_guesses(&mut self) -> Result<(), Abort> {
        // The results of a run on the cache are always discarded. It only predicts the keys and
        // pages, which one round then reads (rule 58).
        if let Some(CacheGuesses { declared, .. }) = self.cache.take() {
            let transaction = self.transaction()?;
            let used = transaction.used_keys().collect();
            transaction.take_guesses();
            transaction.restart();
            self.steps_since_guess = 0;
            self.request(ClusterRequest::Predicted { declared, used })?;
            return Err(Abort::WrongGuess);
        }
        let keys = self.transaction()?.take_guesses();
        if keys.is_empty() {
            return Ok(());
        }
        let read = self.request(ClusterRequest::Keys(keys.clone()));
        if read.is_ok() && self.transaction()?.check_guesses(&keys) {
            return Ok(());
        }
        let bytes_max = self.limits.transaction_bytes_max;
        let transaction = self.transaction()?;
        transaction.restart();
        // The next run may not need the keys to which a wrong guess has led, so they must not use
        // up the limit. Those that exist stay, so that each run knows more than the last.
        let is_misled =
            transaction.read_bytes() > bytes_max / 2 && transaction.has_found_any(&keys);
        if is_misled {
            transaction.discard_absent_keys();
        }
        self.restarts += 1;
        self.guessing = match read {
            Err(Abort::Failed(error)) if is_unavailable(&error) => return Err(error.into()),
            // Only a wrong guess may have led to a key that is refused.
            Err(_) if !is_misled => Guessing::Never,
            Ok(_) | Err(_) => {
                let run = self.restarts.checked_sub(GUESSING_RUNS);
                Guessing::AfterReads(run.map_or(0, |run| 4_usize.saturating_pow(run + 1)))
            }
        };
        Err(Abort::WrongGuess)
    }

    /// Reads or guesses those of the keys that were not read yet.
    fn read_or_guess(&mut self, keys: impl Iterator<Item = Bytes>) -> Result<(), Abort> {
        let transaction = self.transaction.as_deref_mut().ok_or_else(disconnected)?;
        if let Some(CacheGuesses { shared, .. }) = &self.cache {
            for key in keys.take(CACHED_KEYS_MAX + 1) {
                match shared.key_cache.get(&key) {
                    _ if transaction.has_read(&key) => {}
                    Some(entry) => transaction.guess_cached(key, &entry.key),
                    None => transaction.guess_absent(key),
                }
            }
            return Ok(());
        }
        if self.guessing != Guessing::AfterReads(0) {
            let unread = Vec::from_iter(keys.filter(|key| !transaction.has_read(key)));
            if !unread.is_empty() {
                if let Guessing::AfterReads(reads) = &mut self.guessing {
                    *reads -= 1;
                }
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
        let known = transaction.known_keys().saturating_sub(guesses);
        // Guesses take memory like reads. Reading them now enforces the limit on the reads.
        let bytes = transaction.read_bytes() + transaction.guessed_bytes();
        if guesses > GUESSES_MIN.max(GUESSES_PER_KNOWN_KEY * known)
            || bytes > self.limits.transaction_bytes_max
        {
            self.check_guesses()?;
        }
        Ok(())
    }

    /// Evaluates a step on the cache, or ends that run.
    fn guess(&mut self, step: &Step, caller: Caller) -> Result<StepResult, Abort> {
        if self.transaction()?.lacks_key(step) {
            self.read_or_guess(std::iter::once(step.key.clone()))?;
        }
        let transaction = self.transaction()?;
        let is_small = transaction.known_keys() <= CACHED_KEYS_MAX
            && transaction.written_bytes() <= CACHED_RUN_BYTES_MAX;
        let result = is_small.then(|| match (transaction.guess_step(step), caller) {
            // A script continues past a collection whose pages are not cached, to find its other
            // keys. A procedure relies on results that agree with each other.
            (None, Caller::Command) => transaction.result_if_empty(step),
            (result, _) => result,
        });
        result.flatten().ok_or_else(|| self.end_cached_run())
    }

    fn end_cached_run(&mut self) -> Abort {
        self.check_guesses().expect_err("a run on the cache always counts as wrong")
    }

    fn buffer(&mut self, step: &Step, caller: Caller) -> Result<StepResult, Abort> {
        self.check_signals()?;
        self.steps_since_guess += 1;
        if self.steps_since_guess == STEPS_PER_CHECK {
            self.check_guesses()?;
        }
        if self.cache.is_some() {
            return self.guess(step, caller);
        }
        if self.transaction()?.has_deleted_unread(&step.key) {
            self.may_delete_unread = false;
            self.check_guesses()?;
            self.transaction()?.restart();
            return Err(Abort::WrongGuess);
        }
        let transaction = self.transaction()?;
        // Few steps would gain nothing, because most use different keys.
        if transaction.written_bytes() > OPEN_AFTER_BYTES {
            transaction.keep_collections_open();
        }
        let result = loop {
            match self.transaction()?.try_step(step) {
                Ok(result) => break result,
                Err(missing) => drop(self.request(ClusterRequest::Data(missing))?),
            }
        };
        let transaction_bytes_max = self.limits.transaction_bytes_max;
        let transaction = self.transaction()?;
        // Redis would have stored the value, so the other commands do not expect this error.
        if result == StepResult::TooLong && !planted(Mutant::OversizedWriteSkipped) {
            transaction.exceed_size_limit();
        }
        check_transaction_size(transaction, transaction_bytes_max)?;
        Ok(result)
    }
}

impl EvaluatedKeys for BufferedKeys {
    fn start_command(&mut self) {
        self.transaction.iter_mut().for_each(|transaction| transaction.start_command());
    }

    fn start_transaction(&mut self) {
        self.transaction.iter_mut().for_each(|transaction| transaction.start_merged());
    }

    fn can_defer(&self) -> bool {
        let is_large = |keys| keys > UNREAD_DELETES_AFTER_KEYS;
        self.may_delete_unread
            && self.cache.is_none()
            && self.transaction.as_ref().is_some_and(|it| is_large(it.known_keys()))
    }

    fn defer(&mut self, operations: &[KeyCommand], _: ReplyUse) -> Result<bool, Abort> {
        if !operations.iter().all(|operation| operation.op == KeyOp::Delete) {
            return Ok(false);
        }
        let bytes_max = self.limits.transaction_bytes_max;
        for KeyCommand { key, op, .. } in operations {
            let transaction = self.transaction()?;
            if !transaction.has_read(key) {
                transaction.delete_unread(key.clone());
                check_transaction_size(transaction, bytes_max)?;
            } else if !transaction.has_deleted_unread(key) {
                self.buffer(&op.step(key.clone()), Caller::Command)?;
            }
        }
        Ok(true)
    }

    fn allow_reserve(&mut self, is_allowed: bool) {
        self.transaction.iter_mut().for_each(|transaction| transaction.allow_reserve(is_allowed));
    }

    fn run_steps(&mut self, steps: Vec<Step>) -> Result<Vec<StepResult>, Abort> {
        let transaction = self.transaction()?;
        let unread = steps.iter().filter(|step| transaction.lacks_key(step));
        let unread = Vec::from_iter(unread.map(|step| step.key.clone()));
        self.read_or_guess(unread.into_iter())?;
        let mut results = Vec::with_capacity(steps.len());
        let reserved_bytes = self.reserved_bytes;
        for step in &steps {
            let result = self.buffer(step, Caller::Command)?;
            // A command can name one key many times. Only a plain string is shared.
            let is_copy = matches!(result, StepResult::Collection(..))
                || matches!(result, StepResult::Found(..)) && self.is_paged_string(&step.key);
            if is_copy && steps.len() > 1 {
                self.reserve(self.reserved_bytes + result.bytes())?;
            }
            results.push(result);
        }
        self.reserved_bytes = reserved_bytes;
        Ok(results)
    }

    fn memory_bytes_max(&self) -> usize {
        self.limits.memory_bytes_max
    }

    fn reserve(&mut self, bytes: usize) -> Result<(), Abort> {
        if self.cache.is_some() && bytes > CACHED_RUN_MEMORY_BYTES_MAX {
            return Err(self.end_cached_run());
        }
        if bytes > self.limits.memory_bytes_max {
            return Err(out_of_memory(self.limits.memory_bytes_max).into());
        }
        self.reserved_bytes = bytes;
        while let Err(missing) = self.transaction()?.try_reserve(bytes) {
            if self.cache.is_some() {
                return Err(self.end_cached_run());
            }
            self.request(ClusterRequest::Data(missing))?;
        }
        Ok(())
    }

    /// A procedure has announced its keys, and waits for any other.
    fn run_step(&mut self, step: Step) -> Result<StepResult, Abort> {
        self.buffer(&step, Caller::Procedure)
    }

    fn move_collection(&mut self, from: &Bytes, to: &Bytes) -> Result<bool, Abort> {
        if !self.transaction()?.kind_of(from).is_collection() {
            return Ok(false);
        }
        if self.cache.is_some() {
            return Err(self.end_cached_run());
        }
        let request = ClusterRequest::CanMove { from: from.clone(), to: to.clone() };
        let can_move = matches!(self.request(request)?, ClusterAnswer::CanMove(true));
        if can_move {
            self.transaction()?.move_collection(from, to);
        }
        Ok(can_move)
    }

    fn read_in_advance(&mut self, keys: Vec<Bytes>) -> Result<(), Abort> {
        self.read_or_guess(keys.into_iter())
    }

    fn is_paged_string(&self, key: &Bytes) -> bool {
        self.transaction.as_ref().is_some_and(|it| it.kind_of(key) == ValueKind::PagedString)
    }

    fn ask(&mut self, query: SidecarQuery) -> Result<RespReply, Abort> {
        let request = match query {
            SidecarQuery::Keyspace(database, command) => {
                // A listing would contradict a wrong guess.
                self.check_guesses()?;
                ClusterRequest::Keyspace(database, command)
            }
            SidecarQuery::Info(sections) => ClusterRequest::Info(sections),
            SidecarQuery::Subscribers(user, args) => {
                return Ok(user
                    .subscribers
                    .describe(&args[0], &args[1..])
                    .unwrap_or_else(|error| error));
            }
        };
        match self.request(request)? {
            ClusterAnswer::Reply(reply) => Ok(reply),
            ClusterAnswer::Done | ClusterAnswer::CanMove(_) => {
                unreachable!("a command has a reply")
            }
        }
    }

    fn check_signals(&mut self) -> Result<(), Abort> {
        if self.signals.is_cancelled.load(Relaxed) {
            return Err(disconnected());
        }
        if self.signals.should_check_reads.load(Relaxed) {
            self.signals.should_check_reads.store(false, Relaxed);
            // A wrong guess may have led into an endless loop.
            let guesses = self.transaction()?.guesses().len();
            let is_stuck = guesses == std::mem::replace(&mut self.guesses_at_signal, guesses);
            if is_stuck || self.cache.is_some() {
                self.check_guesses()?;
            }
            self.request(ClusterRequest::CheckReads)?;
        }
        Ok(())
    }
}

/// # Errors
/// The sidecar would hold more than `bytes_max` of the transaction's reads, or of its writes.
pub fn check_transaction_size(
    transaction: &BufferedTransaction,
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
