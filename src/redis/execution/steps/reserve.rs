//! The commands of steps that may use the reserve of a full server or namespace (rule 16).
//!
//! A worker that uses no scripts must register itself, send heartbeats, take locks and record its
//! results. Producers stay refused, because none of these adds an element to a queue.

use std::collections::BTreeSet;

use tandem_client::Only;
use tandem_client::engine::{BatchOutcome, EngineError};
use tandem_protocol::collections::{Operation, ValueKind};
use tandem_protocol::message::{
    Action, Batch, Condition, Requirement, Step, StepAction, StepResult, Ttl, Update,
};

use crate::commands::expires_fields;
use crate::commands::key_command::KeyOp;
use crate::execution::runner::CommandRunner;

/// The size of a heartbeat, a lock or a change of state.
const SMALL_WRITE_BYTES_MAX: usize = 4 << 10;

/// A hash with more fields is a store of its own, and not the record of a job or a worker.
const RECORD_FIELDS_MAX: u32 = 128;

/// Why the steps of a transaction may use the reserve.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ReserveUse {
    /// They remove elements from a collection.
    Consumer,
    /// They are small, and take a lock, give fields a TTL, or set a TTL and add to a set.
    Registration,
    /// They are small, and change only hashes. Those must exist and be small too.
    RecordUpdate,
}

impl ReserveUse {
    pub fn of(steps: &[Step]) -> Option<ReserveUse> {
        if steps.iter().filter_map(operation_of).any(|operation| operation.takes_elements()) {
            return Some(ReserveUse::Consumer);
        }
        let stored = steps.iter().filter(|step| step.stores() && !takes_lock(step));
        let stored = stored.filter(|step| !expires_fields(step));
        let kinds = Vec::from_iter(stored.map(|step| operation_of(step)?.kind()));
        let are_all = |allowed: &[ValueKind]| {
            kinds.iter().all(|kind| kind.is_some_and(|kind| allowed.contains(&kind)))
        };
        if steps.iter().map(Step::data_bytes).sum::<usize>() > SMALL_WRITE_BYTES_MAX {
            None
        } else if kinds.is_empty() {
            Some(ReserveUse::Registration)
        } else if are_all(&[ValueKind::Hash]) {
            Some(ReserveUse::RecordUpdate)
        } else {
            let is_registry = are_all(&[ValueKind::Hash, ValueKind::Set, ValueKind::SortedSet]);
            (is_registry && steps.iter().any(sets_ttl)).then_some(ReserveUse::Registration)
        }
    }
}

fn operation_of(step: &Step) -> Option<Operation> {
    if let StepAction::Collection(operation) = &step.action { operation.decode() } else { None }
}

fn update_of(step: &Step) -> Option<&Update> {
    match &step.action {
        StepAction::Update { update, .. } | StepAction::UpdateString { update, .. } => Some(update),
        _ => None,
    }
}

/// Whether a command is `SET NX` with a TTL.
pub fn is_lock(op: &KeyOp) -> bool {
    matches!(op, KeyOp::Update(update, _) | KeyOp::UpdateString(update, _) if locks(update))
}

fn takes_lock(step: &Step) -> bool {
    update_of(step).is_some_and(locks)
}

fn locks(update: &Update) -> bool {
    matches!(update, Update { only: Only::Absent, action: Action::Put(Ttl::Milliseconds(_)) })
}

fn sets_ttl(step: &Step) -> bool {
    matches!(update_of(step), Some(Update { action: Action::Expire(Ttl::Milliseconds(_), _), .. }))
}

impl CommandRunner {
    /// Runs a batch again that `error` has refused for lack of space, if it may use the reserve.
    pub(super) async fn execute_in_reserve(
        &self,
        mut batch: Batch,
        error: EngineError,
    ) -> Result<BatchOutcome, EngineError> {
        let Some(reason) = ReserveUse::of(&batch.steps) else {
            return Err(error);
        };
        let stored = batch.steps.iter().filter(|step| step.stores());
        let stored = BTreeSet::from_iter(stored.map(|step| step.key.clone()));
        if reason == ReserveUse::RecordUpdate {
            let steps = stored.iter().cloned().map(Step::stat).collect();
            let stats =
                self.session.engine().execute_batch(Batch { conditions: Vec::new(), steps });
            let is_record = |result: &StepResult| match result {
                StepResult::Stat(metadata) => metadata.length <= RECORD_FIELDS_MAX,
                _ => false,
            };
            match stats.await {
                Ok(BatchOutcome::Committed { results, .. }) if results.iter().all(is_record) => {}
                _ => return Err(error),
            }
        }
        let draining = |key| Condition { key, requires: Requirement::Draining };
        batch.conditions.extend(stored.into_iter().map(draining));
        self.session.engine().execute_batch(batch).await
    }
}
