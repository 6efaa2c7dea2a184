//! Runs one script to its end: its attempts, and the reads between them.
//!
//! Restarting for each undeclared key takes quadratic time. After a few restarts, a dry run
//! therefore finds the remaining keys: it is suspended for each read, and its result is discarded.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use tandem_client::{Error, Transaction};
use tandem_os::clock;

use super::Script;
use super::budget::{BYTES_MAX, Limit, Stop, TIME_MAX, Tier, UNDECLARED_KEYS_MAX};
use super::execution::{Execution, Inputs};
use super::sandbox::Sandbox;
use crate::resp::reply::Reply;

const RESTARTS_BEFORE_DRY_RUN: usize = 4;

/// Each suspended dry run holds an interpreter. Further scripts make do with restarts.
const DRY_RUNS_MAX: usize = 8;

/// Undeclared keys that are read concurrently, before their size is checked.
const KEYS_PER_READ: usize = 64;

/// After a script that took longer than this, other connections get a turn.
const TIME_BEFORE_YIELD: Duration = Duration::from_millis(1);

thread_local! {
    static DRY_RUNS: Cell<usize> = const { Cell::new(0) };
}

/// Why a script has no reply of its own.
enum Aborted {
    Read(Error),
    Exceeded(Limit),
    Interpreter(mlua::Error),
}

struct Run<'a> {
    script: &'a Script,
    inputs: Inputs,
    time_left: Duration,
}

/// The undeclared keys that were read into one transaction.
#[derive(Default)]
struct Undeclared {
    keys: Vec<Bytes>,
    bytes: usize,
}

pub async fn run(script: &Script, transaction: &mut Transaction) -> Result<Reply, Error> {
    let declared: Vec<Bytes> = script.keys.iter().filter(|it| !it.is_empty()).cloned().collect();
    transaction.prefetch(&declared).await?;
    let inputs = Inputs::new(script.is_read_only);
    let mut run = Run { script, inputs, time_left: TIME_MAX };
    let result = run.attempts(transaction).await;
    if TIME_MAX - run.time_left > TIME_BEFORE_YIELD {
        tokio::task::yield_now().await;
    }
    match result {
        Ok(reply) => Ok(reply),
        Err(Aborted::Read(error)) => Err(error),
        Err(Aborted::Exceeded(limit)) => Ok(limit.reply()),
        Err(Aborted::Interpreter(error)) => {
            Ok(Reply::Error(format!("ERR the script could not be run: {error}")))
        }
    }
}

impl Run<'_> {
    async fn attempts(&mut self, transaction: &mut Transaction) -> Result<Reply, Aborted> {
        let script = self.script;
        // Undeclared keys stay out of the caller's transaction until the script has finished.
        let mut base = transaction.clone();
        let mut undeclared = Undeclared::default();
        let (mut tier, mut restarts) = (Tier::SMALL, 0);
        loop {
            let inputs = self.inputs.clone();
            let attempt = self.timed(|deadline| {
                let execution = Execution::new(base.clone(), inputs);
                Sandbox::attempt(tier, script, execution, deadline)
            });
            let (outcome, execution) = attempt.map_err(Aborted::Interpreter)?;
            match outcome {
                Ok(reply) => {
                    *transaction = execution.transaction;
                    return Ok(reply);
                }
                Err(Stop::Exceeded(Limit::Memory)) if tier == Tier::SMALL => tier = Tier::LARGE,
                Err(Stop::Exceeded(limit)) => return Err(Aborted::Exceeded(limit)),
                Err(Stop::MissingKeys) => {
                    restarts += 1;
                    undeclared.read(&execution.missing, &mut base).await?;
                    if restarts == RESTARTS_BEFORE_DRY_RUN
                        && let Some(_permit) = DryRunPermit::take()
                    {
                        let keys = self.dry_run(base.clone()).await?;
                        undeclared.read(&keys, &mut base).await?;
                    }
                }
            }
        }
    }

    /// The keys that the script reads, as far as it can be suspended.
    async fn dry_run(&mut self, transaction: Transaction) -> Result<Vec<Bytes>, Aborted> {
        let script = self.script;
        let mut execution = Execution::new(transaction, self.inputs.clone());
        let dry_run = self.timed(|deadline| Sandbox::dry_run(script, deadline));
        // The next attempt handles a script that is too large for a dry run.
        let Ok(dry_run) = dry_run else { return Ok(Vec::new()) };
        let mut undeclared = Undeclared::default();
        loop {
            let is_suspended;
            (is_suspended, execution) = self.timed(|deadline| dry_run.resume(execution, deadline));
            let missing = std::mem::take(&mut execution.missing);
            if !is_suspended || missing.is_empty() {
                return Ok(undeclared.keys);
            }
            undeclared.read(&missing, &mut execution.transaction).await?;
        }
    }

    /// Charges the processor time of `work`, which is given its deadline.
    fn timed<T>(&mut self, work: impl FnOnce(Duration) -> T) -> T {
        let deadline = clock::thread_time() + self.time_left;
        let result = work(deadline);
        self.time_left = deadline.saturating_sub(clock::thread_time());
        result
    }
}

impl Undeclared {
    async fn read(&mut self, keys: &[Bytes], into: &mut Transaction) -> Result<(), Aborted> {
        if self.keys.len() + keys.len() > UNDECLARED_KEYS_MAX {
            return Err(Aborted::Exceeded(Limit::UndeclaredKeys));
        }
        for batch in keys.chunks(KEYS_PER_READ) {
            into.prefetch(batch).await.map_err(Aborted::Read)?;
            for key in batch {
                let value = into.get(key.clone()).await.map_err(Aborted::Read)?;
                self.bytes += key.len() + value.map_or(0, |it| it.len());
            }
            if self.bytes > BYTES_MAX {
                return Err(Aborted::Exceeded(Limit::UndeclaredKeys));
            }
        }
        self.keys.extend_from_slice(keys);
        Ok(())
    }
}

struct DryRunPermit;

impl DryRunPermit {
    fn take() -> Option<DryRunPermit> {
        (DRY_RUNS.get() < DRY_RUNS_MAX).then(|| {
            DRY_RUNS.set(DRY_RUNS.get() + 1);
            DryRunPermit
        })
    }
}

impl Drop for DryRunPermit {
    fn drop(&mut self) {
        DRY_RUNS.set(DRY_RUNS.get() - 1);
    }
}
