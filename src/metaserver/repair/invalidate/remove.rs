//! Removes a secondary (rule 8): when the primary has just confirmed the removal, or when the
//! secondary is proven dead and its data cannot return.
//!
//! A suspicion or a complaint is only a reason to ask the primary. The confirmation counts only if
//! it answers a recent query, on the same link and in the same epoch. Otherwise the delayed
//! confirmation of a partitioned primary could arrive after the partition heals, and make that
//! primary the only member. A secondary that shuts down is removed in the same way: its primary may
//! be dead and not yet suspected, in which case the secondary has the last replica.

use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{Configuration, Epoch, KeySet, Member, Op};

use crate::context::{ClusterStateRef, MetaContext};
use crate::effect::MetaEvent;
use crate::repair::batch::{BatchHeader, MessageBatch};
use crate::repair::recovery::FailedMemberRole;
use crate::repair::set_state::SecondaryComplaintPeriod;
use crate::repair::{Repair, cut_off, recovery, surplus};
use crate::retry::QueryAttemptId;
use crate::scheduler::ReconcileQueue;
use crate::state::Ledger;

/// After this many consecutive complaints, the primary is asked about a secondary that the
/// metaserver does not suspect. Fewer may result from a short scheduling delay of the secondary. If
/// only the link between the two is down, writes stall for this many complaint intervals.
const COMPLAINTS_MIN: u64 = 3;

impl Repair {
    /// Checks the secondaries of `set`, and removes those that have failed or may leave.
    pub(super) fn check_secondaries(
        &mut self,
        cx: &mut MetaContext,
        set: KeySet,
        batch: &mut MessageBatch,
    ) {
        let state = cx.state();
        let Some(configuration) = state.ledger.configuration(set) else { return };
        if self.epoch(set).has_resigned || state.ledger.is_dead(configuration.primary) {
            return;
        }
        let is_gone = |&member: &Member| state.ledger.is_dead(member) && !state.may_return(member);
        let gone: Vec<_> = configuration.secondaries.iter().copied().filter(is_gone).collect();
        if !gone.is_empty() {
            return self.remove(cx, set, &gone, None);
        }
        let Some(link) = state.link_to(configuration.primary, set) else { return };
        let timing = &state.options.timing;
        for &member in &configuration.secondaries {
            if self.awaits_full_restart(state, member) {
                continue;
            }
            // A secondary that is cut off from the metaserver cannot request its own removal.
            let is_replaced =
                cut_off::is_replaced(state, set, member) && surplus::is_surplus(state, set, member);
            let header = if is_replaced {
                BatchHeader::ConfirmLeave { link, member }
            } else if self.seems_faulty(state, set, member) {
                BatchHeader::ConfirmRemoval { link, member }
            } else if self.may_leave(state, set, configuration, member) {
                BatchHeader::ConfirmLeave { link, member }
            } else {
                self.epoch_mut(set).removals.remove(&member);
                continue;
            };
            let query = self.epoch_mut(set).removals.entry(member).or_default();
            let interval = timing.heartbeat.scaled(2, 1);
            if query.send_if_due(state.now, batch.query_id(link), interval, timing) {
                batch.add(header, set, configuration.epoch);
            }
        }
    }

    /// Whether a secondary is down, or its primary has been complaining about it.
    fn seems_faulty(&self, state: ClusterStateRef, set: KeySet, member: Member) -> bool {
        let timing = &state.options.timing;
        let complaints = self.epoch(set).recent_complaints(state.now, member, timing);
        let duration_min = timing.complain.scaled(COMPLAINTS_MIN - 1, 1);
        !state.is_up(member) || complaints.is_some_and(|it| it.last.since(it.first) >= duration_min)
    }

    /// Whether a secondary wants to leave, and another available member holds the key set. That the
    /// primary is not suspected proves nothing, so the primary still has to confirm.
    fn may_leave(
        &self,
        state: ClusterStateRef,
        set: KeySet,
        configuration: &Configuration,
        member: Member,
    ) -> bool {
        let is_released = self.epoch(set).removal_requests.contains(&member)
            && surplus::is_surplus(state, set, member);
        (is_released || state.ledger.is_leaving(member.server))
            && configuration.members().any(|it| it != member && state.is_available(it))
            && state.is_up(configuration.primary)
    }

    /// A primary complains that `secondary` does not respond. Returns whether any complaint is
    /// current.
    pub(crate) fn on_complaint(
        &mut self,
        state: ClusterStateRef,
        agenda: &mut ReconcileQueue,
        primary: Member,
        secondary: Member,
        sets: &[(KeySet, Epoch)],
    ) -> bool {
        let mut is_current = false;
        for &(set, epoch) in sets {
            if !has_roles(state.ledger, set, epoch, primary, secondary) {
                continue;
            }
            let now = state.now;
            let epoch = self.epoch_mut(set);
            let series = epoch.recent_complaints(now, secondary, &state.options.timing);
            let first = series.map_or(now, |it| it.first);
            epoch.complaints.insert(secondary, SecondaryComplaintPeriod { first, last: now });
            agenda.add(set);
            is_current = true;
        }
        is_current
    }

    /// A primary confirms the removal of `member` from key sets, each with its prepared op. Returns
    /// the removals that took place.
    pub(crate) fn on_removal_confirmed(
        &mut self,
        cx: &mut MetaContext,
        primary: Member,
        id: QueryAttemptId,
        member: Member,
        sets: &[(KeySet, Epoch, Op)],
    ) -> Vec<SecondaryRemoval> {
        let mut removals = Vec::new();
        for &(set, epoch, prepared) in sets {
            if !has_roles(cx.ledger, set, epoch, primary, member) {
                continue;
            }
            let state = cx.state();
            let epoch = self.epoch(set);
            let query = epoch.removals.get(&member);
            let is_expected = query.is_some_and(|it| it.expects(cx.now, id, &cx.options.timing));
            if !(is_expected || planted(Mutant::DelayedRemoval)) || epoch.has_resigned {
                continue;
            }
            let is_requested = epoch.removal_requests.contains(&member);
            let is_surplus = is_requested && surplus::is_surplus(state, set, member);
            if is_surplus {
                let epoch = self.install_without(cx, set, &[member], Some(prepared));
                cx.outbox.log(MetaEvent::SurplusRemoved { set, epoch, member });
            } else if !is_requested
                || state.ledger.is_leaving(member.server)
                || self.seems_faulty(state, set, member)
            {
                self.remove(cx, set, &[member], Some(prepared));
            } else {
                // The secondary requested its removal, but is needed again.
                continue;
            }
            removals.push(SecondaryRemoval { set, is_surplus });
        }
        removals
    }

    /// Removes secondaries whose replicas have to be replaced. `prepared` is the primary's prepared
    /// op, if the primary confirmed the removal.
    fn remove(
        &mut self,
        cx: &mut MetaContext,
        set: KeySet,
        members: &[Member],
        prepared: Option<Op>,
    ) {
        for &member in members {
            recovery::record(cx, member, set, FailedMemberRole::Secondary);
        }
        let epoch = self.install_without(cx, set, members, prepared);
        for &member in members {
            cx.outbox.log(MetaEvent::Removed { set, epoch, member });
        }
    }

    fn install_without(
        &mut self,
        cx: &mut MetaContext,
        set: KeySet,
        members: &[Member],
        prepared: Option<Op>,
    ) -> Epoch {
        let configuration = cx.ledger.configuration(set).expect("only members are removed");
        let primary = configuration.primary;
        let mut secondaries = configuration.secondaries.clone();
        secondaries.retain(|it| !members.contains(it));
        // The secondaries' logs are prefixes of the primary's only once it has opened in this
        // epoch. Before that, an op number does not identify the removed member's data.
        let has_opened = self.epoch(set).has_opened;
        let new = self.install(cx, set, primary, secondaries);
        if new.copies() < crate::replication::guaranteed_write_floor(cx.options, cx.ledger)
            && has_opened
            && let (&[member], Some(op), Some(row)) = (members, prepared, cx.ledger.set_mut(set))
        {
            row.ex_member = Some((member, op));
        }
        new.epoch
    }
}

/// A confirmed removal of a secondary.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SecondaryRemoval {
    pub(crate) set: KeySet,
    /// The replica had moved to another server, so no replacement is needed.
    pub(crate) is_surplus: bool,
}

/// Whether `epoch` is the current epoch of `set`, and the two members have these roles in it.
fn has_roles(
    ledger: &Ledger,
    set: KeySet,
    epoch: Epoch,
    primary: Member,
    secondary: Member,
) -> bool {
    ledger.configuration(set).is_some_and(|it| {
        it.epoch == epoch && it.primary == primary && it.secondaries.contains(&secondary)
    })
}
