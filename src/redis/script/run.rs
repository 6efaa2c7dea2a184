//! Runs one script to its end: its attempts, and the reads between them.
//!
//! Restarting for each undeclared key takes quadratic time. After a few restarts, a dry run
//! therefore finds the remaining keys: it is suspended for each read, and its result is discarded.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use tandem_client::{Error, Transaction};
use tandem_os::clock;

use super::ScriptInvocation;
use super::budget::{
    BYTES_MAX, ScriptHeapTier, ScriptLimit, ScriptStopReason, UNDECLARED_KEYS_MAX, time_max,
};
use super::execution::{ScriptAttemptState, ScriptInitialState};
use super::sandbox::LuaSandbox;
use crate::resp::reply::RespReply;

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
enum ScriptAbortReason {
    Read(Error),
    Exceeded(ScriptLimit),
    Interpreter(mlua::Error),
}

struct ScriptRunner<'a> {
    script: &'a ScriptInvocation,
    inputs: ScriptInitialState,
    time_left: Duration,
}

/// The undeclared keys that were read into one transaction.
#[derive(Default)]
struct UndeclaredKeyReads {
    keys: Vec<Bytes>,
    bytes: usize,
}

pub async fn run(
    script: &ScriptInvocation,
    transaction: &mut Transaction,
) -> Result<RespReply, Error> {
    let declared: Vec<Bytes> = script.keys.iter().filter(|it| !it.is_empty()).cloned().collect();
    transaction.prefetch_with_ttls(&declared).await?;
    let inputs = ScriptInitialState::new(script.is_read_only);
    let mut run = ScriptRunner { script, inputs, time_left: time_max() };
    let mut extended = transaction.clone();
    let result = run.attempts(&mut extended).await;
    // Inconsistent reads can make a script loop, so they are validated even if it exceeds a limit.
    // At format 1, undeclared keys could instead replace that error by `CROSSSLOT`.
    if result.is_ok() || transaction.is_format_2() {
        *transaction = extended;
    }
    if time_max() - run.time_left > TIME_BEFORE_YIELD {
        tokio::task::yield_now().await;
    }
    match result {
        Ok(reply) => Ok(reply),
        Err(ScriptAbortReason::Read(error)) => Err(error),
        Err(ScriptAbortReason::Exceeded(limit)) => Ok(limit.reply()),
        Err(ScriptAbortReason::Interpreter(error)) => {
            Ok(RespReply::Error(format!("ERR the script could not be run: {error}")))
        }
    }
}

impl ScriptRunner<'_> {
    /// Leaves all reads in `base`, and the writes only if the script runs to its end.
    async fn attempts(&mut self, base: &mut Transaction) -> Result<RespReply, ScriptAbortReason> {
        let script = self.script;
        let mut undeclared = UndeclaredKeyReads::default();
        let (mut tier, mut restarts) = (ScriptHeapTier::SMALL, 0);
        loop {
            let inputs = self.inputs.clone();
            let attempt = self.timed(|deadline| {
                let execution = ScriptAttemptState::new(base.clone(), inputs);
                LuaSandbox::attempt(tier, script, execution, deadline)
            });
            let (outcome, execution) = attempt.map_err(ScriptAbortReason::Interpreter)?;
            match outcome {
                Ok(reply) => {
                    *base = execution.transaction;
                    return Ok(reply);
                }
                Err(ScriptStopReason::Exceeded(ScriptLimit::Memory))
                    if tier == ScriptHeapTier::SMALL =>
                {
                    tier = ScriptHeapTier::LARGE
                }
                Err(ScriptStopReason::Exceeded(limit)) => {
                    return Err(ScriptAbortReason::Exceeded(limit));
                }
                Err(ScriptStopReason::MissingKeys) => {
                    restarts += 1;
                    undeclared.read(&execution.missing, base).await?;
                    if restarts == RESTARTS_BEFORE_DRY_RUN
                        && let Some(_permit) = DryRunPermit::take()
                    {
                        let keys = self.dry_run(base.clone()).await?;
                        undeclared.read(&keys, base).await?;
                    }
                }
            }
        }
    }

    /// The keys that the script reads, as far as it can be suspended.
    async fn dry_run(&mut self, transaction: Transaction) -> Result<Vec<Bytes>, ScriptAbortReason> {
        let script = self.script;
        let mut execution = ScriptAttemptState::new(transaction, self.inputs.clone());
        let dry_run = self.timed(|deadline| LuaSandbox::dry_run(script, deadline));
        // The next attempt handles a script that is too large for a dry run.
        let Ok(dry_run) = dry_run else { return Ok(Vec::new()) };
        let mut undeclared = UndeclaredKeyReads::default();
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

impl UndeclaredKeyReads {
    async fn read(
        &mut self,
        keys: &[Bytes],
        into: &mut Transaction,
    ) -> Result<(), ScriptAbortReason> {
        if self.keys.len() + keys.len() > UNDECLARED_KEYS_MAX {
            return Err(ScriptAbortReason::Exceeded(ScriptLimit::UndeclaredKeys));
        }
        for batch in keys.chunks(KEYS_PER_READ) {
            into.prefetch_with_ttls(batch).await.map_err(ScriptAbortReason::Read)?;
            for key in batch {
                let value = into.get(key.clone()).await.map_err(ScriptAbortReason::Read)?;
                self.bytes += key.len() + value.map_or(0, |it| it.len());
            }
            if self.bytes > BYTES_MAX {
                return Err(ScriptAbortReason::Exceeded(ScriptLimit::UndeclaredKeys));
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
