//! The keys of an evaluation in an executor: the primary runs each command's steps.

use bytes::Bytes;
use tandem_protocol::message::{
    DeclineReason, FromExecutor, SCRIPT_KEYS_MAX, Step, StepAction, StepBoundary, StepResult,
};
use tandem_protocol::wire::executor::MESSAGE_BYTES_MAX;

use crate::commands::transactional::{Abort, EvaluatedKeys};

/// A command that needs more memory runs in its sidecar.
const MEMORY_BYTES_MAX: usize = 16 << 20;

/// Sends steps to the primary, and waits for their results. `None` if it has ended the script.
pub type PrimaryLink = Box<dyn FnMut(FromExecutor) -> Option<Vec<StepResult>> + Send>;

pub struct PrimaryKeys {
    link: PrimaryLink,
    /// What has started since the latest steps.
    boundary: StepBoundary,
    /// What the sidecar's limit on a transaction leaves for further steps and their results.
    bytes_left: usize,
}

impl PrimaryKeys {
    pub fn new(link: PrimaryLink, bytes_max: usize) -> PrimaryKeys {
        PrimaryKeys { link, boundary: StepBoundary::None, bytes_left: bytes_max }
    }
}

impl EvaluatedKeys for PrimaryKeys {
    fn start_command(&mut self) {
        self.boundary = self.boundary.max(StepBoundary::Command);
    }

    fn start_transaction(&mut self) {
        self.boundary = StepBoundary::Transaction;
    }

    fn memory_bytes_max(&self) -> usize {
        MEMORY_BYTES_MAX
    }

    fn run_steps(&mut self, steps: Vec<Step>) -> Result<Vec<StepResult>, Abort> {
        if steps.is_empty() {
            return Ok(Vec::new());
        }
        let step_bytes: usize = steps.iter().map(Step::bytes).sum();
        if step_bytes > MESSAGE_BYTES_MAX / 2 || steps.len() > SCRIPT_KEYS_MAX {
            return Err(Abort::Declined(DeclineReason::Limit));
        }
        let boundary = std::mem::replace(&mut self.boundary, StepBoundary::None);
        let results = (self.link)(FromExecutor::Steps { steps, boundary });
        let results = results.ok_or(Abort::Declined(DeclineReason::Unavailable))?;
        // The TTL of such a key may be in another key set.
        if results.iter().any(has_lease) {
            return Err(Abort::Declined(DeclineReason::Unsupported));
        }
        let bytes = step_bytes + results.iter().map(StepResult::bytes).sum::<usize>();
        self.bytes_left =
            self.bytes_left.checked_sub(bytes).ok_or(Abort::Declined(DeclineReason::Limit))?;
        Ok(results)
    }

    fn move_collection(&mut self, from: &Bytes, to: &Bytes) -> Result<bool, Abort> {
        let stat = self.run_step(Step::stat(from.clone()))?;
        let is_collection = matches!(stat, StepResult::Stat(key) if key.kind.is_collection());
        if is_collection {
            let steps = [(from, StepAction::MoveOut), (to, StepAction::MoveIn)];
            self.run_steps(steps.map(|(key, action)| Step { key: key.clone(), action }).into())?;
        }
        Ok(is_collection)
    }
}

fn has_lease(result: &StepResult) -> bool {
    matches!(result, StepResult::Found(_, key) | StepResult::Stat(key) | StepResult::WrongKind(key)
        if key.lease.is_some())
}
