//! Runs one script to its end: its attempts, and the reads between them.
//!
//! Restarting for each undeclared key takes quadratic time. Once the restarts become expensive, a
//! dry run therefore finds the remaining keys: it is suspended for each read, and its result is
//! discarded.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use tandem_client::{Error, MissingData, Transaction};
use tandem_os::clock;

use super::budget::{ScriptHeapTier, ScriptLimit, ScriptStopReason, UNDECLARED_KEYS_MAX};
use super::execution::{ScriptAttemptState, ScriptInitialState};
use super::sandbox::LuaSandbox;
use crate::commands::scripts::ScriptInvocation;
use crate::commands::scripts::limits::{BYTES_MAX, time_max};
use crate::resp::reply::RespReply;

/// A dry run needs a new interpreter, which takes about this long. So it starts once the discarded
/// attempts have cost as much.
const TIME_BEFORE_DRY_RUN: Duration = Duration::from_millis(3);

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

/// The undeclared keys and the pages that were read into one transaction.
#[derive(Default)]
struct UndeclaredKeyReads {
    keys: usize,
    bytes: usize,
}

/// Runs a script on a transaction. As in Redis, writes that precede an error are kept, so the
/// caller commits after an error reply too. A script that exceeds a limit writes nothing.
///
/// # Errors
/// A key could not be read.
pub async fn run(
    script: &ScriptInvocation,
    transaction: &mut Transaction,
) -> Result<RespReply, Error> {
    let declared = script.keys.iter().filter(|it| !it.is_empty());
    let declared: Vec<Bytes> = declared.map(|it| script.scope.database.key(it)).collect();
    transaction.read_in_advance(&declared).await?;
    let inputs = ScriptInitialState::new(script.is_read_only, script.scope.clone());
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
            Ok(RespReply::error(format!("ERR the script could not be run: {error}")))
        }
    }
}

impl ScriptRunner<'_> {
    /// Leaves all reads in `base`, and the writes only if the script runs to its end.
    async fn attempts(&mut self, base: &mut Transaction) -> Result<RespReply, ScriptAbortReason> {
        let script = self.script;
        let mut undeclared = UndeclaredKeyReads::default();
        let (mut tier, mut needs_dry_run) = (ScriptHeapTier::SMALL, true);
        loop {
            let inputs = self.inputs.clone();
            let attempt = self.timed(|deadline| {
                let execution = ScriptAttemptState::new(base.clone(), inputs);
                LuaSandbox::attempt(tier, script, execution, deadline)
            });
            let (outcome, execution) = attempt.map_err(ScriptAbortReason::Interpreter)?;
            self.inputs.on_attempt(&execution, outcome.is_ok());
            let ScriptAttemptState { transaction, missing, .. } = execution;
            let stop = match outcome {
                Ok(reply) => {
                    *base = transaction;
                    return Ok(reply);
                }
                Err(stop) => stop,
            };
            base.adopt_reads(transaction);
            match stop {
                ScriptStopReason::Exceeded(ScriptLimit::Memory)
                    if tier == ScriptHeapTier::SMALL =>
                {
                    tier = ScriptHeapTier::LARGE
                }
                ScriptStopReason::Exceeded(limit) => {
                    return Err(ScriptAbortReason::Exceeded(limit));
                }
                ScriptStopReason::MissingKeys => {
                    undeclared.read(&missing, base).await?;
                    if needs_dry_run
                        && time_max() - self.time_left > TIME_BEFORE_DRY_RUN
                        && let Some(_permit) = DryRunPermit::take()
                    {
                        needs_dry_run = false;
                        let mut execution =
                            ScriptAttemptState::new(base.clone(), self.inputs.for_dry_run());
                        let result;
                        (result, execution) = self.dry_run(execution, &mut undeclared).await;
                        base.adopt_reads(execution.transaction);
                        result?;
                    }
                }
            }
        }
    }

    /// Reads what the script needs into `execution`, as far as the script can be suspended.
    async fn dry_run(
        &mut self,
        mut execution: ScriptAttemptState,
        undeclared: &mut UndeclaredKeyReads,
    ) -> (Result<(), ScriptAbortReason>, ScriptAttemptState) {
        let script = self.script;
        let dry_run = self.timed(|deadline| LuaSandbox::dry_run(script, deadline));
        // The next attempt handles a script that is too large for a dry run.
        let Ok(dry_run) = dry_run else { return (Ok(()), execution) };
        loop {
            let is_suspended;
            (is_suspended, execution) = self.timed(|deadline| dry_run.resume(execution, deadline));
            let missing = std::mem::take(&mut execution.missing);
            if !is_suspended || missing.is_empty() {
                return (Ok(()), execution);
            }
            if let Err(reason) = undeclared.read(&missing, &mut execution.transaction).await {
                return (Err(reason), execution);
            }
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
        missing: &[MissingData],
        into: &mut Transaction,
    ) -> Result<(), ScriptAbortReason> {
        let mut keys = Vec::new();
        for data in missing {
            match data {
                MissingData::Key(key) => keys.push(key.clone()),
                MissingData::Pages(key, _) => {
                    let before = into.read_bytes(key);
                    into.fetch(data).await.map_err(ScriptAbortReason::Read)?;
                    self.count(0, into.read_bytes(key) - before)?;
                }
            }
        }
        self.count(keys.len(), 0)?;
        for batch in keys.chunks(KEYS_PER_READ) {
            into.read_in_advance(batch).await.map_err(ScriptAbortReason::Read)?;
            self.count(0, batch.iter().map(|key| key.len() + into.read_bytes(key)).sum())?;
        }
        Ok(())
    }

    fn count(&mut self, keys: usize, bytes: usize) -> Result<(), ScriptAbortReason> {
        (self.keys, self.bytes) = (self.keys + keys, self.bytes + bytes);
        if self.keys > UNDECLARED_KEYS_MAX || self.bytes > BYTES_MAX {
            return Err(ScriptAbortReason::Exceeded(ScriptLimit::UndeclaredKeys));
        }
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
