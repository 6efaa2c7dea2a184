//! Administrators' commands that change placement.
//!
//! Each command is idempotent, and replies with the number of key sets that still have to change.
//! The client repeats it to poll for completion.

use tandem_protocol::message::{ClusterAnswer, ClusterRefusal, MoveCommand};
use tandem_protocol::records::{ReplicationRow, SetRow};
use tandem_protocol::types::{KeySet, ServerId};

use super::Placement;
use super::balance::BalanceGoal;
use crate::context::{ClusterStateRef, MetaContext, saturating_u16};
use crate::repair::Repair;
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
pub(crate) fn drain(cx: &mut MetaContext, server: ServerId, is_drained: bool) -> ClusterAnswer {
    if !cx.registry.is_listed(server) {
        return ClusterAnswer::Refused(ClusterRefusal::UnknownServer(server));
    }
    if is_drained && cx.registry.is_required(cx.options, cx.ledger, server) {
        return ClusterAnswer::Refused(ClusterRefusal::Needed(server));
    }
    cx.ledger.set_drained(server, is_drained);
    ClusterAnswer::Moving { left: saturating_u16(cx.ledger.replica_count(server)) }
}

impl Placement {
    /// Places a replica of every key set on every server, including servers that join later.
    pub(crate) fn set_everywhere(
        &self,
        cx: &mut MetaContext,
        repair: &Repair,
        is_dry_run: bool,
    ) -> ClusterAnswer {
        let copies = self.replicas_everywhere(cx.state());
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
        let Some(index) = ledger.target(set).iter().position(|&it| it == server) else {
            return ClusterAnswer::Refused(ClusterRefusal::NoCopy { set, server });
        };
        if index > 0
            && let Some(row) = ledger.set_mut(set)
        {
            row.target.swap(0, index);
        }
        self.balancer.pin(set);
        let is_done = ledger.configuration(set).is_some_and(|it| it.primary.server == server);
        ClusterAnswer::Moving { left: u16::from(!is_done) }
    }

    /// Starts a rebalance of counts and load.
    pub(crate) fn rebalance(&mut self, state: ClusterStateRef, repair: &Repair) -> ClusterAnswer {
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
    }
}
