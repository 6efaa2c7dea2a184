//! Surplus replicas: the end of a move, when a server outside the target gives up its replica
//! (rule 19).
//!
//! ```text
//!   `NotInTarget` --> the secondary requests its removal --> its primary confirms --> removed
//!     --> `NotInTarget` again --> the server deletes its data
//! ```
//!
//! Invariant: the old replica is removed only after every target server has become a member.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::time::Time;
use tandem_protocol::types::{Epoch, KeySet, LinkId, Member, ServerId};
use tandem_protocol::view::SetState;

use super::Repair;
use super::batch::{BatchHeader, MessageBatch};
use crate::context::ClusterStateRef;
use crate::scheduler::ReconcileQueue;
use crate::state::Ledger;

/// The `NotInTarget` notices that servers have received.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct SurplusReplicaNotices {
    sent: BTreeMap<ServerId, BTreeMap<KeySet, SurplusReplicaNotice>>,
    /// The servers that have connected or recovered since the last pass, and may lack notices.
    reconnected: BTreeSet<ServerId>,
}

#[derive(Clone, Copy, Debug, Hash)]
struct SurplusReplicaNotice {
    link: LinkId,
    epoch: Epoch,
    at: Time,
}

impl SurplusReplicaNotices {
    pub(super) fn forget(&mut self, server: ServerId) {
        self.sent.remove(&server);
    }

    /// When `member` was last notified about `set`, on its current link and in the current epoch.
    fn last_sent(&self, state: ClusterStateRef, set: KeySet, member: Member) -> Option<Time> {
        let notice = self.sent.get(&member.server)?.get(&set)?;
        let is_current = state.ledger.configuration(set)?.epoch == notice.epoch
            && state.link_to(member, set)? == notice.link;
        is_current.then_some(notice.at)
    }
}

impl Repair {
    /// `server` has a new link, or is no longer suspected.
    pub(crate) fn on_reconnected(&mut self, server: ServerId) {
        self.surplus_notices.reconnected.insert(server);
    }

    /// Notifies the servers outside each target: secondaries until they are removed, others once.
    pub(super) fn notify_surplus(
        &mut self,
        state: ClusterStateRef,
        agenda: &ReconcileQueue,
        batch: &mut MessageBatch,
    ) {
        let all: Vec<_> = state.ledger.server_ids().filter_map(|id| state.available(id)).collect();
        let reconnected = std::mem::take(&mut self.surplus_notices.reconnected).into_iter();
        let reconnected: Vec<_> = reconnected.filter_map(|id| state.available(id)).collect();
        for set in agenda.sets() {
            if !state.is_fully_replicated(set) {
                self.epoch_mut(set).notified_target = None;
                continue;
            }
            // Checking every pair of a server and a key set would dominate the pass.
            let target = state.ledger.target(set);
            let mut members =
                state.ledger.configuration(set).into_iter().flat_map(|it| it.members());
            let was_notified = self.epoch(set).notified_target.as_deref() == Some(target)
                && members.all(|it| target.contains(&it.server));
            if was_notified && reconnected.is_empty() {
                continue;
            }
            let recipients = if was_notified { &reconnected } else { &all };
            let mut is_notified = true;
            for &member in recipients.iter().filter(|it| !target.contains(&it.server)) {
                self.notify_if_due(state, set, member, batch);
                is_notified &= self.surplus_notices.last_sent(state, set, member).is_some();
            }
            self.epoch_mut(set).notified_target = is_notified.then(|| target.to_vec());
        }
    }

    fn notify_if_due(
        &mut self,
        state: ClusterStateRef,
        set: KeySet,
        member: Member,
        batch: &mut MessageBatch,
    ) {
        let Some(epoch) = state.ledger.configuration(set).map(|it| it.epoch) else { return };
        let Some(link) = state.link_to(member, set) else { return };
        let is_due = match self.surplus_notices.last_sent(state, set, member) {
            None => self.may_delete(state, set, member.server) || is_surplus(state, set, member),
            Some(at) => {
                state.now.since(at) >= state.options.timing.retry && is_surplus(state, set, member)
            }
        };
        if is_due {
            self.set_mut(set).former_members.set_has_replica(member.server, false);
            batch.add(BatchHeader::NotInTarget { link }, set, epoch);
            let sent = self.surplus_notices.sent.entry(member.server).or_default();
            sent.insert(set, SurplusReplicaNotice { link, epoch, at: state.now });
        }
    }

    /// Whether `server` may delete its data of `set`: all replicas are elsewhere, and this one
    /// cannot become necessary.
    fn may_delete(&self, state: ClusterStateRef, set: KeySet, server: ServerId) -> bool {
        let Some(row) = state.ledger.set(set) else { return false };
        row.state == SetState::Available
            && state.is_outsider(set, server)
            && row.ex_member.is_none_or(|(member, _)| member.server != server)
            && self.epoch(set).copy.is_none_or(|copy| copy.subject.server != server)
            && state.is_fully_replicated(set)
            && self.possible_sources(state, set).all(|it| it != server)
    }

    /// A secondary requests its own removal from key sets. Every pass checks whether that is
    /// possible. Returns whether any request is current.
    pub(crate) fn on_removal_requested(
        &mut self,
        ledger: &Ledger,
        agenda: &mut ReconcileQueue,
        member: Member,
        sets: &[(KeySet, Epoch)],
    ) -> bool {
        let mut is_current = false;
        for &(set, epoch) in sets {
            let Some(configuration) = ledger.configuration(set) else { continue };
            if configuration.epoch == epoch && configuration.secondaries.contains(&member) {
                self.epoch_mut(set).removal_requests.insert(member);
                agenda.add(set);
                is_current = true;
            }
        }
        is_current
    }
}

/// Whether `member` is a secondary outside the target, while all target servers are available
/// members.
pub(super) fn is_surplus(state: ClusterStateRef, set: KeySet, member: Member) -> bool {
    let Some(configuration) = state.ledger.configuration(set) else { return false };
    let target = state.ledger.target(set);
    configuration.secondaries.contains(&member)
        && !target.contains(&member.server)
        && state.is_fully_replicated(set)
        && state.is_open(set)
        && configuration.members().all(|it| !target.contains(&it.server) || state.is_available(it))
}
