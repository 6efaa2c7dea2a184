//! Requests of clients and administrators.
//!
//! Answers go through the outbox like everything else: a query never shows what a restart could
//! take back.

use tandem_protocol::message::{
    ClusterAnswer, ClusterRefusal, ClusterRequest, ElasticRequest, SettingsRequest,
};
use tandem_protocol::time::Time;
use tandem_protocol::types::Ticket;
use tandem_protocol::types::{Incarnation, Member};

use super::MetaServer;
use crate::effect::MetaEffect;

impl MetaServer {
    pub(super) fn on_request(
        &mut self,
        now: Time,
        ticket: Ticket,
        request: ClusterRequest,
        admin: bool,
    ) -> bool {
        if let ClusterRequest::StopCluster { accept_loss } = request
            && admin
        {
            // It tells nothing of the durable state, and waits for no disk.
            let answer = self.stop_cluster(now, accept_loss);
            self.outbox.push_urgent(MetaEffect::Reply { ticket, answer });
            return true;
        }
        if self.full.is_some() {
            if admin && request == ClusterRequest::Settings(SettingsRequest::Show) {
                let answer = self.as_durable(MetaServer::settings_report);
                self.outbox.push_urgent(MetaEffect::Reply { ticket, answer });
                return false;
            }
            self.answer_while_full(now, ticket, &request);
            return false;
        }
        if self.outbox.is_full() {
            let reason = "the metaserver cannot write its state: try again later";
            self.outbox.push_urgent(MetaEffect::CloseLink { link: ticket.link, reason });
            return false;
        }
        if self.outdated && !matches!(request, ClusterRequest::View) {
            let answer = ClusterAnswer::Refused(ClusterRefusal::Outdated);
            self.outbox.push_urgent(MetaEffect::Reply { ticket, answer });
            return false;
        }
        let (answer, acts) = match request {
            ClusterRequest::View => (ClusterAnswer::View(self.ledger.view()), false),
            ClusterRequest::Status => (ClusterAnswer::Status(Box::new(self.status(now))), false),
            ClusterRequest::Overview => {
                (ClusterAnswer::Overview(Box::new(self.overview(now))), false)
            }
            ClusterRequest::Space => (ClusterAnswer::Space(self.spaces()), false),
            ClusterRequest::Losses => (ClusterAnswer::Losses(self.losses()), false),
            ClusterRequest::Shortages => (ClusterAnswer::Shortages(self.shortages(now)), false),
            ClusterRequest::Patience => (ClusterAnswer::Patience(self.all_patience(now)), false),
            ClusterRequest::Elastic(
                request @ (ElasticRequest::Report | ElasticRequest::LostWrites),
            ) => (self.on_elastic(now, request), false),
            // The process around this machine knows its disk, its certificates and its children.
            // Servers know their keys.
            ClusterRequest::OwnSpace
            | ClusterRequest::Credentials
            | ClusterRequest::Endings
            | ClusterRequest::Restart { .. }
            | ClusterRequest::RestartSelf { .. }
            | ClusterRequest::Lifetimes { .. }
            | ClusterRequest::AwaitFailover { .. }
            | ClusterRequest::Fate { .. } => {
                (ClusterAnswer::Refused(ClusterRefusal::NotMetaserver), false)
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
            | ClusterRequest::Elastic(_)
            | ClusterRequest::Settings(_)
            | ClusterRequest::ChoosePrimary { .. }
                if !admin =>
            {
                (ClusterAnswer::Refused(ClusterRefusal::NotAdministrator), false)
            }
            ClusterRequest::BackedUp { at } if admin => {
                self.ledger.note_backup(at);
                (ClusterAnswer::Noted, false)
            }
            ClusterRequest::StopCluster { .. } | ClusterRequest::BackedUp { .. } => {
                (ClusterAnswer::Refused(ClusterRefusal::NotAdministrator), false)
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
            | ClusterRequest::Elastic(_)
            | ClusterRequest::Settings(_)
            | ClusterRequest::ChoosePrimary { .. }
                if self.stop.is_some() =>
            {
                (ClusterAnswer::Refused(ClusterRefusal::Stopping), false)
            }
            ClusterRequest::Elastic(request) => (self.on_elastic(now, request), true),
            ClusterRequest::Settings(request) => (self.on_settings_request(now, request), true),
            ClusterRequest::Revive { sets } => (self.revive(sets), true),
            ClusterRequest::TakeBack { set, from } => (self.take_set_back(set, from), true),
            ClusterRequest::AcceptLoss { sets } => (self.accept_loss(&sets), false),
            ClusterRequest::RaiseRevisions { floor } => (self.raise_revisions(now, floor), false),
            ClusterRequest::Replace { server } => (self.replace(now, server), true),
            ClusterRequest::Drain { server, drained } => (self.drain(server, drained), true),
            ClusterRequest::SetCopies { copies } => (self.set_copies(copies), true),
            ClusterRequest::ChoosePrimary { set, server } => {
                (self.choose_primary(set, server), true)
            }
            ClusterRequest::Fence { member } if self.depends_on(member) => {
                (ClusterAnswer::Refused(ClusterRefusal::Alive(member)), false)
            }
            ClusterRequest::Fence { member } | ClusterRequest::FenceAlive { member } => {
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
    fn fence(&mut self, member: Member) -> ClusterAnswer {
        let latest = self.ledger.server(member.server).map(|row| row.entry.member());
        match latest {
            Some(latest) if latest == member => self.mark_dead(member, true),
            // Superseded ones are dead already.
            Some(latest)
                if member.incarnation < latest.incarnation
                    && member.incarnation > Incarnation(0) => {}
            Some(_) | None => return ClusterAnswer::Refused(ClusterRefusal::UnknownMember(member)),
        }
        ClusterAnswer::Fenced
    }
}
