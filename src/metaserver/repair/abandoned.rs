//! Abandoned copies: frees the space of a learner whose copy will not be completed (rule 5).
//!
//! ```text
//!   `CancelCopy` to the primary, retried --> `CopyCancelled` --> `DropCopy` to the learner
//! ```
//!
//! The learner cannot simply be told to delete its data, because its primary may have proposed it
//! as a member by the time that the message arrives. Only the primary knows which runs have ended.
//!
//! Invariant: a learner that keeps its role is reported by every heartbeat, so neither a lost
//! message nor a restart of the metaserver leaves its data behind.
//!
//! A full server in the target may have a partial copy that it does not report, and `DropCopy` has
//! no reply. So both messages are repeated for that server, with exponential backoff.

use std::collections::BTreeMap;

use tandem_protocol::message::{ReplicaActivity, ReplicaHeartbeat, ToServer};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;
use tandem_protocol::timing::Timing;
use tandem_protocol::types::{CopyRunId, Epoch, KeySet, LinkId, Member};

use super::Repair;
use super::batch::{BatchHeader, MessageBatch};
use crate::context::{ClusterStateRef, MetaContext};
use crate::placement::Placement;
use crate::retry::ResendThrottle;

/// How often the interval between two cancellations may double, which makes it several minutes.
const DOUBLINGS_MAX: u32 = 10;

/// Limits the rate at which the copies to one learner are cancelled.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(super) struct CancellationTimer {
    throttle: ResendThrottle,
    /// The number of `DropCopy` messages since the last sign of a copy.
    drops: u32,
}

impl CancellationTimer {
    /// The learner has data of a copy, or is about to receive some.
    pub(super) fn on_copy(&mut self) {
        self.drops = 0;
    }

    fn on_drop(&mut self) {
        self.drops = (self.drops + 1).min(DOUBLINGS_MAX);
    }

    fn allow(&mut self, now: Time, timing: &Timing) -> bool {
        self.throttle.allow(now, timing.retry.scaled(1 << self.drops, 1))
    }
}

/// A primary's confirmation that the copies to `learner` up to `last_run` have ended.
#[derive(Clone, Debug)]
pub(crate) struct CancelledCopies {
    pub(crate) primary: Member,
    pub(crate) learner: Member,
    pub(crate) last_run: CopyRunId,
    pub(crate) sets: Vec<(KeySet, Epoch)>,
}

impl Repair {
    /// Records `member` if it reports that it is a learner.
    pub(super) fn track_learner(&mut self, member: Member, report: ReplicaHeartbeat) {
        if matches!(report.activity, ReplicaActivity::Learner { .. }) {
            self.epoch_mut(report.set).learners.entry(member).or_default().on_copy();
        }
    }

    /// Asks the primary of `set` to confirm the end of each abandoned copy.
    pub(super) fn cancel_abandoned_copies(
        &mut self,
        state: ClusterStateRef,
        placement: &Placement,
        set: KeySet,
        batch: &mut MessageBatch,
    ) {
        // A partial copy from an earlier epoch is not reported. Outside the target, `NotInTarget`
        // deletes it. In the target, it could keep its server too full for the next copy.
        let full = state.missing_replicas(set);
        let full = full.filter(|&it| self.lacks_space(state, placement, set, it));
        let mut abandoned: Vec<_> = self.epoch(set).learners.keys().copied().chain(full).collect();
        abandoned.retain(|&it| self.is_abandoned(state, placement, set, it));
        let learners = &mut self.epoch_mut(set).learners;
        learners.retain(|&it, _| state.ledger.is_live(it));
        for learner in abandoned {
            if learners.entry(learner).or_default().allow(state.now, &state.options.timing) {
                batch.add_for_primary(state, set, |link| BatchHeader::CancelCopy { link, learner });
            }
        }
    }

    /// Lets the learner delete the copies that are still abandoned.
    pub(crate) fn on_copies_cancelled(
        &mut self,
        cx: &mut MetaContext,
        placement: &Placement,
        CancelledCopies { primary, learner, last_run, sets }: CancelledCopies,
    ) {
        let state = cx.state();
        let mut by_link: BTreeMap<LinkId, Vec<(KeySet, Epoch)>> = BTreeMap::new();
        for (set, epoch) in sets {
            let configuration = state.ledger.configuration(set);
            if configuration.is_some_and(|it| it.epoch == epoch && it.primary == primary)
                && self.is_abandoned(state, placement, set, learner)
                && let Some(link) = state.link_to(learner, set)
                && !planted(Mutant::AbandonedCopyKept)
            {
                by_link.entry(link).or_default().push((set, epoch));
                // A server in the target keeps its entry, which limits the rate of these messages.
                let learners = &mut self.epoch_mut(set).learners;
                if state.is_outsider(set, learner.server) {
                    learners.remove(&learner);
                } else {
                    learners.entry(learner).and_modify(CancellationTimer::on_drop);
                }
            }
        }
        for (link, sets) in by_link {
            cx.outbox.send(link, ToServer::DropCopy { last_run, sets });
        }
    }

    /// Whether no copy of `set` to `learner` is in progress, and none is about to start.
    fn is_abandoned(
        &self,
        state: ClusterStateRef,
        placement: &Placement,
        set: KeySet,
        learner: Member,
    ) -> bool {
        let Some(configuration) = state.ledger.configuration(set) else { return false };
        let may_substitute = state.ledger.is_leaving(configuration.primary.server);
        let is_wanted = may_substitute || state.ledger.target(set).contains(&learner.server);
        state.ledger.is_live(learner)
            && configuration.members().all(|it| it.server != learner.server)
            && self.epoch(set).copy.is_none_or(|it| it.subject != learner)
            && (!is_wanted || self.lacks_space(state, placement, set, learner))
    }
}
