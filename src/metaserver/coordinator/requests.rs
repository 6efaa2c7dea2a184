//! Routes the requests of clients and administrators.
//!
//! Replies pass through the outbox, so they never show a decision that a restart could undo. While
//! the disk is full, earlier decisions wait in the outbox, queries are answered from the rows on
//! the disk, and every other request is refused without effect.

use tandem_protocol::message::{
    ClusterAnswer, ClusterRefusal, ClusterRequest, ElasticRequest, LongCommand, Membership,
    MoveCommand, ReplicationChange, SettingsRequest,
};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Incarnation, Member, RequestHandle, ServerId};

use super::MetaServer;
use crate::context::ClusterStateRef;
use crate::effect::MetaEffect;
use crate::status::StatusReporter;
use crate::stop::ClusterStop;
use crate::{placement, repair, replication};

impl MetaServer {
    /// Replies to a request. Returns whether it needs a pass.
    pub(super) fn on_request(
        &mut self,
        now: Time,
        handle: RequestHandle,
        request: ClusterRequest,
        is_admin: bool,
    ) -> bool {
        if is_admin && let ClusterRequest::StopCluster { accept_loss } = request {
            // The reply reveals no durable state, and must not wait for the disk.
            let answer = self.stop_cluster(now, accept_loss);
            self.outbox.push_urgent(MetaEffect::Reply { handle, answer });
            return true;
        }
        if let Some(effect) = self.reply_if_degraded(now, handle, &request, is_admin) {
            self.outbox.push_urgent(effect);
            return false;
        }
        let (answer, needs_pass) = match self.reporter(self.state(now)).answer(&request) {
            Some(answer) => (answer, false),
            None => self.execute(now, request, is_admin),
        };
        self.outbox.push(MetaEffect::Reply { handle, answer });
        needs_pass
    }

    /// The immediate response if the disk is full or stalled, or the ledger is outdated.
    fn reply_if_degraded(
        &self,
        now: Time,
        handle: RequestHandle,
        request: &ClusterRequest,
        is_admin: bool,
    ) -> Option<MetaEffect> {
        let answer = if let Some(ledger) = self.ledger.rows_on_full_disk() {
            if is_admin && *request == ClusterRequest::Settings(SettingsRequest::Show) {
                self.settings.report(ledger)
            } else {
                let answer =
                    self.reporter(ClusterStateRef { ledger, ..self.state(now) }).answer(request);
                answer.unwrap_or(ClusterAnswer::Refused(ClusterRefusal::DiskFull))
            }
        } else if self.outbox.is_backlogged() {
            let reason = "the metaserver cannot write its state: try again later";
            return Some(MetaEffect::CloseLink { link: handle.link, reason });
        } else if self.catch_up.is_some() && *request != ClusterRequest::View {
            ClusterAnswer::Refused(ClusterRefusal::Outdated)
        } else {
            return None;
        };
        Some(MetaEffect::Reply { handle, answer })
    }

    /// Executes a request that the `StatusReporter` does not answer. Returns the reply, and whether
    /// the request needs a pass.
    fn execute(
        &mut self,
        now: Time,
        request: ClusterRequest,
        is_admin: bool,
    ) -> (ClusterAnswer, bool) {
        let refuse = |refusal| (ClusterAnswer::Refused(refusal), false);
        let cx = &mut context!(self, now);
        match request {
            ClusterRequest::View
            | ClusterRequest::Ping
            | ClusterRequest::Status
            | ClusterRequest::Overview
            | ClusterRequest::Space
            | ClusterRequest::Losses
            | ClusterRequest::Shortages
            | ClusterRequest::Patience => unreachable!("the reporter answers queries"),
            ClusterRequest::Elastic(request @ ElasticRequest::Report) => {
                (self.on_elastic(now, request), false)
            }
            ClusterRequest::LostWrites => {
                (ClusterAnswer::LostWrites(self.repair.lost_writes()), false)
            }
            // The driver knows its disk, its certificates, its limits and its child processes.
            // Servers know their keys.
            ClusterRequest::OwnSpace
            | ClusterRequest::Credentials
            | ClusterRequest::Endings
            | ClusterRequest::SizeLimits
            | ClusterRequest::Metaservers
            | ClusterRequest::Sidecar(_)
            | ClusterRequest::Namespaces(_)
            | ClusterRequest::Scrub(_)
            | ClusterRequest::Restart { .. }
            | ClusterRequest::RestartSelf { .. }
            | ClusterRequest::Lifetimes { .. }
            | ClusterRequest::AwaitFailover { .. }
            | ClusterRequest::Fate { .. } => refuse(ClusterRefusal::NotMetaserver),

            _ if request.needs_admin() && !is_admin => refuse(ClusterRefusal::NotAdministrator),
            ClusterRequest::StopCluster { .. } => unreachable!("`on_request` handles a stop"),
            ClusterRequest::BackedUp { at } => {
                cx.ledger.record_backup(at);
                (ClusterAnswer::Noted, false)
            }

            _ if self.stop.is_some() => refuse(ClusterRefusal::Stopping),
            _ if would_mislead(cx.state(), &request) => refuse(ClusterRefusal::Unborn),
            ClusterRequest::Settings(request) => {
                let answer = self.settings.on_request(cx, request, &self.placement);
                self.apply_changed_settings();
                (answer, true)
            }
            ClusterRequest::FinalizeFormat | ClusterRequest::RaiseFormat(_) => {
                (crate::format::answer(&self.ledger), false)
            }
            ClusterRequest::Revive { sets } => (self.repair.revive(cx, sets), true),
            ClusterRequest::TakeBack { set, from } => (self.repair.take_back(cx, set, from), true),
            ClusterRequest::AcceptLoss { sets } => (repair::accept_loss(cx.ledger, &sets), false),
            ClusterRequest::RaiseRevisions { floor } => (self.raise.on_request(cx, floor), false),
            ClusterRequest::Elastic(request) => (self.on_elastic(now, request), true),
            ClusterRequest::SetMembership { server, membership } => {
                (self.set_membership(server, membership), true)
            }
            ClusterRequest::Drain { server, drained } => {
                (placement::drain(cx, &self.repair, server, drained), true)
            }
            ClusterRequest::SetCopies { copies } => (placement::set_replicas(cx, copies), true),
            ClusterRequest::SetReplication { change: ReplicationChange::Everywhere, dry_run } => {
                (self.placement.set_everywhere(cx, &self.repair, dry_run), true)
            }
            ClusterRequest::SetReplication {
                change: ReplicationChange::MinWriteCopies(floor),
                dry_run,
            } => match replication::check_write_floor(cx.state(), floor.get()) {
                Err(refusal) => refuse(refusal),
                Ok(()) if dry_run => (ClusterAnswer::Plan(Vec::new()), false),
                Ok(()) => (replication::set_write_floor(cx, floor.get()), true),
            },
            ClusterRequest::ChoosePrimary { set, server } => {
                (self.placement.choose_primary(cx.ledger, set, server), true)
            }
            ClusterRequest::MoveReplica { wanted, dry_run } => {
                (self.placement.move_on_request(cx, &self.repair, wanted, dry_run), !dry_run)
            }
            ClusterRequest::Progress(command) => {
                match self.placement.cancellation(cx.state(), &self.repair, command) {
                    Some(refusal) => refuse(refusal),
                    None if command == LongCommand::Rebalance => {
                        (self.placement.continue_rebalance(cx.state(), &self.repair), true)
                    }
                    None => self.execute(now, command.request(), is_admin),
                }
            }
            ClusterRequest::Replace { server } => (self.replace(now, server), true),
            // A mistyped incarnation must not cost a healthy replica.
            ClusterRequest::Fence { member }
                if cx.state().is_responsive(member) && cx.ledger.is_member_of_any(member) =>
            {
                refuse(ClusterRefusal::Alive(member))
            }
            ClusterRequest::Fence { member } | ClusterRequest::FenceAlive { member } => {
                (self.fence(now, member), true)
            }
        }
    }

    fn on_elastic(&mut self, now: Time, request: ElasticRequest) -> ClusterAnswer {
        let cx = &mut context!(self, now);
        match request {
            ElasticRequest::Report => {
                ClusterAnswer::Elastic(self.placement.elastic_report(cx.state()))
            }
            ElasticRequest::Plan(MoveCommand::Rebalance) => {
                self.placement.plan_new_rebalance(cx.state(), &self.repair)
            }
            ElasticRequest::Plan(command) => {
                self.placement.dry_run(cx.state(), &self.repair, command)
            }
            ElasticRequest::Rebalance => {
                self.repair.on_rebalance(now);
                self.placement.rebalance(cx, &self.repair)
            }
            ElasticRequest::Cancel => {
                self.placement.cancel_rebalance();
                ClusterAnswer::Noted
            }
            // `wire::compat` upgrades these old encodings before they arrive here.
            ElasticRequest::LostWrites | ElasticRequest::Membership(..) => {
                ClusterAnswer::Refused(ClusterRefusal::Older)
            }
        }
    }

    fn set_membership(&mut self, server: ServerId, membership: Membership) -> ClusterAnswer {
        match self.registry.set_membership(&self.options, &mut self.ledger, server, membership) {
            Ok(left) => {
                self.on_server_list_changed();
                ClusterAnswer::Moving { left }
            }
            Err(refusal) => ClusterAnswer::Refused(refusal),
        }
    }

    /// Reassigns the replicas of a server that is down, without waiting for `replace_after`.
    fn replace(&mut self, now: Time, server: ServerId) -> ClusterAnswer {
        let is_placed = self.ledger.sets_placed_on(server).next().is_some();
        if self.state(now).available(server).is_some() || !is_placed {
            return ClusterAnswer::Refused(ClusterRefusal::NotAway(server));
        }
        self.detector.abandon(now, server);
        ClusterAnswer::Replaced
    }

    /// Accepts an administrator's statement that an incarnation is dead.
    fn fence(&mut self, now: Time, member: Member) -> ClusterAnswer {
        match self.ledger.server(member.server).map(|row| row.entry.incarnation) {
            Some(latest) if latest == member.incarnation => self.declare_dead(now, member, true),
            // A superseded incarnation is already dead.
            Some(latest) if (Incarnation(1)..latest).contains(&member.incarnation) => {}
            Some(_) | None => return ClusterAnswer::Refused(ClusterRefusal::UnknownMember(member)),
        }
        ClusterAnswer::Fenced
    }

    /// Starts a stop of the whole cluster, or reports its progress.
    fn stop_cluster(&mut self, now: Time, accept_loss: bool) -> ClusterAnswer {
        if !self.options.durable && !accept_loss {
            return ClusterAnswer::Refused(ClusterRefusal::WouldLoseAll);
        }
        let cx = &mut context!(self, now);
        let stop = self.stop.get_or_insert_with(|| ClusterStop::start(cx));
        ClusterAnswer::Stopping(stop.report(cx.state(), &self.spawner))
    }

    pub(super) fn reporter<'a>(&'a self, state: ClusterStateRef<'a>) -> StatusReporter<'a> {
        StatusReporter {
            state,
            placement: &self.placement,
            repair: &self.repair,
            settings: &self.settings,
            wall_clocks: &self.wall_clocks,
            is_disk_full: self.ledger.is_disk_full(),
        }
    }
}

/// Whether the reply could be false because this metaserver is empty. Servers with data ignore it,
/// and a rebuild discards its state. Until a server registers, it cannot tell whether they exist.
fn would_mislead(state: ClusterStateRef, request: &ClusterRequest) -> bool {
    let is_empty = !state.ledger.cluster().initialized;
    state.is_state_lost()
        || match request {
            ClusterRequest::Settings(
                SettingsRequest::Revoke { .. } | SettingsRequest::Namespace(_),
            ) => is_empty,
            ClusterRequest::Settings(SettingsRequest::Apply { .. })
            | ClusterRequest::Drain { .. }
            | ClusterRequest::SetCopies { .. }
            | ClusterRequest::SetReplication { .. }
            | ClusterRequest::SetMembership { .. } => {
                is_empty && state.ledger.servers().next().is_none()
            }
            _ => false,
        }
}
