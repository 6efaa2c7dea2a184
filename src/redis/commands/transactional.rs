//! Evaluates commands inside an optimistic transaction, for scripts and procedures. The caller
//! commits.

use std::collections::BTreeMap;

use bytes::Bytes;
use tandem_client::{KeyCheckpoint, MissingData, Transaction};
use tandem_protocol::message::{Step, StepResult};
use tandem_protocol::mutants::{Mutant, planted};

use crate::commands::parsed::ParsedCommand;
use crate::commands::procedure::{Interrupted, StepExecutor};
use crate::resp::reply::RespReply;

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
        if result == StepResult::TooLong && !planted(Mutant::OversizedWriteSkipped) {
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
