//! Routes driver events and server messages to the components.
//!
//! Each handler returns whether the input may have enabled a step, and so needs a pass.

use tandem_protocol::message::{ReconfigurationKind, ReplicaHeartbeat, ToMeta};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::LinkId;
use tandem_protocol::view::Resignation;

use super::MetaServer;
use crate::detector::{HeartbeatHeader, HeartbeatOutcome};
use crate::effect::MetaInput;
use crate::registry::{ControlLink, PendingRegistration};
use crate::repair::{CancelledCopies, ConfigChangeRequest};
use crate::retry::QueryAttemptId;
use crate::{catch_up, registry};

impl MetaServer {
    pub(super) fn route(&mut self, now: Time, input: MetaInput) -> bool {
        // During a stop, every input may complete a phase, and most have no other effect.
        let is_stopping = self.stop.is_some();
        let needs_pass = match input {
            MetaInput::Tick => true,
            MetaInput::ServerUp { link, member, worker } => {
                self.on_link_up(link, ControlLink { member, worker })
            }
            MetaInput::ServerDown { link } => {
                self.on_link_down(now, link);
                false
            }
            MetaInput::FromServer { link, message } if is_stopping => {
                self.on_message_while_stopping(link, &message);
                false
            }
            MetaInput::FromServer { link, message } => self.on_message(now, link, message),
            MetaInput::Request { handle, request, admin } => {
                self.on_request(now, handle, request, admin)
            }
            MetaInput::Persisted { number } => {
                self.outbox.on_persisted(number);
                false
            }
            MetaInput::DiskFull { durable } => {
                self.ledger.on_disk_full(&self.options, durable);
                false
            }
            MetaInput::DiskWritable => {
                self.ledger.on_disk_writable();
                true
            }
            MetaInput::WallClock { ahead_ms } => {
                self.wall_clocks.on_own_clock(ahead_ms);
                false
            }
            MetaInput::SettingsFile(_) | MetaInput::Refused { .. } if is_stopping => false,
            MetaInput::SettingsFile(file) => {
                self.settings.on_file(&mut context!(self, now), file);
                self.apply_changed_settings();
                true
            }
            MetaInput::Refused { member } => {
                self.detector.on_connection_refused(now, &self.ledger, member)
            }
            MetaInput::ProcessExited { server, process } => {
                self.on_process_exited(now, server, process);
                true
            }
            MetaInput::ProcessStarted { server, process } => {
                self.spawner.on_started(now, server, process);
                false
            }
        };
        needs_pass || is_stopping
    }

    /// Handles the messages that any process may send, and authenticates the sender of the others.
    fn on_message(&mut self, now: Time, link: LinkId, message: ToMeta) -> bool {
        match message {
            ToMeta::Register(registration) => self.on_register(now, link, registration),
            ToMeta::RegisterWithSets { registration, disk, sets } => {
                self.on_enroll(now, link, PendingRegistration::new(registration, disk, sets))
            }
            ToMeta::RegisterAfterLoss { registration, disk, sets, lost } => {
                let mut pending = PendingRegistration::new(registration, disk, sets);
                pending.lost = lost.into_iter().collect();
                self.on_enroll(now, link, pending)
            }
            // Without a catch-up in progress, the report is late.
            ToMeta::StateReport(report) => (self.catch_up.as_mut())
                .is_some_and(|it| it.on_state_report(&mut context!(self, now), link, *report)),
            ToMeta::Clock { now: time, origin } => {
                self.clock.on_reading(&mut context!(self, now), link, time, origin);
                self.registry.has_pending()
            }
            ToMeta::Settings(held) => {
                self.settings.on_report(&mut context!(self, now), link, held.map(|it| *it));
                self.apply_changed_settings();
                true
            }
            ToMeta::Process(report) if self.registry.peer(link).is_some() => {
                self.registry.on_nonce(link, report.nonce);
                self.wall_clocks.on_report(now, link, report.unix_ms);
                self.wall_clocks.log_skews(&mut context!(self, now));
                false
            }
            ToMeta::Location(location) => {
                let Some(peer) = self.registry.peer(link) else { return false };
                self.placement.on_location(&self.ledger, peer.member.server, &location);
                self.scheduler.wake_for_sweep();
                true
            }
            message => {
                let Some(peer) = self.registry.peer(link) else { return false };
                if !self.ledger.is_live(peer.member) {
                    self.on_unknown_sender(now, link, peer.member);
                    return false;
                }
                let is_accepted =
                    self.catch_up.is_none() || matches!(message, ToMeta::Heartbeat { .. });
                is_accepted && self.on_member_message(now, link, peer, message)
            }
        }
    }

    /// Handles a message from the live incarnation of a server.
    fn on_member_message(
        &mut self,
        now: Time,
        link: LinkId,
        peer: ControlLink,
        message: ToMeta,
    ) -> bool {
        let ControlLink { member, worker } = peer;
        let cx = &mut context!(self, now);
        let agenda = self.scheduler.agenda_mut();
        match message {
            // Failure detection.
            ToMeta::Heartbeat { sequence, sets } => {
                self.on_heartbeat(now, HeartbeatHeader { link, member, worker, sequence }, &sets)
            }
            ToMeta::Idle { sequence, pause } => {
                self.on_pause_request(
                    now,
                    HeartbeatHeader { link, member, worker, sequence },
                    pause,
                );
                false
            }

            // The registry.
            ToMeta::DiskGeneration { generation } => {
                registry::check_disk_generation(cx.ledger, cx.outbox, link, member, generation);
                false
            }
            ToMeta::Leaving => {
                registry::on_leaving(cx.ledger, cx.outbox, link, member);
                self.detector.on_leaving(now, member.server);
                true
            }
            ToMeta::Left => {
                self.on_worker_left(now, peer);
                true
            }

            // Placement. The next sweep retries the placements that found no space.
            ToMeta::Space(space) => self.placement.usage_mut().on_space(now, member.server, space),
            ToMeta::SetSizes(sizes) => {
                self.placement.usage_mut().on_sizes(cx.ledger, member, &sizes);
                false
            }
            ToMeta::Load(loads) => {
                self.placement.on_load(cx.state(), member, &loads);
                false
            }

            // Repair.
            ToMeta::ProbeAnswer { nonce, reports } => self.repair.on_probe_reply(
                cx.state(),
                member,
                QueryAttemptId { link, nonce },
                &reports,
            ),
            ToMeta::DiskStalled { set, epoch } => {
                self.repair.on_disk_stalled(cx.state(), Resignation { set, epoch, member });
                false
            }
            ToMeta::Resigned { set, epoch, member } => {
                self.repair.on_resigned(cx, agenda, Resignation { set, epoch, member })
            }
            ToMeta::FollowerUnresponsive { member: secondary, sets } => {
                self.repair.on_complaint(cx.state(), agenda, member, secondary, &sets)
            }
            ToMeta::RequestRemoval { sets } => {
                self.repair.on_removal_requested(cx.ledger, agenda, member, &sets)
            }
            ToMeta::RemovalConfirmed { nonce, member: secondary, sets } => {
                let id = QueryAttemptId { link, nonce };
                let removals = self.repair.on_removal_confirmed(cx, member, id, secondary, &sets);
                for removal in removals.iter().filter(|it| it.is_surplus) {
                    self.placement.usage_mut().on_replica_released(
                        now,
                        secondary.server,
                        removal.set,
                    );
                }
                !removals.is_empty()
            }
            ToMeta::Change { id, set, epoch, kind } => {
                let is_granted =
                    self.repair.on_change(cx, link, ConfigChangeRequest { id, set, epoch, kind });
                if is_granted && let ReconfigurationKind::Add { learner, .. } = kind {
                    self.placement.usage_mut().on_replica_added(now, learner.server, set);
                }
                is_granted
            }
            ToMeta::CopyCancelled { learner, last_run, sets } => {
                let cancelled = CancelledCopies { primary: member, learner, last_run, sets };
                self.repair.on_copies_cancelled(cx, &self.placement, cancelled);
                false
            }
            ToMeta::CopyProgress(received) => {
                let advanced =
                    self.repair.on_copy_progress(cx.state(), &self.placement, member, &received);
                for primary in advanced {
                    self.detector.on_copy_progress(now, primary);
                }
                false
            }
            ToMeta::PeerUnreachable(peer) => {
                self.repair.on_peer_unreachable(cx.state(), member, peer);
                false
            }
            ToMeta::RepairImpossible(set) => {
                self.repair.on_repair_impossible(cx.state(), agenda, member, set)
            }
            ToMeta::StaleReplicas { copies } => {
                self.repair.on_stale_replicas(member.server, copies);
                false
            }
            ToMeta::Restoring { set, is_running } => {
                self.repair.on_restoring(cx.ledger, member.server, set, is_running);
                false
            }
            ToMeta::StaleReplicaKept { set, loss_epoch } => {
                self.repair.on_kept(cx, member, set, loss_epoch)
            }
            ToMeta::LostWrite { set, write } => {
                self.repair.on_lost_write(cx, set, write);
                false
            }
            // Only a rebuild asks for this report.
            ToMeta::StaleReplicaLossEpoch(_) => false,
            ToMeta::Sealed { seal, committed } => {
                let Some(loss_epoch) = self.raise.on_sealed(cx, member, seal, committed) else {
                    return false;
                };
                self.repair.raise_loss_epoch(cx, seal.set, loss_epoch);
                true
            }

            // `on_message` handles these.
            ToMeta::Register(_)
            | ToMeta::RegisterWithSets { .. }
            | ToMeta::RegisterAfterLoss { .. }
            | ToMeta::Clock { .. }
            | ToMeta::Settings(_)
            | ToMeta::Location(_)
            | ToMeta::Process(_)
            | ToMeta::EvictedKeys(_)
            | ToMeta::SlowDisk(_)
            | ToMeta::Integrity(_)
            | ToMeta::StateReport(_) => false,
            // Only servers before version 0.2.0 send this, and the handshake refuses them.
            ToMeta::RegisterWithDisk { .. } => false,
            // These belong to a stop that an earlier metaserver process started.
            ToMeta::Quiesced | ToMeta::Halted => false,
            // The driver handles these.
            ToMeta::Credentials(_)
            | ToMeta::QuotaUsage(_)
            | ToMeta::NamespaceSizes(_)
            | ToMeta::FieldTtlsStored
            | ToMeta::Transactions(_)
            | ToMeta::Activity(_)
            | ToMeta::SizeLimits { .. } => false,
        }
    }

    /// During a stop, only the generations of disks change the ledger.
    fn on_message_while_stopping(&mut self, link: LinkId, message: &ToMeta) {
        let Some((stop, peer)) = self.stop.as_mut().zip(self.registry.peer(link)) else { return };
        match *message {
            ToMeta::Quiesced => stop.on_quiet(link),
            ToMeta::Halted => stop.on_halted(peer),
            ToMeta::DiskGeneration { generation }
                if self.ledger.is_live(peer.member) && self.catch_up.is_none() =>
            {
                self.ledger.raise_generation(peer.member.server, generation);
            }
            _ => {}
        }
    }

    fn on_heartbeat(
        &mut self,
        now: Time,
        heartbeat: HeartbeatHeader,
        reports: &[ReplicaHeartbeat],
    ) -> bool {
        self.registry.confirm_incarnation(heartbeat.member.server);
        match self.detector.on_heartbeat(now, &self.ledger, &mut self.outbox, heartbeat) {
            HeartbeatOutcome::Ignored => return false,
            HeartbeatOutcome::EndedPause => self.scheduler.wake(),
            HeartbeatOutcome::Recorded => {}
        }
        let epochs = reports.iter().map(|it| (it.set, it.epoch));
        if let Some(evidence) = catch_up::evidence_in_epochs(&self.ledger, heartbeat.member, epochs)
        {
            self.start_catch_up(now, evidence);
            return false;
        }
        let accepted = self.detector.record_reports(now, &self.ledger, heartbeat, reports);
        if accepted.is_from_suspect || !accepted.changed.is_empty() {
            self.scheduler.wake();
        }
        let agenda = self.scheduler.agenda_mut();
        accepted.changed.into_iter().for_each(|set| agenda.add(set));
        self.repair.on_reports(
            &mut context!(self, now),
            agenda,
            heartbeat.member,
            &accepted.reports,
        )
    }

    fn on_pause_request(&mut self, now: Time, heartbeat: HeartbeatHeader, pause: Span) {
        let is_idle = self.scheduler.is_idle();
        if self.detector.on_pause_request(now, &mut self.outbox, heartbeat, pause, is_idle) {
            self.scheduler.reschedule_timeout(self.detector.next_timeout(now, &self.ledger));
        }
    }
}
