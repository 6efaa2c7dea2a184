//! Predicts the keys and pages of scripts, by running them on the sidecar's cache (rule 58).
//!
//! The real run can then read all of them in one round trip, while it holds its reservation.
//!
//! Invariant: a dry run sends no request. Only the names of its keys and its operations leave it.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tandem_client::{PageHint, Transaction};
use tandem_os::clock::LentClock;
use tandem_protocol::message::{Step, StepResult};

use super::evaluation::read_in_advance;
use crate::commands::parsed::ParsedCommand;
use crate::commands::scripts::limits::ScriptLimits;
use crate::commands::transactional::{Abort, EvaluatedKeys, Evaluation, EvaluationLimits};
use crate::execution::cluster::SharedExecution;
use crate::execution::runner::CommandRunner;
use crate::execution::shared::key_cache::CACHED_KEYS_MAX;
use crate::execution::shared::thread_pool;
use crate::execution::shared::waiting_scripts::BoundCommand;

/// Outdated keys may lead a script into an endless loop, so a dry run ends early.
const SCRIPT_LIMITS: ScriptLimits =
    ScriptLimits { time_max: Duration::from_millis(50), bytes_max: 8 << 20 };
const STEPS_MAX: usize = 4_096;
const WRITTEN_BYTES_MAX: usize = 4 << 20;
const MEMORY_BYTES_MAX: usize = 16 << 20;

/// What a dry run has found.
#[derive(Default)]
pub struct Prediction {
    /// The keys that it has used, and its operations on each.
    keys: Vec<(Bytes, PageHint)>,
    pub writes: bool,
}

/// The keys of a dry run. One that is not cached counts as absent.
struct CachedKeys {
    shared: Arc<SharedExecution>,
    transaction: Transaction,
    steps: usize,
}

/// Predicts nothing unless the cache has one of the `declared` keys.
pub async fn predict(
    runner: &CommandRunner,
    declared: &[Bytes],
    commands: Vec<BoundCommand>,
) -> Prediction {
    let (cluster, shared) = (&runner.cluster, &runner.cluster.shared);
    let is_cached = |key| shared.key_cache.get(key).is_some();
    let is_useful = declared.len() <= CACHED_KEYS_MAX && declared.iter().any(is_cached);
    let permit = is_useful.then(|| shared.evaluation_permits.clone().try_acquire_owned().ok());
    let Some(permit) = permit.flatten() else { return Prediction::default() };
    let keys =
        CachedKeys { shared: shared.clone(), transaction: runner.session.transaction(), steps: 0 };
    let script = ScriptLimits::current().min(SCRIPT_LIMITS);
    let limits = EvaluationLimits { key_bytes_max: cluster.key_bytes_max(), script };
    let (outbox, inbox) = thread_pool::channel();
    let clock = LentClock::of_current_thread();
    let spawned = thread_pool::spawn(move || {
        clock.adopt();
        let prediction = run(&commands, Evaluation::new(Box::new(keys), limits));
        drop(permit);
        outbox.send(prediction);
    });
    if spawned.is_ok() { inbox.receive().await } else { Prediction::default() }
}

fn run(commands: &[BoundCommand], mut evaluation: Evaluation) -> Prediction {
    for (command, database) in commands {
        if !matches!(command, ParsedCommand::Local(..)) {
            let result;
            (result, evaluation) = crate::script::evaluate(command, *database, evaluation);
            if result.is_err() {
                break;
            }
        }
    }
    let keys: &dyn Any = evaluation.keys.as_ref();
    let keys: &CachedKeys = keys.downcast_ref().expect("`predict` has created the evaluation");
    let transaction = &keys.transaction;
    Prediction { keys: transaction.used_keys().collect(), writes: transaction.written_bytes() > 0 }
}

impl Prediction {
    /// Reads the predicted keys together with the sorted `declared` ones. The commands may not
    /// need the predicted ones, so this reads nothing if they are refused, unavailable or large.
    pub async fn read(
        self,
        runner: &CommandRunner,
        declared: &[Bytes],
        transaction: &mut Transaction,
    ) {
        let cluster = &runner.cluster;
        cluster.shared.key_cache.add_hints(declared, transaction);
        let mut keys = declared.to_vec();
        for (key, hint) in self.keys {
            transaction.expect(&key, hint);
            keys.extend(declared.binary_search(&key).is_err().then_some(key));
        }
        if keys.len() == declared.len() {
            return;
        }
        let read = read_in_advance(cluster, keys, transaction);
        let result = tokio::time::timeout(cluster.stall_timeout() / 2, read).await;
        // Keys that are not needed must not use up the transaction's limit.
        let is_large = transaction.read_bytes() > cluster.options.transaction_bytes_max / 16;
        if is_large || !matches!(result, Ok(Ok(()))) {
            transaction.discard_read_ahead();
            cluster.shared.key_cache.remove(declared.iter());
        }
    }
}

impl CachedKeys {
    /// Returns `None` if the step needs pages that are not cached.
    fn try_step(&mut self, step: &Step) -> Result<Option<StepResult>, Abort> {
        let transaction = &mut self.transaction;
        self.steps += 1;
        if self.steps > STEPS_MAX
            || transaction.known_keys() > CACHED_KEYS_MAX
            || transaction.written_bytes() > WRITTEN_BYTES_MAX
        {
            return Err(Abort::WrongGuess);
        }
        if transaction.lacks_key(step) {
            match self.shared.key_cache.get(&step.key) {
                Some(entry) => transaction.guess_cached(step.key.clone(), &entry.key),
                None => transaction.guess_absent(step.key.clone()),
            }
        }
        Ok(transaction.guess_step(step))
    }
}

impl EvaluatedKeys for CachedKeys {
    fn start_command(&mut self) {
        self.transaction.start_command();
    }

    fn start_transaction(&mut self) {}

    fn memory_bytes_max(&self) -> usize {
        MEMORY_BYTES_MAX
    }

    /// A dry run does not wait for memory.
    fn reserve(&mut self, bytes: usize) -> Result<(), Abort> {
        let is_granted = bytes <= MEMORY_BYTES_MAX && self.transaction.try_reserve(bytes).is_ok();
        if is_granted { Ok(()) } else { Err(Abort::WrongGuess) }
    }

    /// A script continues past a collection whose pages are not cached, as if it were empty.
    fn run_steps(&mut self, steps: Vec<Step>) -> Result<Vec<StepResult>, Abort> {
        let run = |step: &Step| {
            let result = self.try_step(step)?;
            result.or_else(|| self.transaction.result_if_empty(step)).ok_or(Abort::WrongGuess)
        };
        steps.iter().map(run).collect()
    }

    /// A procedure relies on results that agree with each other.
    fn run_step(&mut self, step: Step) -> Result<StepResult, Abort> {
        self.try_step(&step)?.ok_or(Abort::WrongGuess)
    }

    fn move_collection(&mut self, _: &Bytes, _: &Bytes) -> Result<bool, Abort> {
        Err(Abort::WrongGuess)
    }
}
