//! A metaserver whose disk is full: it takes no step, and says what is durable.
//!
//! Whatever was decided before waits in the outbox until there is room; questions are answered
//! from the rows that are on the disk, with what is heard of the servers; what would change
//! anything is refused, and so is surely not done.

use tandem_protocol::message::{ClusterAnswer, ClusterRefusal, ClusterRequest};
use tandem_protocol::records::MetaRecord;
use tandem_protocol::time::Time;
use tandem_protocol::types::Ticket;

use super::MetaServer;
use super::ledger::Ledger;
use crate::effect::MetaEffect;

impl MetaServer {
    /// The disk takes nothing more; `durable` is what it has.
    pub(super) fn on_disk_full(&mut self, durable: Vec<MetaRecord>) {
        self.full = Some(Box::new(Ledger::load(&self.settings, durable)));
    }

    /// The disk took what waited for it.
    pub(super) fn on_disk_roomy(&mut self) {
        self.full = None;
    }

    /// Answers from what is durable.
    pub(super) fn answer_while_full(
        &mut self,
        now: Time,
        ticket: Ticket,
        request: &ClusterRequest,
    ) {
        let answer = match request {
            ClusterRequest::View => ClusterAnswer::View(self.as_durable(|it| it.ledger.view())),
            ClusterRequest::Status => {
                ClusterAnswer::Status(Box::new(self.as_durable(|it| it.status(now))))
            }
            ClusterRequest::Overview => {
                ClusterAnswer::Overview(Box::new(self.as_durable(|it| it.overview(now))))
            }
            ClusterRequest::Space => ClusterAnswer::Space(self.spaces()),
            ClusterRequest::Patience => ClusterAnswer::Patience(self.all_patience(now)),
            ClusterRequest::Losses => ClusterAnswer::Losses(self.as_durable(|it| it.losses())),
            ClusterRequest::Shortages => {
                ClusterAnswer::Shortages(self.as_durable(|it| it.shortages(now)))
            }
            ClusterRequest::Revive { .. }
            | ClusterRequest::Fence { .. }
            | ClusterRequest::FenceAlive { .. }
            | ClusterRequest::TakeBack { .. }
            | ClusterRequest::AcceptLoss { .. }
            | ClusterRequest::Replace { .. }
            | ClusterRequest::Drain { .. }
            | ClusterRequest::SetCopies { .. }
            | ClusterRequest::RaiseRevisions { .. }
            | ClusterRequest::ChoosePrimary { .. }
            | ClusterRequest::StopCluster { .. }
            | ClusterRequest::OwnSpace
            | ClusterRequest::Credentials
            | ClusterRequest::Lifetimes { .. }
            | ClusterRequest::AwaitFailover { .. }
            | ClusterRequest::Fate { .. }
            | ClusterRequest::BackedUp { .. }
            | ClusterRequest::Restart { .. }
            | ClusterRequest::Elastic(_)
            | ClusterRequest::Settings(_)
            | ClusterRequest::RestartSelf { .. }
            | ClusterRequest::Endings => ClusterAnswer::Refused(ClusterRefusal::DiskFull),
        };
        self.outbox.push_urgent(MetaEffect::Reply { ticket, answer });
    }

    /// What `look` makes of this metaserver if it had decided nothing that is not durable.
    pub(super) fn as_durable<R>(&mut self, look: impl FnOnce(&MetaServer) -> R) -> R {
        let Some(mut durable) = self.full.take() else { return look(self) };
        std::mem::swap(&mut self.ledger, &mut durable);
        let seen = look(self);
        std::mem::swap(&mut self.ledger, &mut durable);
        self.full = Some(durable);
        seen
    }
}
