//! Evaluates commands on an uncommitted transaction, on a thread of the pool.
//!
//! ```text
//!   connection's thread                       thread of the pool
//!     apply_all ---- commands, transaction ---> scripts and procedures
//!     reads     <--- request, transaction -----+  blocks
//!               ---- answer, transaction ----->+
//!               <--- replies, transaction -----
//! ```
//!
//! Only one side has the transaction at any time, and only the connection's thread sends requests.

use std::any::Any;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use tandem_client::engine::{BufferedTransaction, PageHint};
use tandem_os::clock::LentClock;
use tandem_protocol::mutants::inheriting;

use super::buffered_keys::{
    BufferLimits, BufferedKeys, CacheGuesses, ClusterAnswer, ClusterLink, ClusterRequest,
    EvaluationSignals, check_transaction_size,
};
use super::listing::{self, ListingCache};
use crate::commands::errors::{contended, error_reply, is_unavailable};
use crate::commands::scripts::limits::ScriptLimits;
use crate::commands::transactional::{Abort, Evaluation, EvaluationLimits};
use crate::execution::cluster::{ClusterAccess, check_buffer_space, check_reply_size};
use crate::execution::runner::CommandRunner;
use crate::execution::shared::thread_pool;
use crate::execution::shared::waiting_scripts::BoundCommand;
use crate::memory::BufferBudget;
use crate::resp::reply::{RespReply, value_bytes};

/// The keys that are read before their size is checked.
const KEYS_PER_READ: usize = 256;

/// A running evaluation checks its reads after this time, and again whenever its time has doubled.
const FIRST_CHECK_AFTER: Duration = Duration::from_millis(250);

/// Outdated keys may lead a script into a long loop or a large allocation, so a run on the cache
/// ends early.
const CACHED_RUN_LIMITS: ScriptLimits =
    ScriptLimits { time_max: Duration::from_millis(50), bytes_max: 8 << 20 };

/// What counts as one transaction for a watch, and what a script's failure aborts.
#[derive(Clone, Copy, Eq, PartialEq)]
pub enum Unit {
    AllCommands,
    EachCommand,
}

type EvaluationResult = Result<Vec<RespReply>, Abort>;

enum Message {
    Request(Box<BufferedTransaction>, ClusterRequest),
    Done(Box<BufferedTransaction>, EvaluationResult),
}

struct ReplyLimits {
    bytes_max: usize,
    buffers: Option<Arc<BufferBudget>>,
}

/// Reads keys in parallel. The commit validates only those that a command then uses.
pub async fn read_in_advance(
    cluster: &ClusterAccess,
    mut keys: Vec<Bytes>,
    transaction: &mut BufferedTransaction,
) -> Result<(), RespReply> {
    // The keys of one key set take one request.
    if let Some(partitioner) = cluster.known_partitioner().filter(|_| keys.len() > KEYS_PER_READ) {
        keys.sort_by_cached_key(|key| partitioner.key_set(key));
    }
    transaction.limit_read_ahead(cluster.options.transaction_bytes_max / 2);
    for keys in keys.chunks(KEYS_PER_READ) {
        transaction.read_in_advance(keys).await.map_err(|error| error_reply(&error))?;
        check_transaction_size(transaction, cluster.options.transaction_bytes_max)?;
    }
    Ok(())
}

/// Applies commands that are not local, in order.
pub async fn apply_all(
    runner: &CommandRunner,
    commands: Vec<BoundCommand>,
    unit: Unit,
    transaction: &mut BufferedTransaction,
) -> EvaluationResult {
    apply(runner, commands, unit, None, transaction).await
}

/// Like `apply_all` for a pipeline whose sorted `declared` keys have not been read. The first run
/// guesses all keys from the cache, so that one round trip reads them and their pages.
pub async fn apply_from_cache(
    runner: &CommandRunner,
    commands: Vec<BoundCommand>,
    declared: Vec<Bytes>,
    transaction: &mut BufferedTransaction,
) -> EvaluationResult {
    let cache = CacheGuesses { shared: runner.cluster.shared.clone(), declared };
    apply(runner, commands, Unit::EachCommand, Some(cache), transaction).await
}

async fn apply(
    runner: &CommandRunner,
    commands: Vec<BoundCommand>,
    unit: Unit,
    cache: Option<CacheGuesses>,
    transaction: &mut BufferedTransaction,
) -> EvaluationResult {
    let cluster = &runner.cluster;
    let permit = cluster.shared.evaluation_permits.clone().acquire_owned();
    let permit =
        tokio::time::timeout(cluster.options.timeout, permit).await.map_err(|_| contended())?;
    let (outbox, inbox) = thread_pool::channel();
    let (answers, received_answers) = mpsc::channel();
    let requests = outbox.clone();
    let link: ClusterLink = Box::new(move |transaction, request| {
        requests.send(Message::Request(transaction, request));
        let (transaction, answer, clock) = received_answers.recv().ok()?;
        // In the simulator, virtual time has advanced while this thread was blocked.
        LentClock::adopt(clock);
        Some((transaction, answer))
    });
    let limits = BufferLimits {
        transaction_bytes_max: cluster.options.transaction_bytes_max,
        memory_bytes_max: cluster.session.engine().command_bytes_max(),
    };
    let signals = CancelOnDrop(Arc::default());
    // The pool's thread owns the transaction until it is done. An empty one holds its place.
    let lent =
        Box::new(std::mem::replace(transaction, runner.session.engine().begin_transaction()));
    let keys = Box::new(BufferedKeys::new(lent, link, signals.0.clone(), limits, cache));
    let key_bytes_max = cluster.key_bytes_max();
    let script = ScriptLimits::current();
    let evaluation = Evaluation::new(keys, EvaluationLimits { key_bytes_max, script });
    let reply_limits = ReplyLimits {
        bytes_max: cluster.reply_bytes_max(),
        buffers: cluster.buffers.get().cloned(),
    };
    let clock = LentClock::of_current_thread();
    thread_pool::spawn(inheriting(move || {
        clock.adopt();
        let (result, mut evaluation) = evaluate(&commands, unit, &reply_limits, evaluation);
        drop(permit);
        if let Some(mut transaction) = buffer_of(&mut evaluation).transaction.take() {
            transaction.close_collection();
            outbox.send(Message::Done(transaction, result));
        }
    }))
    .map_err(|error| {
        RespReply::no_effect(format!("not applied: cannot start a thread: {error}"))
    })?;
    let mut serving = pin!(async {
        let mut listings = ListingCache::default();
        loop {
            match inbox.receive().await {
                Message::Request(mut lent, request) => {
                    let answer = Box::pin(serve(runner, &mut lent, &mut listings, request)).await;
                    let clock = LentClock::of_current_thread();
                    answers
                        .send((lent, answer, clock))
                        .expect("the evaluation waits for its answer");
                }
                Message::Done(returned, result) => return (returned, result),
            }
        }
    });
    let mut delay = FIRST_CHECK_AFTER;
    loop {
        if let Ok((returned, result)) = tokio::time::timeout(delay, &mut serving).await {
            *transaction = *returned;
            return result;
        }
        signals.0.should_check_reads.store(true, Relaxed);
        delay *= 2;
    }
}

async fn serve(
    runner: &CommandRunner,
    transaction: &mut BufferedTransaction,
    cache: &mut ListingCache,
    request: ClusterRequest,
) -> Result<ClusterAnswer, RespReply> {
    let failed = |error| error_reply(&error);
    match request {
        ClusterRequest::Keys(keys) => read_in_advance(&runner.cluster, keys, transaction).await?,
        ClusterRequest::Predicted { declared, used } => {
            read_predicted(&runner.cluster, declared, used, transaction).await?;
        }
        ClusterRequest::Data(missing) => transaction.fetch(&missing).await.map_err(failed)?,
        ClusterRequest::CheckReads => transaction.check_reads().await.map_err(failed)?,
        ClusterRequest::CanMove { from, to } => {
            return transaction
                .can_move(&from, &to)
                .await
                .map(ClusterAnswer::CanMove)
                .map_err(failed);
        }
        ClusterRequest::Keyspace(database, command) => {
            return listing::run(runner, transaction, cache, database, &command)
                .await
                .map(ClusterAnswer::Reply);
        }
        ClusterRequest::Info(sections) => {
            return Ok(ClusterAnswer::Reply((runner.info)(sections).await));
        }
    }
    check_transaction_size(transaction, runner.cluster.options.transaction_bytes_max)?;
    if transaction.is_stale() { Err(contended()) } else { Ok(ClusterAnswer::Done) }
}

/// Reads the sorted `declared` keys, together with those that a run on the cache has `used`.
async fn read_predicted(
    cluster: &ClusterAccess,
    declared: Vec<Bytes>,
    used: Vec<(Bytes, PageHint)>,
    transaction: &mut BufferedTransaction,
) -> Result<(), RespReply> {
    cluster.shared.key_cache.add_hints(&declared, transaction);
    let mut keys = declared.clone();
    for (key, hint) in used {
        transaction.expect(&key, hint);
        keys.extend(declared.binary_search(&key).is_err().then_some(key));
    }
    // The cache may be outdated, so the commands may not need the undeclared keys. Those must
    // neither fail them, nor delay them for long, nor use up the transaction's limit.
    if keys.len() > declared.len() {
        let read = read_in_advance(cluster, keys, transaction);
        let result = tokio::time::timeout(cluster.stall_timeout() / 2, read).await;
        let is_large = transaction.read_bytes() > cluster.options.transaction_bytes_max / 16;
        if is_large || !matches!(result, Ok(Ok(()))) {
            transaction.discard_read_ahead();
            cluster.shared.key_cache.remove(declared.iter());
        }
    }
    read_in_advance(cluster, declared, transaction).await
}

fn buffer_of(evaluation: &mut Evaluation) -> &mut BufferedKeys {
    let keys: &mut dyn Any = evaluation.keys.as_mut();
    keys.downcast_mut().expect("`apply` has created the evaluation")
}

/// Runs on a thread of the pool, until a run has made no wrong guess.
fn evaluate(
    commands: &[BoundCommand],
    unit: Unit,
    reply_limits: &ReplyLimits,
    mut evaluation: Evaluation,
) -> (EvaluationResult, Evaluation) {
    // The errors that replace the scripts of a group that were killed.
    let mut killed = BTreeMap::new();
    let limits = evaluation.limits.script;
    loop {
        let is_on_cache = buffer_of(&mut evaluation).is_on_cache();
        evaluation.limits.script = if is_on_cache { limits.min(CACHED_RUN_LIMITS) } else { limits };
        let result;
        (result, evaluation) = run_once(commands, unit, reply_limits, &mut killed, evaluation);
        // A wrong guess can also cause an error, so errors are checked like results (rule 58).
        let result = match result {
            Err(Abort::Failed(ref error)) if is_unavailable(error) => result,
            Err(Abort::Killed(_) | Abort::WrongGuess | Abort::Declined(_)) => result,
            Ok(_) | Err(Abort::Failed(_) | Abort::ScriptLimit(_)) => {
                buffer_of(&mut evaluation).check_guesses().and(result)
            }
        };
        if !matches!(result, Err(Abort::WrongGuess)) {
            return (result, evaluation);
        }
    }
}

/// If a script of a group is stopped, the other commands run again without it, on the same reads.
fn run_once(
    commands: &[BoundCommand],
    unit: Unit,
    reply_limits: &ReplyLimits,
    killed: &mut BTreeMap<usize, RespReply>,
    mut evaluation: Evaluation,
) -> (EvaluationResult, Evaluation) {
    let mut stopped = killed.clone();
    evaluation.drop_replies();
    let is_group = unit == Unit::EachCommand && commands.len() > 1;
    let mut results = Vec::with_capacity(commands.len());
    let mut reply_bytes = 0;
    while let Some((command, database)) = commands.get(results.len()) {
        if is_group && !results.is_empty() {
            evaluation.keys.start_transaction();
        }
        let result;
        (result, evaluation) = match command {
            _ if let Some(error) = stopped.get(&results.len()) => (Ok(error.clone()), evaluation),
            command => crate::script::evaluate(command, *database, evaluation),
        };
        match result {
            Ok(reply) => {
                reply_bytes += value_bytes(&reply);
                let kept = check_reply_size(reply_limits.bytes_max, reply_bytes)
                    .map_err(Abort::from)
                    .and_then(|()| evaluation.keep_reply(&reply))
                    .and_then(|()| {
                        Ok(check_buffer_space(reply_limits.buffers.as_deref(), reply_bytes)?)
                    });
                if let Err(abort) = kept {
                    return (Err(abort), evaluation);
                }
                results.push(reply);
            }
            Err(ref abort @ (Abort::ScriptLimit(ref error) | Abort::Killed(ref error)))
                if is_group
                    && let Some(transaction) = &mut buffer_of(&mut evaluation).transaction =>
            {
                transaction.discard_writes();
                stopped.insert(results.len(), error.clone());
                // A kill outlasts this run. A limit does not, because a wrong guess may have caused
                // it.
                if let Abort::Killed(_) = abort {
                    killed.insert(results.len(), error.clone());
                }
                results = Vec::new();
                reply_bytes = 0;
                evaluation.drop_replies();
            }
            Err(abort) => return (Err(abort), evaluation),
        }
    }
    (Ok(results), evaluation)
}

/// Stops the evaluation of a connection that has ended.
struct CancelOnDrop(Arc<EvaluationSignals>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.is_cancelled.store(true, Relaxed);
    }
}
