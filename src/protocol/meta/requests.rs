//! Requests of clients and administrators.
//!
//! Answers go through the outbox like everything else: a query never shows what a restart could
//! take back.

use super::MetaServer;
use crate::protocol::effect::{MetaEffect, Ticket};
use crate::protocol::message::{ElasticRequest, MetaAnswer, MetaRefusal, MetaRequest};
use crate::protocol::time::Time;
use crate::protocol::types::{Incarnation, Member};

impl MetaServer {
    pub(super) fn on_request(
        &mut self,
        now: Time,
        ticket: Ticket,
        request: MetaRequest,
        admin: bool,
    ) -> bool {
        if let MetaRequest::StopCluster { accept_loss } = request
            && admin
        {
            // It tells nothing of the durable state, and waits for no disk.
            let answer = self.stop_cluster(now, accept_loss);
            self.outbox.push_urgent(MetaEffect::Reply { ticket, answer });
            return true;
        }
        if self.full.is_some() {
            self.answer_while_full(now, ticket, &request);
            return false;
        }
        if self.outbox.is_full() {
            let reason = "the metaserver cannot write its state: try again later";
            self.outbox.push_urgent(MetaEffect::CloseLink { link: ticket.link, reason });
            return false;
        }
        if self.outdated && !matches!(request, MetaRequest::View) {
            let answer = MetaAnswer::Refused(MetaRefusal::Outdated);
            self.outbox.push_urgent(MetaEffect::Reply { ticket, answer });
            return false;
        }
        let (answer, acts) = match request {
            MetaRequest::View => (MetaAnswer::View(self.ledger.view()), false),
            MetaRequest::Status => (MetaAnswer::Status(Box::new(self.status(now))), false),
            MetaRequest::Space => (MetaAnswer::Space(self.spaces()), false),
            MetaRequest::Losses => (MetaAnswer::Losses(self.losses()), false),
            MetaRequest::Shortages => (MetaAnswer::Shortages(self.shortages(now)), false),
            MetaRequest::Patience => (MetaAnswer::Patience(self.all_patience(now)), false),
            MetaRequest::Elastic(ElasticRequest::Report) => {
                (self.on_elastic(now, ElasticRequest::Report), false)
            }
            // The process around this machine knows its disk, its certificates and its children.
            // Servers know their keys.
            MetaRequest::OwnSpace
            | MetaRequest::Credentials
            | MetaRequest::Endings
            | MetaRequest::BackedUp { .. }
            | MetaRequest::Restart { .. }
            | MetaRequest::RestartSelf { .. }
            | MetaRequest::Lifetimes { .. }
            | MetaRequest::Fate { .. } => (MetaAnswer::Refused(MetaRefusal::NotMetaserver), false),
            MetaRequest::Revive { .. }
            | MetaRequest::Fence { .. }
            | MetaRequest::FenceAlive { .. }
            | MetaRequest::TakeBack { .. }
            | MetaRequest::AcceptLoss { .. }
            | MetaRequest::Replace { .. }
            | MetaRequest::Drain { .. }
            | MetaRequest::SetCopies { .. }
            | MetaRequest::Elastic(_)
            | MetaRequest::ChoosePrimary { .. }
                if !admin =>
            {
                (MetaAnswer::Refused(MetaRefusal::NotAdministrator), false)
            }
            MetaRequest::StopCluster { .. } => {
                (MetaAnswer::Refused(MetaRefusal::NotAdministrator), false)
            }
            MetaRequest::Revive { .. }
            | MetaRequest::Fence { .. }
            | MetaRequest::FenceAlive { .. }
            | MetaRequest::TakeBack { .. }
            | MetaRequest::AcceptLoss { .. }
            | MetaRequest::Replace { .. }
            | MetaRequest::Drain { .. }
            | MetaRequest::SetCopies { .. }
            | MetaRequest::Elastic(_)
            | MetaRequest::ChoosePrimary { .. }
                if self.stop.is_some() =>
            {
                (MetaAnswer::Refused(MetaRefusal::Stopping), false)
            }
            MetaRequest::Elastic(request) => (self.on_elastic(now, request), true),
            MetaRequest::Revive { sets } => (self.revive(sets), true),
            MetaRequest::TakeBack { set, from } => (self.take_set_back(set, from), true),
            MetaRequest::AcceptLoss { sets } => (self.accept_loss(&sets), false),
            MetaRequest::Replace { server } => (self.replace(now, server), true),
            MetaRequest::Drain { server, drained } => (self.drain(server, drained), true),
            MetaRequest::SetCopies { copies } => (self.set_copies(copies), true),
            MetaRequest::ChoosePrimary { set, server } => (self.choose_primary(set, server), true),
            MetaRequest::Fence { member } if self.depends_on(member) => {
                (MetaAnswer::Refused(MetaRefusal::Alive(member)), false)
            }
            MetaRequest::Fence { member } | MetaRequest::FenceAlive { member } => {
                (self.fence(member), true)
            }
        };
        self.outbox.push(MetaEffect::Reply { ticket, answer });
        acts
    }

    /// Whether `member` is heard, and named by a configuration: a wrong number must cost nothing.
    fn depends_on(&self, member: Member) -> bool {
        self.is_heard(member) && self.is_needed(member)
    }

    /// An administrator's word that an incarnation is dead.
    fn fence(&mut self, member: Member) -> MetaAnswer {
        let latest = self.ledger.server(member.server).map(|row| row.entry.member());
        match latest {
            Some(latest) if latest == member => self.mark_dead(member, true),
            // Superseded ones are dead already.
            Some(latest)
                if member.incarnation < latest.incarnation
                    && member.incarnation > Incarnation(0) => {}
            Some(_) | None => return MetaAnswer::Refused(MetaRefusal::UnknownMember(member)),
        }
        MetaAnswer::Fenced
    }
}
