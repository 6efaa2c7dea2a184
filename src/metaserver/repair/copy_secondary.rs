//! Step 3, copy-secondary: restores the replicas of the key sets that lost a secondary, and creates
//! the replicas that placement has added to a target.
//!
//! These copies use the slots that copy-primary leaves free. `learners` has the mechanism.

use tandem_protocol::records::Recovery;
use tandem_protocol::types::{KeySet, Member};

use super::batch::MessageBatch;
use super::learners::ReplicaCopyQueue;
use super::recovery::FailedMemberRole;
use super::{Repair, recovery};
use crate::context::{ClusterStateRef, MetaContext};

impl Repair {
    /// Starts the remaining queued copies.
    pub(super) fn copy_secondary(
        &mut self,
        cx: &mut MetaContext,
        queue: &mut ReplicaCopyQueue,
        batch: &mut MessageBatch,
    ) {
        for (set, learner) in queue.take(cx.options.copies_max, |_| true) {
            ensure_recovery(cx, set, learner);
            self.start_copy(cx.state(), set, learner, batch);
        }
    }
}

/// Every copy belongs to a recovery. If no member of `set` has failed, because the learner is a new
/// target or a substitute, this records planned work.
pub(super) fn ensure_recovery(cx: &mut MetaContext, set: KeySet, learner: Member) {
    if recovery::invalidated_in(cx.ledger, set).next().is_none() {
        recovery::record(cx, Member::placeholder(learner.server), set, FailedMemberRole::Secondary);
    }
}

/// Whether every key set in which the failed member was a secondary has all of its replicas again.
pub(super) fn is_complete(repair: &Repair, state: ClusterStateRef, recovery: &Recovery) -> bool {
    recovery.secondary_of.iter().all(|&set| repair.is_copied(state, set))
}
