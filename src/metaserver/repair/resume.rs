//! Step 4, resume: hands the primary role back to the preferred primary (rule 9). The same handover
//! moves the role away from a server that shuts down.
//!
//! The command is only a request: the primary drains its queue, requests the configuration change
//! itself, and continues to serve if it gets no reply. A key set is paused from the command until
//! its new primary has opened. Changes that become durable together are announced together, so only
//! a few handovers run at a time.

use tandem_protocol::message::ReplicaActivity;
use tandem_protocol::records::Recovery;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, Member, ServerId};

use super::batch::{BatchHeader, MessageBatch};
use super::{Repair, recovery};
use crate::context::ClusterStateRef;
use crate::placement::Placement;
use crate::retry::RetriedCommand;
use crate::scheduler::ReconcileQueue;

/// The number of concurrent handovers, whose messages wait for each other. A large cluster allows
/// one per `SETS_PER_HANDOVER` key sets.
pub(crate) const HANDOVERS_MAX: usize = 2;
const SETS_PER_HANDOVER: usize = 128;

impl Repair {
    /// Cancels obsolete handovers, retries the others, and starts new ones up to the limit.
    pub(super) fn resume(
        &mut self,
        state: ClusterStateRef,
        agenda: &ReconcileQueue,
        placement: &Placement,
        batch: &mut MessageBatch,
    ) {
        let now = state.now;
        let timing = &state.options.timing;
        let is_mass_failure = state.is_mass_failure();
        let mut active = 0;
        let mut waiting = Vec::new();
        for set in agenda.sets() {
            let successor = self.next_primary(state, placement, set, is_mass_failure);
            let handover = &mut self.epoch_mut(set).handover;
            handover.take_if(|command| Some(command.subject) != successor);
            let Some(to) = successor else { continue };
            let Some(command) = handover else {
                waiting.push((set, to));
                continue;
            };
            active += usize::from(now.since(command.issued) < timing.resign);
            if command.retry(now, timing) {
                batch.add_for_primary(state, set, |link| BatchHeader::HandOver { link, to });
            }
        }
        let limit = HANDOVERS_MAX.max(usize::from(state.ledger.cluster().sets) / SETS_PER_HANDOVER);
        for (set, to) in waiting.into_iter().take(limit.saturating_sub(active)) {
            self.epoch_mut(set).handover = Some(RetriedCommand::new(now, to, timing));
            batch.add_for_primary(state, set, |link| BatchHeader::HandOver { link, to });
        }
    }

    /// The successor in a handover of `set` that is in progress, and how long that has lasted.
    pub(crate) fn handover(&self, now: Time, set: KeySet) -> Option<(ServerId, Span)> {
        self.epoch(set).handover.map(|it| (it.subject.server, now.since(it.issued)))
    }

    /// Whether `set` has missing replicas, and the copies of all of them have stalled. They take
    /// turns, so only one of those stalls needs to be recent. A full server gets no turn.
    fn are_copies_stalled(
        &self,
        state: ClusterStateRef,
        placement: &Placement,
        set: KeySet,
    ) -> bool {
        let is_stalled = |learner| self.is_stalled(state, set, learner);
        let is_blocked = |learner| {
            is_stalled(learner)
                || self.has_stalled(state, set, learner)
                || self.lacks_space(state, placement, set, learner)
        };
        state.missing_replicas(set).any(is_stalled) && state.missing_replicas(set).all(is_blocked)
    }

    /// The secondary that should take over `set` now, if any.
    fn next_primary(
        &self,
        state: ClusterStateRef,
        placement: &Placement,
        set: KeySet,
        is_mass_failure: bool,
    ) -> Option<Member> {
        let configuration = state.ledger.configuration(set)?;
        if !state.is_open(set) || self.epoch(set).has_resigned {
            return None;
        }
        let is_ready = |&member: &Member| {
            state.is_available(member)
                && state.report(member, set).is_some_and(|report| {
                    report.epoch == configuration.epoch
                        && report.activity == ReplicaActivity::Secondary
                })
        };
        let target = state.ledger.target(set);
        let mut ready = configuration.secondaries.iter().copied().filter(is_ready);
        if state.ledger.is_leaving(configuration.primary.server) {
            let position = |member: &Member| target.iter().position(|&it| it == member.server);
            return ready.min_by_key(|member| {
                (
                    self.is_backing_off(state, member.server),
                    position(member).unwrap_or(target.len()),
                )
            });
        }
        // Another primary may reach a learner that this one does not (rule 80).
        let is_copying = (!state.is_fully_replicated(set)
            || recovery::awaits_copies(state.ledger, set))
            && !self.are_copies_stalled(state, placement, set);
        let must_wait = is_mass_failure
            || state.now < self.set(set).resume_after
            || is_copying
            || self.awaits_former_member(state, set);
        if must_wait || target.first() == Some(&configuration.primary.server) {
            return None;
        }
        ready
            .find(|it| target.first() == Some(&it.server) && !self.is_backing_off(state, it.server))
    }
}

/// Whether the preferred primary of every key set of `recovery` has its role, is unavailable,
/// keeps crashing, or has to wait for a former member.
pub(super) fn is_complete(repair: &Repair, state: ClusterStateRef, recovery: &Recovery) -> bool {
    recovery::sets_of(recovery).all(|set| {
        let Some(configuration) = state.ledger.configuration(set) else { return true };
        state.ledger.target(set).first().is_none_or(|&preferred| {
            configuration.primary.server == preferred
                || state.available(preferred).is_none()
                || repair.is_backing_off(state, preferred)
                || repair.awaits_former_member(state, set)
        })
    })
}
