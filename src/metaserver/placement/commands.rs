//! Administrators' commands that change placement.
//!
//! Each command is idempotent, and replies with the number of key sets that still have to change.
//! A poll for completion repeats it, unless it has been cancelled.

use tandem_protocol::message::{
    ClusterAnswer, ClusterRefusal, LongCommand, Membership, Move, MoveCommand, ReceiverRefusal,
    ReplicaMove, ReplicationChange,
};
use tandem_protocol::records::{ReplicationRow, SetRow};
use tandem_protocol::space::SpaceLevel;
use tandem_protocol::types::{KeySet, ServerId};

use super::Placement;
use super::balance::BalanceGoal;
use super::second_choice::prefer_primary;
use super::targets::without;
use crate::context::{ClusterStateRef, MetaContext, saturating_u16};
use crate::effect::MetaEvent;
use crate::repair::{Repair, ServerPair};
use crate::replication;
use crate::state::Ledger;

/// Sets the replication factor.
pub(crate) fn set_replicas(cx: &mut MetaContext, replicas: u16) -> ClusterAnswer {
    let eligible = cx.registry.listed().filter(|&id| cx.state().is_eligible(id));
    let servers = saturating_u16(eligible.count());
    let floor = replication::write_floor(cx.options, cx.ledger);
    if cx.options.everywhere {
        return ClusterAnswer::Refused(ClusterRefusal::Everywhere);
    }
    if replicas > servers {
        return ClusterAnswer::Refused(ClusterRefusal::TooFewServers { servers });
    }
    if replicas < floor {
        return ClusterAnswer::Refused(ClusterRefusal::BelowFloor { floor });
    }
    store_replicas(cx, replicas, false)
}

fn store_replicas(cx: &mut MetaContext, replicas: u16, is_everywhere: bool) -> ClusterAnswer {
    cx.ledger.put_replication(ReplicationRow { is_everywhere, ..cx.ledger.replication() });
    if cx.ledger.cluster().replicas != replicas {
        cx.ledger.cluster_mut().replicas = replicas;
    }
    let differs = |row: &&SetRow| {
        let members = row.configuration.as_ref().map(|it| it.copies());
        row.target.len() != usize::from(replicas) || members != Some(usize::from(replicas))
    };
    ClusterAnswer::Moving { left: saturating_u16(cx.ledger.sets().filter(differs).count()) }
}

/// Moves all replicas off `server`, or allows it to hold replicas again.
pub(crate) fn drain(
    cx: &mut MetaContext,
    repair: &Repair,
    server: ServerId,
    is_drained: bool,
) -> ClusterAnswer {
    if !cx.registry.is_listed(server) {
        return ClusterAnswer::Refused(ClusterRefusal::UnknownServer(server));
    }
    if is_drained && cx.registry.is_required(cx.options, cx.ledger, server) {
        return ClusterAnswer::Refused(ClusterRefusal::Needed(server));
    }
    cx.ledger.set_drained(server, is_drained);
    // A server that has failed during its drain may become a member again (rule 80).
    let state = cx.state();
    let may_rejoin = |row: &&SetRow| {
        state.is_outsider(row.set, server)
            && repair.rejoining_servers(state, row.set).any(|id| id == server)
    };
    let left = state.ledger.replica_count(server) + state.ledger.sets().filter(may_rejoin).count();
    ClusterAnswer::Moving { left: saturating_u16(left) }
}

impl Placement {
    /// Places a replica of every key set on every server, including servers that join later.
    pub(crate) fn set_everywhere(
        &self,
        cx: &mut MetaContext,
        repair: &Repair,
        is_dry_run: bool,
    ) -> ClusterAnswer {
        let copies = self.replicas_everywhere(cx.state(), repair);
        if !cx.ledger.cluster().initialized {
            ClusterAnswer::Refused(ClusterRefusal::Unborn)
        } else if replication::is_autoscaling(cx.ledger) {
            ClusterAnswer::Refused(ClusterRefusal::Autoscaling)
        } else if !is_dry_run {
            store_replicas(cx, copies, !cx.options.everywhere)
        } else if cx.options.everywhere {
            ClusterAnswer::Plan(Vec::new())
        } else {
            self.dry_run(cx.state(), repair, MoveCommand::SetCopies { copies })
        }
    }

    /// Makes `server` the preferred primary of `set`.
    pub(crate) fn choose_primary(
        &mut self,
        ledger: &mut Ledger,
        set: KeySet,
        server: ServerId,
    ) -> ClusterAnswer {
        if !ledger.target(set).contains(&server) {
            return ClusterAnswer::Refused(ClusterRefusal::NoCopy { set, server });
        }
        prefer_primary(ledger, set, server);
        self.balancer.pin(set);
        let is_done = ledger.configuration(set).is_some_and(|it| it.primary.server == server);
        ClusterAnswer::Moving { left: u16::from(!is_done) }
    }

    /// Moves one replica, and keeps balancing from moving the key set again.
    pub(crate) fn move_on_request(
        &self,
        cx: &mut MetaContext,
        repair: &Repair,
        wanted: ReplicaMove,
        is_dry_run: bool,
    ) -> ClusterAnswer {
        let ReplicaMove { set, from, to } = wanted;
        let old = cx.ledger.target(set).to_vec();
        let new: Vec<_> = old.iter().map(|&it| if it == from { to } else { it }).collect();
        // A repeated request finds the new target.
        if !new.contains(&to) {
            return ClusterAnswer::Refused(ClusterRefusal::NoCopy { set, server: from });
        }
        let is_new = old.contains(&from);
        if is_new && !cx.registry.is_listed(to) {
            return ClusterAnswer::Refused(ClusterRefusal::UnknownServer(to));
        }
        if is_new && let Some(reason) = self.check_receiver(cx.state(), repair, wanted) {
            return ClusterAnswer::Refused(ClusterRefusal::CannotReceive { server: to, reason });
        }
        if is_dry_run {
            let planned = is_new.then_some(Move { set, from: old, to: new });
            return ClusterAnswer::Plan(planned.into_iter().collect());
        }
        if is_new && let Some(row) = cx.ledger.set_mut(set) {
            row.target = new;
            cx.outbox.log(MetaEvent::Moving { set, from, to });
        }
        cx.ledger.keep_in_place(set);
        let members = || cx.ledger.configuration(set).into_iter().flat_map(|it| it.members());
        let is_done = members().any(|it| it.server == to) && members().all(|it| it.server != from);
        ClusterAnswer::Moving { left: u16::from(!is_done) }
    }

    /// The reason that a move would fail, or that placement would have to undo it.
    fn check_receiver(
        &self,
        state: ClusterStateRef,
        repair: &Repair,
        ReplicaMove { set, from, to }: ReplicaMove,
    ) -> Option<ReceiverRefusal> {
        let target = state.ledger.target(set);
        let shares = self.shares(state);
        let primary = state.ledger.configuration(set).map_or(from, |it| it.primary.server);
        let others = without(target, from);
        let is_cut_off = |&other| repair.links().is_cut(state, ServerPair::new(other, to));
        Some(if target.contains(&to) {
            ReceiverRefusal::HasReplica
        } else if state.available(to).is_none() {
            ReceiverRefusal::Down
        } else if !state.is_eligible(to) {
            ReceiverRefusal::Drained
        } else if !self.is_active(state, to) {
            ReceiverRefusal::Spare
        } else if !shares.of(to).is_some_and(|share| shares.fits(share, set, SpaceLevel::High)) {
            ReceiverRefusal::NoSpace
        } else if self.zones.conflicts(to, &others) && !self.zones.conflicts(from, &others) {
            ReceiverRefusal::SameZone
        } else if repair.links().has_just_stalled(state, ServerPair::new(primary, to))
            || others.iter().any(is_cut_off)
        {
            ReceiverRefusal::CopyStalled
        } else {
            return None;
        })
    }

    /// Starts a rebalance of sizes, counts and load, which includes the key sets that an
    /// administrator has moved.
    pub(crate) fn rebalance(&mut self, cx: &mut MetaContext, repair: &Repair) -> ClusterAnswer {
        self.balancer.is_cancelled = false;
        cx.ledger.release_placed();
        self.continue_rebalance(cx.state(), repair)
    }

    /// Unlike a new rebalance, this respects the moves that an administrator has made since.
    pub(crate) fn continue_rebalance(
        &mut self,
        state: ClusterStateRef,
        repair: &Repair,
    ) -> ClusterAnswer {
        let ClusterAnswer::Plan(moves) = self.dry_run(state, repair, MoveCommand::Rebalance) else {
            unreachable!("a rebalance is never refused");
        };
        let is_pending = |&set: &KeySet| {
            !repair.is_settled(state, set) || moves.binary_search_by_key(&set, |it| it.set).is_ok()
        };
        let left =
            saturating_u16(state.ledger.sets().map(|row| row.set).filter(is_pending).count());
        self.balancer.request((left > 0).then_some(BalanceGoal::CountsAndLoad));
        ClusterAnswer::Moving { left }
    }

    /// Starts no further moves of a requested rebalance.
    pub(crate) fn cancel_rebalance(&mut self) {
        self.balancer.request(None);
        self.balancer.is_cancelled = true;
    }

    /// Why an accepted command is no longer in effect, if it is not.
    pub(crate) fn cancellation(
        &self,
        state: ClusterStateRef,
        repair: &Repair,
        command: LongCommand,
    ) -> Option<ClusterRefusal> {
        let ClusterStateRef { ledger, options, .. } = state;
        let is_everywhere = options.everywhere || ledger.replication().is_everywhere;
        let is_in_effect = match command {
            LongCommand::Drain(server) => ledger.is_drained(server),
            LongCommand::Forbid(server) => ledger.membership(server) == Membership::Forbidden,
            LongCommand::SetCopies(copies) => ledger.cluster().replicas == copies && !is_everywhere,
            LongCommand::SetReplication(ReplicationChange::Everywhere) => is_everywhere,
            LongCommand::SetReplication(ReplicationChange::MinWriteCopies(floor)) => {
                replication::write_floor(options, ledger) == floor.get()
            }
            LongCommand::MoveReplica(wanted @ ReplicaMove { set, from, to }) => {
                let target = ledger.target(set);
                // Placement cancels a move whose receiver has failed (rule 80).
                if target.contains(&from)
                    && !target.contains(&to)
                    && let Some(reason) = self.check_receiver(state, repair, wanted)
                {
                    return Some(ClusterRefusal::CannotReceive { server: to, reason });
                }
                target.contains(&to) && !target.contains(&from)
            }
            LongCommand::Rebalance => !self.balancer.is_cancelled,
            LongCommand::ChoosePrimary { set, server } => {
                ledger.target(set).first() == Some(&server)
            }
        };
        (!is_in_effect).then_some(ClusterRefusal::Cancelled)
    }
}
