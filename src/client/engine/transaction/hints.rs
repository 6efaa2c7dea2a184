//! Tells a primary which operations will probably run on a key, so that the read of its header
//! also returns their pages (rule 53). A wrong hint only costs further reads.

use tandem_protocol::collections::{
    EncodedOperation, REHEARSED_OPERATION_BYTES_MAX, REHEARSED_OPERATIONS_MAX,
};
use tandem_protocol::message::{Step, StepAction};
use tandem_protocol::types::Key;

use super::BufferedTransaction;
use super::buffer::ITEM_OVERHEAD_BYTES;

/// The size of the operations in one hint.
const HINT_BYTES_MAX: usize = 32 << 10;

/// A transaction with more keys notes no further operations.
pub(super) const HINTED_KEYS_MAX: usize = 4_096;

/// The first operations of a transaction on one collection.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct PageHint {
    operations: Vec<EncodedOperation>,
    bytes: usize,
}

impl PageHint {
    /// Adds an operation, if it fits.
    pub(super) fn note(&mut self, operation: &EncodedOperation) {
        if operation.bytes() <= REHEARSED_OPERATION_BYTES_MAX
            && self.operations.len() < REHEARSED_OPERATIONS_MAX
            && self.bytes + operation.bytes() <= HINT_BYTES_MAX
        {
            self.bytes += operation.bytes();
            self.operations.push(operation.clone());
        }
    }

    pub(super) fn ends_with(&self, operation: &EncodedOperation) -> bool {
        self.operations.last() == Some(operation)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.bytes + self.operations.len() * ITEM_OVERHEAD_BYTES
    }

    pub(super) fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }

    pub(super) fn step(&self, key: &Key) -> Step {
        Step { key: key.clone(), action: StepAction::Rehearse(self.operations.clone()) }
    }
}

impl BufferedTransaction {
    /// The keys that the transaction has read or guessed and then used, with its operations.
    pub fn used_keys(&self) -> impl Iterator<Item = (Key, PageHint)> {
        let read = self.keys.iter().filter(|(_, buffered)| buffered.read.is_some());
        read.map(|(key, buffered)| (key.clone(), buffered.hint.clone()))
    }

    /// Sets the operations that are expected on a key which has not been read yet.
    pub fn expect(&mut self, key: &Key, hint: PageHint) {
        if !hint.is_empty() {
            self.expected.insert(key.clone(), hint);
        }
    }

    /// The operations that have run on a key, or else those that are expected.
    pub(super) fn hint(&self, key: &Key) -> Option<&PageHint> {
        let own = self.keys.get(key).map(|buffered| &buffered.hint);
        own.filter(|hint| !hint.is_empty()).or_else(|| self.expected.get(key))
    }
}
