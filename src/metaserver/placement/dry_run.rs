//! Dry runs: which targets a command would change. The real placement code runs on copies of the
//! state, which are then discarded.

use tandem_protocol::message::{ClusterAnswer, Move, MoveCommand};

use super::balance::{BalanceGoal, SizeTolerance};
use super::{Placement, PlacementPass, commands};
use crate::context::{ClusterStateRef, MetaContext};
use crate::repair::Repair;
use crate::scheduler::ReconcileQueue;
use crate::state::Outbox;

impl Placement {
    /// The moves that `command` would cause, or its refusal.
    pub(crate) fn dry_run(
        &self,
        state: ClusterStateRef,
        repair: &Repair,
        command: MoveCommand,
    ) -> ClusterAnswer {
        let ClusterStateRef { now, options, detector, .. } = state;
        let mut placement = self.clone();
        let ledger = &mut state.ledger.clone();
        let registry = &mut state.registry.clone();
        if let MoveCommand::Membership(server, membership) = command {
            if let Err(refusal) = registry.set_membership(options, ledger, server, membership) {
                return ClusterAnswer::Refused(refusal);
            }
            placement.update_spares(ledger, registry);
        }
        let mut cx = MetaContext {
            now,
            options,
            ledger,
            outbox: &mut Outbox::default(),
            registry,
            detector,
        };
        let answer = match command {
            MoveCommand::Rebalance | MoveCommand::Membership(..) => ClusterAnswer::Noted,
            MoveCommand::Drain { server, drained } => {
                commands::drain(&mut cx, repair, server, drained)
            }
            MoveCommand::SetCopies { copies } => commands::set_replicas(&mut cx, copies),
            MoveCommand::ChoosePrimary { set, server } => {
                placement.choose_primary(cx.ledger, set, server)
            }
        };
        if let ClusterAnswer::Refused(_) = answer {
            return answer;
        }
        let goal = match command {
            MoveCommand::Rebalance => Some(BalanceGoal::CountsAndLoad),
            _ => self.elastic.is_automatic.then_some(BalanceGoal::Counts),
        };
        placement.converge(
            &mut PlacementPass { cx, agenda: &mut ReconcileQueue::default(), repair },
            goal,
        );
        let changed =
            state.ledger.sets().zip(ledger.sets()).filter(|(old, new)| old.target != new.target);
        let moves = changed.map(|(old, new)| Move {
            set: old.set,
            from: old.target.clone(),
            to: new.target.clone(),
        });
        ClusterAnswer::Plan(moves.collect())
    }

    /// A new rebalance also moves the key sets that an administrator has placed, and retries
    /// the servers between which a copy has stalled.
    pub(crate) fn plan_new_rebalance(
        &self,
        state: ClusterStateRef,
        repair: &Repair,
    ) -> ClusterAnswer {
        let (mut ledger, mut repair) = (state.ledger.clone(), repair.clone());
        ledger.release_placed();
        repair.on_rebalance(state.now);
        self.dry_run(ClusterStateRef { ledger: &ledger, ..state }, &repair, MoveCommand::Rebalance)
    }

    /// Makes all target changes at once that real passes would make over time.
    fn converge(&mut self, pass: &mut PlacementPass, goal: Option<BalanceGoal>) {
        pass.sweep();
        self.stalls.update(pass);
        // Each call activates at most one spare.
        let spares = self.scaler.spares().len();
        for _ in 0..=spares {
            self.scale(pass);
        }
        self.make_required_changes(pass);
        let Some(goal) = goal.filter(|_| pass.are_targets_available()) else { return };
        let sets: Vec<_> = pass.agenda.sets().collect();
        let tolerance = Some(match goal {
            BalanceGoal::Counts => SizeTolerance::Automatic,
            BalanceGoal::CountsAndLoad => SizeTolerance::Requested,
        });
        // A key set may move once for each replica, and once more for its primary.
        for _ in 0..=pass.cx.ledger.cluster().replicas {
            let mut shares = self.shares(pass.state());
            if self.even_out(pass, sets.clone(), &mut shares, sets.len(), goal, tolerance) == 0 {
                break;
            }
        }
    }
}
