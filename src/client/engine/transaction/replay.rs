//! The steps with which a commit repeats a transaction's operations on one collection (rule 53).

use std::collections::BTreeMap;

use tandem_protocol::collections::list::{ListEnd, ListOperation};
use tandem_protocol::collections::{
    CollectionId, EncodedOperation, KeyEvent, Operation, PageNumber,
};
use tandem_protocol::message::{STEP_EVENTS_MAX, StepAction};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::Value;

use super::buffer::ITEM_OVERHEAD_BYTES;

/// The commit splits a larger operation, so that it fits in a request (rule 61).
const OPERATION_BYTES_MAX: usize = 256 << 10;

/// The steps that have changed a collection, and the pages that they have changed locally.
#[derive(Clone, Debug, Default)]
pub(super) struct CollectionReplay {
    pub steps: Vec<StepAction>,
    pub bytes: usize,
    pub pages: BTreeMap<(CollectionId, PageNumber), Option<Value>>,
    pops: Option<MergedPops>,
}

/// Consecutive pops of one element, which are one trim and its `Describe`.
#[derive(Clone, Copy, Debug)]
struct MergedPops {
    end: ListEnd,
    count: i64,
    /// The number of steps, if those two are still the last.
    steps: usize,
}

impl CollectionReplay {
    pub fn new(steps: Vec<StepAction>) -> CollectionReplay {
        CollectionReplay { steps, ..CollectionReplay::default() }
    }

    pub fn clear_steps(&mut self) {
        (self.steps, self.pops) = Default::default();
    }

    /// Adds an operation, or a `cheaper` one with the same effect. `events` are those of the key.
    pub fn push(
        &mut self,
        encoded: &EncodedOperation,
        operation: &Operation,
        cheaper: Option<Operation>,
        events: &[KeyEvent],
    ) {
        let has_own_events = match operation {
            // A key reports no further events, so each pop need not be a step.
            &Operation::List(ListOperation::Pop { end, count: 1 })
                if events.len() == STEP_EVENTS_MAX =>
            {
                self.merge_pop(end);
                false
            }
            _ => {
                let is_alike = cheaper.as_ref().is_none_or(|it| it.events().eq(operation.events()));
                let replayed = cheaper.map_or_else(|| encoded.clone(), |it| it.encode());
                let is_whole = replayed.bytes() <= OPERATION_BYTES_MAX;
                self.push_in_pieces(replayed);
                is_alike && is_whole
            }
        };
        if !has_own_events {
            self.steps.push(StepAction::Describe(events.to_vec()));
        }
    }

    fn push_in_pieces(&mut self, operation: EncodedOperation) {
        self.bytes += ITEM_OVERHEAD_BYTES + operation.bytes();
        match (operation.bytes() > OPERATION_BYTES_MAX).then(|| operation.decode()).flatten() {
            Some(large) => {
                let pieces = large.split(OPERATION_BYTES_MAX).into_iter();
                self.steps.extend(pieces.map(|piece| StepAction::Collection(piece.encode())));
            }
            None => self.steps.push(StepAction::Collection(operation)),
        }
    }

    fn merge_pop(&mut self, end: ListEnd) {
        let earlier = self.pops.filter(|pops| pops.end == end && pops.steps == self.steps.len());
        match earlier {
            Some(pops) => self.steps.truncate(pops.steps - 2),
            None => self.bytes += 2 * ITEM_OVERHEAD_BYTES + STEP_EVENTS_MAX,
        }
        let count = earlier.map_or(0, |pops| pops.count) + 1;
        let trimmed = count - i64::from(planted(Mutant::MergedPopLost));
        let (start, stop) = if end == ListEnd::Left { (trimmed, -1) } else { (0, -trimmed - 1) };
        let trim = Operation::List(ListOperation::Trim { start, stop });
        self.steps.push(StepAction::Collection(trim.encode()));
        self.pops = Some(MergedPops { end, count, steps: self.steps.len() + 1 });
    }
}
