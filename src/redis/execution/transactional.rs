//! Evaluates commands inside an optimistic transaction, for scripts and procedures. The caller
//! commits.

use std::collections::BTreeMap;

use bytes::Bytes;
use tandem_client::{Error, KeyCheckpoint, MissingData, Transaction};
use tandem_protocol::message::{Step, StepResult};

use super::offload::offload;
use crate::commands::parsed::ParsedCommand;
use crate::commands::procedure::{Interrupted, StepExecutor};
use crate::resp::reply::RespReply;

/// A command that has fetched this many pages, or has this many bytes of arguments, takes a few
/// milliseconds or more. It runs on another thread, so that the other connections do not wait.
const LARGE_PAGES_MIN: usize = 128;
const LARGE_BYTES_MIN: usize = 16 << 10;

/// Runs the steps of one command on a transaction, and can undo them.
struct TransactionExecutor<'a> {
    transaction: &'a mut Transaction,
    /// The written keys as they were before the command. `None` if nothing has to be undone.
    undo: Option<BTreeMap<Bytes, KeyCheckpoint>>,
    missing: Option<MissingData>,
}

impl StepExecutor for TransactionExecutor<'_> {
    fn step(&mut self, step: Step) -> Result<StepResult, Interrupted> {
        if let Some(undo) = self.undo.as_mut().filter(|_| step.is_write()) {
            undo.entry(step.key.clone()).or_insert_with(|| self.transaction.checkpoint(&step.key));
        }
        let result = self.transaction.try_step(&step).map_err(|missing| {
            self.missing = Some(missing);
            Interrupted
        })?;
        // Redis would have stored the value, so the other commands do not expect this error.
        if result == StepResult::TooLong {
            self.transaction.exceed_size_limit();
        }
        Ok(result)
    }
}

impl TransactionExecutor<'_> {
    fn run(&mut self, parsed: &ParsedCommand) -> Result<RespReply, MissingData> {
        let reply = match parsed {
            ParsedCommand::Atomic(procedure) => procedure.run(self),
            parsed => {
                let results: Result<Vec<_>, _> = parsed.steps().map(|it| self.step(it)).collect();
                results.map(|it| parsed.clone().reply(&mut it.into_iter()))
            }
        };
        reply.map_err(|Interrupted| self.missing.take().expect("only a step interrupts"))
    }

    fn undo(self) {
        for (key, checkpoint) in self.undo.into_iter().flatten() {
            self.transaction.restore(key, checkpoint);
        }
    }
}

/// Applies a command to an uncommitted transaction.
///
/// # Errors
/// A key could not be read.
pub async fn apply_to_transaction(
    mut parsed: ParsedCommand,
    transaction: &mut Transaction,
) -> Result<RespReply, Error> {
    if let ParsedCommand::Eval(script) = parsed {
        return script.run(transaction).await;
    }
    let is_large = |it: Step| it.data_bytes() >= LARGE_BYTES_MIN;
    let has_many_elements =
        parsed.operations().any(|it| it.op.is_collection()) && parsed.steps().any(is_large);
    let mut fetched_pages = 0;
    loop {
        let result;
        if has_many_elements || fetched_pages >= LARGE_PAGES_MIN {
            let mut copy = transaction.clone();
            let apply = move || (try_apply(&parsed, &mut copy), parsed, copy);
            (result, parsed, *transaction) = offload(apply).await;
        } else {
            result = try_apply(&parsed, transaction);
        }
        let missing = match result {
            Ok(reply) => return Ok(reply),
            Err(missing) => missing,
        };
        if let MissingData::Pages(_, pages) = &missing {
            fetched_pages += pages.len();
        }
        transaction.fetch(&missing).await?;
    }
}

/// Applies a command other than a script without waiting. After an error, nothing has changed.
pub fn try_apply(
    parsed: &ParsedCommand,
    transaction: &mut Transaction,
) -> Result<RespReply, MissingData> {
    let undo = (!matches!(parsed, ParsedCommand::SingleKey(_))).then(BTreeMap::new);
    let mut executor = TransactionExecutor { transaction, undo, missing: None };
    let result = executor.run(parsed);
    // A procedure can fail after its first write, as LMOVE does if its push is refused.
    let has_failed =
        matches!((parsed, &result), (ParsedCommand::Atomic(_), Ok(RespReply::Error(_))));
    if result.is_err() || has_failed {
        executor.undo();
    }
    result
}

/// The data that `try_apply` would lack. Changes no key.
pub fn find_missing(parsed: &ParsedCommand, transaction: &mut Transaction) -> Option<MissingData> {
    let mut executor =
        TransactionExecutor { transaction, undo: Some(BTreeMap::new()), missing: None };
    let missing = executor.run(parsed).err();
    executor.undo();
    missing
}
