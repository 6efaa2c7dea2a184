//! Data loss (rule 12): detects lost key sets and lost acknowledged writes, and reopens a lost key
//! set with an administrator's consent, either empty or from a stale replica.
//!
//! ```text
//!   a lost key set, and `admin recover`
//!     --> reserve a loss epoch, durably --> `TakeBack`, retried --> `Kept`
//!     --> install that server alone, in that loss epoch --> copies to the others, as usual
//! ```
//!
//! When a key set is reopened, every replica drops its data, unless it already knows the new loss
//! epoch. So the chosen server stores that number with its replica before the configuration is
//! installed, and from then on no crash loses the replica. No loss epoch is reserved twice, because
//! a server that was chosen in an aborted attempt remembers it.

use tandem_protocol::message::{
    ClusterAnswer, ClusterRefusal, ReplicaActivity, ReplicaHeartbeat, SetLoss, StaleReplica,
    ToServer,
};
use tandem_protocol::records::{LossReservation, LossRow, LostOps, SetRow};
use tandem_protocol::types::{KeySet, LossEpoch, Member, Op, ServerId};
use tandem_protocol::view::SetState;

use super::Repair;
use super::set_state::{EpochRepairState, KeySetRepairState};
use crate::context::{ClusterStateRef, MetaContext};
use crate::effect::MetaEvent;
use crate::retry::ResendThrottle;
use crate::state::Ledger;

impl Repair {
    /// Records that no replica of `set` is left.
    pub(super) fn mark_lost(&mut self, cx: &mut MetaContext, set: KeySet) {
        cx.ledger.put_loss(LossRow { committed: self.set(set).committed, ..cx.ledger.loss(set) });
        if let Some(row) = cx.ledger.set_mut(set) {
            row.state = SetState::Lost;
            row.ex_member = None;
        }
        *self.epoch_mut(set) = EpochRepairState::default();
        cx.outbox.view_delta().sets.insert(set);
        cx.outbox.log(MetaEvent::Lost { set });
    }

    /// Tracks the commit point in a member's report. If an open primary started its epoch with
    /// fewer ops than had been committed before, acknowledged writes are lost.
    ///
    /// The reports of two members arrive in any order, so reports of one epoch are not compared.
    pub(super) fn track_commit_point(
        &mut self,
        cx: &mut MetaContext,
        member: Member,
        report: ReplicaHeartbeat,
    ) {
        let set = report.set;
        let Some(configuration) = cx.ledger.configuration(set) else { return };
        if configuration.epoch != report.epoch || !configuration.contains(member) {
            return;
        }
        let KeySetRepairState { epoch, committed, .. } = self.set_mut(set);
        *committed = report.committed.max(*committed);
        if configuration.primary != member {
            return;
        }
        let after = epoch.lowest_prepared.map_or(report.prepared, |it| it.min(report.prepared));
        epoch.lowest_prepared = Some(after);
        let through = epoch.committed_before;
        if report.activity != ReplicaActivity::Open || after >= through {
            return;
        }
        (epoch.committed_before, *committed) = (Op(0), report.committed);
        let loss = cx.ledger.loss(set);
        let known = loss.lost_ops.unwrap_or(LostOps { after, through });
        let gone = LostOps { after: known.after.min(after), through: known.through.max(through) };
        cx.ledger.put_loss(LossRow { lost_ops: Some(gone), ..loss });
        cx.outbox.log(MetaEvent::WritesLost { set, primary: member, gone });
    }

    pub(crate) fn on_stale_replicas(&mut self, server: ServerId, replicas: Vec<StaleReplica>) {
        for replica in replicas {
            self.restores.remove(&(server, replica.end.set));
            self.stale_replicas.insert((server, replica.end.set), replica);
        }
    }

    pub(crate) fn on_restoring(
        &mut self,
        ledger: &Ledger,
        server: ServerId,
        set: KeySet,
        is_running: bool,
    ) {
        if is_running && ledger.is_lost(set) {
            self.restores.insert((server, set));
        } else {
            self.restores.remove(&(server, set));
        }
    }

    /// An available server that is restoring its stale replica of `set`.
    pub(crate) fn restoring_server(&self, state: ClusterStateRef, set: KeySet) -> Option<ServerId> {
        let is_restoring = |&server: &ServerId| {
            self.restores.contains(&(server, set)) && state.available(server).is_some()
        };
        state.ledger.server_ids().find(is_restoring)
    }

    /// The stale replica of a lost key set on `server`, if the server is available.
    fn stale_replica(
        &self,
        state: ClusterStateRef,
        set: KeySet,
        server: ServerId,
    ) -> Option<(Member, StaleReplica)> {
        let replica = self.stale_replicas.get(&(server, set))?;
        Some((state.available(server)?, *replica))
    }

    /// The key sets that are lost, or whose lost writes no administrator has acknowledged.
    pub(crate) fn losses(&self, state: ClusterStateRef) -> Vec<SetLoss> {
        let loss = |row: &SetRow| {
            let set = row.set;
            let lost = row.state == SetState::Lost;
            let LossRow { committed, lost_ops: gone, .. } = state.ledger.loss(set);
            let replica = |id| Some((id, self.stale_replica(state, set, id)?.1));
            let copies = state.ledger.server_ids().filter(|_| lost).filter_map(replica).collect();
            (lost || gone.is_some()).then_some(SetLoss { set, lost, committed, copies, gone })
        };
        state.ledger.sets().filter_map(loss).collect()
    }

    /// An administrator reopens lost key sets without data. An empty list means all lost key sets.
    pub(crate) fn revive(&mut self, cx: &mut MetaContext, mut sets: Vec<KeySet>) -> ClusterAnswer {
        if !cx.ledger.cluster().initialized {
            return ClusterAnswer::Refused(ClusterRefusal::Unborn);
        }
        if let Some(&set) = sets.iter().find(|&&set| !cx.ledger.is_lost(set)) {
            return ClusterAnswer::Refused(ClusterRefusal::NotLost(set));
        }
        if sets.is_empty() {
            sets = cx.ledger.key_sets().filter(|&set| cx.ledger.is_lost(set)).collect();
        }
        sets.sort_unstable();
        sets.dedup();
        let members: Vec<_> = sets.iter().map(|&set| initial_members(cx.state(), set)).collect();
        if members.iter().any(Vec::is_empty) {
            return ClusterAnswer::Refused(ClusterRefusal::NoServers);
        }
        for (&set, members) in sets.iter().zip(members) {
            self.reopen(cx, set, next_loss_epoch(cx.ledger, set), &members);
        }
        ClusterAnswer::Revived { sets }
    }

    /// An administrator reopens a lost key set from the stale replica on `from`. Repeating the
    /// request polls for its completion.
    pub(crate) fn take_back(
        &mut self,
        cx: &mut MetaContext,
        set: KeySet,
        from: ServerId,
    ) -> ClusterAnswer {
        let loss = cx.ledger.loss(set);
        if !cx.ledger.is_lost(set) {
            let current = cx
                .ledger
                .configuration(set)
                .map(|it| LossReservation { server: Some(from), loss_epoch: it.loss_epoch });
            if current.is_some() && current == loss.offered {
                return ClusterAnswer::TakingBack { done: true };
            }
            return ClusterAnswer::Refused(ClusterRefusal::NotLost(set));
        }
        let Some((member, _)) = self.stale_replica(cx.state(), set, from) else {
            return ClusterAnswer::Refused(ClusterRefusal::NoOldCopy { set, server: from });
        };
        let take_back = &mut self.epoch_mut(set).take_back;
        if take_back.is_none_or(|(chosen, _)| chosen != member) {
            let loss_epoch = next_loss_epoch(cx.ledger, set);
            let offered = Some(LossReservation { server: Some(from), loss_epoch });
            cx.ledger.put_loss(LossRow { offered, ..loss });
            *take_back = Some((member, ResendThrottle::default()));
        }
        ClusterAnswer::TakingBack { done: false }
    }

    /// Asks the chosen server to keep its stale replica, until it confirms.
    pub(super) fn retry_take_back(&mut self, cx: &mut MetaContext, set: KeySet) {
        let Some((member, resend)) = &mut self.epoch_mut(set).take_back else { return };
        let row = cx.ledger.set(set).filter(|row| row.state == SetState::Lost);
        if let Some(epoch) = row.and_then(|row| Some(row.configuration.as_ref()?.epoch))
            && let Some(LossReservation { loss_epoch, .. }) = cx.ledger.loss(set).offered
            && let Some(link) = cx.state().link_to(*member, set)
            && resend.allow(cx.now, cx.options.timing.retry)
        {
            cx.outbox.send(link, ToServer::RecoverStaleReplica { set, epoch, loss_epoch });
        }
    }

    /// A server has stored its stale replica under the new loss epoch. Returns whether the key set
    /// was reopened with it.
    pub(crate) fn on_kept(
        &mut self,
        cx: &mut MetaContext,
        member: Member,
        set: KeySet,
        loss_epoch: LossEpoch,
    ) -> bool {
        let Some((from, replica)) = self.stale_replica(cx.state(), set, member.server) else {
            return false;
        };
        let LossRow { offered, committed, .. } = cx.ledger.loss(set);
        let is_expected = cx.ledger.is_lost(set)
            && self.epoch(set).take_back.is_some_and(|(chosen, _)| chosen == member)
            && offered == Some(LossReservation { server: Some(member.server), loss_epoch });
        if is_expected {
            self.reopen(cx, set, loss_epoch, &[member]);
            cx.outbox.log(MetaEvent::TakenBack { set, from, copy: replica.end, committed });
        }
        is_expected
    }

    /// Ends a loss: from now on, the key set contains whatever `members` hold.
    fn reopen(
        &mut self,
        cx: &mut MetaContext,
        set: KeySet,
        loss_epoch: LossEpoch,
        members: &[Member],
    ) {
        if let Some(configuration) = cx.ledger.set_mut(set).and_then(|it| it.configuration.as_mut())
        {
            configuration.loss_epoch = loss_epoch;
        }
        self.set_mut(set).committed = Op(0);
        cx.ledger.put_loss(LossRow { committed: Op(0), lost_ops: None, ..cx.ledger.loss(set) });
        self.stale_replicas.retain(|&(_, of), _| of != set);
        self.restores.retain(|&(_, of)| of != set);
        self.install(cx, set, members[0], members[1..].to_vec());
    }
}

/// An administrator acknowledges lost writes. An empty list means all key sets.
pub(crate) fn accept_loss(ledger: &mut Ledger, sets: &[KeySet]) -> ClusterAnswer {
    for set in ledger.key_sets().filter(|set| sets.is_empty() || sets.contains(set)) {
        ledger.put_loss(LossRow { lost_ops: None, ..ledger.loss(set) });
    }
    ClusterAnswer::LossAccepted
}

/// A loss epoch of `set` that has never been used or reserved.
fn next_loss_epoch(ledger: &Ledger, set: KeySet) -> LossEpoch {
    let configuration = ledger.set(set).and_then(|row| row.configuration.as_ref());
    let current = configuration.map_or(LossEpoch(0), |it| it.loss_epoch);
    let reserved = ledger.loss(set).offered.map_or(LossEpoch(0), |it| it.loss_epoch);
    LossEpoch(current.max(reserved).0 + 1)
}

/// The members of a key set that reopens empty: its available target servers, or else any available
/// servers.
fn initial_members(state: ClusterStateRef, set: KeySet) -> Vec<Member> {
    let in_target: Vec<_> =
        state.ledger.target(set).iter().filter_map(|&it| state.available(it)).collect();
    if !in_target.is_empty() {
        return in_target;
    }
    let any = state.ledger.server_ids().filter_map(|id| state.available(id));
    any.take(state.ledger.cluster().replicas.into()).collect()
}
