//! The steps that clients have uploaded for their stages (rule 61), whichever primary got them.

use std::collections::BTreeMap;

use tandem_protocol::message::{Batch, BatchRole, Command, Step, TransactionNonce};
use tandem_protocol::types::KeySet;

/// Identifies a stage and its uploads.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub struct SegmentId {
    pub nonce: TransactionNonce,
    pub set: KeySet,
    pub first_part: u32,
}

/// The pieces of each segment, by their numbers.
#[derive(Clone, Debug, Default)]
pub struct Uploads(BTreeMap<SegmentId, BTreeMap<u32, Vec<Step>>>);

impl Uploads {
    /// Keeps the steps of `command` if it is an upload.
    pub fn add(&mut self, set: KeySet, command: &Command) {
        if let Command::Batch(command) = command
            && let BatchRole::Upload { nonce, first_part, piece } = command.role
        {
            let pieces = self.0.entry(SegmentId { nonce, set, first_part }).or_default();
            pieces.insert(piece, command.batch.steps.clone());
        }
    }

    /// The batch of a command, with the uploaded steps if it is a stage. `None` for other commands.
    #[must_use]
    pub fn whole_batch(&self, set: KeySet, command: &Command) -> Option<Batch> {
        let Command::Batch(command) = command else { return None };
        let mut batch = command.batch.clone();
        if let BatchRole::Stage { id, first_part, .. } = command.role
            && let Some(pieces) = self.0.get(&SegmentId { nonce: id.nonce, set, first_part })
        {
            batch.steps.splice(..0, pieces.values().flatten().cloned());
        }
        Some(batch)
    }
}
