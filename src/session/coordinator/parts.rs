//! Splits a transaction into one batch for each key set, and merges the results.

use std::collections::BTreeMap;

use tandem_protocol::message::{BATCH_STEPS_MAX, Batch, Condition, Refusal, StepResult};
use tandem_protocol::types::{KeySet, Revision};

use super::TransactionSettings;

/// The maximum number of steps and conditions of a transaction, in all key sets together.
pub const TRANSACTION_STEPS_MAX: usize = 262_144;

/// The maximum size of a transaction in all key sets together, unless one batch may be larger.
pub const TRANSACTION_BYTES_MAX: u32 = 64 << 20;

/// The share of one key set in a transaction.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub(super) struct TransactionPart {
    pub set: KeySet,
    pub batch: Batch,
    /// The indexes of the batch's conditions and steps in the transaction.
    condition_indexes: Vec<usize>,
    step_indexes: Vec<usize>,
    /// The newest committed revision that the session had seen when the transaction began. `None`
    /// once a read has come from another loss epoch.
    pub base: Option<Revision>,
    /// An attempt had a lock conflict in this key set.
    pub is_contended: bool,
    /// A read has needed more than one reply.
    pub is_split: bool,

    // The state of the current attempt.
    pub results: Vec<StepResult>,
    pub prepare: PrepareState,
    /// Conditions that hold as long as the keys that were read are unchanged.
    pub validation: Vec<Condition>,
}

/// The progress of a participant in the current attempt.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub(super) enum PrepareState {
    #[default]
    Unsent,
    Sent {
        may_wait: bool,
    },
    /// The intent has this revision.
    Prepared(Revision),
    /// The prepare has had no effect, or its intent is being resolved.
    Ended,
}

impl TransactionPart {
    pub fn restart(&mut self) {
        self.results.clear();
        self.prepare = PrepareState::Unsent;
        self.validation.clear();
    }

    /// The revision of the intent, while it is prepared and not resolved.
    pub fn intent(&self) -> Option<Revision> {
        if let PrepareState::Prepared(revision) = self.prepare { Some(revision) } else { None }
    }

    pub fn has_all_results(&self) -> bool {
        self.results.len() == self.batch.steps.len()
    }

    /// The index in the transaction of the batch's condition `index`.
    pub fn condition_index(&self, index: u32) -> Option<usize> {
        self.condition_indexes.get(index as usize).copied()
    }
}

/// Returns the parts in ascending order of their key sets.
pub(super) fn split(
    transaction: Batch,
    settings: &TransactionSettings,
) -> Result<Vec<TransactionPart>, Refusal> {
    let bytes_max = settings.sizes.batch_bytes_max();
    let total_bytes_max = TRANSACTION_BYTES_MAX.max(bytes_max);
    if transaction.conditions.len() + transaction.steps.len() > TRANSACTION_STEPS_MAX {
        return Err(Refusal::TooManySteps { steps_max: TRANSACTION_STEPS_MAX as u32 });
    }
    if transaction.bytes() > total_bytes_max as usize {
        return Err(Refusal::TransactionTooLarge { bytes_max: total_bytes_max });
    }
    let mut parts = BTreeMap::<KeySet, TransactionPart>::new();
    for (index, condition) in transaction.conditions.into_iter().enumerate() {
        let part = parts.entry(settings.partitioner.key_set(&condition.key)).or_default();
        part.batch.conditions.push(condition);
        part.condition_indexes.push(index);
    }
    for (index, step) in transaction.steps.into_iter().enumerate() {
        let part = parts.entry(settings.partitioner.key_set(&step.key)).or_default();
        part.batch.steps.push(step);
        part.step_indexes.push(index);
    }
    let check = |(set, part): (KeySet, TransactionPart)| {
        if part.batch.conditions.len().max(part.batch.steps.len()) > BATCH_STEPS_MAX {
            Err(Refusal::TooManySteps { steps_max: BATCH_STEPS_MAX as u32 })
        } else if part.batch.bytes() > bytes_max as usize {
            Err(Refusal::TransactionTooLarge { bytes_max })
        } else {
            Ok(TransactionPart { set, ..part })
        }
    };
    parts.into_iter().map(check).collect()
}

/// Takes the results of all parts, in the order of the transaction's steps.
pub(super) fn merge_results(parts: &mut [TransactionPart]) -> Vec<StepResult> {
    if let [only] = parts {
        return std::mem::take(&mut only.results);
    }
    let steps = parts.iter().map(|part| part.step_indexes.len()).sum();
    let mut merged = vec![StepResult::Unchanged; steps];
    for part in parts {
        for (&index, result) in part.step_indexes.iter().zip(part.results.drain(..)) {
            merged[index] = result;
        }
    }
    merged
}
