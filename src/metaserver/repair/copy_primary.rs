//! Step 2, copy-primary: restores the replicas of the key sets whose primary failed.
//!
//! The promoted secondary copies each of these key sets to the missing server of its target. These
//! copies have the first claim on each learner's slots. `learners` has the mechanism.

use tandem_protocol::records::Recovery;

use super::batch::MessageBatch;
use super::learners::ReplicaCopyQueue;
use super::{Repair, recovery};
use crate::context::ClusterStateRef;

impl Repair {
    /// Starts the queued copies of key sets that lost their primary.
    pub(super) fn copy_primary(
        &mut self,
        state: ClusterStateRef,
        queue: &mut ReplicaCopyQueue,
        batch: &mut MessageBatch,
    ) {
        let lost_primary = |set| {
            let oldest = recovery::invalidated_in(state.ledger, set).next();
            oldest.is_some_and(|it| it.primary_of.binary_search(&set).is_ok())
        };
        for (set, learner) in queue.take(state.options.copies_max, lost_primary) {
            self.start_copy(state, set, learner, batch);
        }
    }
}

/// Whether every key set that the failed member led has all of its replicas again.
pub(super) fn is_complete(repair: &Repair, state: ClusterStateRef, recovery: &Recovery) -> bool {
    recovery.primary_of.iter().all(|&set| repair.is_copied(state, set))
}
