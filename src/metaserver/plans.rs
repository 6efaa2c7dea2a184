//! Plans: what a command would move. The real choices run on the real ledger, and all their changes
//! are taken back before the handler ends.

use tandem_protocol::message::{ClusterAnswer, ElasticRequest, Move, MoveCommand};
use tandem_protocol::time::Time;

use super::MetaServer;

impl MetaServer {
    pub(super) fn on_elastic(&mut self, now: Time, request: ElasticRequest) -> ClusterAnswer {
        match request {
            ElasticRequest::Report => ClusterAnswer::Elastic(self.elastic_report(now)),
            ElasticRequest::LostWrites => ClusterAnswer::LostWrites(self.lost_writes.counts()),
            ElasticRequest::Membership(server, wish) => self.set_membership(server, wish),
            ElasticRequest::Plan(command) => self.plan(now, command),
            ElasticRequest::Rebalance => {
                let ClusterAnswer::Plan(moves) = self.plan(now, MoveCommand::Rebalance) else {
                    unreachable!("a rebalancing is never refused");
                };
                let rows = self.ledger.sets().filter(|row| !self.is_settled(now, row.set));
                let others =
                    rows.filter(|row| moves.binary_search_by_key(&row.set, |it| it.set).is_err());
                let left = u16::try_from(moves.len() + others.count()).unwrap_or(u16::MAX);
                self.elastic.rebalances = left > 0;
                self.elastic.only_shares = false;
                ClusterAnswer::Moving { left }
            }
            ElasticRequest::Cancel => {
                self.elastic.rebalances = false;
                ClusterAnswer::Noted
            }
        }
    }

    /// The moves of `command`, or its refusal.
    fn plan(&mut self, now: Time, command: MoveCommand) -> ClusterAnswer {
        let (ledger, outbox) = (self.ledger.clone(), std::mem::take(&mut self.outbox));
        let kept = (self.agenda.clone(), self.elastic.clone(), self.led_by_choice.clone());
        let servers = self.settings.servers.clone();
        let answer = self.carry_out(now, command);
        self.settings.servers = servers;
        (self.agenda, self.elastic, self.led_by_choice) = kept;
        self.outbox = outbox;
        let planned = std::mem::replace(&mut self.ledger, ledger);
        if let ClusterAnswer::Refused(_) = answer {
            return answer;
        }
        let rows = self.ledger.sets().zip(planned.sets());
        let moves = rows.filter(|(old, new)| old.target != new.target).map(|(old, new)| Move {
            set: old.set,
            from: old.target.clone(),
            to: new.target.clone(),
        });
        ClusterAnswer::Plan(moves.collect())
    }

    /// Changes all targets at once that `command` changes over time.
    fn carry_out(&mut self, now: Time, command: MoveCommand) -> ClusterAnswer {
        let answer = match command {
            MoveCommand::Rebalance => ClusterAnswer::Noted,
            MoveCommand::Membership(server, wish) => self.set_membership(server, wish),
            MoveCommand::Drain { server, drained } => self.drain(server, drained),
            MoveCommand::SetCopies { copies } => self.set_copies(copies),
            MoveCommand::ChoosePrimary { set, server } => self.choose_primary(set, server),
        };
        self.sweep(now);
        // Each call activates one spare at most.
        for _ in 0..=self.elastic.spares.len() {
            self.scale(now);
        }
        self.choose_needed_targets(now);
        let by_load = command == MoveCommand::Rebalance;
        if (by_load || self.settings.elastic.is_automatic) && self.is_placed_well() {
            let sets = self.agenda.sets();
            let most = sets.len();
            // A key set may move once for each copy, and once more for its primary.
            for _ in 0..=self.ledger.cluster().copies {
                if self.even_out(now, sets.clone(), &mut self.shares(now), most, by_load) == 0 {
                    break;
                }
            }
        }
        answer
    }
}
