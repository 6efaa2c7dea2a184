//! The sequential specification of a script (rule 68): all steps that it sent to its primary run as
//! one batch, and have the results that it got.

use tandem_protocol::merged::mark_merged;
use tandem_protocol::message::{Batch, DeclineReason, ScriptResult, Step, StepResult};
use tandem_protocol::types::Expiry;

use super::are_same;
use super::batch::{condition_may, execute};
use crate::oracle::state::{Committed, State};

/// The steps of one run of a script, and their results.
#[derive(Clone, Debug, Default, Hash)]
pub struct ScriptTrace {
    pub steps: Vec<Step>,
    pub results: Vec<StepResult>,
    /// For each step, the number of its transaction.
    pub transactions: Vec<u32>,
}

/// Whether `result` is correct for a script with the conditions of `batch` in `state`. `traces` are
/// the runs of its program that had its replies, and `entry` is its log entry.
#[must_use]
pub fn fits(
    batch: &Batch,
    result: &ScriptResult,
    traces: &[ScriptTrace],
    entry: Option<&Committed>,
    state: &State,
) -> bool {
    let may = |holds| move |condition| condition_may(condition, holds, state);
    match result {
        ScriptResult::Finished(_) => {
            batch.conditions.iter().all(may(true))
                && traces.iter().any(|trace| trace.fits(entry, state))
        }
        ScriptResult::Declined(reason) => {
            entry.is_none_or(|entry| entry.changes.is_empty())
                && (*reason != DeclineReason::ConditionFailed
                    || batch.conditions.iter().any(may(false)))
        }
    }
}

impl ScriptTrace {
    fn fits(&self, entry: Option<&Committed>, state: &State) -> bool {
        let now = entry.and_then(|entry| entry.clock);
        let run = |steps| {
            let batch = Batch { conditions: Vec::new(), steps };
            execute(&batch, state, now.unwrap_or(Expiry(0)), |key| state.collection(key))
        };
        let mut merged = self.steps.clone();
        mark_merged(&mut merged, self.transactions.iter().copied());
        let execution = run(self.steps.clone());
        let changes = entry.map(|entry| state.logical_changes(&entry.data_rows()));
        execution.has_results(&self.renumbered_results(state))
            && are_same(execution.changes.values(), changes.iter().flatten(), state, now.is_some())
            && entry.is_none_or(|entry| run(merged).has_versions(&entry.versions))
    }

    /// A script reads uncommitted writes too. `recover` may commit those, and the script's own
    /// entry, with the same ops in a higher loss epoch (rule 12).
    fn renumbered_results(&self, state: &State) -> Vec<StepResult> {
        let mut results = self.results.clone();
        for (step, result) in self.steps.iter().zip(&mut results) {
            let revision = match result {
                StepResult::Found(_, it) | StepResult::Stat(it) | StepResult::WrongKind(it) => {
                    it.revision.as_mut()
                }
                StepResult::Collection(_, revision) => revision.as_mut(),
                _ => None,
            };
            if let Some((seen, stored)) = revision.zip(state.keys.get(&step.key))
                && seen.op == stored.revision.op
            {
                seen.loss_epoch = seen.loss_epoch.max(stored.revision.loss_epoch);
            }
        }
        results
    }
}
